"""Lets each system call fail that a node uses and etcd doesn't, and each file in /proc and /sys.

The node serves, or ends with one line that names the cause. If the first test finds something new,
add it to a list here or to REQUIRED_CALLS, and to docs/reference/system.md if it is required.
The lists also have some calls and files that etcd uses, but can do without.
"""

import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from kvnode.server.supervisor.system_checks import REQUIRED_CALLS
from tests.faults.machines import tour
from tests.support.servers.etcd import Etcd, require

pytestmark = [
    pytest.mark.slow(seconds=10),
    pytest.mark.skipif(not shutil.which("strace"), reason="needs strace"),
    pytest.mark.skipif(platform.machine() != "x86_64", reason="the calls have x86's names"),
]

FATAL_CALLS = [*REQUIRED_CALLS, "clone"]
OPTIONAL_CALLS = [
    "fadvise64", "fstatfs", "getpriority", "getrusage", "io_uring_enter", "io_uring_setup",
    "link", "linkat", "madvise", "mremap", "open", "sched_yield", "setpriority", "statx",
    "sync_file_range", "sysinfo", "timer_create", "timer_delete", "timer_settime",
]  # fmt: skip
UNTESTED_CALLS = ["exit", "exit_group", "restart_syscall"]  # no program can handle their failure
UNTESTED_CALLS += ["lstat", "stat"]  # conda-forge's Python examines all paths with these

FATAL_FILES = ["/proc/self", "/proc/self/fd/*", "/proc/self/maps", "/proc/self/statm"]
OPTIONAL_FILES = [
    "/proc/PID/fd", "/proc/PID/fd/*", "/proc/PID/stat", "/proc/PID/status", "/proc/PID/task",
    "/proc/PID/task/PID/comm", "/proc/PID/task/PID/stat", "/proc/PID/task/PID/status",
    "/proc/meminfo", "/proc/net/netstat", "/proc/self/cgroup", "/proc/self/exe",
    "/proc/self/status", "/proc/self/task", "/proc/version_signature", "/sys/fs/cgroup/*",
]  # fmt: skip
# The C library opens these itself, where a preloaded library can't step in.
LIBC_FILES = [
    "/proc/mounts", "/proc/self/stat", "/proc/sys/vm/overcommit_memory",
    "/sys/devices/system/cpu/online",
]  # fmt: skip

Hide = Callable[..., list[str]]


@pytest.fixture(scope="module")
def hide(tmp_path_factory: pytest.TempPathFactory) -> Hide:
    """Returns the prefix of a command for which some paths are missing, or empty."""
    library = tmp_path_factory.mktemp("hide") / "hide_files.so"
    source = Path(__file__).with_name("hide_files.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)

    def prefix(paths: Sequence[str], empty: bool = False) -> list[str]:
        patterns = " ".join(paths).replace("PID", "[0-9]*")
        mode = ["HIDDEN_AS_EMPTY=1"] if empty else []
        return ["env", f"LD_PRELOAD={library}", f"HIDDEN_PATHS={patterns}", *mode]

    return prefix


def fail(folder: Path, calls: str, error: str = "ENOSYS") -> list[str]:
    """Returns the prefix of a command for which these calls fail."""
    options = "--seccomp-bpf", f"--trace={calls}", f"--inject={calls}:error={error}"
    return tour.strace(folder / "trace", *options)


def test_the_lists_are_complete(tmp_path: Path) -> None:
    """The lists are from Debian 12 and Python 3.14. Other libraries may make further calls."""
    require("etcd")
    etcd = Etcd(tmp_path / "etcd", *tour.FLAGS)
    etcd.argv[:0] = tour.strace(tmp_path / "etcd.trace")
    with etcd:
        tour.use_api(etcd)
    tour.assert_serves(tmp_path, tour.strace(tmp_path / "kvnode.trace"))
    ours = tour.used_in(tmp_path / "kvnode.trace") - tour.used_in(tmp_path / "etcd.trace")
    print("used by kvnode and not by etcd:", *sorted(ours))
    assert {"pidfd_open", "fadvise64", "/proc/PID/status"} <= ours
    calls = FATAL_CALLS + OPTIONAL_CALLS + UNTESTED_CALLS
    assert not ours.difference(calls, FATAL_FILES, OPTIONAL_FILES, LIBC_FILES)


@pytest.mark.parametrize("call", FATAL_CALLS)
def test_a_required_call_is_named(tmp_path: Path, call: str) -> None:
    assert re.search(rf"\b{call}\b.*allow", tour.refusal(tmp_path, fail(tmp_path, call)))


@pytest.mark.parametrize("path", FATAL_FILES)
def test_a_required_file_is_named(tmp_path: Path, hide: Hide, path: str) -> None:
    line = tour.refusal(tmp_path, hide([path]))
    assert path.removesuffix("/*") in line and "mount" in line


@pytest.mark.parametrize(
    ("call", "error", "remedy"),
    [
        ("bind", "EACCES", "allow AF_UNIX"),
        ("socket", "EAFNOSUPPORT", "allow AF_UNIX"),
        ("pidfd_open", "EPERM", "Linux 5.3"),
    ],
)
def test_the_remedy_is_named(tmp_path: Path, call: str, error: str, remedy: str) -> None:
    assert remedy in tour.refusal(tmp_path, fail(tmp_path, call, error))


def test_a_windows_drive_is_named(tmp_path: Path, hide: Hide) -> None:
    line = tour.refusal(tmp_path, hide(["/proc/self/fd/*/*"]))
    assert all(text in line for text in ("Unix sockets", str(tmp_path), "WSL", "Docker Desktop"))


def test_a_ring_that_cannot_be_used_is_named(tmp_path: Path) -> None:
    prefix = fail(tmp_path, "io_uring_enter")
    program = "import asyncio, uvloop; uvloop.run(asyncio.sleep(0))"
    if subprocess.call([*prefix, sys.executable, "-c", program], cwd=tmp_path) == 0:
        pytest.skip("libuv takes no ring on this system")
    assert "io_uring_enter: allow both" in tour.refusal(tmp_path, prefix)


def test_it_serves_if_it_gets_no_ring(tmp_path: Path) -> None:
    """As under gVisor, only the second call's error looks like a refusal."""
    prefix = fail(tmp_path, "io_uring_setup,io_uring_enter", "EPERM")
    tour.assert_serves(tmp_path, [*prefix, "--inject=io_uring_setup:error=EFAULT"])


@pytest.mark.parametrize("call", [call for call in OPTIONAL_CALLS if call != "io_uring_enter"])
def test_it_serves_without_a_call(tmp_path: Path, call: str) -> None:
    tour.assert_serves(tmp_path, fail(tmp_path, call))


@pytest.mark.parametrize("path", OPTIONAL_FILES + LIBC_FILES)
def test_it_serves_without_a_file(tmp_path: Path, hide: Hide, path: str) -> None:
    by_strace = [*fail(tmp_path, "openat", "ENOENT"), f"--trace-path={path}"]
    tour.assert_serves(tmp_path, by_strace if path in LIBC_FILES else hide([path]))


def test_it_serves_in_a_strict_sandbox(tmp_path: Path, hide: Hide) -> None:
    """All optional calls are forbidden, and all optional files are empty."""
    files = [path for path in OPTIONAL_FILES if not path.endswith(("/fd", "/fd/*", "/task"))]
    forbidden = fail(tmp_path, ",".join(OPTIONAL_CALLS), "EPERM")
    tour.assert_serves(tmp_path, forbidden + hide(files, empty=True))
