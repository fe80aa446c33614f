"""Each linter finds a fault in a new file, and leaves out the exempt files."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tools import checks, linters

GO = 'package main\n\nimport "fmt"\n\nfunc main() { fmt.Printf("%d", 1) }\n'
SHELL = '#!/bin/sh\nls "$1"\n'
CASES = {
    "mypy": (checks.check_mypy_scripts, "tools/a.py", "a: int = 1\n", ("1", "''"), "assignment"),
    "gofmt": (linters.check_go, "tests/a.go", GO, ("main()", "main( )"), "-func main( )"),
    "vet": (linters.check_go, "tests/a.go", GO, ("%d", "%s"), "wrong type"),
    "node": (linters.check_javascript, "bench/a.mjs", "process.exit();", ("pro", "a"), "no-undef"),
    "browser": (
        linters.check_javascript,
        "kvnode/console/static/a.js",
        "document.close();",
        ("document", "process"),
        "no-undef",
    ),
    "shell": (linters.check_shell, "deploy/a.sh", SHELL, ('"', ""), "SC2086"),
    "shebang": (linters.check_shell, ".ci/a", SHELL, ('"', ""), "SC2086"),
}


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(("check", "name", "good", "fault", "finding"), CASES.values(), ids=CASES)
def test_a_fault_is_found_unless_the_file_is_exempt(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    check: Callable[[], list[str]],
    name: str,
    good: str,
    fault: tuple[str, str],
    finding: str,
) -> None:
    shutil.copy(checks.ROOT / "pyproject.toml", tmp_path)
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    monkeypatch.setattr(checks, "EXEMPT", tmp_path / "exempt")
    files = {"exempt": "", "go.mod": "module a\n\ngo 1.26\n", "tools/other.py": "", name: good}
    for path, text in files.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)
    assert check() == []
    (tmp_path / name).write_text(good.replace(*fault))
    assert finding in "".join(check())
    checks.EXEMPT.write_text(f"{name}\n")
    assert check() == []
