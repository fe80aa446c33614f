"""Asks a process how much memory it has in use. /proc can't tell that from what malloc keeps.

A thread in the process answers each connection to an abstract socket with a `Usage` in JSON.
It needs glibc 2.33.
"""

import ctypes
import gc
import json
import os
import socket
import sys
import threading
from collections import Counter
from typing import NamedTuple

from kvnode.base.system.thread_signals import leave_signals_to_main_thread

ANSWER_SECONDS_MAX = 60
_MALLINFO_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
_libc = ctypes.CDLL(None)


class Usage(NamedTuple):
    levels: dict[str, int]
    types: dict[str, int]
    """The number of objects of each type that the garbage collector tracks."""


class _Mallinfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in _MALLINFO_FIELDS.split()]


def _mallinfo() -> _Mallinfo:
    _libc.mallinfo2.restype = _Mallinfo
    return _libc.mallinfo2()


def heap_kib() -> int:
    info = _mallinfo()
    return (info.uordblks + info.hblkhd) >> 10


def own_usage() -> Usage:
    with_garbage = heap_kib()
    gc.collect()
    sys._clear_type_cache()  # It keeps up to 4,096 names alive.
    heap = heap_kib()
    levels = {
        "heap KiB": heap,
        "free KiB": _mallinfo().fordblks >> 10,
        "garbage KiB": max(0, with_garbage - heap),
        "objects": sys.getallocatedblocks(),
    }
    return Usage(levels, Counter(type(instance).__name__ for instance in gc.get_objects()))


def _address(pid: int) -> str:
    return f"\0kvnode-test-memory-{pid}"


def _serve(listener: socket.socket) -> None:
    leave_signals_to_main_thread()
    while True:
        with listener.accept()[0] as peer:
            peer.sendall(json.dumps(own_usage()).encode())


def _start_thread() -> None:
    listener = socket.create_server(_address(os.getpid()), family=socket.AF_UNIX)
    threading.Thread(target=_serve, args=(listener,), name="probe", daemon=True).start()


def install() -> None:
    """Makes this process answer, and all that it forks."""
    _start_thread()
    os.register_at_fork(after_in_child=_start_thread)


def ask(pid: int) -> Usage:
    """Makes a process collect its garbage, and returns what is left. Errors: OSError."""
    with socket.socket(socket.AF_UNIX) as link, link.makefile() as answer:
        link.settimeout(ANSWER_SECONDS_MAX)
        link.connect(_address(pid))
        return Usage(*json.load(answer))
