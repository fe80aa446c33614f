"""Reads files of CURVE keys, which protect the native port. A key is 40 characters of Z85.

    rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7      a deployment script

Each line has a key, optionally followed by a comment. A line that starts with "# " is a comment.
"""

import re

from kvnode.base.errors import ConfigError

_KEY = re.compile(r"[0-9A-Za-z.\-:+=^!/*?&<>()\[\]{}@%$#]{40}")


def is_key(text: str) -> bool:
    """Returns whether the text has the form of a key."""
    return _KEY.fullmatch(text) is not None


def read_keys(path: str) -> list[str]:
    """Returns the keys in a file. Errors: ConfigError."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            lines = file.read().splitlines()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    keys = []
    for number, line in enumerate(lines, 1):
        word = (line.split() or [""])[0]
        if word in ("", "#"):
            continue
        if not is_key(word):
            # Do not quote the line: it may be a truncated secret.
            raise ConfigError(f"{path}, line {number}: expected a key of 40 characters (Z85)")
        keys.append(word)
    return keys


def read_key(path: str) -> str:
    """Returns the only key in a file. Errors: ConfigError."""
    keys = read_keys(path)
    if len(keys) != 1:
        raise ConfigError(f"{path}: must have one key, but has {len(keys)}")
    return keys[0]
