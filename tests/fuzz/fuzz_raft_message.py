"""Fuzzes Raft messages: the input must round-trip or raise DecodeError."""

from kvnode.base.errors import DecodeError
from kvnode.raft.codec import decode_message, encode_message


def fuzz(data: bytes) -> None:
    try:
        message = decode_message(data)
    except DecodeError:
        return
    assert encode_message(message) == data
