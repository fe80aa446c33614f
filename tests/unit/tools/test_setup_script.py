"""What tools/setup.sh does on a machine that lacks something. Scripts stand in for its programs."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT

UTILITIES = "cat cksum date dirname env find flock grep mkdir rm sed seq sh sort uname xargs"
PYTHON = """case "$*" in
  *minor*) echo 14 ;;
  *sysconfig*) pwd ;;
  "-m venv"*) echo "${0##*/} creates .venv" >&2; exit 1 ;;
esac"""
OLD_PYTHON = '[ "$1" = -V ] && echo Python 3.13.5'
LOCKED_APT = """case "$*" in
  *update) [ -e tried ] && : >updated && exit; : >tried ;;
  *DPkg::Lock::Timeout*) [ -e updated ] && exit ;;
esac
echo "E: Could not get lock" >&2; exit 100"""


def set_up(folder: Path, programs: dict[str, str], **variables: str) -> str:
    """Runs the script until it would create .venv, and returns its messages."""
    tools = folder / "tools"
    tools.mkdir()
    shutil.copy(ROOT / "tools/setup.sh", tools)
    for name in ("Python.h", "pyproject.toml", "uv.lock"):
        (folder / name).touch()
    for name in UTILITIES.split():
        (tools / name).symlink_to(shutil.which(name))
    usual = {"python3": PYTHON, "id": "echo 0", "cc": "", "c++": "", "patch": "", "sleep": ""}
    for name, script in (usual | programs).items():
        (tools / name).write_text(f"#!/bin/sh\n{script}\n")
        (tools / name).chmod(0o755)
    command, env = ["sh", tools / "setup.sh", "run"], {"PATH": str(tools), **variables}
    return subprocess.run(command, env=env, capture_output=True, text=True).stderr


def test_it_waits_for_another_apt(tmp_path: Path) -> None:
    assert "creates .venv" in set_up(tmp_path, {"cc": "exit 1", "apt-get": LOCKED_APT})


def test_it_does_not_wait_after_another_error_of_apt(tmp_path: Path) -> None:
    said = set_up(tmp_path, {"cc": "exit 1", "apt-get": "echo no network >&2; exit 100"})
    assert "existing package lists: no network" in said and "apt-get failed" in said


@pytest.mark.parametrize("flags", ["CPPFLAGS", "CFLAGS"])
def test_it_uses_the_users_compiler_and_headers(tmp_path: Path, flags: str) -> None:
    programs = {"cc": "exit 1", "c++": "exit 1", "my-cc": '[ "$1" = -I/mine ]', "my-c++": ""}
    said = set_up(tmp_path, programs, CC="env my-cc", CXX="my-c++", **{flags: "-I/mine -DX"})
    assert "creates .venv" in said


def test_it_prefers_python3(tmp_path: Path) -> None:
    assert "python3 creates .venv" in set_up(tmp_path, {"python3.14": PYTHON})


def test_it_finds_a_newer_python(tmp_path: Path) -> None:
    programs = {"python3": OLD_PYTHON, "python3.14": PYTHON, "python3.15": "exit 127"}
    assert "python3.14 creates .venv" in set_up(tmp_path, programs)


def test_it_says_how_to_get_a_newer_python(tmp_path: Path) -> None:
    said = set_up(tmp_path, {"python3": OLD_PYTHON})
    assert "python3 is Python 3.13.5" in said and "uv python install" in said


def test_it_says_how_to_replace_an_environment_with_an_old_python(tmp_path: Path) -> None:
    python = tmp_path / ".venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text(f"#!/bin/sh\n{OLD_PYTHON}")
    python.chmod(0o755)
    assert "make clean" in set_up(tmp_path, {})


def test_it_names_fedoras_packages(tmp_path: Path) -> None:
    bare = PYTHON.replace("pwd", "echo /no/headers")
    said = set_up(tmp_path, {"python3": bare, "cc": "exit 1", "c++": "exit 1", "dnf": ""})
    packages = "python3.14-devel gcc glibc-devel gcc-c++ lmdb-devel libnghttp2-devel"
    assert said.endswith(f"sudo dnf install {packages}\n")
