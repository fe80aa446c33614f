"""A turn of a gateway does a bounded amount of work, and clients that had to wait go first."""

import pytest

from kvnode._core.shared.work import QUEUE_SHARE
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.leases.lease_calls import METHODS
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.ext.memory_store import MemStore
from tests.oracle.requests import LeaseGrant, Put, PutBatch, Range
from tests.support.clients.h2_client import Pair, message
from tests.support.in_memory.state_machine import run
from tests.unit.server.gateway.leases.lease_users import (
    AL,
    BO,
    EMPTY,
    FORBIDDEN,
    LARGE,
    Leases,
    work_of,
)
from tests.unit.server.gateway.one_member import CLUSTER, OneMember

KEYS = [b"a/%05d" % (n * 7919 % 25_000) for n in range(25_000)]


@pytest.fixture
def store() -> MemStore:
    store = MemStore()
    machine = Machine(store, 1, CLUSTER)
    for lease in (LARGE, EMPTY, FORBIDDEN):
        run(machine, LeaseGrant(lease, 60))
    run(machine, PutBatch(tuple(Put(key, bytes(16) + key[::-1], lease=LARGE) for key in KEYS)))
    run(machine, Put(b"secret", lease=FORBIDDEN))
    return store


def test_a_sort_pauses(store: MemStore) -> None:
    member = OneMember(store)
    call = member.start("KV/Range", Range(b"a/", b"a/05000", order=1, target=4).encode())
    while call.status is None:
        assert work_of(member.turn) < QUEUE_SHARE
    values = [kv.value for kv in pb.RangeResponse.FromString(call.messages[0]).kvs]
    assert len(values) == 5000 and values == sorted(values)


@pytest.mark.full
@pytest.mark.parametrize("method", ["Range", "Txn"])
@pytest.mark.parametrize(("mib", "error"), [(6, ""), (0.9, "etcdserver: too many requests")])
def test_sorts_wait_for_memory_unless_they_can_never_fit(
    store: MemStore, method: str, mib: float, error: str
) -> None:
    """Each sort takes 1 MB."""
    member = OneMember(store, accounts=MemoryAccounts(GatewayBudget(int(mib * 2**20) * 8 // 5)))
    read = pb.RangeRequest(key=b"a/", range_end=b"a0", limit=1, sort_order="DESCEND")
    request = read if method == "Range" else pb.TxnRequest(success=[{"request_range": read}])
    calls = [member.start(f"KV/{method}", request.SerializeToString()) for _ in range(12)]
    member.run()
    assert all(call.status is not None for call in calls)
    assert {call.text for call in calls} == {error}


@pytest.mark.full
def test_many_clients_share_a_turn(store: MemStore) -> None:
    member = OneMember(store)
    read = pb.RangeRequest(key=b"a/", range_end=b"a/05000", max_mod_revision=1).SerializeToString()
    calls = [member.start("KV/Range", read) for _ in range(100)]
    while any(call.status is None for call in calls):
        assert work_of(member.turn) < 2 * QUEUE_SHARE


def test_a_flood_of_messages_waits_for_later_flushes() -> None:
    http2, received = OneMember().http2, list[bytes]()
    http2.route_python("/a/b", lambda call: setattr(call, "on_message", received.append), True)
    pair, sent = Pair(http2), [b"%d" % n for n in range(1700)]
    pair.client.send_data(pair.open("/a/b"), b"".join(map(message, sent)))
    pair.give(pair.client.data_to_send())
    assert 0 < len(received) < 1000 and not pair.transport.reading
    while http2.flush():
        pass
    assert received == sent and pair.transport.reading


def test_keep_alives_check_each_key_once_and_keep_their_order(store: MemStore) -> None:
    leases = Leases(store)
    for user, lease in [*[(AL, LARGE)] * 400, (AL, EMPTY), (BO, EMPTY)]:
        leases.send(Kind.LEASE_KEEP_ALIVE, user, lease)
    assert work_of(leases.finish) < 5 * len(KEYS)
    assert leases.finish() == [(BO, EMPTY, 0), *[(AL, LARGE, 0)] * 400, (AL, EMPTY, 0)]
    leases.write(Put(b"secret", lease=LARGE))
    leases.send(Kind.LEASE_KEEP_ALIVE, AL, LARGE)
    assert leases.finish()[-1] == (AL, LARGE, Code.PERMISSION_DENIED)


def test_a_listing_has_each_key_once_while_keys_change(store: MemStore) -> None:
    leases = Leases(store)
    leases.send(Kind.LEASE_TIME_TO_LIVE, AL, LARGE)
    leases.send(Kind.LEASE_TIME_TO_LIVE, BO, EMPTY)
    for n in range(4):
        leases.turn()
        leases.write(PutBatch((Put(KEYS[n], lease=LARGE), Put(KEYS[-1 - n], lease=LARGE))))
    assert leases.finish() == [(BO, EMPTY, 0), (AL, LARGE, 0)]
    assert pb.LeaseTimeToLiveResponse.FromString(leases.responses[1][3]).keys == sorted(KEYS)


def test_a_listing_ends_at_a_forbidden_key_or_in_quarantine(store: MemStore) -> None:
    leases = Leases(store)
    leases.send(Kind.LEASE_TIME_TO_LIVE, AL, LARGE)
    leases.turn()
    leases.send(Kind.LEASE_LEASES, AL)
    leases.turn()
    leases.write(Put(b"secret", lease=LARGE))
    assert [code for _, _, code in leases.finish()] == [Code.PERMISSION_DENIED] * 2
    leases.send(Kind.LEASE_TIME_TO_LIVE, BO, LARGE)
    leases.turn()
    leases.calls.refuse_all(Code.QUARANTINED)
    assert leases.finish()[-1] == (BO, LARGE, Code.QUARANTINED)


def test_a_listing_waits_until_its_client_reads(store: MemStore) -> None:
    leases = Leases(store)
    streams = leases.streams
    streams.caller, streams.limit = AL, 0
    method = next(number for path, number, _ in METHODS if path.endswith(b"TimeToLive"))
    patient, gone, stopped = calls = [streams.open(leases.calls, method) for _ in range(3)]
    for call in calls:
        streams.message(call, pb.LeaseTimeToLiveRequest(ID=LARGE, keys=True).SerializeToString())
    leases.finish()
    streams.reset(gone)
    streams.limit = 1
    assert streams.take(patient) == []
    leases.finish()
    (response,) = streams.take(patient)
    assert len(pb.LeaseTimeToLiveResponse.FromString(response).keys) == len(KEYS)
    assert streams.status(stopped) is None
    leases.calls.refuse_all(Code.STOPPED)
    assert streams.status(stopped) == Code.STOPPED.status
