"""Makes a program independent of the locale, as etcd and etcdctl are.

Python converts arguments, variables, paths and the standard streams with the locale's encoding.
With Latin-1, it could not print a Japanese key, and a password would have other bytes than with
UTF-8. Its UTF-8 mode ignores the locale, but can only be chosen when Python starts.
"""

import io
import os
import sys
from contextlib import suppress

PYTHON = (sys.executable, "-X", "utf8", *(["-I"] if sys.flags.isolated else []))
"""Starts Python in that mode. Unlike PYTHONUTF8, the option doesn't reach a user's programs.
If this Python ignores the PYTHON* variables, as in the release tarball, the new one does too."""


def use_utf8() -> None:
    """Call it first in a program: in a locale that is not UTF-8, it starts the program again."""
    if sys.getfilesystemencoding() != "utf-8":
        os.execv(sys.executable, [*map(os.fsencode, PYTHON), *_original_arguments()])
    for stream in (sys.stdin, sys.stdout):
        if isinstance(stream, io.TextIOWrapper):  # keys and paths may have any bytes
            with suppress(OSError):  # a caller may have used or redirected the stream
                stream.reconfigure(encoding="utf-8", errors="surrogateescape")


def _original_arguments() -> list[bytes]:
    """The C library has decoded them. For EUC-JP, among others, `os.fsencode` can't undo that."""
    import ctypes  # Most starts don't need it.

    encode = ctypes.pythonapi.Py_EncodeLocale
    encode.restype = ctypes.c_char_p
    return [encode(word, None) for word in sys.orig_argv[1:]]
