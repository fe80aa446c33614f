"""Runs a command under a real seccomp filter, like those that systemd makes of a unit's settings.

Usage: python seccomp.py SETTING COMMAND...
"""

import ctypes
import errno
import mmap
import os
import socket
import struct
import sys

# From libseccomp's header.
ALLOW, KILL, FAIL_WITH = 0x7FFF0000, 0x80000000, 0x50000
MASKED_EQUAL = 7
COMPARISON = struct.Struct("IiQQ")  # the argument's position, the operator, a mask, a value
WRITE_EXECUTE = mmap.PROT_WRITE | mmap.PROT_EXEC

RULES = {
    "RestrictAddressFamilies=~AF_NETLINK": (
        "socket",
        FAIL_WITH | errno.EAFNOSUPPORT,
        COMPARISON.pack(0, MASKED_EQUAL, 0xFF, socket.AF_NETLINK),
    ),
    "MemoryDenyWriteExecute=yes": (
        "mmap",
        FAIL_WITH | errno.EPERM,
        COMPARISON.pack(2, MASKED_EQUAL, WRITE_EXECUTE, WRITE_EXECUTE),
    ),
}


def under(setting: str) -> list[str]:
    """Returns the prefix of a command. `setting` is in RULES, or is `SystemCallFilter=~CALL`."""
    return [sys.executable, __file__, setting]


def _load(call: str, action: int, comparison: bytes = b"") -> None:
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(ALLOW))
    number = library.seccomp_syscall_resolve_name(call.encode())
    count = len(comparison) // COMPARISON.size
    assert library.seccomp_rule_add_array(context, action, number, count, comparison) == 0
    assert library.seccomp_load(context) == 0


if __name__ == "__main__":
    _, setting, *command = sys.argv
    if setting in RULES:
        _load(*RULES[setting])
    else:
        _load(setting.removeprefix("SystemCallFilter=~"), KILL)
    os.execvp(command[0], command)
