"""Runs the static checks: ruff, mypy, cython-lint, import rules, file sizes and unsafe calls.

    python -m tools.checks [NAME ...]

Prints the findings and exits with status 1 if any check fails.
"""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
import tomllib
from collections import ChainMap
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tools import layers
from tools.result_types import declared_types, untyped_results

ROOT = Path(__file__).resolve().parents[1]
LINES_MAX = {".py": 650, ".pyx": 1000, ".h": 400}
# These modules, and all Cython files, also run in the simulator. So they must not use clocks,
# sockets or disks.
SANS_IO = (
    "_core/",
    "base/",
    "config/",
    "proto/",
    "raft/",
    "state/",
    "storage/wal/",
    "storage/snapshot/file_format",
    "live_migration/protocol",
    "live_migration/messages",
    "net/frames",
    "net/members",
    "net/native",
    "net/peers/peer_frames.",
    "server/applier/pending_entries",
    "server/consensus/safeguards/hash_check",
    "server/consensus/catch_up/snapshot_transfer",
)
OUTSIDE = re.compile(
    r"^\s*(?:import|from)\s+(time|random|socket|zmq|lmdb|select|subprocess|asyncio|threading|pickle)\b"
)
# Exceptions to SANS_IO: the modules that each file may import anyway.
OUTSIDE_ALLOWED: dict[str, set[str]] = {
    "base/system/clock.py": {"time"},
    "base/connections/ports.py": {"socket"},
    "base/system/process_usage.py": {"time"},
    "server/gateway/native/native_connections.pyx": {"asyncio"},
    "net/event_loop.pyx": {"select"},
    "net/tls/tls_transport.pyx": {"asyncio"},
    "server/stack_dumps.pyx": {"threading"},
}
FOLDERS = (".ci", ".github", "bench", "bindings", "deploy", "examples", "kvnode", "tests", "tools")
EXEMPT = Path(__file__).with_name("lint_exempt.txt")
CYTHON = ("kvnode", "tests/ext")
CYTHON_LINT = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cython-lint"]
TEST_IMPORT = re.compile(r"^\s*(?:from|import) tests\.[\w., ]*\btest_\w+", re.MULTILINE)
C_CLASS = re.compile(r"^cdef class (\w+)(?:\((\w+)\))?:.*\n((?: .*\n|\n)*)", re.MULTILINE)
UNSAFE = re.compile(r"\b(recv_pyobj|send_pyobj|pickle\.|marshal\.loads|eval\(|exec\()")
STRING_OR_COMMENT = re.compile(r"""("{3}|'{3}|"|')(?:\\.|[^\\])*?\1|#[^\n]*""", re.DOTALL)
# A function's signature, and the comment before it. A heading, as in "# --- input ---", is none.
C_FUNCTION = re.compile(
    r"^(?P<before> *#(?! ---).*\n+)?(?: *@.*\n)*"
    r" *cp?def [^(#=\n]*?(?P<name>\w+)\((?P<rest>\n(?: .*\n)*? *\).*|.*)$",
    re.MULTILINE,
)


def tool(name: str, *arguments: str) -> list[str]:
    """Runs a linter from this Python's environment and returns its output if it fails."""
    commands = Path(sys.executable).parent
    done = subprocess.run(
        [commands / name, *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    return [] if done.returncode == 0 else [done.stdout + done.stderr]


def sources() -> list[Path]:
    """Returns the project's source files, excluding generated code."""
    found = []
    for top in ("kvnode", "tests", "bench", "tools", "examples"):
        for path in sorted((ROOT / top).rglob("*")):
            if (
                path.suffix in (".py", ".pyx", ".pxd", ".pyi", ".h")
                and "node_modules" not in path.parts
                and not path.stem.endswith("_pb2")
                and path.name not in ("field_numbers.pxd", "protos.py")
            ):
                found.append(path)
    return found


def files_to_lint() -> list[Path]:
    """Returns the files in FOLDERS that EXEMPT does not list, relative to the root."""
    found: set[Path] = set()
    for top in FOLDERS:
        for folder, folders, names in os.walk(ROOT / top):
            folders[:] = set(folders) - {"node_modules", "__pycache__"}
            found.update(Path(folder, name).relative_to(ROOT) for name in names)
    return sorted(found - set(map(Path, EXEMPT.read_text().splitlines())))


def check_ruff() -> list[str]:
    return tool("ruff", "check", ".") + tool("ruff", "format", "--check", ".")


def check_mypy() -> list[str]:
    return tool("mypy")


def check_mypy_scripts() -> list[str]:
    """Checks bench/ and tools/, but not what they import from exempt files and from the tests."""
    files = [
        str(path)
        for path in files_to_lint()
        if path.suffix == ".py" and path.parts[0] in ("bench", "tools")
    ]
    # With other options, it would invalidate the cache of check_mypy.
    return tool("mypy", "--follow-imports=silent", "--cache-dir=.mypy_cache/scripts", *files)


def attribute_findings(source: ast.ClassDef, declared: dict[str, str]) -> Iterator[str]:
    """Compares what a class assigns to `self` with the declarations, which are given by name."""
    assigned = {
        node.attr
        for node in ast.walk(source)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    }
    for name in sorted(assigned):
        if name not in declared:
            yield f"declare {source.name}.{name}"
        elif not name.startswith("_") and " public " not in declared[name]:
            yield f"make {source.name}.{name} public"


def check_typed() -> list[str]:
    """Finds what works in a typed module's source, but raises AttributeError once compiled."""
    texts = {path: path.read_text() for path in sorted((ROOT / "kvnode").rglob("*.pxd"))}
    classes = {
        path: {name: (base, body) for name, base, body in C_CLASS.findall(text)}
        for path, text in texts.items()
    }
    everywhere = ChainMap(*classes.values())

    def declared(base: str, body: str) -> dict[str, str]:
        own = {
            name: line
            for line in re.findall(r"^ +cdef [^(#\n]+(?=#|$)", body, re.MULTILINE)
            for name in re.findall(r"\w+(?= *(?:,|$))", line)
        }
        return own | declared(*everywhere[base]) if base in everywhere else own

    out = []
    for path, text in texts.items():
        if path.with_suffix(".py").exists():
            found = [
                f"make {name} cpdef"
                for name in re.findall(
                    r"^ *cdef (?!class )[\w ]*\b([a-z]\w*)\(", text, re.MULTILINE
                )
            ]
            for node in ast.parse(path.with_suffix(".py").read_text()).body:
                if isinstance(node, ast.ClassDef) and node.name in classes[path]:
                    found += attribute_findings(node, declared(*classes[path][node.name]))
            out += [f"{path.relative_to(ROOT)}: {finding}" for finding in found]
    return out


def check_cython() -> list[str]:
    """Runs cython-lint, then pycodestyle on many files at once (a process per file takes 17 s)."""
    from cython_lint.cython_lint import PYCODESTYLE_CODES  # importing Cython takes a second

    ignored = sorted(PYCODESTYLE_CODES | set(CYTHON_LINT["ignore"]))
    out = tool("cython-lint", "--no-pycodestyle", *CYTHON)
    # A .pxd lists its declarations without blank lines (E30), also those with a decorator.
    for pattern, codes in (("*.pyx", ignored), ("*.pxd", [*ignored, "E30"])):
        out += tool(
            "pycodestyle",
            f"--ignore={','.join(codes)}",
            f"--filename={pattern}",
            f"--max-line-length={CYTHON_LINT['max-line-length']}",
            *CYTHON,
        )
    return out


def check_layers() -> list[str]:
    return layers.layer_findings(layers.read_imports(ROOT, sources()))


def check_cycles() -> list[str]:
    return layers.cycle_findings(layers.read_imports(ROOT, sources()))


def check_lock() -> list[str]:
    """Checks that uv.lock matches pyproject.toml, and that no mirror's address got into it."""
    lock = (ROOT / "uv.lock").read_text()
    hosts = set(re.findall(r'(?:url|registry) = "(?:\w+://)?(/?[^/"]*)', lock))
    foreign = sorted(hosts - {"pypi.org", "files.pythonhosted.org"})
    return tool("uv", "lock", "--check", "--offline", f"--python={sys.executable}") + [
        f"uv.lock names {host}, but must name only PyPI" for host in foreign
    ]


def check_test_imports() -> list[str]:
    """Finds imports of test modules. What tests share belongs in tests/support."""
    return [
        f"{path.relative_to(ROOT)}: {found[0].strip()}: imports a test module"
        for path in sources()
        for found in TEST_IMPORT.finditer(path.read_text())
    ]


def without_strings_and_comments(text: str) -> str:
    """Keeps each line at its number."""
    return STRING_OR_COMMENT.sub(lambda match: "\n" * match[0].count("\n"), text)


def check_results() -> list[str]:
    """Finds result codes in plain integers, where Cython no longer keeps their types apart."""
    texts = {
        path.relative_to(ROOT): without_strings_and_comments(path.read_text())
        for path in sources()
        if path.suffix in (".pyx", ".pxd")
    }
    shared_types = declared_types(text for place, text in texts.items() if place.suffix == ".pxd")
    return [
        f"{place}:{line}: `{name}` must have the type {enum}"
        for place, text in texts.items()
        for line, name, enum in sorted(set(untyped_results(text, shared_types)))
    ]


def method_calls(*names: str) -> Iterator[tuple[str, ast.Call]]:
    """Yields each call of a method with one of these names in kvnode/, after its FILE:LINE."""
    for path in sorted((ROOT / "kvnode").rglob("*.py")):
        text = path.read_text()
        if any(f".{name}(" in text for name in names):
            for call in ast.walk(ast.parse(text)):
                match call:
                    case ast.Call(func=ast.Attribute(attr=name)) if name in names:
                        yield f"{path.relative_to(ROOT)}:{call.lineno}", call


def check_renames() -> list[str]:
    """Finds Path.rename and Path.replace. ruff bans os.rename, but it can't ban a method.

    They take a single argument, unlike str.replace and the `rename` of the WAL's disk.
    """
    return [
        f"{place}: a power cut can undo this; use rename_durably"
        for place, call in method_calls("rename", "replace")
        if (len(call.args), [word.arg for word in call.keywords]) in ((1, []), (0, ["target"]))
    ]


def check_file_types() -> list[str]:
    """Finds the queries of pathlib that hide errors. Those of os.scandir's `entry` don't."""
    return [
        f"{place}: this is also false if the path can't be read; use base/files/file_types"
        for place, call in method_calls("exists", "is_dir", "is_file")
        if not call.args and not ast.unparse(call).startswith("entry.")
    ]


def check_contracts() -> list[str]:
    """Finds comments on the functions that a .pxd only declares. They belong at the body."""
    out = []
    for path in sources():
        if path.suffix == ".pxd":
            for function in C_FUNCTION.finditer(path.read_text()):
                has_body = re.sub(r"#.*", "", function["rest"]).rstrip().endswith(":")
                if not has_body and (function["before"] or "#" in function["rest"]):
                    place, name = path.relative_to(ROOT), function["name"]
                    out.append(f"{place}: move the comment on {name} to the function's docstring")
    return out


def comment_lines(text: str) -> int:
    """Counts the lines of Python or Cython that have only a comment or a part of a docstring."""
    return sum(
        found[0].count("\n") + 1
        for found in STRING_OR_COMMENT.finditer(text)
        if found[0].startswith(("#", '"""'))
        and not text[text.rfind("\n", 0, found.start()) + 1 : found.start()].strip()
    )


def check_sizes() -> list[str]:
    """Comments in Python and Cython don't count, so that nobody shortens them to fit."""
    out = []
    for path in sources():
        limit, text = LINES_MAX.get(path.suffix), path.read_text()
        lines = len(text.splitlines())
        if limit and lines > limit and path.suffix != ".h":
            lines -= comment_lines(text)
        if limit and lines > limit:
            out.append(f"{path.relative_to(ROOT)}: {lines} lines, but the limit is {limit}")
    return out


def check_outside() -> list[str]:
    """Finds I/O imports in SANS_IO modules, and unsafe calls."""
    out = []
    for path in sources():
        place = path.relative_to(ROOT)
        text = path.read_text()
        if place.parts[0] != "kvnode" or path.suffix == ".pyi":
            continue
        name = "/".join(place.parts[1:])
        is_sans_io = name.startswith(SANS_IO) or path.suffix in (".pyx", ".pxd")
        for number, line in enumerate(text.splitlines(), 1):
            match = OUTSIDE.match(line)
            if match and is_sans_io and match[1] not in OUTSIDE_ALLOWED.get(name, set()):
                out.append(f"{place}:{number}: sans-I/O code must not import {match[1]}")
            if UNSAFE.search(line):
                out.append(f"{place}:{number}: object serialization, eval and exec are forbidden")
    return out


CHECKS: dict[str, Callable[[], list[str]]] = {
    "ruff": check_ruff,
    "mypy": check_mypy,
    "mypy-scripts": check_mypy_scripts,
    "typed": check_typed,
    "cython-lint": check_cython,
    "layers": check_layers,
    "lock": check_lock,
    "cycles": check_cycles,
    "test-imports": check_test_imports,
    "results": check_results,
    "renames": check_renames,
    "file-types": check_file_types,
    "contracts": check_contracts,
    "sizes": check_sizes,
    "outside": check_outside,
}


def main(checks: dict[str, Callable[[], list[str]]]) -> int:
    """Runs the checks named on the command line, or all of them by default."""
    with ThreadPoolExecutor() as pool:
        results = {name: pool.submit(checks[name]) for name in sys.argv[1:] or checks}
    bad = 0
    for name, result in results.items():
        found = result.result()
        print(f"{name}: {'ok' if not found else ''}")
        for line in found:
            print(line)
        bad += bool(found)
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main(CHECKS))
