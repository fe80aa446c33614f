"""Gives lines a priority in systemd's journal. Without one, they count as `info`."""

import os
import sys
from typing import TextIO

ERROR_PRIORITY = 3


def is_journal(stream: TextIO) -> bool:
    try:
        status = os.fstat(stream.fileno())
    except OSError:
        return False
    # systemd sets the variable to the device and inode of the journal's socket. That it is set
    # proves nothing, because a process also inherits it if its output was redirected to a file.
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def with_priority(text: str, priority: int) -> str:
    """Starts each line with a priority of syslog, such as <4>. The journal takes that off again."""
    return "\n".join(f"<{priority}>{line}" for line in text.split("\n"))


def print_error(text: str) -> None:
    """Prints an error directly to standard error, bypassing the logger."""
    if is_journal(sys.stderr):
        text = with_priority(text, ERROR_PRIORITY)
    sys.stderr.write(f"{text}\n")
