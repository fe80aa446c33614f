"""Makes a program independent of the locale, as etcd and etcdctl are.

Python converts arguments, variables, paths and the standard streams with the locale's encoding.
With Latin-1, it could not print a Japanese key, and a password would have other bytes than with
UTF-8. Its UTF-8 mode ignores the locale, but can only be chosen when Python starts.

In the C locale, as under cron, Python also sets the variable LC_CTYPE to a UTF-8 locale (PEP 538).
Other programs must not inherit that: with it, grep drops a line in Latin-1.
"""

import io
import os
import sys
from collections.abc import MutableMapping
from contextlib import suppress

PYTHON = (sys.executable, "-X", "utf8", *(["-I"] if sys.flags.isolated else []))
"""Starts Python in that mode. Unlike PYTHONUTF8, the option doesn't reach a user's programs.
If this Python ignores the PYTHON* variables, as in the release tarball, the new one does too."""
_COERCED_LOCALES = "C.UTF-8", "C.utf8", "UTF-8"  # the values that Python may set


def use_utf8() -> None:
    """Call it first in a program: in a locale that is not UTF-8, it starts the program again."""
    restore_lc_ctype(os.environ)
    if sys.getfilesystemencoding() != "utf-8":
        os.execv(sys.executable, [*map(os.fsencode, PYTHON), *_original_arguments()])
    for stream in (sys.stdin, sys.stdout):
        if isinstance(stream, io.TextIOWrapper):  # keys and paths may have any bytes
            with suppress(OSError):  # a caller may have used or redirected the stream
                stream.reconfigure(encoding="utf-8", errors="surrogateescape")


def restore_lc_ctype(variables: MutableMapping[str, str]) -> None:
    """Undoes Python's change of LC_CTYPE in `os.environ`, or in a copy of it.

    Only Linux keeps the environment with which a process was started. Elsewhere, it does nothing.
    """
    if variables.get("LC_CTYPE") not in _COERCED_LOCALES:
        return
    with suppress(OSError), open("/proc/self/environ", "rb") as file:
        original = os.fsdecode(file.read()).split("\0")
        del variables["LC_CTYPE"]
        for assignment in original:
            if assignment.startswith("LC_CTYPE="):
                variables["LC_CTYPE"] = assignment.removeprefix("LC_CTYPE=")


def _original_arguments() -> list[bytes]:
    """The C library has decoded them. For EUC-JP, among others, `os.fsencode` can't undo that."""
    import ctypes  # Most starts don't need it.

    encode = ctypes.pythonapi.Py_EncodeLocale
    encode.restype = ctypes.c_char_p
    return [encode(word, None) for word in sys.orig_argv[1:]]
