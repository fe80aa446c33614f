"""Checks at the start what a node needs from the system beyond what etcd needs.

Otherwise a child would fail later, again and again, and with no more than an error number. Each
check raises a ConfigError that names the requirement and the remedy in one line.

Only what a node can't do without belongs here. A side job, such as a metric or a hint to the
kernel, ignores its own failure. tests/faults/machines/test_system_faults.py lists both kinds.
"""

import ctypes
import errno
import os
import resource
import signal
import socket
import termios
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from kvnode.base.errors import ConfigError
from kvnode.base.limits import GIB, MIB
from kvnode.base.system import address_space, system_calls

PROCESS_ADDRESS_BYTES = GIB  # for the libraries, the threads' stacks and the heap
# A process maps up to three memtables of two generations, each at a little over twice its size.
MEMTABLE_ADDRESS_FACTOR = 13

FILTER_REMEDY = "let forbidden calls fail instead of kill, as SystemCallErrorNumber=EPERM does"

_INVALID = -1  # as a descriptor, a process, an option or flags
_ZEROS = ctypes.create_string_buffer(256)  # an empty path, or an empty structure

REQUIRED_CALLS: dict[str, tuple[object, ...]] = {
    "chmod": (_ZEROS, 0),
    "clock_nanosleep": (0, 0, _ZEROS, None),
    "connect": (_INVALID, _ZEROS, 0),
    "dup2": (_INVALID, 0),
    "epoll_wait": (_INVALID, _ZEROS, 1, 0),
    "getcwd": (_ZEROS, 1),
    "getpeername": (_INVALID, _ZEROS, _ZEROS),
    "getppid": (),
    "getsockopt": (_INVALID, 0, 0, _ZEROS, _ZEROS),
    "getuid": (),
    "ioctl": (_INVALID, termios.FIONBIO, _ZEROS),
    "memfd_create": (_ZEROS, _INVALID),
    "mkdir": (_ZEROS, 0),
    "pidfd_open": (_INVALID, 0),
    "pidfd_send_signal": (_INVALID, 0, None, 0),
    "pipe2": (_ZEROS, _INVALID),
    "poll": (None, 0, 0),
    "prctl": (system_calls.PR_SET_PDEATHSIG, _INVALID),
    "pwritev": (_INVALID, _ZEROS, 0, 0),
    "readlink": (_ZEROS, _ZEROS, 1),
    "recvmsg": (_INVALID, _ZEROS, 0),
    "rename": (_ZEROS, _ZEROS),
    "rmdir": (_ZEROS,),
    "sched_getaffinity": (_INVALID, 0, _ZEROS),
    "sched_getparam": (_INVALID, None),  # libzmq aborts without this and the next two
    "sched_getscheduler": (_INVALID,),
    "sched_setscheduler": (_INVALID, 0, None),
    "sendmsg": (_INVALID, _ZEROS, 0),
    "shutdown": (_INVALID, 0),
    "socketpair": (socket.AF_UNIX, _INVALID, 0, _ZEROS),
    "statfs": (_ZEROS, _ZEROS),
    "symlink": (_ZEROS, _ZEROS),
    "truncate": (_ZEROS, 0),
    "unlink": (_ZEROS,),
    "wait4": (0, None, _INVALID, None),
    "writev": (_INVALID, _ZEROS, 0),
}
"""Arguments with which each call does nothing. A kernel that has the call may reject them, but
with another error than a kernel that lacks it, or a filter that forbids it."""


def check_system(memtable_bytes: int) -> None:
    """Checks all that does not depend on the data directory. Changes nothing."""
    _check_calls()
    _check_proc()
    _check_unix_sockets()
    _check_address_space(memtable_bytes)
    _check_event_loop()


def check_run_folder(run: str, data: str) -> None:
    """Checks that the empty folder `run` in the data directory can hold sockets and links."""
    path = os.path.join(run, "probe")
    try:
        with socket.socket(socket.AF_UNIX) as sock:
            sock.bind(path)
        os.unlink(path)
        os.symlink(".", path)
        os.unlink(path)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            remedy = "free up space on its disk"
        else:
            remedy = (
                "put --data-dir on a Linux file system. Under WSL, use a directory outside /mnt. "
                "With Docker Desktop, use a named volume instead of a host directory"
            )
        raise ConfigError(
            f"a node needs Unix sockets and symbolic links in its data directory, but {data} "
            f"can't hold them ({error.strerror}): {remedy}"
        ) from None


def _is_deadly(probe: Callable[[], object]) -> bool:
    """Runs `probe` in a child process, and returns whether it aborts or a filter kills it.

    ForkedProcess can't do this, because it needs the calls that are being checked.
    """
    with suppress(OSError):  # A missing clone or wait4 is reported later.
        pid = os.fork()
        if pid == 0:
            try:
                resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
                probe()
            finally:
                os._exit(0)
        _, status = os.waitpid(pid, 0)
        return -os.waitstatus_to_exitcode(status) in (signal.SIGSYS, signal.SIGABRT)
    return False


def _refusals(names: Iterable[str] = REQUIRED_CALLS) -> list[str]:
    """Returns the name and the error of each call that the system refuses."""
    refusals = []
    for name in names:
        try:
            system_calls.call(name, *REQUIRED_CALLS[name])
        except OSError as error:
            if error.errno in system_calls.REFUSALS:
                refusals.append(str(error.strerror))
    return refusals


def _check_calls() -> None:
    if _is_deadly(_refusals):  # systemd's filters kill by default
        deadly = [name for name in REQUIRED_CALLS if _is_deadly(partial(_refusals, [name]))]
        raise ConfigError(
            f"a node needs system calls for which its sandbox kills it ({', '.join(deadly)}): "
            f"allow them in the seccomp profile or SystemCallFilter=, and {FILTER_REMEDY}"
        )
    if refused := ", ".join(_refusals()):
        raise ConfigError(
            f"a node needs system calls that this system refuses ({refused}): use Linux "
            "5.3 or newer. In a sandbox, allow them in the seccomp profile or SystemCallFilter=, "
            "or use a newer gVisor or another runtime"
        )


def _check_event_loop() -> None:
    """libuv does without io_uring, but aborts if it gets a ring that it can't use.

    Only a real loop shows that: whether libuv takes a ring depends on its version and the kernel's.
    """
    if _is_deadly(_run_event_loop):
        raise ConfigError(
            "a node's event loop can't run with this sandbox's rules for io_uring_setup and "
            f"io_uring_enter: allow both, or forbid both and {FILTER_REMEDY}"
        )


def _run_event_loop() -> None:
    import uvloop  # The applier and consensus should not inherit it.

    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)  # libuv would print a line of its own
    loop = uvloop.new_event_loop()
    loop.call_soon(loop.stop)
    loop.run_forever()


def _check_proc() -> None:
    missing = [path for path in ("/proc/self/maps", "/proc/self/statm") if not _has_text(path)]
    if not os.path.lexists("/proc/self/fd/2"):
        missing.append("/proc/self/fd")
    # In the /proc of another PID namespace, a node would open the files of other processes.
    if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":
        missing.append("/proc/self")
    if missing:
        raise ConfigError(
            f"a node needs its own {', '.join(missing)}: mount the /proc of its PID namespace, "
            "and allow the node to read it"
        )


def _has_text(path: str) -> bool:
    with suppress(OSError):
        return bool(Path(path).read_bytes())
    return False


def _check_unix_sockets() -> None:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
            # The check of libzmq needs an abstract name too. gVisor can't choose one by itself.
            sock.bind(f"\0kvnode-check-{os.urandom(8).hex()}")
    except OSError as error:
        raise ConfigError(
            f"a node needs Unix sockets, which this system refuses ({error.strerror}): allow "
            "AF_UNIX in its sandbox, such as systemd's RestrictAddressFamilies="
        ) from None


def _check_address_space(memtable_bytes: int) -> None:
    needed = PROCESS_ADDRESS_BYTES + MEMTABLE_ADDRESS_FACTOR * memtable_bytes
    if not address_space.can_map(needed):
        raise ConfigError(
            f"a node needs {needed // MIB} MiB of free address space beside its database: raise "
            "`ulimit -v` or systemd's LimitAS, or lower --memtable-bytes"
        )
