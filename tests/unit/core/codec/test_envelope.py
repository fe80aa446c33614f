"""Checks the envelope format against golden bytes and the reference implementation."""

import random
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import kvnode._core.codec
from kvnode._core.codec import envelope
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import DecodeError
from tests.ext import codec_probe
from tests.fuzz import fuzz_envelope
from tests.oracle import envelope as oracle

GROUP = {
    "flags": 1, "user": 0, "session": 7, "sequence": 1, "lowest": 1, "member": 9,
    "incarnation": 3, "slot": 5, "stored_max": 0,
    "requests": [(Kind.PUT, b"\x0a\x01a")],
}  # fmt: skip
GOLDEN = bytes.fromhex(
    "02000000 01000000"
    "01010000 01000000 0b000000 00000000 0700000000000000 0100000000000000"
    "0100000000000000 0900000000000000 0300000000000000 05000000 00000000"
    "0000000000000000 0000000000000000"
    "01000000 03000000 0a0161"
)
RESULTS = [
    {"slot": 5, "incarnation": 3, "state": 0, "code": 0, "results": [(0, 1, 768, b"\x0a\x00")]},
    {
        "slot": 6,
        "incarnation": 3,
        "state": 1,
        "code": 0,
        "results": [(26, 4, 0, b""), (0, 2, 0, b"xyz")],
    },
    {"slot": 7, "incarnation": 3, "state": 2, "code": 25, "count": 300},
]
GOLDEN_RESULTS = bytes.fromhex(
    "05000000 01000000 0300000000000000 0a000000 00 00 0000  00 01 0300 02000000 0a00"
    "06000000 02000000 0300000000000000 13000000 01 00 0000  1a 04 0000 00000000"
    "00 02 0000 03000000 78797a"
    "07000000 2c010000 0300000000000000 00000000 02 19 0000"
)

U32, U64 = st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1)
BODIES = st.binary(max_size=40)
GROUPS = st.lists(
    st.fixed_dictionaries(
        {
            "flags": st.integers(0, 1),
            "user": U32,
            "session": U64,
            "sequence": U64,
            "lowest": U64,
            "member": U64,
            "incarnation": U64,
            "slot": U32,
            "stored_max": U64,
            "requests": st.lists(st.tuples(st.integers(0, 255), BODIES), max_size=4),
        }
    ),
    max_size=4,
)
BYTE = st.integers(0, 255)


def test_golden_batch():
    assert envelope.build_batch([GROUP]) == GOLDEN
    assert oracle.build_batch([GROUP]) == GOLDEN
    assert codec_probe.parse_batch(GOLDEN) == [GROUP]


def test_the_preamble_shows_the_golden_batch():
    text = Path(kvnode._core.codec.__file__).with_name("envelope.pyx").read_text()
    example = text.split("slot 5):")[1].split("Invariants")[0]
    assert bytes.fromhex(re.sub(r"\s", "", example)) == GOLDEN


@pytest.mark.parametrize(("work", "sent"), [(255, 0), (256, 256), (1 << 24, (1 << 24) - 256)])
def test_the_work_of_a_result_is_rounded_down_and_never_wraps(work: int, sent: int):
    data = codec_probe.build_results([RESULTS[0] | {"results": [(0, 1, work, b"")]}])
    assert codec_probe.parse_results(data)[0]["results"] == [(0, 1, sent, b"")]


def test_golden_results():
    assert codec_probe.build_results(RESULTS) == GOLDEN_RESULTS
    assert oracle.build_results(RESULTS) == GOLDEN_RESULTS
    assert codec_probe.parse_results(GOLDEN_RESULTS) == RESULTS


@settings(max_examples=100)
@given(GROUPS)
def test_batches_match_the_reference(groups: list[dict[str, Any]]):
    data = envelope.build_batch(groups)
    assert data == oracle.build_batch(groups)
    assert codec_probe.parse_batch(data) == groups == oracle.parse_batch(data)
    assert codec_probe.check_batch(data) == (len(groups), sum(len(g["requests"]) for g in groups))


@settings(max_examples=60)
@given(st.lists(GROUPS, min_size=1, max_size=4))
def test_merge_is_concatenation_of_groups(parts: list[list[dict[str, Any]]]):
    merged = envelope.merge([envelope.build_batch(part) for part in parts])
    assert merged == envelope.build_batch([group for part in parts for group in part])


@pytest.mark.parametrize(
    ("at", "value", "text", "reference_text"),
    [
        (0, 0, "malformed", "batch head"),
        (1, 1, "malformed", "batch head"),
        (3, 1, "malformed", "batch head"),
        (4, 0, "malformed", "left over"),
        (4, 2, "malformed", "truncated"),
        (8, 0, "version", "group"),
        (8, 2, "version", "group"),
        (9, 2, "flags", "group"),
        (9, 0x81, "flags", "group"),
        (10, 1, "malformed", "group"),
        (12, 0, "malformed", "left over"),
        (12, 2, "malformed", "truncated"),
        (16, 10, "malformed", "truncated"),
        (16, 12, "malformed", "truncated"),
        (68, 1, "malformed", "group"),
        (71, 1, "malformed", "group"),
        (89, 1, "flags", "request"),
        (90, 1, "malformed", "truncated"),
        (92, 2, "malformed", "left over"),
        (95, 0xFF, "malformed", "truncated"),
    ],
)
def test_one_wrong_byte_is_refused(at: int, value: int, text: str, reference_text: str):
    data = bytearray(GOLDEN)
    data[at] = value
    for parse in (codec_probe.parse_batch, codec_probe.check_batch):
        with pytest.raises(DecodeError, match=text):
            parse(bytes(data))
    with pytest.raises(DecodeError, match=reference_text):
        oracle.parse_batch(bytes(data))


def test_every_truncation_is_refused():
    for size in range(len(GOLDEN)):
        part = "batch" if size < 8 else "group"
        with pytest.raises(DecodeError, match=f"^{part}: malformed"):
            codec_probe.parse_batch(GOLDEN[:size])
    boundaries = {0, 34, 77, 101}
    for size in range(len(GOLDEN_RESULTS)):
        if size in boundaries:
            codec_probe.parse_results(GOLDEN_RESULTS[:size])
            continue
        with pytest.raises(DecodeError, match=r"^result group: malformed"):
            codec_probe.parse_results(GOLDEN_RESULTS[:size])


def test_a_byte_after_the_last_group_is_refused():
    with pytest.raises(DecodeError, match=r"^group: malformed"):
        codec_probe.parse_batch(GOLDEN + b"\0")
    with pytest.raises(DecodeError, match=r"^result group: malformed"):
        codec_probe.parse_results(GOLDEN_RESULTS + b"\0")


def test_a_count_without_requests_allocates_nothing():
    """A few bytes of input claim to contain 4 billion groups or requests."""
    with pytest.raises(DecodeError, match=r"^group: malformed"):
        codec_probe.parse_batch(GOLDEN[:4] + b"\xff\xff\xff\xff")
    data = bytearray(GOLDEN)
    data[12:16] = b"\xff\xff\xff\xff"
    with pytest.raises(DecodeError, match=r"^request: malformed"):
        codec_probe.parse_batch(bytes(data))


@pytest.mark.parametrize(
    ("proposed", "leaders", "result"),
    [(500, 900, 900), (900, 500, 900), (500, 0, 500), (0, 900, 0), (1, 900, 1)],
)
def test_a_leader_raises_a_quota_unless_there_is_none_or_a_disk_is_full(proposed, leaders, result):
    merged = envelope.merge(
        [envelope.build_batch([{"requests": [], "stored_max": proposed}])], 7, stored_max=leaders
    )
    assert merged == envelope.build_batch([{"requests": [], "stored_max": result, "time_ms": 7}])


def test_merge_refuses_a_part_without_a_header():
    with pytest.raises(DecodeError, match="batch to merge: malformed"):
        envelope.merge([GOLDEN, b"\x01\0\0"])
    with pytest.raises(TypeError):
        envelope.merge([GOLDEN, "text"])
    assert envelope.merge([GOLDEN]) is GOLDEN


def test_refused_group_needs_a_code_and_no_results():
    without_code = bytearray(GOLDEN_RESULTS[77:])
    without_code[21] = Code.OK
    with_results = bytearray(GOLDEN_RESULTS[:34])
    with_results[20:22] = GOLDEN_RESULTS[97:99]  # the state and the code of the refused group
    for data in (without_code, with_results):
        with pytest.raises(DecodeError, match=r"^result group: malformed"):
            codec_probe.parse_results(bytes(data))


@settings(max_examples=200)
@given(st.binary(max_size=200), BYTE)
def test_random_bytes(data: bytes, which: int):
    fuzz_envelope.fuzz(bytes([which]) + data)


def test_fuzz():
    rng = random.Random(5)
    group = oracle.build_batch([GROUP, GROUP | {"requests": [(2, b""), (3, b"x" * 300)]}, GROUP])
    seeds = [b"\0" + GOLDEN, b"\0" + group, b"\1" + GOLDEN_RESULTS]
    for _ in range(4000):
        data = bytearray(rng.choice(seeds))
        for _ in range(rng.randrange(4)):
            at = rng.randrange(1, len(data))
            if rng.random() < 0.7:
                data[at] = rng.choice([0, 1, 2, data[at] ^ 1 << rng.randrange(8)])
            else:
                data[at : at + rng.randrange(9)] = rng.randbytes(rng.randrange(9))
        fuzz_envelope.fuzz(bytes(data))
