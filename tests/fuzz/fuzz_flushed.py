"""Fuzzes the file that records a generation's last flush."""

from kvnode.base.errors import ConfigError, CorruptionError, NewerFormatError
from kvnode.storage.flush_position import FlushPosition


def fuzz(data: bytes) -> None:
    """Decoding either refuses the bytes, or gives a value that encodes to the same bytes."""
    try:
        flushed = FlushPosition.decode(data)
    except ConfigError, CorruptionError, NewerFormatError:
        return
    assert flushed.encode() == data
