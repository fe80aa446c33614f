"""Writes data to standard output and messages to standard error."""

import os
import sys
from collections.abc import Iterable

from kvnode.base.system.journal import print_error
from kvnode.base.text.log_text import hide_passwords


def write_line(line: str | bytes) -> None:
    """Prints a line. Bytes that are not valid text, as in binary keys, are written unchanged."""
    sys.stdout.buffer.write(os.fsencode(line) + b"\n")


def report(text: str, hint: str = "", is_error: bool = False) -> None:
    """Prints a message and an optional hint to standard error, after all pending output."""
    sys.stdout.flush()
    message = hide_passwords(f"{text}\nHint: {hint}" if hint else text)
    if is_error:
        print_error(message)
    else:
        sys.stderr.write(f"{message}\n")


def is_terminal() -> bool:
    """Returns whether both outputs go to a terminal, so that no script reads either of them."""
    return sys.stdout.isatty() and sys.stderr.isatty()


def discard_output() -> None:
    """Sends the rest of standard output to /dev/null, after a write to it has failed."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def report_warnings(warnings: Iterable[str]) -> None:
    """Prints a line for each warning to standard error."""
    for warning in warnings:
        report(f"Warning: {warning}")
