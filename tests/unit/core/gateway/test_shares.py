"""A turn of a gateway does a bounded amount of work, and clients that had to wait go first."""

from __future__ import annotations

import struct
from collections.abc import Callable

import pytest

from kvnode._core.admission.memory_accounts import MemoryAccounts
from kvnode._core.gateway.lease_calls import METHODS, LeaseCalls
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.work import QUEUE_SHARE, work_done
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import rpc_pb2 as pb
from tests.ext.local_calls import LocalCalls
from tests.ext.memory_store import MemStore
from tests.oracle.requests import LeaseGrant, Put, PutBatch, Range, Request, UserChange
from tests.support.clients.h2_client import Pair, message
from tests.support.in_memory.state_machine import run
from tests.unit.core.gateway.one_member import CLUSTER, OneMember

KEYS = [b"a/%05d" % (n * 7919 % 25_000) for n in range(25_000)]
LARGE, EMPTY, FORBIDDEN = 7, 8, 9  # leases
AL, BO = 1, 2


def work_of(turn: Callable[[], object]) -> int:
    before = work_done()
    turn()
    return work_done() - before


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


class Leases:
    """LeaseCalls with authentication on. AL and BO may read and write the keys under a/."""

    def __init__(self, store: MemStore) -> None:
        self.machine, self.reader = Machine(store, 1, CLUSTER), RangeReader(store)
        self.streams = LocalCalls()
        self.calls = LeaseCalls(self.streams, lambda: None, cluster=1, member=2)
        self.responses: list[tuple[int, int, int, bytes]] = []
        right = {"permType": "READWRITE", "key": b"a/", "range_end": b"a0"}
        for name in ("al", "bo", "root"):
            for kind, change in (
                (Kind.USER_ADD, pb.AuthUserAddRequest(name=name, options={"no_password": True})),
                (Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=name)),
                (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=name)),
                (
                    Kind.ROLE_GRANT_PERMISSION,
                    pb.AuthRoleGrantPermissionRequest(name=name, perm=right),
                ),
            ):
                self.write(UserChange(kind, change.SerializeToString()))
        self.write(UserChange(Kind.AUTH_ENABLE, b""))

    def write(self, request: Request) -> None:
        assert run(self.machine, request)[0] == Code.OK

    def send(self, kind: Kind, user: int, lease: int = 0) -> None:
        body = pb.LeaseTimeToLiveRequest(ID=lease, keys=True).SerializeToString()
        self.calls.submit(
            kind, body, lambda code, body: self.responses.append((user, lease, code, body)), user
        )

    def turn(self) -> None:
        """Also replies in place of consensus. Each lease has its id as its TTL."""
        self.reader.refresh()
        for kind, payload in self.calls.take_requests(self.reader, 1):
            values = {
                Kind.LEASE_KEEP_ALIVE: payload[8:],
                Kind.LEASE_TIME_TO_LIVE: payload[8:] * 2,
                Kind.LEASE_LEASES: struct.pack("<3Q", LARGE, EMPTY, FORBIDDEN),
            }
            self.calls.check()
            self.calls.on_response(payload[:8] + bytes(8) + values[Kind(kind)])
        self.calls.serve_replies(self.reader)
        self.calls.check()
        self.reader.close()

    def finish(self) -> list[tuple[int, int, int]]:
        while self.calls.wants_turn:
            assert work_of(self.turn) < 0.7 * QUEUE_SHARE
        assert self.calls.open_count == 0
        return [response[:3] for response in self.responses]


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
