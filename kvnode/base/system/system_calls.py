"""Linux's system calls that some builds of Python lack.

Python has these functions only if the system that compiled it had them. Portable builds, such as
conda-forge's, are compiled for an old glibc and old kernel headers. So kvnode makes the calls
itself. They behave like their namesakes in `os` and `signal`, and raise OSError. Every new
descriptor is closed on exec.
"""

from __future__ import annotations

import ctypes
import os

_MEMFD_CREATE = {"x86_64": 319, "aarch64": 279}
_PIDFD_SEND_SIGNAL = 424  # newer calls have the same number on both processors
_PIDFD_OPEN = 434
_MFD_CLOEXEC = 1

_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str) -> int:
    """Returns the descriptor of a new, empty file in memory. The name appears only in /proc."""
    return _call(_MEMFD_CREATE[os.uname().machine], name.encode(), _MFD_CLOEXEC)


def pidfd_open(pid: int) -> int:
    """Returns a descriptor that becomes readable when the process exits."""
    return _call(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Sends a signal to the process of `pidfd`, never to another one that got its pid."""
    _call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _call(*words: int | bytes) -> int:
    result: int = _libc.syscall(*(ctypes.c_long(w) if isinstance(w, int) else w for w in words))
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
