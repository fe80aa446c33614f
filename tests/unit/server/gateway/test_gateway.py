"""Which requests a gateway serves or refuses, for example in quarantine or on a learner."""

import asyncio
import subprocess
import sys
import threading
from unittest.mock import Mock

import pytest

from kvnode._core.shared.counters import (
    APPLYING,
    LEADER_ID,
    QUARANTINE,
    QUARANTINE_PENDING,
    READING,
)
from kvnode.base.codes import STATUS, USER_NODE, Code, Grpc, Kind
from kvnode.base.limits import MIB
from kvnode.base.system.clock import monotonic_us
from kvnode.client.messages import put_batch
from kvnode.config.node_config import Config
from kvnode.net.frames import DatabaseHead, Frame, Leader
from kvnode.net.link import LinkMessage
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.proto.health_pb2 import HealthCheckResponse as Health
from kvnode.server.gateway.gateway import Gateway
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Group, UserChange
from tests.support.clients.binding import MALFORMED, PING, PONG, put
from tests.support.faults.corruption import REFUSAL
from tests.support.in_memory.gateway import Applier, Call, applier, gateway, quarantine, store
from tests.support.in_memory.native_client import NativeClient
from tests.support.in_memory.state_machine import encode_entry

__all__ = ["applier", "gateway", "store"]  # fixtures

RANGE, STATUS_PATH = "/etcdserverpb.KV/Range", "/etcdserverpb.Maintenance/Status"
WATCH, ALIVE = "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"
HEALTH = "/grpc.health.v1.Health/"


@pytest.mark.usefixtures("applier")
def test_streams_end_as_unavailable_so_that_clients_fail_over(gateway: Gateway) -> None:
    """With any other status, clientv3 abandons a watch permanently (see its isHaltErr)."""
    existing = [Call(gateway, path) for path in (WATCH, ALIVE)]
    gateway.pump()
    assert [call.ended for call in existing] == [None, None]
    quarantine(gateway)
    new = [Call(gateway, path) for path in (WATCH, ALIVE)]
    gateway.pump()
    assert {call.ended for call in existing + new} == {(Grpc.UNAVAILABLE, REFUSAL)}


@pytest.mark.usefixtures("applier")
@pytest.mark.parametrize("takes_snapshot", [False, True])
def test_one_read_after_a_head_frame_unmaps_flushed_tables(
    gateway: Gateway, takes_snapshot: bool
) -> None:
    gateway.view.store = store = Mock()
    head = DatabaseHead(1, 1, 0, gateway.view.generation)
    gateway.on_applier(LinkMessage(Mock(), Frame.HEAD, head.encode()))
    if takes_snapshot:
        Call(gateway, RANGE, rpcpb.RangeRequest(key=b"k").SerializeToString())
    for _ in range(2):
        gateway.pump()
        assert store.begin_read.return_value.end.call_count == (0 if takes_snapshot else 1)


@pytest.mark.usefixtures("applier")
def test_a_head_frame_of_a_former_generation_does_not_reopen_the_database(gateway: Gateway) -> None:
    """That would interrupt the snapshots that clients are downloading."""
    reader, gateway.view.generation = gateway.view.reader, 2
    gateway.on_applier(LinkMessage(Mock(), Frame.HEAD, DatabaseHead(1, 1, 0, 1).encode()))
    assert gateway.view.reader is reader


@pytest.mark.usefixtures("applier")
def test_a_late_head_frame_does_not_open_a_quarantined_database(gateway: Gateway) -> None:
    """The applier has ended a defragmentation just before it found the corruption."""
    head = DatabaseHead(1, 1, 0, gateway.view.generation + 1)
    quarantine(gateway)
    gateway.on_applier(LinkMessage(Mock(), Frame.HEAD, head.encode()))
    assert gateway.view.store is None


def test_a_read_that_gc_has_overtaken_hides_no_newer_one(
    gateway: Gateway, applier: Applier
) -> None:
    def start_unread_list() -> int:
        whole = rpcpb.RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
        Call(gateway, RANGE, whole).made.pause()
        applier.turn()
        return applier.machine.revision

    def write(kind: Kind, body: bytes) -> None:
        gateway.paths.own.propose(kind, body, lambda *_: None)
        applier.turn()

    for n in range(16):
        write(Kind.PUT_BATCH, put_batch([(b"%d/%d" % (n, key), bytes(4000)) for key in range(200)]))
    stuck = start_unread_list()
    for _ in range(100):
        gateway.pump()
    assert gateway.counters.get(READING) == stuck
    write(Kind.PUT, rpcpb.PutRequest(key=b"0/0").SerializeToString())
    write(Kind.COMPACT, rpcpb.CompactionRequest(revision=stuck + 1).SerializeToString())
    while applier.machine.free_some(100):  # as when the first read's time is up
        pass
    newer = start_unread_list()
    assert gateway.paths.reads.queue.long_reads == 2
    assert gateway.counters.get(READING) == newer > stuck


def test_quarantine_ends_calls_in_progress(gateway: Gateway, applier: Applier) -> None:
    for n in range(8):
        items = [(b"%d/%04d" % (n, key), b"v" * 4000) for key in range(200)]
        gateway.paths.own.propose(Kind.PUT_BATCH, put_batch(items), lambda *_: None)
    applier.turn()
    whole = rpcpb.RangeRequest(key=b"\0", range_end=b"\0").SerializeToString()
    physical = rpcpb.CompactionRequest(revision=3, physical=True).SerializeToString()
    own: list[int] = []
    gateway.paths.own.read(whole, lambda code, _: own.append(code))
    calls = [
        Call(gateway, RANGE, whole),
        Call(gateway, "/etcdserverpb.KV/RangeStream", whole),
        Call(gateway, "/etcdserverpb.Maintenance/HashKV", b""),
        Call(gateway, "/etcdserverpb.Maintenance/Hash", b""),
        Call(gateway, "/etcdserverpb.KV/Compact", physical),
    ]
    applier.turn()
    calls += [
        Call(gateway, "/etcdserverpb.KV/Compact", physical),  # proposed, not executed
        Call(gateway, "/etcdserverpb.Lease/LeaseTimeToLive", b"\x08\x07"),
    ]
    gateway.paths.proposals.send_queued()
    assert gateway.paths.reads.queue.long_reads == 3 and gateway.counters.get(READING)
    assert len(gateway.paths.compactions) == 1 and not own
    assert not any(call.ended for call in calls)
    quarantine(gateway)
    gateway.pump()
    # A partly sent message causes a stream reset instead of a status from kvnode.
    assert [call.ended and call.ended[0] for call in calls] == (
        [Grpc.INTERNAL] * 2 + [Grpc.UNAVAILABLE] * 5
    )
    assert own == [Code.QUARANTINED]
    assert not gateway.paths.reads.queue.long_reads and not gateway.counters.get(READING)
    # The result of the pending proposal arrives after its caller has gone.
    quarantine(gateway, on=False)
    applier.turn()


@pytest.mark.parametrize("gateway", [Config(max_client_bytes=6 * MIB)], indirect=True)
def test_a_json_read_is_limited_but_not_an_executed_write(
    gateway: Gateway, applier: Applier
) -> None:
    def call(method: str, body: bytes) -> Call:
        made = Call(gateway, f"/etcdserverpb.KV/{method}", body)
        for _ in range(100):
            applier.turn()
        return made

    def read_below(end: bytes) -> Call:
        txn = rpcpb.TxnRequest(success=[{"request_range": {"key": b"0", "range_end": end}}])
        return call("Txn", txn.SerializeToString())

    for n in range(9):
        call("Put", put(b"%d" % n, bytes(MIB)))
    assert len(read_below(b"5").messages[0]) > 5 * MIB
    refused = read_below(b"9")
    assert refused.ended and refused.ended[0] == Grpc.RESOURCE_EXHAUSTED and not refused.messages
    assert not gateway.paths.reads.queue.long_reads
    delete = rpcpb.DeleteRangeRequest(key=b"0", range_end=b"9", prev_kv=True)
    assert call("DeleteRange", delete.SerializeToString()).ended == (0, "")
    assert gateway.paths.accounts.in_bytes == gateway.paths.accounts.out_bytes == 0


def test_ports_open_during_quarantine_and_accept_writes_after_it(
    gateway: Gateway, store: MemStore
) -> None:
    """A gateway that starts in quarantine opens its session once the new database is ready."""
    applier = Applier(gateway, store)
    served = []
    gateway.turns.when_serving(lambda: served.append(gateway.paths.availability.session_ready))
    gateway.counters.set(QUARANTINE, 1)
    gateway.readiness.open_session()
    gateway.pump()
    assert served == [False]
    put = rpcpb.PutRequest(key=b"k").SerializeToString()

    status = Call(gateway, STATUS_PATH, b"")
    refused = Call(gateway, "/etcdserverpb.KV/Put", put)
    codes: list[int] = []
    gateway.ports.member.propose(Kind.ALARM, b"", Mock(), lambda code, _: codes.append(code), 0)
    gateway.pump()
    assert status.ended == (0, "") and refused.ended == (Grpc.UNAVAILABLE, REFUSAL)
    assert codes == [Code.QUARANTINED]
    # The session is not open yet, so a write could not be executed exactly once.
    quarantine(gateway, on=False)
    late = Call(gateway, "/etcdserverpb.KV/Put", put)
    gateway.pump()
    assert late.ended == (Grpc.UNAVAILABLE, REFUSAL) and len(gateway.paths.proposals.open) == 1
    applier.turn()
    assert gateway.paths.availability.session_ready and served == [False]
    accepted = Call(gateway, "/etcdserverpb.KV/Put", put)
    applier.turn()
    assert accepted.ended == (0, "")


def test_the_probes_learn_each_reason_why_a_member_is_not_ready(
    gateway: Gateway, store: MemStore
) -> None:
    assert gateway.ports is not None
    why_not_ready = gateway.ports.http.site.why_not_ready
    assert "opening its database" in why_not_ready()
    gateway.cluster.on_leader(Leader(0, 1))
    assert "waits for a quorum" in why_not_ready()
    gateway.counters.set(LEADER_ID, 2)
    assert "has yet to catch up" in why_not_ready()
    gateway.cluster.awaits_promotion = True
    gateway.readiness.open_session()
    Applier(gateway, store).turn()
    assert gateway.paths.availability.session_ready
    assert "waits to be promoted" in why_not_ready()
    gateway.cluster.awaits_promotion = gateway.cluster.is_joining = False
    gateway.readiness.maybe_ready()
    assert not why_not_ready()


@pytest.mark.usefixtures("applier")
def test_a_learner_serves_only_internal_reads(gateway: Gateway) -> None:
    """As in etcd, /health and /readyz can read internally while client reads are refused."""
    gateway.cluster.is_learner = True
    gateway.paths.availability.update()
    request = rpcpb.RangeRequest(key=b"k").SerializeToString()
    codes: list[int] = []
    gateway.paths.own.read(request, lambda code, _: codes.append(code))
    client = Call(gateway, RANGE, request)
    gateway.pump()
    gateway.pump()
    assert codes == [Code.OK]
    status, text = STATUS[Code.NOT_FOR_LEARNER]
    assert client.ended == (status, text)


@pytest.mark.usefixtures("applier")
@pytest.mark.parametrize("counter", [QUARANTINE, QUARANTINE_PENDING])
def test_the_health_service_follows_a_quarantine(gateway: Gateway, counter: int) -> None:
    def statuses(call: Call) -> list[int]:
        return [Health.FromString(message).status for message in call.messages]

    def set_counter(value: int) -> None:
        gateway.counters.set(counter, value)
        gateway.pump()
        gateway.tick()
        gateway.pump()

    watch = Call(gateway, HEALTH + "Watch", b"")
    set_counter(0)
    set_counter(1)
    assert statuses(watch) == [Health.SERVING, Health.NOT_SERVING]
    new = [Call(gateway, HEALTH + method, b"") for method in ("Check", "List", "Watch")]
    gateway.pump()
    assert {call.ended for call in new} == {(Grpc.UNAVAILABLE, REFUSAL)}

    set_counter(0)
    assert statuses(watch) == [Health.SERVING, Health.NOT_SERVING, Health.SERVING]
    check = Call(gateway, HEALTH + "Check", b"")
    gateway.pump()
    assert statuses(check) == [Health.SERVING]


@pytest.mark.usefixtures("applier")
@pytest.mark.parametrize("method", ["Check", "List", "Watch"])
def test_a_learner_refuses_health_checks(gateway: Gateway, method: str) -> None:
    """As in etcd. Otherwise a client that balances by them would send writes to it."""
    gateway.cluster.is_learner = True
    gateway.paths.availability.update()
    call = Call(gateway, HEALTH + method, b"")
    gateway.pump()
    assert (call.messages, call.ended) == ([], STATUS[Code.NOT_FOR_LEARNER])


def test_a_request_is_checked_against_users_that_changed_in_this_turn(
    gateway: Gateway, applier: Applier
) -> None:
    """Another gateway may acknowledge the change while this one holds an earlier snapshot."""
    changes = [
        (Kind.USER_ADD, rpcpb.AuthUserAddRequest(name="root")),
        (Kind.USER_GRANT_ROLE, rpcpb.AuthUserGrantRoleRequest(user="root", role="root")),
        (Kind.AUTH_ENABLE, rpcpb.AuthEnableRequest()),
    ]
    before = Call(gateway, STATUS_PATH, b"")
    for kind, change in changes:
        group = Group([UserChange(kind, change.SerializeToString())], user=USER_NODE)
        applier.machine.apply(encode_entry(applier.machine.applied_index + 1, 1, [group]))
    gateway.counters.set(APPLYING, applier.machine.applied_index)
    after = Call(gateway, STATUS_PATH, b"")
    gateway.pump()
    gateway.pump()
    assert (before.ended, after.ended) == ((0, ""), STATUS[Code.USER_EMPTY])


@pytest.mark.usefixtures("applier")
def test_a_silent_native_client_must_repeat_the_handshake(gateway: Gateway) -> None:
    native = gateway.ports.native
    binding = NativeClient(gateway)

    def turn() -> None:
        binding.wait_for_router()
        native.on_socket()

    seconds = 1_000_000
    assert native.conns.expire(monotonic_us() + 59 * seconds) == 0
    binding.send(PING)
    turn()
    assert binding.receive()[0] == PONG
    assert native.conns.expire(monotonic_us() + 61 * seconds) == 1
    assert binding.error() == (Code.TIMEOUT, b"silent for too long")
    binding.request((1, Kind.PUT, 0, put(b"k", b"v")))
    turn()
    assert binding.error() == (MALFORMED, b"the first message must be HELLO")
    assert not gateway.paths.proposals.open
    binding.close()


@pytest.mark.usefixtures("applier")
def test_http_pages_load_after_start_up_and_before_any_request(
    gateway: Gateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise either the start or the first /health would wait for the imports."""
    loaded = threading.Event()
    monkeypatch.setattr(
        "kvnode.server.gateway.http.server.HttpServer._import_application", lambda _: loaded.set()
    )
    assert gateway.turns.loop.run_until_complete(asyncio.to_thread(loaded.wait, 20))


def test_http_pages_import_no_large_library() -> None:
    code = (
        "import sys; from kvnode.server.gateway.http import application, http1; print(*sys.modules)"
    )
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60).split()
    assert not {"prometheus_client", "uvicorn", "websockets"} & set(loaded)
