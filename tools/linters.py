"""Runs the usual linters of Go, JavaScript and shell on all files that are not exempt.

    python -m tools.linters [NAME ...]

Prints the findings and exits with status 1 if any check fails. It needs Go, Node.js and micromamba.
The go.mod files, tools/eslint/package-lock.json and SHELLCHECK pin the versions.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from tools import checks

SHELLCHECK = "shellcheck=0.11.0"  # from conda-forge
SHEBANG = re.compile(rb"#!.*\b(ba|da)?sh\b")
ESLINT = Path(__file__).with_name("eslint")
INSTALLED = checks.ROOT / "build/linters"
GO_PROGRAMS = {
    "bench/wide/clients": [
        ("tests/peers", ["loop.go", "clientv3.go"]),
        ("bindings/go", ["loop.go", "native.go"]),
    ]
}
"""The folders outside any module. Each of their programs has a module to be built in, and files."""


def run(*command: str | Path, folder: str | Path = ".") -> list[str]:
    """Returns the output of a command if it fails. `folder` is relative to the root."""
    program = shutil.which(command[0]) or shutil.which(command[0], path="/usr/local/go/bin")
    if program is None:
        return [f"{command[0]} is missing: install it, or put it on PATH"]
    done = subprocess.run(
        [program, *command[1:]], cwd=checks.ROOT / folder, capture_output=True, text=True
    )
    return [] if done.returncode == 0 else [done.stdout + done.stderr]


def vet(folder: Path) -> list[str]:
    if folder.as_posix() not in GO_PROGRAMS:
        return run("go", "vet", ".", folder=folder)
    return [
        finding
        for module, names in GO_PROGRAMS[folder.as_posix()]
        for finding in run("go", "vet", *(checks.ROOT / folder / n for n in names), folder=module)
    ]


def check_go() -> list[str]:
    """`go vet` takes whole packages, so it also sees the exempt files beside a new one."""
    files = [path for path in checks.files_to_lint() if path.suffix == ".go"]
    out = run("gofmt", "-d", *files) if files else []
    for folder in sorted({path.parent for path in files}):
        out += vet(folder)
    return out


def check_javascript() -> list[str]:
    files = [path for path in checks.files_to_lint() if path.suffix in (".js", ".mjs", ".cjs")]
    if not files:
        return []
    return run("npm", "install", "--no-save", "--ignore-scripts", folder=ESLINT) or run(
        ESLINT / "node_modules/.bin/eslint", "--config", ESLINT / "eslint.config.js", *files
    )


def is_shell(path: Path) -> bool:
    if path.suffix:
        return path.suffix in (".sh", ".bash")
    with (checks.ROOT / path).open("rb") as file:
        return bool(SHEBANG.match(file.readline(200)))


def check_shell() -> list[str]:
    files = list(filter(is_shell, checks.files_to_lint()))
    if not files:
        return []
    prefix = INSTALLED / SHELLCHECK.replace("=", "-")
    program = prefix / "bin/shellcheck"
    create = "micromamba", "create", "--yes", "--override-channels", "--channel=conda-forge"
    errors = [] if program.exists() else run(*create, "--prefix", prefix, SHELLCHECK)
    return errors or run(program, *files)


CHECKS = {"go": check_go, "javascript": check_javascript, "shell": check_shell}

if __name__ == "__main__":
    sys.exit(checks.main(CHECKS))
