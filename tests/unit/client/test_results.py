"""Tests that client results have every field of etcd's responses and decode like protobuf."""

import gc
import itertools
import random
from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf.message import Message

from kvnode.base.codes import REQUESTS, Kind
from kvnode.base.errors import DecodeError
from kvnode.client.result_base import encode
from kvnode.client.results import RESULTS, RangePart, RangeResult, Result, TxnResult
from kvnode.proto import kvnodepb_pb2, rpc_pb2
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.support.faults.random_protobuf import corrupt_bytes, fill

NATIVE = {
    Kind.PUT_BATCH: kvnodepb_pb2.BatchResponse,
    Kind.PUBLISH: kvnodepb_pb2.BatchResponse,
    Kind.TXN_BATCH: kvnodepb_pb2.BatchResponse,
    Kind.MEMBER_LIST: kvnodepb_pb2.MemberListResponse,
}
PAIRS = {
    (result, NATIVE.get(Kind(kind)) or RPCS[REQUESTS[kind].rpc].response)
    for kind, result in RESULTS.items()
} | {(RangePart, rpc_pb2.RangeStreamResponse)}
RENAMED = {
    "revision_at": "revision",
    "range": "range_response",
    "permissions": "perm",
    "type": "permType",
}


def expect(result: Any, message: Any) -> None:
    """Asserts that every field of `result` matches the protobuf message."""
    for name, number in result._message_type.numbers.items():
        field = message.DESCRIPTOR.fields_by_number.get(number)
        if field is None:
            assert result._types[name].startswith("list[") and getattr(result, name) == []
            continue
        is_same_name = name.replace("_", "") == field.name.replace("_", "").lower()
        assert is_same_name or RENAMED[name] == field.name
        mine, theirs = getattr(result, name), getattr(message, field.name)
        if field.is_repeated:
            assert len(mine) == len(theirs)
        else:
            mine, theirs = [mine], [theirs]
        for decoded, other in zip(mine, theirs, strict=True):
            if isinstance(decoded, Result) and other.DESCRIPTOR.name == "ResponseOp":
                expect(decoded, getattr(other, other.WhichOneof("response")))
            elif isinstance(decoded, Result):
                expect(decoded, other)
            elif decoded is None:
                assert not message.HasField(field.name)
            elif field.enum_type is not None:
                assert decoded == field.enum_type.values_by_number[other].name
            else:
                assert decoded == other and type(decoded) is type(other)


@pytest.mark.parametrize(
    ("result", "message"), sorted(PAIRS, key=str), ids=lambda kind: str(kind.__name__)
)
def test_fields(result: type[Result], message: type[Message]) -> None:
    """No field is missing, and random messages decode to the same values."""
    numbers = set(result._message_type.numbers.values())
    assert {field.number for field in message.DESCRIPTOR.fields} <= numbers
    rng = random.Random(7)
    for _ in range(30):
        original = message()
        fill(rng, original)
        if result is TxnResult:
            drop_unset(original)
        separate_revisions(original, itertools.count())
        decoded = result.decode(original.SerializeToString())
        expect(decoded, original)
        assert etcd_fields(message.FromString(encode(decoded))) == etcd_fields(original)


def separate_revisions(message: Message, revisions: Iterator[int]) -> None:
    """Keys of one revision would share their stamp."""
    if message.DESCRIPTOR.name == "KeyValue":
        message.mod_revision = next(revisions)
    for field, value in message.ListFields():
        if field.message_type:
            for inner in value if field.is_repeated else [value]:
                separate_revisions(inner, revisions)


def etcd_fields(message: Any) -> Any:
    """Returns the values that are not empty, without those of kvnode's extensions."""
    if not isinstance(message, Message):
        return message
    values = {
        field.name: [*map(etcd_fields, value)] if field.is_repeated else etcd_fields(value)
        for field, value in message.ListFields()
        if field.number <= 15
    }
    return {name: value for name, value in values.items() if value}


@pytest.mark.parametrize("is_enabled", [True, False])
def test_decoding_leaves_the_collector_as_it_was(is_enabled: bool) -> None:
    (gc.enable if is_enabled else gc.disable)()
    try:
        RangeResult.decode(b"")
        with pytest.raises(DecodeError):
            RangeResult.decode(b"\x12\x05")
        assert gc.isenabled() == is_enabled
    finally:
        gc.enable()


def drop_unset(answer: Any) -> None:
    """Removes operations without a result, which a real TxnResponse never contains."""
    for response in list(answer.responses):
        if response.WhichOneof("response") is None:
            answer.responses.remove(response)
        elif response.HasField("response_txn"):
            drop_unset(response.response_txn)


def test_unknown_fields_are_skipped() -> None:
    """A newer node may add fields. A known field with the wrong wire type is also skipped."""
    body = rpc_pb2.PutResponse(header={"revision": 5}).SerializeToString()
    assert RESULTS[Kind.PUT].decode(body + b"\x98\x06\x01\x10\x07").revision == 5


def test_corrupt_input_raises_only_decode_error() -> None:
    rng = random.Random(3)
    refused = 0
    for _ in range(1000):
        original = rpc_pb2.TxnResponse()
        fill(rng, original)
        drop_unset(original)
        try:
            TxnResult.decode(corrupt_bytes(rng, original.SerializeToString()))
        except DecodeError:
            refused += 1
    assert 0 < refused < 1000


def test_nested_too_deep() -> None:
    """A malicious response cannot overflow the stack."""
    body = b""
    for _ in range(1000):
        inner = b"\x22" + varint(len(body)) + body
        body = b"\x1a" + varint(len(inner)) + inner
    with pytest.raises(DecodeError, match="nested too deeply"):
        TxnResult.decode(body)


def varint(value: int) -> bytes:
    """Encodes a protobuf varint."""
    out = b""
    while value > 127:
        out += bytes([value & 127 | 128])
        value >>= 7
    return out + bytes([value])


def test_results_compare_and_print() -> None:
    """Equality and repr are based on the fields."""
    answer = rpc_pb2.PutResponse(header={"revision": 5}).SerializeToString()
    first, other = RESULTS[Kind.PUT].decode(answer), RESULTS[Kind.PUT].decode(answer)
    assert first == other and "revision=5" in repr(first)
    other.header.revision = 6
    assert first != other


def test_a_class_does_not_inherit_the_decoder_of_its_base() -> None:
    class Base(Result):
        first: int

    class Longer(Base):
        second: int

    assert Base.decode(b"\x08\1\x10\2") == Base(first=1)
    assert Longer.decode(b"\x08\1\x10\2") == Longer(first=1, second=2)
