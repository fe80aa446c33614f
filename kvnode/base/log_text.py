"""Prepares bytes that a client chose for a field of the node's log."""

from __future__ import annotations

FIELD_BYTES_MAX = 256


def log_text(data: bytes) -> str:
    """Returns one short line. It escapes whatever a terminal would hide or obey."""
    text = data[:FIELD_BYTES_MAX].replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    text = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return f"{text}...({len(data)} bytes)" if len(data) > FIELD_BYTES_MAX else text
