"""Finds libzmq's functions in the library that pyzmq has loaded, for `net/zeromq/zmq_functions`.

Sockets only work with the copy of libzmq that created them. pyzmq's wheel bundles its own copy
without a header, so this module finds the file in the process's memory map.
"""

import ctypes
import os
from collections.abc import Callable

import zmq

from kvnode.base.errors import KvnodeError


def functions() -> Callable[[str], int | None]:
    """Returns a lookup from function name to address.

    Errors: KvnodeError unless exactly one libzmq is loaded.
    """
    zmq.zmq_version()
    with open("/proc/self/maps", "rb") as maps:
        mapped = {os.fsdecode(line.split(maxsplit=5)[-1].strip()) for line in maps}
    paths = sorted(path for path in mapped if os.path.basename(path).startswith("libzmq"))
    if len(paths) != 1:
        raise KvnodeError(f"expected one loaded libzmq, found {paths or 'none'}")
    library = ctypes.CDLL(paths[0])
    return lambda name: ctypes.cast(library[name], ctypes.c_void_p).value
