"""The build on small machines and for old servers, and what it says on systems other than Linux."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode.base.limits import GIB, MIB
from tests.support.paths import ROOT
from tools import build
from tools.build_jobs import job_count

PERIOD = {"cpu/pod/cpu.cfs_period_us": 100_000}


@pytest.mark.parametrize(
    ("machine_bytes", "cgroup_files", "jobs"),
    [
        (256 * GIB, {}, 64),
        (2 * GIB, {}, 5),
        (256 * MIB, {}, 1),
        (256 * GIB, {"pod/build/memory.max": GIB}, 2),
        (GIB, {"pod/build/memory.max": 256 * GIB}, 2),
        (256 * GIB, {"pod/build/cpu.max": "max 100000"}, 64),
        (256 * GIB, {"pod/build/cpu.max": "max 100000", "pod/cpu.max": "250000 100000"}, 3),
        (256 * GIB, {"cpu/pod/cpu.cfs_quota_us": -1, **PERIOD}, 64),
        (256 * GIB, {"cpu/pod/cpu.cfs_quota_us": 10_000, **PERIOD}, 1),
    ],
)
def test_the_memory_and_the_quota_bound_the_compilers(
    machine_bytes: int,
    cgroup_files: dict[str, object],
    jobs: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files = {f"sys/fs/cgroup/{name}": value for name, value in cgroup_files.items()}
    files["proc/self/cgroup"] = "3:cpu,cpuacct:/pod/build\n0::/pod/build"
    for name, value in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(64))
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": machine_bytes, "SC_PAGE_SIZE": 1}.get)
    assert job_count(tmp_path) == jobs


def refusal(*command: str, **variables: str) -> str:
    done = subprocess.run(
        command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True
    )
    assert done.returncode == 1
    return done.stderr


@pytest.mark.parametrize(
    ("system", "advice"),
    [
        ("Darwin", ["brew install", "pip install", "docker compose"]),
        ("FreeBSD", ["pip install"]),
        ("MINGW64_NT-10.0", ["WSL"]),
    ],
)
def test_make_run_says_what_to_do(system: str, advice: list[str], tmp_path: Path) -> None:
    (tmp_path / "uname").write_text(f"#!/bin/sh\necho {system}\n")
    (tmp_path / "uname").chmod(0o755)
    said = refusal("sh", "tools/setup.sh", "run", PATH=f"{tmp_path}:{os.environ['PATH']}")
    assert all(words in said for words in advice), said


def test_the_installation_stops_on_windows() -> None:
    program = (
        "import runpy, sys, setuptools.command.build_ext;"
        "sys.platform = 'win32'; runpy.run_path('setup.py')"
    )
    (line,) = refusal(sys.executable, "-c", program).splitlines()
    assert "WSL" in line


@pytest.mark.parametrize(("status", "last"), [(0, f"{build.LABEL}, 100% done"), (3, "a message")])
def test_without_a_terminal_the_build_prints_each_tenth(
    status: int, last: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    steps = "seq -f '[%g/50] Cythonizing x' 50; seq -f '[%g/50] Compiling x' 50"
    monkeypatch.setattr(build, "COMMAND", ["sh", "-c", f"{steps}; echo a message; exit {status}"])
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert build.main() == status
    first, *lines = capsys.readouterr().err.splitlines()
    assert "compiling once" in first
    assert lines == [*(f"{build.LABEL}, {tenth}0% done" for tenth in range(1, 10)), last]


@pytest.mark.parametrize(("abi", "newest"), [("GLIBCXX_3.4", 22), ("CXXABI_1.3", 10)])
def test_the_extensions_need_only_the_libstdcxx_of_manylinux_2_24(abi: str, newest: int) -> None:
    """A new compiler may call new functions of it, and the release would not run on old servers."""
    needed = {}
    for binary in ROOT.glob("kvnode/**/*.so"):
        symbols = subprocess.check_output(["objdump", "-T", binary], text=True, timeout=60)
        for version, symbol in re.findall(rf"{abi}\.(\d+)\)? +(\S+)", symbols):
            needed[binary.name, symbol] = int(version)
    assert needed
    assert [use for use, version in needed.items() if version > newest] == []
