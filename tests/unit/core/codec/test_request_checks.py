"""Checks which requests are valid, by examples and against the reference implementation."""

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode._core.codec import messages
from kvnode.base.codes import Code, Kind
from kvnode.proto import rpc_pb2
from tests.ext import codec_probe
from tests.fuzz import fuzz_kv_messages
from tests.oracle import kv_messages as oracle


def put(key: bytes, **more: Any) -> bytes:
    return messages.encode_op(2, messages.encode_put(key, more.pop("value", b""), **more))


def delete(key: bytes, range_end: bytes = b"") -> bytes:
    return messages.encode_op(3, messages.encode_delete_range(key, range_end))


def get(key: bytes, **more: Any) -> bytes:
    return messages.encode_op(1, messages.encode_range(key, **more))


def txn(success: list[bytes] = [], failure: list[bytes] = [], compare: list[bytes] = []) -> bytes:  # noqa: B006
    return messages.encode_txn(compare, success, failure)


def inner(success: list[bytes] = [], failure: list[bytes] = []) -> bytes:  # noqa: B006
    return messages.encode_op(4, txn(success, failure))


LONG = b"k" * 5000
CHECKS = [
    (Kind.PUT, messages.encode_put(b"", b"v"), Code.EMPTY_KEY),
    (Kind.PUT, messages.encode_put(b"k", b"v", ignore_value=True), Code.VALUE_PROVIDED),
    (Kind.PUT, messages.encode_put(b"k", b"", 3, ignore_lease=True), Code.LEASE_PROVIDED),
    (Kind.PUT, messages.encode_put(b"", b"v", ignore_value=True), Code.EMPTY_KEY),
    (Kind.PUT, messages.encode_put(LONG, b"v", ignore_value=True), Code.VALUE_PROVIDED),
    (Kind.PUT, messages.encode_put(LONG, b""), Code.OK),
    (Kind.RANGE, messages.encode_range(b""), Code.EMPTY_KEY),
    (Kind.RANGE, messages.encode_range(b"k", sort_order=3), Code.INVALID_SORT),
    (Kind.RANGE, messages.encode_range(b"k", sort_order=-1), Code.INVALID_SORT),
    (Kind.RANGE, messages.encode_range(b"k", sort_target=5), Code.INVALID_SORT),
    (Kind.RANGE, messages.encode_range(b"k", LONG), Code.OK),
    (Kind.DELETE_RANGE, messages.encode_delete_range(b"", b"z"), Code.EMPTY_KEY),
    (Kind.TXN, txn(), Code.OK),
    (Kind.TXN, txn([b""]), Code.KEY_NOT_FOUND),
    (Kind.TXN, txn([put(b"")]), Code.EMPTY_KEY),
    (Kind.TXN, txn([get(b"k", sort_order=9)]), Code.INVALID_SORT),
    (Kind.TXN, txn(compare=[messages.encode_compare(b"", 0, 0)]), Code.EMPTY_KEY),
    (Kind.TXN, txn([put(b"%d" % i) for i in range(128)]), Code.OK),
    (Kind.TXN, txn([put(b"%d" % i) for i in range(129)]), Code.TOO_MANY_OPS),
    (Kind.TXN, txn([], [get(b"k")] * 129), Code.TOO_MANY_OPS),
    # The limit of a nested level is reduced by the longest list of its parent.
    (Kind.TXN, txn([inner([get(b"k")] * 127)]), Code.OK),
    (Kind.TXN, txn([inner([get(b"k")] * 128)]), Code.TOO_MANY_OPS),
    (Kind.TXN, txn([put(b"a"), put(b"a")]), Code.DUPLICATE_KEY),
    (Kind.TXN, txn([put(b"a")], [put(b"a")]), Code.OK),
    (Kind.TXN, txn([put(b"a"), delete(b"a")]), Code.DUPLICATE_KEY),
    (Kind.TXN, txn([put(b"b"), delete(b"a", b"c")]), Code.DUPLICATE_KEY),
    (Kind.TXN, txn([put(b"c"), delete(b"a", b"c")]), Code.OK),
    (Kind.TXN, txn([delete(b"a"), delete(b"a", b"c")]), Code.OK),
    # As in etcd, a from-key delete never counts as an overlap.
    (Kind.TXN, txn([put(b"b"), delete(b"a", b"\0")]), Code.OK),
    (Kind.TXN, txn([inner([put(b"a")], [put(b"a")])]), Code.OK),
    (Kind.TXN, txn([inner([put(b"a")]), put(b"a")]), Code.DUPLICATE_KEY),
    (Kind.TXN, txn([inner([put(b"a")]), inner([], [put(b"a")])]), Code.DUPLICATE_KEY),
    (Kind.TXN, txn([inner([put(b"a")]), inner([delete(b"a")])]), Code.OK),
    (Kind.TXN, txn([inner([delete(b"a")]), inner([put(b"a")])]), Code.DUPLICATE_KEY),
    (Kind.TXN, txn([inner([delete(b"a")], [put(b"a")])]), Code.OK),
    (Kind.TXN, txn([put(LONG), put(b"a"), put(b"a")]), Code.DUPLICATE_KEY),
    (Kind.TXN, txn([put(LONG)]), Code.OK),
    (Kind.TXN, txn([inner([], [get(b"a", range_end=LONG)])]), Code.OK),
    (Kind.COMPACT, rpc_pb2.CompactionRequest(revision=5).SerializeToString(), Code.OK),
    (Kind.PUT_BATCH, messages.encode_put_batch([b"", b"a", b"a"], [b""] * 3), Code.OK),
    (Kind.PUBLISH, messages.encode_put_batch([b"a", b"b"], [b""] * 2), Code.OK),
    (Kind.PUBLISH, messages.encode_put_batch([b"a", b"a"], [b""] * 2), Code.DUPLICATE_KEY),
    (Kind.PUBLISH, messages.encode_put_batch([b"a", b""], [b""] * 2), Code.EMPTY_KEY),
    (Kind.PUBLISH, b"", Code.OK),
    (Kind.PUBLISH, b"\x32\x01\xff", Code.MALFORMED),  # a message that is not UTF-8
    (Kind.PUBLISH, b"\x2a\x20" + b"\x0a\x00" * 16, Code.OK),  # the parts of a pattern
    (Kind.PUBLISH, b"\x2a\x22" + b"\x0a\x00" * 17, Code.TOO_MANY_OPS),
    (Kind.PUT_BATCH, b"\x0a\x02\x0a", Code.MALFORMED),
    (Kind.TXN_BATCH, messages.encode_batch([txn([put(b"")])]), Code.OK),
    (Kind.TXN_BATCH, b"\x0a\x01\x0a", Code.MALFORMED),
    (Kind.STATUS, b"", Code.UNKNOWN_KIND),
    (200, b"", Code.UNKNOWN_KIND),
]


@pytest.mark.parametrize(("kind", "body", "code"), CHECKS)
def test_checks(kind: int, body: bytes, code: Code):
    assert codec_probe.check(kind, body) == code
    assert oracle.check(kind, body) == code


@pytest.mark.full
def test_keys_with_the_same_hash_are_not_duplicates():
    """With this suffix, `kv_key_hash` in txn_check.pyx multiplies the first 8 bytes by zero."""
    seed = hash(b"kvnode.txn_check") % 2**64 | 1
    suffix = (seed ^ 0xE7037ED1A0B428DB).to_bytes(8, "little")
    first, second = b"a" * 8 + suffix, b"b" * 8 + suffix
    for write in put, delete:
        assert codec_probe.check(Kind.TXN, txn([write(first), put(second)])) == Code.OK
        repeated = txn([write(first), write(second), put(second)])
        assert codec_probe.check(Kind.TXN, repeated) == Code.DUPLICATE_KEY


@st.composite
def write_ops(draw: st.DrawFn, depth: int) -> list[bytes]:
    """Draws operations on only a few keys, so that about half of the lists have a conflict."""
    key = st.sampled_from([b"\0", b"a", b"a\0", b"b", b"c", b"d", b"e", b"f", b"\xff"])
    ops = []
    for _ in range(draw(st.integers(0, 3))):
        what = draw(st.sampled_from(["put", "put", "delete", "range", "get", "txn"]))
        if what == "put":
            ops.append(put(draw(key)))
        elif what == "delete":
            ops.append(delete(draw(key)))
        elif what == "range":
            ops.append(delete(draw(key), draw(key)))
        elif what == "get":
            ops.append(get(draw(key)))
        elif depth:
            ops.append(inner(draw(write_ops(depth - 1)), draw(write_ops(depth - 1))))
    return ops


@pytest.mark.full
@settings(max_examples=200)
@given(write_ops(3), write_ops(2), st.integers(1, 8))
def test_duplicate_keys_match_the_reference(
    success: list[bytes], failure: list[bytes], ops_max: int
):
    body = txn(success, failure)
    for limit in (ops_max, 128):
        assert codec_probe.check(Kind.TXN, body, limit) == oracle.check(Kind.TXN, body, limit)


def test_overlapping_deletes_match_the_reference():
    rng = random.Random(7)
    seen = {Code.OK: 0, Code.DUPLICATE_KEY: 0}
    for _ in range(400):
        ops = [put(b"p%03d" % rng.randrange(1000))]
        for _ in range(rng.randrange(30)):
            begin = rng.randrange(1000)
            width = rng.choice([0, 1, 3, 10, 10, 100])
            ops.append(delete(b"p%03d" % begin, b"p%03d" % (begin + width) if width else b""))
        rng.shuffle(ops)
        body = txn(ops)
        code = Code(codec_probe.check(Kind.TXN, body))
        assert code == oracle.check(Kind.TXN, body)
        seen[code] += 1
    assert min(seen.values()) > 50, seen


@pytest.mark.full
def test_huge_transactions_do_not_take_quadratic_time():
    """A pairwise comparison takes minutes for each of these and would hit pytest's timeout."""
    n = 100_000
    flat = [put(b"%d" % i) for i in range(n)] + [delete(b"x%d" % i, b"y") for i in range(n)]
    assert codec_probe.check(Kind.TXN, txn(flat), n * 2) == Code.OK
    siblings = [inner([put(b"%d" % i), delete(b"x%d" % i, b"y")]) for i in range(n)]
    assert codec_probe.check(Kind.TXN, txn(siblings), n * 2) == Code.OK


def test_fuzz():
    rng = random.Random(11)
    nested = inner()
    for _ in range(18):
        nested = inner([nested])
    seeds = [body for _, body, _ in CHECKS] + [txn([nested])]
    for _ in range(3000):
        data = bytearray(rng.choice(seeds))
        for _ in range(rng.randrange(6)):
            at = rng.randrange(len(data) + 1)
            data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        fuzz_kv_messages.fuzz(bytes([rng.randrange(256)]) + bytes(data))
