"""Prepares text from outside for a log or a message."""

import re
from collections.abc import Collection, Sequence
from itertools import pairwise

FIELD_BYTES_MAX = 256
HIDDEN = "(hidden)"


def log_text(data: bytes) -> str:
    """Returns one short line. It escapes whatever a terminal would hide or obey."""
    text = data[:FIELD_BYTES_MAX].replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    text = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return f"{text}...({len(data)} bytes)" if len(data) > FIELD_BYTES_MAX else text


def hide_passwords(text: str) -> str:
    """Replaces the password in each URL with ***. People don't always escape a / or an @ in it."""
    return re.sub(r"(://[^/:\s]*:)\S{1,4096}@", r"\1***@", text)


def hide_flag_values(command: Sequence[str], names: Collection[str]) -> list[str]:
    """Returns a command line in which HIDDEN replaces the values of the flags with these names."""

    def is_secret(flag: str) -> bool:
        return flag.startswith("-") and flag.lstrip("-") in names

    shown = []
    for before, word in pairwise(["", *command]):
        flag, equals, _ = word.partition("=")
        if is_secret(before):
            shown.append(HIDDEN)
        elif equals and is_secret(flag):
            shown.append(f"{flag}={HIDDEN}")
        else:
            shown.append(word)
    return shown
