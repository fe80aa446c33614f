"""Tests that base/wire/protos encodes and reads as protobuf does."""

import pytest

from kvnode._core.codec.messages import decode_fields
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.proto import kvnodepb_pb2


def test_every_kind_of_value() -> None:
    guard = protos.Guard.encode(key=b"a", range_end=b"", count=0, allow_new=True)
    ours = protos.PublishRequest.encode(
        puts=None, deletes=[b"", b"b"], revision=-1, guards=[guard], excluded=[b""], message="é"
    )
    theirs = kvnodepb_pb2.PublishRequest(
        deletes=[b"", b"b"],
        revision=-1,
        guards=[{"key": b"a", "allow_new": True}],
        excluded=[{}],
        message="é",
    )
    assert ours == theirs.SerializeToString()


def test_a_wrong_name_fails_even_without_a_value() -> None:
    with pytest.raises(KeyError):
        protos.LeaseGrantRequest.encode(ttl=0)


def test_reading_agrees_with_protobuf_on_repeated_mistyped_and_absent_fields() -> None:
    data = encode_fields([(3, 7), (3, 8), (3, b"x"), (2, b"a"), (2, 5), (2, b""), (99, 1)])
    ours = protos.PublishRequest.read(decode_fields(data))
    theirs = kvnodepb_pb2.PublishRequest.FromString(data)
    assert ours.integer("revision") == theirs.revision == 8
    assert ours.strings("deletes") == list(theirs.deletes) == [b"a", b""]
    assert ours.string("message") == b""
    with pytest.raises(KeyError):
        ours.string("reason")
