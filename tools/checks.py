"""Runs the static checks: ruff, mypy, cython-lint, import rules, file sizes and unsafe calls.

    python tools/checks.py [NAME ...]

Prints the findings and exits with status 1 if any check fails. `tests/tools/test_lint.py` runs the
same checks.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from collections.abc import Callable
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
LINES_MAX = {".py": 650, ".pyx": 1000, ".h": 400}
# These modules also run in the simulator, so they must not use clocks, sockets or disks.
SANS_IO = (
    "_core/", "base/", "proto/", "raft/", "state/", "storage/log/", "storage/snapshot/file_format",
    "net/frames", "net/members", "net/native", "net/peer_frames.", "server/applier/pending",
    "server/consensus/hash_check", "server/consensus/snapshot_transfer",
)
OUTSIDE = re.compile(
    r"^\s*(?:import|from)\s+(time|random|socket|zmq|lmdb|select|subprocess|asyncio|threading|pickle)\b"
)
# Exceptions to SANS_IO: the modules that each file may import anyway.
OUTSIDE_ALLOWED: dict[str, set[str]] = {
    "base/clock.py": {"time"},
    "base/ports.py": {"socket"},
    "base/processes.py": {"time"},
    "_core/net/event_loop.pyx": {"select"},
}
# _core may import only _core and base, plus the value types of the packages listed here.
UP_ALLOWED = {
    "_core/consensus": ("net", "raft"),
    "_core/net": ("net",),
    "_core/raft": ("raft",),
}
CYTHON = ("kvnode", "tests/ext")
CYTHON_LINT = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cython-lint"]
IMPORT = re.compile(
    r"^\s*from\s+(kvnode[\w.]*)\s+c?import\s+(\([^)]*\)|[^\n#]+)|^\s*c?import\s+(kvnode[\w.]*)",
    re.MULTILINE,
)
TEST_IMPORT = re.compile(r"^\s*(?:from|import) tests\.[\w., ]*\btest_\w+", re.MULTILINE)
UNSAFE = re.compile(r"\b(recv_pyobj|send_pyobj|pickle\.|marshal\.loads|eval\(|exec\()")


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
            if (path.suffix in (".py", ".pyx", ".pxd", ".h") and "node_modules" not in path.parts
                    and not path.name.endswith("_pb2.py")):
                found.append(path)
    return found


def check_ruff() -> list[str]:
    return tool("ruff", "check", ".")


def check_mypy() -> list[str]:
    return tool("mypy")


def check_cython() -> list[str]:
    """Runs cython-lint, then pycodestyle once for all files (a process per file takes 17 s)."""
    from cython_lint.cython_lint import PYCODESTYLE_CODES  # importing Cython takes a second

    ignored = sorted(PYCODESTYLE_CODES | set(CYTHON_LINT["ignore"]))
    return tool("cython-lint", "--no-pycodestyle", *CYTHON) + tool(
        "pycodestyle", f"--ignore={','.join(ignored)}", "--filename=*.pyx,*.pxd",
        f"--max-line-length={CYTHON_LINT['max-line-length']}", *CYTHON,
    )


def check_layers() -> list[str]:
    return tool("lint-imports", "--no-cache")


def check_cycles() -> list[str]:
    """Finds import cycles, including those through type-only imports and cimports."""
    modules: dict[str, str] = {}
    for path in sources():
        place = path.relative_to(ROOT)
        if place.parts[0] == "kvnode" and path.suffix != ".h":
            name = ".".join(place.with_suffix("").parts).removesuffix(".__init__")
            modules[name] = modules.get(name, "") + path.read_text()
    graph: dict[str, set[str]] = {name: set() for name in modules}
    for name, text in modules.items():
        for package, names, whole in IMPORT.findall(text):
            wanted = {f"{package}.{word}" for word in re.findall(r"\w+", names)} & modules.keys()
            graph[name] |= wanted or {package or whole}
        graph[name].discard(name)
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return ["import cycle: " + " <- ".join(error.args[1])]
    return []


def check_helpers() -> list[str]:
    """Checks that a process object passes its components only what they use, never itself."""
    out = []
    for role in ("gateway", "consensus", "applier"):
        path = ROOT / "kvnode" / "server" / role / f"{role}.py"
        for number, line in enumerate(path.read_text().splitlines(), 1):
            if re.search(r"\w\(self[,)]", line) and not line.lstrip().startswith("def "):
                out.append(f"{path.relative_to(ROOT)}:{number}: passes self to a component")
    return out


def check_test_imports() -> list[str]:
    """Finds imports of test modules. What tests share belongs in tests/support."""
    return [f"{path.relative_to(ROOT)}: {found[0].strip()}: imports a test module"
            for path in sources() for found in TEST_IMPORT.finditer(path.read_text())]


def check_sizes() -> list[str]:
    out = []
    for path in sources():
        limit = LINES_MAX.get(path.suffix)
        lines = len(path.read_text().splitlines())
        if limit and lines > limit:
            out.append(f"{path.relative_to(ROOT)}: {lines} lines, but the limit is {limit}")
    return out


def check_outside() -> list[str]:
    """Finds I/O imports in SANS_IO modules, upward imports in _core, and unsafe calls."""
    out = []
    for path in sources():
        place = path.relative_to(ROOT)
        text = path.read_text()
        if place.parts[0] != "kvnode":
            continue
        name, folder = "/".join(place.parts[1:]), "/".join(place.parts[1:3])
        for number, line in enumerate(text.splitlines(), 1):
            match = OUTSIDE.match(line)
            if (
                match
                and name.startswith(SANS_IO)
                and match[1] not in OUTSIDE_ALLOWED.get(name, set())
            ):
                out.append(f"{place}:{number}: sans-I/O code must not import {match[1]}")
            if UNSAFE.search(line):
                out.append(f"{place}:{number}: object serialization, eval and exec are forbidden")
            if place.parts[1] == "_core":
                up = re.match(r"^\s*(?:from|import|cimport)\s+kvnode\.(\w+)", line)
                if up and up[1] not in ("_core", "base", *UP_ALLOWED.get(folder, ())):
                    out.append(f"{place}:{number}: _core must not import {up[1]}")
    return out


CHECKS: dict[str, Callable[[], list[str]]] = {
    "ruff": check_ruff,
    "mypy": check_mypy,
    "cython-lint": check_cython,
    "layers": check_layers,
    "cycles": check_cycles,
    "helpers": check_helpers,
    "test-imports": check_test_imports,
    "sizes": check_sizes,
    "outside": check_outside,
}


def main() -> int:
    """Runs the checks named on the command line, or all of them by default."""
    bad = 0
    for name in sys.argv[1:] or CHECKS:
        found = CHECKS[name]()
        print(f"{name}: {'ok' if not found else ''}")
        for line in found:
            print(line)
        bad += bool(found)
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
