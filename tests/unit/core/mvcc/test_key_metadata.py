"""Metadata beside a key, in the state machine and in watches. `Pair` compares with the model."""

from contextlib import closing
from itertools import product

import pytest

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.state.fsck import StoreChecker
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CorruptionError
from kvnode.base.trees import TREE_METADATA
from kvnode.proto import rpc_pb2 as pb
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Compact,
    Delete,
    Group,
    LeaseGrant,
    LeaseRevoke,
    Publish,
    Put,
    PutBatch,
    Range,
    Request,
    Txn,
)
from tests.support.checkers.fsck import check_state
from tests.support.in_memory.state_machine import Pair, run
from tests.support.in_memory.watching import Site


def typed(metadata: bytes | None, key: bytes = b"k", value: bytes = b"no") -> Publish:
    return Publish((Put(key, value, metadata=metadata),))


def after(*requests: Request, format: int = 4) -> Pair:
    pair = Pair(MemStore(), format=format)
    pair.apply([[Group(list(requests))]])
    return pair


def serve(pair: Pair, request: Range) -> bytes:
    with closing(RangeReader(pair.store)) as reader:
        reader.refresh()
        code, body = reader.serve(Kind.RANGE, request.encode())
    assert code == Code.OK
    return body


def metadata(pair: Pair, revision: int = 0) -> bytes:
    body = serve(pair, Range(b"k", revision=revision, metadata=True))
    return pb.RangeResponse.FromString(body).kvs[0].metadata


@pytest.mark.parametrize(
    ("then", "expected"),
    [
        ([Put(b"k", b"yes")], b"bool"),
        ([Put(b"k", metadata=b"only a publication sets it")], b"bool"),
        ([Put(b"k", ignore_value=True)], b"bool"),
        ([Txn(success=(Put(b"k"),)), PutBatch((Put(b"k"), Put(b"k", bytes(70_000))))], b"bool"),
        ([typed(None)], b"bool"),
        ([typed(b"text")], b"text"),
        ([typed(b""), Put(b"k")], b""),
        ([Delete(b"k"), Put(b"k")], b""),
        ([LeaseGrant(1, 5), Put(b"k", lease=1), LeaseRevoke(1), Put(b"k")], b""),
    ],
)
def test_a_put_keeps_it_and_a_delete_ends_it(then: list[Request], expected: bytes) -> None:
    pair = after(typed(b"bool"))
    pair.open()
    pair.apply([[Group(then)]])
    assert (metadata(pair), metadata(pair, revision=2)) == (expected, b"bool")
    pair.apply([[Group([Compact(pair.machine.revision)])]])
    pair.free_all()
    assert metadata(pair) == expected
    check_state(pair.store, pair.model.mvcc, freed=True)


def test_a_client_that_does_not_ask_gets_the_same_bytes() -> None:
    plain, with_metadata = after(typed(None)), after(typed(b"bool"))
    for request in (Range(b"k"), Range(b"\0", b"\0"), Range(b"k", keys_only=True, metadata=True)):
        assert serve(plain, request) == serve(with_metadata, request)


def test_the_state_hash_covers_it() -> None:
    assert len({after(typed(given)).machine.state_hash for given in (b"", b"a", b"b")}) == 3


def test_an_entry_of_an_older_format_ignores_it_as_older_members_do() -> None:
    pair = after(typed(b"bool"), typed(bytes(257)), format=3)
    assert pair.machine.state_hash == after(typed(None), typed(None), format=3).machine.state_hash
    assert metadata(pair) == b""


def test_it_is_bounded_and_counts_toward_the_quota() -> None:
    machine, cost = Machine(MemStore(), 1, 1), 64 + len(b"kno") + 256
    assert run(machine, typed(bytes(257)), format=4)[0] == Code.METADATA_TOO_LONG
    assert run(machine, typed(bytes(256)), stored_max=cost - 1, format=4)[0] == Code.NO_SPACE
    assert run(machine, typed(bytes(256)), stored_max=cost, format=4)[0] == Code.OK
    assert run(machine, Put(b"k", b"no"), format=4)[0] == Code.OK
    assert machine.stored_bytes == 2 * cost


def test_a_lost_or_stray_entry_is_corruption() -> None:
    pair = after(typed(b"bool"), Put(b"plain"))
    with pair.store.begin_write() as txn:
        ((key, value),) = txn.items(TREE_METADATA)
        txn.delete(TREE_METADATA, key)
        txn.put(TREE_METADATA, key[:7] + b"\3" + key[8:], value)
        txn.commit()
    checker = StoreChecker(pair.store)
    assert "metadata is missing" in checker.records(b"", 1 << 20).findings[0][2]
    assert "has no metadata" in checker.entries(TREE_METADATA, b"", 10).findings[0][2]
    with pytest.raises(CorruptionError):
        run(pair.machine, Range(b"k", metadata=True))


def test_each_watcher_gets_only_the_fields_that_it_has_asked_for() -> None:
    site, calls = Site(), {}
    two = Publish((Put(b"a", metadata=b"A"), Put(b"b", bytes(5000), metadata=b"B")), message=b"why")
    site.reader = RangeReader(after(two, Put(b"a"), typed(b"", b"a"), Delete(b"b")).store)
    for asked, stamps, prev_kv in product((False, True), repeat=3):
        create = pb.WatchCreateRequest(key=b"a", range_end=b"c", start_revision=2)
        create.metadata, create.stamps, create.prev_kv = asked, stamps, prev_kv
        calls[asked, stamps, prev_kv] = call = site.calls.open(site.watches)
        site.calls.message(call, pb.WatchRequest(create_request=create).SerializeToString())
    site.settle()
    for (asked, stamps, prev_kv), call in calls.items():
        responses = map(pb.WatchResponse.FromString, site.calls.take(call))
        events = [event for response in responses for event in response.events]
        now, before = [b"A", b"B", b"A", b"", b""], [b"", b"", b"A", b"A", b"B"]
        assert [event.kv.metadata for event in events] == [text * asked for text in now]
        assert [event.prev_kv.metadata for event in events] == [
            text * asked * prev_kv for text in before
        ]
        assert [event.kv.stamp.message for event in events[:2]] == ["why" * stamps, ""]
