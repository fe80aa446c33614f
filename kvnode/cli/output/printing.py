"""Writes data to standard output and messages to standard error."""

from __future__ import annotations

import os
import sys

from kvnode.base.text.log_text import hide_passwords


def write_line(line: str | bytes) -> None:
    """Prints a line. Bytes that are not valid text, as in binary keys, are written unchanged."""
    sys.stdout.buffer.write(os.fsencode(line) + b"\n")


def report(text: str, hint: str = "") -> None:
    """Prints a message and an optional hint to standard error, after all pending output."""
    sys.stdout.flush()
    sys.stderr.write(hide_passwords(f"{text}\nHint: {hint}\n" if hint else f"{text}\n"))


def duration(seconds: float) -> str:
    """Formats seconds as Go does: 4.136439ms, 1.5s, 2m3.5s."""
    nanoseconds = round(seconds * 1e9)
    for unit, size in (("ns", 1), ("µs", 1000), ("ms", 1_000_000)):
        if nanoseconds < size * 1000:
            return f"{_shorten(nanoseconds, size)}{unit}"
    minutes, rest = divmod(nanoseconds, 60_000_000_000)
    hours, minutes = divmod(minutes, 60)
    text = f"{_shorten(rest, 1_000_000_000)}s"
    if hours:
        return f"{hours}h{minutes}m{text}"
    return f"{minutes}m{text}" if minutes else text


def _shorten(nanoseconds: int, size: int) -> str:
    return f"{nanoseconds / size:.9f}".rstrip("0").rstrip(".")


def discard_output() -> None:
    """Sends the rest of standard output to /dev/null, after a write to it has failed."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
