"""Fuzzes Raft messages: the input must round-trip or raise DecodeError.

Run by tests/unit/raft with seeded mutations, or under atheris:
`python -m tests.fuzz.fuzz_raft_message CORPUS`.
"""

from __future__ import annotations

import sys

from kvnode.base.errors import DecodeError
from kvnode.raft.codec import decode_message, encode_message


def fuzz(data: bytes) -> None:
    try:
        message = decode_message(data)
    except DecodeError:
        return
    assert encode_message(message) == data


if __name__ == "__main__":
    import atheris

    atheris.Setup(sys.argv, fuzz)
    atheris.Fuzz()
