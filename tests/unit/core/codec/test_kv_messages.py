"""Checks the codec for etcd's messages against protobuf and the reference implementation."""

import random
from typing import Any

import pytest
from google.protobuf.message import DecodeError, Message
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode._core.codec import messages
from kvnode.base import errors
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import TXN_DEPTH_MAX
from kvnode.proto import kv_pb2, kvnodepb_pb2, rpc_pb2
from tests.ext import codec_probe
from tests.oracle import kv_messages as oracle

MESSAGE = {
    Kind.PUT: rpc_pb2.PutRequest,
    Kind.RANGE: rpc_pb2.RangeRequest,
    Kind.DELETE_RANGE: rpc_pb2.DeleteRangeRequest,
    Kind.TXN: rpc_pb2.TxnRequest,
    Kind.COMPACT: rpc_pb2.CompactionRequest,
    Kind.ALARM: rpc_pb2.AlarmRequest,
    Kind.PUT_BATCH: kvnodepb_pb2.PutBatch,
    Kind.TXN_BATCH: kvnodepb_pb2.TxnBatch,
}
KINDS = sorted(MESSAGE)

# Pairs of an int64 and its varint as encoded by protobuf.
VARINTS = [
    (0, "00"),
    (1, "01"),
    (2, "02"),
    (5, "05"),
    (127, "7f"),
    (128, "8001"),
    (129, "8101"),
    (150, "9601"),
    (255, "ff01"),
    (256, "8002"),
    (300, "ac02"),
    (16383, "ff7f"),
    (16384, "808001"),
    (16385, "818001"),
    (2097151, "ffff7f"),
    (2097152, "80808001"),
    (268435455, "ffffff7f"),
    (268435456, "8080808001"),
    (2147483647, "ffffffff07"),
    (2147483648, "8080808008"),
    (4294967295, "ffffffff0f"),
    (4294967296, "8080808010"),
    (34359738367, "ffffffff7f"),
    (34359738368, "808080808001"),
    (4398046511103, "ffffffffff7f"),
    (4398046511104, "80808080808001"),
    (562949953421311, "ffffffffffff7f"),
    (562949953421312, "8080808080808001"),
    (9007199254740992, "8080808080808010"),
    (72057594037927935, "ffffffffffffff7f"),
    (72057594037927936, "808080808080808001"),
    (4611686018427387904, "808080808080808040"),
    (9223372036854775807, "ffffffffffffffff7f"),
    (-1, "ffffffffffffffffff01"),
    (-2, "feffffffffffffffff01"),
    (-127, "81ffffffffffffffff01"),
    (-128, "80ffffffffffffffff01"),
    (-2147483648, "80808080f8ffffffff01"),
    (-4294967296, "80808080f0ffffffff01"),
    (-72057594037927936, "8080808080808080ff01"),
    (-9223372036854775808, "80808080808080808001"),
    (-9223372036854775807, "81808080808080808001"),
]


def fields_of(message: Message) -> dict[str, Any]:
    """Converts a protobuf message to the shape that codec_probe.decode returns."""
    out: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.containing_oneof and not message.HasField(field.name):
            continue
        if field.is_repeated:
            out[field.name] = [fields_of(item) for item in value]
        elif field.message_type:
            out[field.name] = fields_of(value)
        else:
            out[field.name] = value
    return out


def request_fields(message: Message) -> Any:
    """Returns the fields of a request, or the list of items if it is a batch."""
    fields = fields_of(message)
    return fields.get("puts", fields.get("txns", fields))


def deterministic(message: Message) -> bytes:
    return message.SerializeToString(deterministic=True)


# --- arbitrary input ----------------------------------------------------------------------------

SMALL_KEYS = st.sampled_from([b"", b"\0", b"a", b"a\0", b"b", b"bb", b"c", b"\xff", b"\xff\xff"])
EDGES = [0, 1, 2, 3, 4, 5, -1, 127, 128, 2**31, 2**63 - 1, -(2**63)]
INTS = st.one_of(
    st.sampled_from(EDGES),
    st.integers(-(2**63), 2**63 - 1),
)


def tag(number: int, wire: int) -> bytes:
    return oracle.write_varint(number << 3 | wire)


def wire_bytes(rng: random.Random, depth: int = 4) -> bytes:
    """Returns a well-formed message with unordered, repeated, unknown and mistyped fields."""
    out = b""
    for _ in range(rng.randint(0, 5)):
        number = rng.choice([1, 1, 2, 2, 3, 3, 4, 4, 4, 5, 6, 7, 8, 13, 14, 64, 9999])
        wire = rng.choice([0, 0, 2, 2, 2, 2, 1, 5, 3])
        out += tag(number, wire)
        if wire == 0:
            out += oracle.write_varint(rng.choice([*EDGES, rng.randrange(-(2**63), 2**63)]))
        elif wire in (1, 5):
            out += rng.randbytes(8 if wire == 1 else 4)
        elif wire == 3:
            out += wire_bytes(rng, depth - 1) if depth else b""
            out += tag(number, 4)
        else:
            # The innermost body must also be valid as a message.
            body = wire_bytes(rng, depth - 1) if depth else rng.choice([b"", b"\x08\x01"])
            out += oracle.write_varint(len(body)) + body
    return out


def compare_decoders(kind: Kind, data: bytes) -> Code:
    """Decodes `data` with all three decoders and returns the extension's code.

    The extension must always agree with the reference implementation. If it accepts the input,
    protobuf must accept it too and return the same fields.
    """
    code, fields = codec_probe.decode(kind, data)
    assert (code, fields) == oracle.decode(kind, data)
    assert codec_probe.check(kind, data) == oracle.check(kind, data)
    try:
        parsed = MESSAGE[kind].FromString(data)
    except DecodeError:
        assert code == Code.MALFORMED
    else:
        if code == Code.OK:
            assert fields == request_fields(parsed)
    return Code(code)


def test_decoding_matches_protobuf():
    rng = random.Random(1)
    for _ in range(1500):
        kind, data = rng.choice(KINDS), wire_bytes(rng)
        assert compare_decoders(kind, data) == Code.OK, (kind, data)


def test_decoding_of_corrupt_bytes_matches_protobuf():
    rng = random.Random(2)
    refused = 0
    for _ in range(1500):
        kind, data = rng.choice(KINDS), wire_bytes(rng)
        if data:
            at, more = rng.randrange(len(data)), rng.randbytes(rng.randint(1, 3))
            data = rng.choice(
                [
                    data[:at],
                    data[:at] + more[:1] + data[at + 1 :],
                    data[:at] + more + data[at:],
                    data[:at] + data[at + 1 :],
                ]
            )
        refused += compare_decoders(kind, data) != Code.OK
    assert 300 < refused < 1200


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("8a80808000 01 61", Code.OK),  # tag of 5 bytes
        ("8a8080808000 01 61", Code.MALFORMED),  # tag of 6 bytes
        ("8a80808010 01 61", Code.MALFORMED),  # over 32 bits
        ("faffffff0f 00", Code.OK),  # the largest field number
        ("0200", Code.MALFORMED),  # field 0
        ("0e00", Code.MALFORMED),  # wire type 6
        ("0f00", Code.MALFORMED),  # wire type 7
        ("0c", Code.MALFORMED),  # stray end of a group
        ("7b 0801 7c", Code.OK),
        ("7b 0801 74", Code.MALFORMED),  # end of another group
        ("7b 0801", Code.MALFORMED),
        ("7b" * 100 + "7c" * 100, Code.OK),
        ("7b" * 101 + "7c" * 101, Code.MALFORMED),
        ("18 ffffffffffffffffff01", Code.OK),
        ("18 ffffffffffffffffff8100", Code.MALFORMED),  # 11 bytes
        ("18 81808000", Code.OK),  # longer than needed
        ("0a 8180808000 61", Code.OK),
        ("0a 818080808000 61", Code.MALFORMED),
        ("0a ffffffff0f 61", Code.MALFORMED),
        ("0a 02 61", Code.MALFORMED),
        ("0a", Code.MALFORMED),
        ("0805 1201 61", Code.OK),  # key as varint: unknown
        ("09 0102030405060708 0d 01020304", Code.OK),
        ("09 01020304050607", Code.MALFORMED),
        ("20 8080808010", Code.OK),  # a bool of 2^32
    ],
)
def test_edges_of_the_wire_format(text: str, code: Code):
    assert compare_decoders(Kind.PUT, bytes.fromhex(text)) == code


def test_wide_varint_is_refused_as_in_go():
    wide = bytes.fromhex("18 ffffffffffffffffff02")
    assert codec_probe.decode(Kind.PUT, wide) == (Code.MALFORMED, None)
    assert oracle.decode(Kind.PUT, wide) == (Code.MALFORMED, None)


@pytest.mark.parametrize(
    "text",
    [
        "12 0a 1203 0a0161 1203 120162",  # two puts merge
        "12 0f 1203 0a0161 0a03 0a0162 1203 120163",  # a member in between discards the first
        "12 07 1203 0a0161 0801",  # a member with another wire type is unknown
        "12 0c 2205 1203 1201 61 2203 0a011a",  # the second txn has a broken compare
        "12 10 2207 1205 1203 0a0161 2205 1203 1201 62",  # nested lists append
        "12 04 2200 2200",
        "12 0b 2200 2207 1205 1203 0a0161",
        "12 0d 2207 1205 1203 0a0161 2200 5001",
    ],
)
def test_repeated_members_merge_as_in_protobuf(text: str):
    compare_decoders(Kind.TXN, bytes.fromhex(text))


def test_each_occurrence_must_be_well_framed():
    """The two occurrences would parse if they were joined, but the first alone is malformed."""
    assert compare_decoders(Kind.TXN, bytes.fromhex("12 09 2202 1203 2203 5a0161")) == (
        Code.MALFORMED
    )


def nested(depth: int) -> bytes:
    body = b""
    for _ in range(depth - 1):
        body = messages.encode_txn(success=[messages.encode_op(4, body)])
    return body


def test_depth_limit():
    for depth in (TXN_DEPTH_MAX, TXN_DEPTH_MAX + 1, 5000):
        code = Code.OK if depth <= TXN_DEPTH_MAX else Code.NESTED_TOO_DEEP
        assert codec_probe.decode(Kind.TXN, nested(depth))[0] == code
        assert codec_probe.check(Kind.TXN_BATCH, messages.encode_batch([nested(depth)])) == code


def test_repeated_member_costs_linear_time():
    """With 100,000 occurrences of one member, a quadratic merge would time out."""
    part = bytes.fromhex("2207 1205 1203 0a0161")
    op = part * 100_000
    data = messages.encode_txn(success=[op])
    code, fields = codec_probe.decode(Kind.TXN, data)
    assert code == Code.OK
    assert len(fields["success"][0]["request_txn"]["success"]) == 100_000
    assert codec_probe.check(Kind.TXN, data, 1_000_000) == Code.DUPLICATE_KEY


@pytest.mark.parametrize(("value", "text"), VARINTS)
def test_varints(value: int, text: str):
    encoded = bytes.fromhex(text)
    assert oracle.write_varint(value) == encoded
    assert messages.encode_range(b"", limit=value) == (b"\x18" + encoded if value else b"")
    assert codec_probe.decode(Kind.COMPACT, b"\x08" + encoded)[1]["revision"] == value
    raw = codec_probe.encode_keyvalue(b"k", lease=value)
    assert len(raw) == 3 + (1 + len(encoded) if value else 0)
    assert compare_decoders(Kind.COMPACT, b"\x08" + encoded) == Code.OK


# --- encoders -----------------------------------------------------------------------------------

FLAGS = st.booleans()
REQUEST = {
    "encode_put": (rpc_pb2.PutRequest, Kind.PUT),
    "encode_range": (rpc_pb2.RangeRequest, Kind.RANGE),
    "encode_delete_range": (rpc_pb2.DeleteRangeRequest, Kind.DELETE_RANGE),
}


def arguments(draw: st.DrawFn, message: type[Message]) -> dict[str, Any]:
    out = {}
    for field in message.DESCRIPTOR.fields:
        if field.enum_type:
            out[field.name] = draw(st.integers(0, 2))
        elif field.type == field.TYPE_BYTES:
            out[field.name] = draw(st.one_of(SMALL_KEYS, st.binary(max_size=300)))
        elif field.type == field.TYPE_BOOL:
            out[field.name] = draw(FLAGS)
        else:
            out[field.name] = draw(INTS)
    return out


@pytest.mark.full
@settings(max_examples=200)
@given(st.sampled_from(sorted(REQUEST)), st.data())
def test_requests_equal_protobuf(name: str, choose: st.DataObject):
    message, kind = REQUEST[name]
    fields = arguments(choose.draw, message)
    own = {name: fields.pop(name) for name in ("stamps", "time_ms", "metadata") if name in fields}
    encoded = getattr(messages, name)(**fields) + deterministic(message(**own))
    fields |= own
    assert encoded == deterministic(message(**fields))
    assert codec_probe.decode(kind, encoded) == (Code.OK, fields)
    assert oracle.encode_message(oracle.MESSAGE_OF_KIND[kind], fields) == encoded


@pytest.mark.parametrize("target", range(5))
@pytest.mark.parametrize("operand", [None, 0, 7, -1])
def test_compare_equals_protobuf(target: int, operand: int | None):
    name = ["version", "create_revision", "mod_revision", "value", "lease"][target]
    value = b"x" * operand if target == 3 and operand is not None and operand >= 0 else operand
    if target == 3 and operand == -1:
        value = b""
    message = rpc_pb2.Compare(result=3, target=target, key=b"k", range_end=b"z")
    if value is not None:
        setattr(message, name, value)
    encoded = messages.encode_compare(b"k", 3, target, value, b"z")
    assert encoded == deterministic(message)
    assert compare_decoders(Kind.TXN, messages.encode_txn([encoded])) == Code.OK


def test_decode_fields():
    skipped = bytes.fromhex("1d010203042101020304050607082b08012c")  # 32, 64 bits; a group
    message = b"\x08\xff\x01" + skipped + b"\x12\x02ab\x12\x00"
    assert messages.decode_fields(message) == [(1, 255), (2, b"ab"), (2, b"")]
    for bad in (b"\x08", b"\x12\x03ab", b"\x1d\x01", b"\x0f", b"\x00\x00"):
        with pytest.raises(errors.DecodeError, match="truncated or malformed"):
            messages.decode_fields(bad)
        with pytest.raises(errors.CorruptionError, match="truncated or malformed"):
            messages.decode_fields(bad, errors.CorruptionError)


def test_put_batch_equals_protobuf():
    rng = random.Random(3)
    keys = [rng.randbytes(rng.randrange(1, 200)) for _ in range(200)]
    values = [rng.randbytes(rng.choice([0, 1, 127, 128, 20_000])) for _ in keys]
    batch = kvnodepb_pb2.PutBatch()
    for key, value in zip(keys, values, strict=True):
        batch.puts.add(key=key, value=value)
    encoded = messages.encode_put_batch(keys, values)
    assert encoded == deterministic(batch)
    assert codec_probe.decode(Kind.PUT_BATCH, encoded) == (Code.OK, request_fields(batch))
    puts = [messages.encode_put(k, v) for k, v in zip(keys, values, strict=True)]
    assert messages.encode_batch(puts) == messages.encode_put_batch(keys, values)


def test_put_batch_rejects_invalid_arguments():
    with pytest.raises(TypeError):
        messages.encode_put_batch([b"a", "b"], [b"", b""])
    with pytest.raises(ValueError, match="2 keys but 1 values"):
        messages.encode_put_batch([b"a", b"b"], [b""])


HEADERS = st.one_of(
    st.none(),
    st.just((0, 0, 0, 0)),
    st.tuples(
        st.integers(0, 2**64 - 1), st.integers(0, 2**64 - 1), INTS, st.integers(0, 2**64 - 1)
    ),
)
KVS = st.builds(
    kv_pb2.KeyValue,
    key=SMALL_KEYS,
    create_revision=INTS,
    mod_revision=INTS,
    version=INTS,
    value=st.binary(max_size=200),
    lease=INTS,
)
OP_NAMES = {1: "response_range", 2: "response_put", 3: "response_delete_range", 4: "response_txn"}


def header_of(header: tuple[int, int, int, int] | None) -> rpc_pb2.ResponseHeader | None:
    if header is None:
        return None
    names = ("cluster_id", "member_id", "revision", "raft_term")
    return rpc_pb2.ResponseHeader(**dict(zip(names, header, strict=True)))


@st.composite
def answers(draw: st.DrawFn, depth: int = 3) -> tuple[int, dict[str, Any], Message]:
    """Draws (operation kind, fields for the encoder, the equivalent protobuf message)."""
    kind = draw(st.sampled_from([1, 2, 3, 4] if depth else [1, 2, 3]))
    fields: dict[str, Any] = {"header": draw(HEADERS)}
    header = header_of(fields["header"])
    if kind == 1:
        kvs = draw(st.lists(KVS, max_size=4))
        fields |= {"more": draw(FLAGS), "count": draw(INTS)}
        fields["kvs"] = [deterministic(kv) for kv in kvs]
        more, count = fields["more"], fields["count"]
        message = rpc_pb2.RangeResponse(header=header, kvs=kvs, more=more, count=count)
    elif kind == 2:
        kv = draw(st.one_of(st.none(), KVS))
        fields["prev_kv"] = None if kv is None else deterministic(kv)
        message = rpc_pb2.PutResponse(header=header, prev_kv=kv)
    elif kind == 3:
        kvs = draw(st.lists(KVS, max_size=3))
        fields |= {"deleted": draw(INTS), "prev_kvs": [deterministic(kv) for kv in kvs]}
        message = rpc_pb2.DeleteRangeResponse(
            header=header, deleted=fields["deleted"], prev_kvs=kvs
        )
    else:
        inner = draw(st.lists(answers(depth=depth - 1), max_size=4))
        fields |= {"succeeded": draw(FLAGS), "responses": [(k, f) for k, f, _ in inner]}
        responses = [rpc_pb2.ResponseOp(**{OP_NAMES[k]: m}) for k, _, m in inner]
        message = rpc_pb2.TxnResponse(
            header=header, succeeded=fields["succeeded"], responses=responses
        )
    return kind, fields, message


@pytest.mark.slow(seconds=20)
@settings(max_examples=300)
@given(answers(), FLAGS)
def test_responses_equal_protobuf(answer: tuple[int, dict[str, Any], Message], late: bool):
    kind, fields, message = answer
    assert codec_probe.encode_answer(kind, fields, late) == deterministic(message)


@pytest.mark.parametrize("size", [0, 100, 119, 120, 121, 125, 126, 127, 128, 16_382, 16_400, 2**21])
def test_lengths_around_a_longer_prefix(size: int):
    kv = kv_pb2.KeyValue(key=b"k", value=b"v" * size)
    message: Message = rpc_pb2.PutResponse(prev_kv=kv)
    fields: dict[str, Any] = {"prev_kv": deterministic(kv)}
    kind = 2
    for _ in range(4):
        message = rpc_pb2.TxnResponse(responses=[rpc_pb2.ResponseOp(**{OP_NAMES[kind]: message})])
        fields = {"responses": [(kind, fields)]}
        kind = 4
        assert codec_probe.encode_answer(kind, fields) == deterministic(message)


@settings(max_examples=100)
@given(KVS)
def test_keyvalue_equals_protobuf(kv: kv_pb2.KeyValue):
    raw = deterministic(kv)
    fields = fields_of(kv)
    del fields["stamp"], fields["metadata"]  # they are not part of a stored message
    assert codec_probe.encode_keyvalue(**fields) == raw
    assert codec_probe.decode_keyvalue(raw) == (Code.OK, fields)
    assert oracle.encode_message("KeyValue", fields) == raw


@settings(max_examples=100)
@given(
    HEADERS,
    st.lists(st.tuples(st.integers(0, 2**32 - 1), st.integers(0, 31)), max_size=5),
    INTS,
    INTS,
    st.integers(0, 2**64 - 1),
)
def test_batch_responses_equal_protobuf(header, refused, first, last, applied):
    message = kvnodepb_pb2.BatchResponse(
        header=header_of(header),
        refused=[kvnodepb_pb2.Refusal(index=i, code=c) for i, c in refused],
        first_revision=first,
        last_revision=last,
        applied=applied,
    )
    encoded = codec_probe.encode_batch_answer(header, refused, first, last, applied)
    assert encoded == deterministic(message)


def test_small_responses_equal_protobuf():
    header = (1, 2, 3, 4)
    expected = rpc_pb2.CompactionResponse(header=header_of(header))
    assert codec_probe.encode_compact_answer(header) == deterministic(expected)
    alarms = [rpc_pb2.AlarmMember(memberID=2**64 - 1, alarm=1), rpc_pb2.AlarmMember()]
    answer = rpc_pb2.AlarmResponse(header=header_of(header), alarms=alarms)
    got = codec_probe.encode_alarm_answer(header, [(2**64 - 1, 1), (0, 0)])
    assert got == deterministic(answer)
