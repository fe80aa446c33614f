"""Checks that each .pyi agrees with its Cython module, because mypy sees only the stub."""

import ast
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tools.checks import CYTHON

DEFINITION = re.compile(
    r"^(?:cdef )?class (?P<owner>\w+)"
    r"|^(?P<indent> {4})?(?:def|cpdef[\w ]*) (?P<name>\w+)\((?P<parameters>.*?)\)[^\n,()]*:$",
    re.MULTILINE | re.DOTALL,
)
C_TYPE = re.compile(r"(?:\w+(?:\[::1\])? +\*?)+(?=\w+\s*(?:[,=]|$))")


def modules_with_stubs() -> list[Path]:
    """A module needs a stub only if Python imports it, and mypy reports a missing one."""
    modules = (path for top in CYTHON for path in (ROOT / top).rglob("*.pyx"))
    return sorted(path for path in modules if path.with_suffix(".pyi").exists())


def is_own_callable(module: str, name: str) -> bool:
    value = getattr(import_module(module), name)
    return callable(value) and getattr(value, "__module__", None) == module


def is_harmless(finding: str, modules: list[str]) -> bool:
    """Returns whether a line of stubtest's output only shows how Cython works."""
    path, _, problem = finding.partition(" ")
    owner, _, name = path.rpartition(".")
    if name in ("__init__", "__buffer__"):  # They stand for __cinit__ and __getbuffer__.
        return True
    # Python invents the signature `(self)` for a compiled function without parameters.
    if problem == 'is inconsistent, stub does not have parameter "self"':
        return owner in modules
    # Cython adds special names. stubtest recognizes an import only if the object names its module.
    return problem == "is not present in stub" and (
        name.startswith("__") or (owner in modules and not is_own_callable(owner, name))
    )


@pytest.mark.slow(seconds=60)
def test_stubs_have_the_names_of_their_modules() -> None:
    modules = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts) for path in modules_with_stubs()
    ]
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "mypy.stubtest",
            "--concise",
            "--ignore-disjoint-bases",
            "--mypy-config-file",
            "pyproject.toml",
            *modules,
        ],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    assert not done.stderr
    assert [line for line in done.stdout.splitlines() if not is_harmless(line, modules)] == []


def plain(parameters: ast.arguments) -> str:
    """Returns a list of parameters without types, and with `...` for each default."""
    for node in ast.walk(parameters):
        if isinstance(node, ast.arg):
            node.annotation = None
    parameters.defaults = [ast.Constant(...) for _ in parameters.defaults]
    parameters.kw_defaults = [value and ast.Constant(...) for value in parameters.kw_defaults]
    return ast.unparse(parameters)


def parameters_in_module(path: Path) -> dict[str, str]:
    found, owner = {}, ""
    for match in DEFINITION.finditer(path.read_text()):
        if match["owner"]:
            owner = match["owner"]
            continue
        name = match["name"].replace("__cinit__", "__init__")
        text = C_TYPE.sub("", match["parameters"].replace(" not None", ""))
        found[f"{owner}.{name}" if match["indent"] else name] = plain(
            ast.parse(f"def _({text}): ...").body[0].args
        )
    return found


def parameters_in_stub(path: Path) -> dict[str, str]:
    module = ast.parse(path.read_text())
    scopes = {"": module} | {f"{c.name}.": c for c in module.body if isinstance(c, ast.ClassDef)}
    return {
        prefix + node.name: plain(node.args)
        for prefix, scope in scopes.items()
        for node in scope.body
        if isinstance(node, ast.FunctionDef)
    }


def test_stubs_have_the_parameters_of_their_modules() -> None:
    """Reads the source, because compiled functions show stubtest no parameters."""
    wrong = []
    for path in modules_with_stubs():
        stub = parameters_in_stub(path.with_suffix(".pyi"))
        for name, parameters in parameters_in_module(path).items():
            stated = stub.get(name, "self" if name.endswith("__init__") else parameters)
            # A class with `**_` shares its keywords with its bases, and its stub names them all.
            if stated != parameters and "**_" not in parameters:
                wrong.append(f"{path.stem}: {name} takes ({parameters}), not ({stated})")
    assert wrong == []
