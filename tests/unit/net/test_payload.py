"""Each named payload decodes what it encodes, and refuses other bytes with DecodeError."""

import random

import pytest

from kvnode.base.errors import DecodeError
from kvnode.net import frames
from kvnode.net.frame_payload import Payload
from kvnode.net.peers import peer_frames
from kvnode.storage import database_copy


def test_the_documented_example() -> None:
    assert frames.Defragged(1, 2, b"a").encode() == bytes.fromhex("0100000000000000 02000000 61")


PAYLOADS = [
    kind
    for module in (frames, peer_frames, database_copy)
    for kind in vars(module).values()
    if isinstance(kind, type) and kind in Payload.__subclasses__()
]


@pytest.mark.parametrize("kind", [*PAYLOADS, frames.StateHashes, peer_frames.HashReport])
def test_any_bytes_are_decoded_or_refused(kind: type[Payload]) -> None:
    with pytest.raises(DecodeError, match="can't be 1 bytes long"):
        kind.decode(b"\1")
    rng, accepted = random.Random(1), 0
    for size in [*range(64)] * 30:
        words = [rng.choice((0, 1, 2, 2**64 - 1)).to_bytes(8, "little") for _ in range(8)]
        try:
            payload = kind.decode(b"".join(words)[:size])
        except DecodeError:
            continue
        accepted += 1
        assert kind.decode(payload.encode()) == payload
    assert accepted
