"""Fuzzes Raft configurations and their changes: the input must round-trip or raise DecodeError.

The first byte selects the decoder.
"""

from kvnode.base.errors import DecodeError
from kvnode.raft.configuration import (
    decode_change,
    decode_configuration,
    encode_change,
    encode_configuration,
)


def fuzz(data: bytes) -> None:
    if not data:
        return
    body = data[1:]
    try:
        if data[0] & 1:
            assert encode_change(decode_change(body)) == body
        else:
            assert encode_configuration(decode_configuration(body)) == body
    except DecodeError:
        pass
