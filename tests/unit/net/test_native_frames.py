"""Tests native protocol messages with golden bytes, round trips and malformed input."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.base.errors import DecodeError
from kvnode.net import native
from kvnode.net.native import Hello, HelloOk, Opcode
from kvnode.proto import kvnodepb_pb2
from tests.fuzz.fuzz_native import fuzz
from tests.oracle import native as node
from tests.oracle.native import Request

PUT_BODY = bytes.fromhex("0a016b120176")

GOLDEN = {
    "hello": (
        "4b564e31010000000000000000000000000000000000000000000000000000000801100122066b76746f6b3530"
        "01",
        native.encode_hello(Hello(1, 1, token="kvtok5", want_session=True)),
    ),
    "hello-ok": (
        "4b564e310200000000000000000000000000000000000000000000000000000008011205302e312e3018"
        "0720"
        "0828093080203880"
        "8060408080802048800150904e",
        node.encode_hello_ok(HelloOk(1, "0.1.0", 7, 8, 9, 4096, 1572864, 67108864, 128, 10000)),
    ),
    "requests": (
        "4b564e310300000001000000000000000900000000000000010000000000000001000000060000000100000000"
        "00000001000000000000000a016b120176",
        native.encode_requests(9, 1, [Request(1, 1, 1, PUT_BODY)]),
    ),
    "responses": (
        "4b564e310400000001000000000000000000000000000000000000000000000001000000080000000000000000"
        "0000000a06080710081802",
        node.encode_responses([(1, 0, 0, bytes.fromhex("0a06080710081802"))]),
    ),
    "ping": (
        "4b564e3105000000000000000000000000000000000000000000000000000000",
        native.encode_message(Opcode.PING),
    ),
    "pong": (
        "4b564e3106000000000000000000000000000000000000000000000000000000",
        native.encode_message(Opcode.PONG),
    ),
    "goodbye": (
        "4b564e3107000000000000000000000009000000000000000000000000000000",
        native.encode_message(Opcode.GOODBYE, session=9),
    ),
    "error": (
        "4b564e3108000000000000000000000000000000000000000000000000000000140000006e6f2048454c4c4f",
        node.encode_error(20, "no HELLO"),
    ),
    "credit": (
        "4b564e31090000000000000000000000000000000000000000000000000000000000000400000000",
        node.encode_credit(67108864),
    ),
}


@pytest.mark.parametrize("name", GOLDEN)
def test_golden(name: str) -> None:
    golden, encoded = GOLDEN[name]
    assert encoded.hex() == golden


def test_hello_is_protobuf() -> None:
    hello = Hello(1, 3, "kvnode-cli", "secret", 1 << 63, True)
    message = kvnodepb_pb2.Hello.FromString(native.encode_hello(hello)[native.HEADER_BYTES :])
    assert {f: getattr(message, f) for f in vars(hello)} == vars(hello)
    assert node.decode_hello(native.encode_message(
        Opcode.HELLO, message.SerializeToString())) == hello  # fmt: skip


def test_hello_ok_is_protobuf() -> None:
    hello = HelloOk(1, "0.1.0", 1 << 62, 2, 3, 4, 5, 6, 7, 8)
    message = kvnodepb_pb2.HelloOk.FromString(node.encode_hello_ok(hello)[32:])
    assert {f: getattr(message, f) for f in vars(hello)} == vars(hello)
    assert native.decode_hello_ok(node.encode_hello_ok(hello)) == hello


def test_unknown_hello_fields_are_skipped() -> None:
    extra = bytes.fromhex("a006017a036162637d01000000790100000000000000")
    body = native.encode_hello(Hello(1, 1))[32:] + extra
    assert node.decode_hello(native.encode_message(Opcode.HELLO, body)) == Hello(1, 1)


def test_several_responses() -> None:
    responses = [(7, 0, 1, b""), (0xFFFFFFFF, 24, 0, b"detail"), (1, 0, 0, b"x")]
    message = node.encode_responses(responses)
    header = native.decode_header(message)
    assert header == (Opcode.RESPONSES, 3, 0, 0)
    assert native.decode_responses(message, header.items) == responses


@given(
    st.integers(0, 2**64 - 1),
    st.integers(0, 2**64 - 1),
    st.lists(
        st.builds(
            Request,
            st.integers(0, 2**32 - 1),
            st.integers(0, 255),
            st.integers(0, 2**64 - 1),
            st.binary(max_size=80),
        ),
        max_size=20,
    ),
)
def test_requests_round_trip(session: int, lowest: int, requests: list[Request]) -> None:
    message = native.encode_requests(session, lowest, requests)
    header = native.decode_header(message)
    assert header == (Opcode.REQUESTS, len(requests), session, lowest)
    assert list(node.decode_requests(message, header.items)) == requests


@pytest.mark.parametrize(
    ("offset", "value", "reason"),
    [
        (0, 0x4C, "does not begin with KVN1"),
        (8, 2, "shorter than its count"),
        (8, 0, "bytes after the last response"),
    ],
)
def test_changed_header_is_refused(offset: int, value: int, reason: str) -> None:
    message = bytearray(node.encode_responses([(1, 0, 0, b"abc")]))
    message[offset] = value
    with pytest.raises(DecodeError, match=reason):
        native.decode_responses(bytes(message), native.decode_header(bytes(message)).items)


def test_reserved_bytes_and_unknown_opcodes_are_tolerated() -> None:
    message = bytearray(node.encode_responses([(1, 0, 0, b"abc")]))
    for offset in (5, 6, 7, 12, 15, 32 + 10, 32 + 12):
        message[offset] = 0xFF
    assert native.decode_header(bytes(message)).items == 1
    assert native.decode_responses(bytes(message), 1) == [(1, 0, 0, b"abc")]
    message[4] = 250
    assert native.decode_header(bytes(message)).opcode == 250


@pytest.mark.parametrize("cut", range(1, 19))
def test_truncated_responses_are_rejected(cut: int) -> None:
    message = node.encode_responses([(1, 0, 0, b"abc")])
    reason = "ends inside a body" if cut <= len(b"abc") else "shorter than its count"
    with pytest.raises(DecodeError, match=reason):
        native.decode_responses(message[:-cut], 1)


@pytest.mark.full
def test_seeded_mutations() -> None:
    rng = random.Random(2382)
    seeds = [encoded for _, encoded in GOLDEN.values()]
    for _ in range(20_000):
        data = bytearray(rng.choice(seeds))
        for _ in range(rng.randint(1, 4)):
            match rng.randrange(3):
                case 0 if data:
                    data[rng.randrange(len(data))] = rng.randrange(256)
                case 1 if data:
                    del data[rng.randrange(len(data)) :]
                case _:
                    at = rng.randint(0, len(data))
                    data[at:at] = rng.randbytes(rng.randint(1, 8))
        fuzz(bytes(data))
