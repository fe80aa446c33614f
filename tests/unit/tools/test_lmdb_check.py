"""The tarball, the wheels and the image are built only with LMDB 0.9."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.paths import ROOT

SCRIPT = "tools/release/check_lmdb.sh"


def run_with_lmdb(version: str, folder: Path, *command: str) -> subprocess.CompletedProcess[str]:
    """Runs a command whose compiler finds a library with this version before the system's."""
    source = f'char *mdb_version() {{ return "LMDB {version}: (May 1, 2030)"; }}'
    build = "cc", "-shared", "-fPIC", "-xc", "-", "-o", str(folder / "liblmdb.so")
    subprocess.run(build, input=source, text=True, check=True, timeout=60)
    env = os.environ | {"CC": f"cc -L{folder} -Wl,-rpath,{folder}"}
    return subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("version", "status"), [("0.9.24", 0), ("0.9.36", 0), ("0.9.90", 1), ("1.0.2", 1)]
)
def test_only_a_release_of_the_series_passes(tmp_path: Path, version: str, status: int) -> None:
    assert run_with_lmdb(version, tmp_path, "sh", SCRIPT).returncode == status


@pytest.mark.parametrize(
    "command",
    [("make", "--assume-old=setup", "wheel"), (sys.executable, "-m", "tools.release")],
    ids=["wheel", "tarball"],
)
def test_a_build_stops_before_it_compiles(tmp_path: Path, command: tuple[str, ...]) -> None:
    done = run_with_lmdb("1.0.2", tmp_path, *command)
    assert (
        done.returncode != 0 and "need LMDB 0.9, but the compiler finds LMDB 1.0.2" in done.stderr
    )


@pytest.mark.full
def test_the_check_runs_no_program_in_the_temporary_folder(tmp_path: Path) -> None:
    """Hardened hosts mount it with noexec. That takes root, so here it is missing instead."""
    done = run_with_lmdb("0.9.24", tmp_path, "env", f"TMPDIR={tmp_path}/missing", "sh", SCRIPT)
    assert done.returncode == 0, done.stderr


def test_the_builds_in_containers_run_the_check() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    assert settings["tool"]["cibuildwheel"]["before-build"] == f"sh {SCRIPT}"
    assert f"RUN sh {SCRIPT}" in (ROOT / "deploy/Containerfile").read_text()
    assert f"!{SCRIPT}" in (ROOT / ".dockerignore").read_text().split()
