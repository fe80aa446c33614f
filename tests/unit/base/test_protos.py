"""Tests that base/protos agrees with the .proto files, and encodes as protobuf does."""

import pytest

from kvnode.base import protos
from kvnode.base.protobuf_wire import MessageType
from kvnode.proto import auth_pb2, kvnodepb_pb2, rpc_pb2


def test_names_and_numbers() -> None:
    generated = vars(auth_pb2) | vars(kvnodepb_pb2) | vars(rpc_pb2)
    ours = {name: one.numbers for name, one in vars(protos).items() if isinstance(one, MessageType)}
    assert ours
    for name, numbers in ours.items():
        fields = generated[name].DESCRIPTOR.fields
        assert numbers == {field.name: field.number for field in fields}, name


def test_every_kind_of_value() -> None:
    guard = protos.Guard.encode(key=b"a", range_end=b"", count=0, allow_new=True)
    ours = protos.PublishRequest.encode(
        puts=None, deletes=[b"", b"b"], revision=-1, guards=[guard], excluded=[b""], message="é")
    theirs = kvnodepb_pb2.PublishRequest(
        deletes=[b"", b"b"], revision=-1, guards=[{"key": b"a", "allow_new": True}], excluded=[{}],
        message="é")
    assert ours == theirs.SerializeToString()


def test_a_wrong_name_fails_even_without_a_value() -> None:
    with pytest.raises(KeyError):
        protos.LeaseGrantRequest.encode(ttl=0)
