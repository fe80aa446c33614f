"""Hashes wait for their turn, however many there are."""

from unittest.mock import Mock

import pytest

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import HASHING, gateway_slot
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code
from kvnode.base.connections.authors import NO_CLIENT
from kvnode.server.gateway.handlers.routes import NativeReply
from kvnode.server.gateway.maintenance.hash_queue import HashQueue
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Compact, Put, PutBatch
from tests.support.in_memory.state_machine import run


def test_hashes_wait_and_leave_with_their_callers() -> None:
    store = MemStore()
    machine = Machine(store, 1, 1)
    run(machine, Put(b"first"))
    run(machine, PutBatch(tuple(Put(b"%d" % n, bytes(500)) for n in range(5000))))
    reader = RangeReader(store)
    reader.refresh()
    view = Mock(snapshot=lambda: reader, number=3)
    hashes, done = HashQueue(view, Mock()), Mock()
    callers = [NativeReply(Mock(), NO_CLIENT, Mock()) for _ in range(102)]
    for caller in callers:
        hashes.add(0 if caller is callers[0] else 2, False, caller, done, count_work=Mock())
    hashes.turn()
    assert hashes.job is not None
    view.counters.set.assert_called_with(gateway_slot(HASHING, 3), 1)
    callers[50].on_disconnected()
    callers[0].on_disconnected()
    while hashes.wants_turn:
        hashes.check()
        hashes.turn()
    reader.close()
    view.counters.set.assert_called_with(gateway_slot(HASHING, 3), 0)
    results = [call.args for call in done.call_args_list]
    assert [(code, result.revision) for code, result in results] == [(Code.OK, 2)] * 100


@pytest.mark.parametrize(("compactions", "code"), [(9, Code.OK), (10, Code.COMPACTED)])
def test_a_hash_that_gc_keeps_overtaking_ends(compactions: int, code: Code) -> None:
    store = MemStore()
    machine = Machine(store, 1, 1)
    run(machine, PutBatch(tuple(Put(b"%d" % n, bytes(500)) for n in range(5000))))
    reader = RangeReader(store)
    reader.refresh()
    hashes, done = HashQueue(Mock(snapshot=lambda: reader, number=0), Mock()), Mock()
    hashes.add(0, False, NativeReply(Mock(), NO_CLIENT, Mock()), done, count_work=Mock())
    for _ in range(compactions):
        hashes.turn()
        reader.close()
        run(machine, Put(b"0"))
        run(machine, Compact(machine.revision))
        while machine.free_some(1000):
            pass
        reader.refresh()
        hashes.turn()
    while hashes.wants_turn:
        hashes.turn()
    reader.close()
    assert [call.args[0] for call in done.call_args_list] == [code]
