"""Fuzzes log entries and request bodies, which the state machine must apply deterministically.

Two machines with separate stores apply the same entries, and only one builds responses. Both must
reach the same hash, and must reject malformed input without raising. The first byte selects how the
rest is interpreted.
"""

import contextlib
import struct

from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import NewerFormatError
from kvnode.base.versions import FORMAT
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    EndSessions,
    Group,
    Poison,
    Publish,
    Put,
    PutBatch,
    SessionClose,
    SessionOpen,
    decode_results,
)
from tests.support.in_memory.state_machine import LogMaker, encode_entry

END = 0xE0D
KINDS = [*Kind, 0, 99, 255]
STORED = (Code.OK, Code.NO_SPACE, Code.CORRUPT)  # the entry may have raised an alarm
ENDED_A_SESSION = (Code.OK, Kind.SESSION_CLOSE), (Code.OK, Kind.END_SESSIONS)
OPENING = [
    Group([SessionOpen(7)], client=True),
    Group([PutBatch(tuple(Put(bytes([c]), b"v") for c in b"abcxyz"))]),
    Group([Publish((Put(b"a", metadata=b"type"),))]),
]


def entries_of(data: bytes) -> bytes:
    opening = encode_entry(1, 1, OPENING, FORMAT)
    if data[0] & 1:
        whole = struct.pack("<QQII", 2, 1, 0, len(data) - 1) + data[1:]
    else:
        kind = KINDS[data[0] >> 1 & 0x1F if data[0] >> 1 < len(KINDS) else 0]
        poison = Group([Poison(int(kind), data[1:]), Put(b"after")], 7, 1, client=True)
        whole = encode_entry(2, 1, [poison, poison], FORMAT)
    return opening + whole + encode_entry(3, 1, [Group([Put(b"end")], incarnation=END)])


def seeds() -> list[bytes]:
    """Returns valid request bodies and entries to mutate."""
    maker = LogMaker(5, big=False)
    out = []
    for i in range(len(Kind)):
        for _ in range(4):
            request = maker.request()
            number = list(Kind).index(Kind(request.kind)) if request.kind in list(Kind) else i
            out.append(bytes([number << 1]) + request.encode())
        out.append(bytes([i << 1]) + maker.txn().encode())
    for ending in (SessionClose(7), EndSessions(all=True)):
        out.append(bytes([KINDS.index(ending.kind) << 1]) + ending.encode())
    for _ in range(20):
        out.append(b"\x01" + encode_entry(2, 1, maker.entry(), FORMAT)[24:])
    return out


def fuzz(data: bytes) -> None:
    if not data:
        return
    entries = entries_of(data)
    first, second = Machine(MemStore(), 1, 1), Machine(MemStore(), 2, 1)
    try:
        results = first.apply(entries)
    except NewerFormatError:
        with contextlib.suppress(NewerFormatError):
            second.apply(entries, respond=False)
            raise AssertionError("only one of the machines rejected the format") from None
        return
    second.apply(entries, respond=False)
    assert first.state_hash == second.state_hash
    assert first.revision == second.revision
    answers = {incarnation: decode_results(data) for incarnation, data in results}
    assert answers[END][-1].results[0][0] in STORED
    if not data[0] & 1:
        executed, repeated = answers[1][-2:]
        assert executed.state == 0 and executed.results[1][0] in STORED
        if first.session_count:
            assert repeated.state == 1
            assert repeated.results[0][0] in (executed.results[0][0], Code.APPLIED)
        else:  # The request has ended its own session, so its repetition is refused.
            assert executed.results[0][:2] in ENDED_A_SESSION
            assert (repeated.state, repeated.code) == (2, Code.OUTCOME_UNKNOWN)
