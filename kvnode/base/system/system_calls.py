"""Linux's system calls that some builds of Python lack.

Python has these functions only if the system that compiled it had them. Portable builds, such as
conda-forge's, are compiled for an old glibc and old kernel headers. So kvnode makes the calls
itself. They behave like their namesakes in `os` and `signal`, and raise an OSError that names the
call. Every new descriptor is closed on exec.
"""

import ctypes
import errno
import os

REFUSALS = (errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EOPNOTSUPP)
"""The errors of a call that the kernel lacks, or that a sandbox forbids."""

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
_MFD_CLOEXEC = 1
_ERRNO_MAX = 4095

_NUMBERS = {
    "clock_nanosleep": {"x86_64": 230, "aarch64": 115},
    "getcwd": {"x86_64": 79, "aarch64": 17},
    "memfd_create": {"x86_64": 319, "aarch64": 279},
    "pidfd_open": {"x86_64": 434, "aarch64": 434},
    "pidfd_send_signal": {"x86_64": 424, "aarch64": 424},
    "sched_getparam": {"x86_64": 143, "aarch64": 121},
    "sched_getscheduler": {"x86_64": 145, "aarch64": 120},
    "sched_setscheduler": {"x86_64": 144, "aarch64": 119},
}
"""The calls for which an old glibc or musl has no function that returns -1 on an error."""

_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Returns the descriptor of a new, empty file in memory. The name appears only in /proc."""
    return call("memfd_create", name.encode(), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """Returns a descriptor that becomes readable when the process exits."""
    return call("pidfd_open", pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Sends a signal to the process of `pidfd`, never to another one that got its pid."""
    call("pidfd_send_signal", pidfd, number, 0, 0)


def call(name: str, *arguments: object) -> int:
    """Makes any system call. An argument is a number, bytes, a buffer of ctypes, or None."""
    words = [ctypes.c_long(word) if isinstance(word, int) else word for word in arguments]
    ctypes.set_errno(0)
    if name in _NUMBERS:
        result: int = _libc.syscall(ctypes.c_long(_NUMBERS[name][os.uname().machine]), *words)
    else:
        result = getattr(_libc, name)(*words)
    if -_ERRNO_MAX <= result < 0:
        number = ctypes.get_errno() or -result  # the C library expects no error from getppid
        raise OSError(number, f"{name}: {os.strerror(number)}")
    return result
