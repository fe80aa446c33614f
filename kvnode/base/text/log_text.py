"""Prepares text from outside for a log or a message."""

from __future__ import annotations

import re

FIELD_BYTES_MAX = 256


def log_text(data: bytes) -> str:
    """Returns one short line. It escapes whatever a terminal would hide or obey."""
    text = data[:FIELD_BYTES_MAX].replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    text = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return f"{text}...({len(data)} bytes)" if len(data) > FIELD_BYTES_MAX else text


def hide_passwords(text: str) -> str:
    """Replaces the password in each URL with ***. People don't always escape a / or an @ in it."""
    return re.sub(r"(://[^/:\s]*:)\S{1,4096}@", r"\1***@", text)
