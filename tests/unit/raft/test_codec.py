"""Tests the message encoding with golden bytes, round trips and mutated input."""

import struct
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft import types
from kvnode.raft.codec import decode_message, encode_message
from kvnode.raft.configuration import ChangeType, Configuration
from kvnode.raft.types import (
    APPEND,
    HEARTBEAT,
    MESSAGE_TYPES,
    SNAPSHOT,
    Entry,
    Message,
    Snapshot,
)
from tests.fuzz import fuzz_raft_message

ONE, TWO = MemberID(1), MemberID(2)
number = st.integers(0, (1 << 64) - 1)
entry = st.builds(Entry, number, number, st.integers(0, 1), st.binary(max_size=40))
message = st.builds(
    Message,
    type=st.sampled_from(sorted(MESSAGE_TYPES)),
    to=st.integers(1, 9),
    sender=st.integers(1, 9),
    term=number,
    index=number,
    log_term=number,
    commit=number,
    entries=st.lists(entry, max_size=4).map(tuple),
    reject=st.booleans(),
    hint=number,
    context=number,
    commit_term=number,
    snapshot=st.none()
    | st.builds(Snapshot, number, number, st.just(Configuration((ONE,), learners=(TWO,))), number),
)


def test_golden_bytes() -> None:
    beat = Message(HEARTBEAT, TWO, ONE, Term(2), commit=Index(5), context=3)
    golden = bytes.fromhex("0103000000000000") + struct.pack("<9Q", 2, 1, 2, 0, 0, 5, 0, 3, 0)
    assert encode_message(beat) == golden
    append = Message(
        APPEND,
        TWO,
        ONE,
        Term(2),
        Index(6),
        Term(1),
        Index(5),
        (Entry(Index(7), Term(2), 0, b"ab"),),
    )
    golden = (
        bytes.fromhex("0101000001000000")
        + struct.pack("<9Q", 2, 1, 2, 6, 1, 5, 0, 0, 0)
        + struct.pack("<QQII", 7, 2, 0, 2)
        + b"ab"
    )
    assert encode_message(append) == golden


@given(message)
def test_round_trip(value: Message) -> None:
    assert decode_message(encode_message(value)) == value


def test_mutated_bytes() -> None:
    random = Random(6)
    snapshot = Snapshot(Index(9), Term(2), Configuration((ONE, TWO)), Index(3))
    seeds = [
        encode_message(Message(SNAPSHOT, TWO, ONE, Term(2), snapshot=snapshot)),
        encode_message(
            Message(
                APPEND,
                TWO,
                ONE,
                Term(2),
                Index(6),
                Term(1),
                Index(5),
                (Entry(Index(7), Term(2), 0, b"ab"), Entry(Index(8), Term(2), 1, b"")),
            )
        ),
    ]
    for _ in range(6000):
        data = bytearray(random.choice(seeds))
        for _ in range(random.randrange(1, 4)):
            data[random.randrange(len(data))] = random.choice((0, 1, 2, 255, random.randrange(256)))
        if random.random() < 0.2:
            del data[random.randrange(len(data)) :]
        fuzz_raft_message.fuzz(bytes(data))


@pytest.mark.full
def test_the_numbers_in_the_log_and_on_the_wire_never_change() -> None:
    assert (types.ENTRY_NORMAL, types.ENTRY_CONFIGURATION) == (0, 1)
    assert (types.CONTEXT_TRANSFER, types.CONTEXT_COMMIT) == (1, 2)
    changes = {kind.name: kind.value for kind in ChangeType}
    assert changes == {"ADD_VOTER": 1, "ADD_LEARNER": 2, "REMOVE": 3, "UPDATE": 4, "PROMOTE": 5}
