"""Tests sessions: retries, deduplication, limits, ownership and exactly-once execution."""

import random
from dataclasses import replace

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.limits import SESSION_WINDOW
from kvnode.base.trees import TREE_KEYS
from tests.ext.memory_store import MemStore
from tests.oracle import key_index
from tests.oracle.requests import (
    Compare,
    Delete,
    Group,
    KeyValue,
    Put,
    PutBatch,
    Range,
    Request,
    SessionClose,
    SessionOpen,
    Txn,
    header,
    sub,
)
from tests.support.in_memory.state_machine import Pair
from tests.unit.core.state.session_client import Client


def test_retried_put_gets_a_response_but_is_not_executed_again() -> None:
    client = Client(Pair(MemStore()))
    first = client.send(Put(b"a", b"1"), sequence=1)
    again = client.send(Put(b"a", b"1"), sequence=1)
    assert (first.state, again.state) == (0, 1)
    assert first.results == again.results
    assert client.pair.machine.revision == 2


def test_retry_with_a_complete_outcome_gets_the_same_response() -> None:
    client = Client(Pair(MemStore()))
    nested = Txn((), (Put(b"n", b"1"), Delete(b"q")))
    requests: list[Request] = [
        Put(b"a", b"1"),
        Delete(b"a"),
        Delete(b"nothing"),
        Txn((Compare(b"a", 0, 0),), (Delete(b"x"), Put(b"t", b"1"), nested, Delete(b"t"))),
        Txn((Compare(b"a", 0, 1),), (), (Delete(b"t"), Txn())),
        PutBatch((Put(b"p"), Put(b""), Put(b"q"))),
        PutBatch((Put(b"p"), Put(b"r")), Kind.PUBLISH),
        PutBatch((Put(b"p"), Put(b"p")), Kind.PUBLISH),
        PutBatch((Txn(success=(Put(b"c"),)), Txn(), Txn(success=(Put(b""),))), Kind.TXN_BATCH),
        Put(b""),
        SessionOpen(99),
    ]
    first = client.send(*requests, sequence=1)
    again = client.send(*requests, sequence=1)
    assert again.state == 1
    assert again.results == first.results
    assert {code for code, _, _ in first.results} == {
        Code.OK, Code.DUPLICATE_KEY, Code.EMPTY_KEY
    }  # fmt: skip


def test_retry_with_a_partial_outcome_gets_applied_and_the_revision() -> None:
    client = Client(Pair(MemStore()))
    requests: list[Request] = [
        Put(b"a", b"1", prev_kv=True),
        Txn(success=(Put(b"b"), Range(b"a"))),
        Delete(b"a", prev_kv=True),
    ]
    client.send(*requests, sequence=1)
    again = client.send(*requests, sequence=1)
    assert [code for code, _, _ in again.results] == [Code.APPLIED] * 3
    assert [body for _, _, body in again.results] == [
        sub(1, header(revision, 1, 1, 1)) + succeeded
        for revision, succeeded in [(2, b""), (3, b"\x10\x01"), (4, b"")]
    ]


def test_large_outcome_is_stored_as_partial() -> None:
    client = Client(Pair(MemStore()))
    batch = PutBatch(tuple(Put(b"") for _ in range(3000)))
    assert client.send(batch, sequence=1).results[0][0] == Code.OK
    assert client.send(batch, sequence=1).results[0][0] == Code.APPLIED


def test_any_order_inside_the_deduplication_window() -> None:
    client = Client(Pair(MemStore()))
    for sequence in (3, 1, 4096, 2, 4000):
        assert client.send(Put(b"k"), sequence=sequence).state == 0
    assert client.send(Put(b"k"), sequence=4000).state == 1
    assert client.send(Put(b"k"), sequence=4097).code == Code.WINDOW_EXCEEDED
    assert client.send(Put(b"k"), sequence=4097, lowest=2).state == 0
    assert client.send(Put(b"k"), sequence=1).code == Code.OUTCOME_UNKNOWN
    assert client.send(Put(b"k"), sequence=2).state == 1
    assert client.send(Put(b"k"), sequence=0).code == Code.OUTCOME_UNKNOWN
    assert client.send(Put(b"k"), sequence=2**64 - 1).code == Code.WINDOW_EXCEEDED
    assert client.send(Put(b"k"), sequence=2**64 - 1, lowest=2**64 - 1).state == 0
    assert client.pair.model.mvcc.latest(b"k") == KeyValue(b"k", 2, 8, 7)


def test_refused_groups_change_nothing() -> None:
    client = Client(Pair(MemStore()))
    client.send(Put(b"k"), sequence=1, lowest=1)
    before = client.pair.machine.state_hash
    assert client.send(Put(b"k"), sequence=SESSION_WINDOW + 1).code == Code.WINDOW_EXCEEDED
    assert client.send(Put(b"k"), sequence=5, lowest=6).code == Code.OUTCOME_UNKNOWN
    # The rejected group's `lowest` did not advance the deduplication window.
    assert client.send(Put(b"k"), sequence=1).state == 1
    assert client.pair.machine.revision == 2
    assert client.pair.machine.state_hash != before


def test_only_the_owner_can_use_a_session() -> None:
    pair = Pair(MemStore())
    client, gateway = Client(pair), Client(pair, 8, user=0, gateway=True)
    for owner in (client, gateway):
        assert owner.send(Put(b"k"), sequence=1).code == Code.OK
    client.user = 2
    assert client.send(Put(b"k"), sequence=1).code == Code.PERMISSION_DENIED
    gateway.gateway = False
    assert gateway.send(Put(b"k"), sequence=1).code == Code.PERMISSION_DENIED
    client.session = 1000
    assert client.send(Put(b"k"), sequence=1).code == Code.OUTCOME_UNKNOWN
    pair.apply([[Group([SessionOpen(7), SessionClose(7)], user=2, client=True)]])
    assert pair.machine.session_count == 2


def test_closed_and_unknown_sessions_execute_nothing() -> None:
    client = Client(Pair(MemStore()))
    client.send(Put(b"k"), sequence=1)
    # The session closes itself, so the outcome of this request cannot be stored.
    client.send(SessionClose(7), sequence=2)
    assert client.send(Put(b"k"), sequence=1).code == Code.OUTCOME_UNKNOWN
    client.pair.apply([[Group([SessionOpen(7)], user=1, client=True)]])
    assert client.send(Put(b"k"), sequence=1).state == 0


def test_reopened_session_remembers_only_the_group_that_reopened_it() -> None:
    client = Client(Pair(MemStore()))
    client.send(Put(b"k"), sequence=1)
    client.send(SessionClose(7), SessionOpen(7), sequence=2)
    client.pair.open()
    assert client.send(SessionClose(7), SessionOpen(7), sequence=2).state == 1
    # Reusing a sequence number with a different number of requests is a client error.
    assert client.send(Put(b"k"), sequence=2).code == Code.MALFORMED
    assert client.send(Put(b"k"), sequence=1).state == 0


def test_longest_idle_session_of_a_user_is_evicted() -> None:
    pair = Pair(MemStore(), sessions_per_user=3)
    clients = {id_: Client(pair, id_) for id_ in (5, 3, 9)}
    other = Client(pair, 100, user=2)
    gateway = Client(pair, 200, user=1, gateway=True)
    clients[5].send(Put(b"k"), sequence=1)
    Client(pair, 50)
    assert clients[3].send(Put(b"k"), sequence=1).code == Code.OUTCOME_UNKNOWN
    pair.open()
    for client in (clients[5], clients[9], other, gateway):
        assert client.send(Put(b"k"), sequence=2).state == 0
    Client(pair, 51)
    assert pair.machine.session_count == 5
    assert clients[5].send(Put(b"k"), sequence=3).state == 0


def test_sessions_of_exited_gateways_are_evicted() -> None:
    """Without eviction, no gateway could start after sessions_per_user restarts."""
    pair = Pair(MemStore(), sessions_per_user=2)
    gone, used = Client(pair, 1, gateway=True), Client(pair, 2, gateway=True)
    assert gone.send(Put(b"k"), sequence=1).state == 0
    assert used.send(Put(b"k"), sequence=1).state == 0
    Client(pair, 3, gateway=True)
    assert gone.send(Put(b"k"), sequence=2).code == Code.OUTCOME_UNKNOWN
    assert used.send(Put(b"k"), sequence=2).state == 0
    assert pair.machine.session_count == 2


def test_deduplication_windows_survive_restarts() -> None:
    client = Client(Pair(MemStore()))
    rng = random.Random(4)
    sent = rng.sample(range(1, SESSION_WINDOW), 300)
    for sequence in sent:
        client.pair.apply([[client.group([Put(b"k", b"%d" % sequence)], sequence)]])
    client.pair.open()
    revision = client.pair.machine.revision
    rng.shuffle(sent)
    client.pair.apply([[client.group([Put(b"k")], sequence)] for sequence in sent])
    assert client.pair.machine.revision == revision
    assert client.pair.machine.repeated_groups == len(sent)


def test_late_and_repeated_sequences_in_a_moving_window() -> None:
    """Outcomes differ in size, so a search from a stale offset would disagree with the model."""
    client = Client(Pair(MemStore()))
    rng = random.Random(5)
    for lowest in range(1, 600, 2):
        sequences = [lowest + rng.randrange(30) for _ in range(4)]
        client.pair.apply([[client.group([Put(b"k")] * (1 + n % 5), n, lowest) for n in sequences]])
    assert client.pair.machine.repeated_groups > 300


def retries(in_session: bool, seed: int) -> tuple[Pair, dict[bytes, int]]:
    """Sends requests one to four times each, in any order inside the deduplication window.

    Returns the pair and the expected number of writes to each key, ignoring retries.
    """
    pair = Pair(MemStore())
    client = Client(pair)
    rng = random.Random(seed)
    attempts: list[tuple[int, Request]] = []
    writes: dict[bytes, int] = {}
    for number in range(1, 201):
        key, kind = b"k%d" % rng.randint(0, 20), rng.randint(0, 2)
        requests: list[Request] = [
            Put(key, b"%d" % number),
            Txn((Compare(key, 0, 1, number=-1),), (Put(key, b"%d" % number),)),
            PutBatch((Put(key), Put(b"other"))),
        ]
        for written in [key, b"other"] if kind == 2 else [key]:
            writes[written] = writes.get(written, 0) + 1
        attempts += [(number, requests[kind])] * rng.randint(1, 4)
    attempts.sort(key=lambda attempt: attempt[0] + rng.random() * 30)
    for number, request in attempts:
        group = client.group([request], number)
        pair.apply([[group if in_session else replace(group, session=0)]])
        if rng.random() < 0.02:
            pair.open()
    return pair, writes


def count_duplicates(pair: Pair, writes: dict[bytes, int]) -> int:
    """Counts duplicate writes, using the key versions in the store."""
    with pair.store.begin_read() as txn:
        versions = {key: key_index.decode(v).version for key, v in txn.items(TREE_KEYS)}
    assert versions.keys() == writes.keys()
    return sum(versions[key] - count for key, count in writes.items())


@pytest.mark.parametrize("seed", range(5))
def test_each_sequence_is_executed_once(seed: int) -> None:
    assert count_duplicates(*retries(True, seed)) == 0


def test_duplicates_are_detected_without_a_session() -> None:
    assert count_duplicates(*retries(False, 0)) > 100
