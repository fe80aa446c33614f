"""Which requests a rate limit delays, in which order, and which ones it lets through."""

from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from kvnode.base.codes import Code, Grpc, Kind
from kvnode.base.connections.authors import author_of
from kvnode.base.connections.source_address import maybe_host
from kvnode.base.limits import COMPACTION_WORK, KIB, RATE_LIMIT_REQUEST_BYTES, RATE_LIMITS_MAX
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.load.rate_limits import Target
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.support.clients.h2_client import Pair, message
from tests.unit.server.gateway.load.metered_member import HOST, ClientCall, MeteredMember

ADDRESS = Target(address=HOST.encode())
GET = pb.RangeRequest(key=b"k")
PUT = pb.PutRequest(key=b"k")
WATCH = pb.WatchRequest(create_request={"key": b"k"})
KEY = {"key": b"k"}
RANGE = {"key": b"k", "range_end": b"l"}
DELETE_KEY = {"request_delete_range": KEY}
ALL_EXIST = pb.Compare(key=b"k", range_end=b"l", result="GREATER", version=0)
OTHER_HOST = "10.0.0.2"


def limited(places: int = 100, accounts: MemoryAccounts | None = None) -> MeteredMember:
    """Returns a member where HOST may make one request per second, for a minute."""
    member = MeteredMember(places * (RATE_LIMIT_REQUEST_BYTES + PUT.ByteSize()), accounts)
    member.limits.set(ADDRESS, rate=1, seconds=60)
    return member


def statuses(calls: list[ClientCall]) -> list[int | None]:
    return [call.status for call in calls]


def test_requests_wait_in_order_and_are_refused_beyond_the_queue() -> None:
    member = limited(places=3)
    puts = [member.ask(Kind.PUT, PUT) for _ in range(5)]
    other = member.ask(Kind.RANGE, GET, host=OTHER_HOST)
    member.wait(1.5)
    assert statuses([other, *puts]) == [0, 0, 0, None, None, Grpc.UNAVAILABLE]
    assert [(row.waiting, row.refused) for row in member.report().limits] == [(2, 1)]
    member.wait(2)
    revisions = [pb.PutResponse.FromString(put.messages[0]).header.revision for put in puts[:4]]
    assert revisions == [2, 3, 4, 5]


def test_a_write_is_refused_at_its_deadline_and_a_read_goes_on_waiting() -> None:
    member = limited()
    member.front.deadlines.set_timeout(2.5)
    puts = [member.ask(Kind.PUT, PUT) for _ in range(5)]
    read = member.ask(Kind.RANGE, GET)
    member.wait(10)
    assert statuses([*puts, read]) == [0, 0, 0, Grpc.UNAVAILABLE, Grpc.UNAVAILABLE, 0]
    assert "nothing was executed" in puts[-1].text and member.machine.revision == 4


def test_a_user_is_limited_at_all_addresses_and_the_lower_rate_applies() -> None:
    member = MeteredMember()
    member.limits.set(ADDRESS, rate=1000, seconds=60)
    member.limits.set(Target(user=b"user1"), rate=1, seconds=60)
    clients = [(OTHER_HOST, 1), (HOST, 1), (HOST, 2)]
    calls = [member.ask(Kind.RANGE, GET, host=host, user=user) for host, user in clients]
    member.wait(0.5)
    assert statuses(calls) == [0, None, 0]


@pytest.mark.parametrize(("keys", "size"), [(1, 80 * KIB), (5000, 0)])
def test_large_responses_and_long_scans_count(keys: int, size: int) -> None:
    member = limited()
    puts = [pb.PutRequest(key=b"k%d" % n, value=bytes(size)) for n in range(keys)]
    member.ask(Kind.PUBLISH, kvnodepb.PublishRequest(puts=puts), host=OTHER_HOST)
    # Without an explicit order, only two keys would be sorted, and the rest merely counted.
    scan = pb.RangeRequest(
        key=b"k", range_end=b"l", sort_target="MOD", sort_order="ASCEND", limit=1
    )
    member.ask(Kind.RANGE, scan)
    after = member.ask(Kind.RANGE, GET)
    member.wait(5.5)
    assert after.status is None
    member.wait(45)
    assert after.status == 0


@pytest.mark.parametrize(
    ("kind", "write", "work_min"),
    [
        (Kind.TXN, pb.TxnRequest(compare=[ALL_EXIST], success=[{"request_put": KEY}]), 5000),
        (Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=b"k", range_end=b"l"), 5000),
        (Kind.COMPACT, pb.CompactionRequest(revision=2), COMPACTION_WORK),
    ],
)
@pytest.mark.parametrize("gives_up", [False, True])
def test_the_appliers_work_counts_for_its_client(
    kind: Kind, write: Message, work_min: int, gives_up: bool
) -> None:
    member = limited()
    puts = [pb.PutRequest(key=b"k%d" % n) for n in range(6000)]
    member.ask(Kind.PUBLISH, kvnodepb.PublishRequest(puts=puts), host=OTHER_HOST)
    member.wait()
    call = member.ask(kind, write, name="costly")
    member.ask(Kind.PUT, PUT, host=OTHER_HOST, name="in the same group")
    if gives_up:
        call.made.cancel()
    after = member.ask(Kind.RANGE, GET)
    member.wait(5)
    work = {row.name: row.work for row in member.report().clients}
    assert work["costly"] >= work_min and work["in the same group"] < 1000
    assert after.status is None


def test_a_refused_compaction_is_cheap() -> None:
    member = MeteredMember()
    member.ask(Kind.COMPACT, pb.CompactionRequest(revision=9))
    assert member.report().clients[0].work < 1000


def throttled(places: int = 100) -> tuple[MeteredMember, ClientCall]:
    """Returns a member where HOST is throttled for 11 s, and a read that is waiting."""
    member = limited(places)
    member.ask(Kind.PUT, pb.PutRequest(key=b"large", value=bytes(160 * KIB)), host=OTHER_HOST)
    member.wait()
    member.ask(Kind.RANGE, pb.RangeRequest(key=b"large"))
    member.wait()
    return member, member.ask(Kind.RANGE, GET)


@pytest.mark.parametrize(
    ("kind", "write", "is_small"),
    [
        (Kind.PUT, pb.PutRequest(key=b"k", value=bytes(4090)), True),
        (Kind.PUT, pb.PutRequest(key=b"k", value=bytes(4091)), False),
        (Kind.PUT, pb.PutRequest(key=b"k", prev_kv=True), False),
        (Kind.PUT, pb.PutRequest(key=b"large", ignore_value=True), False),
        (Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=b"k"), True),
        (Kind.DELETE_RANGE, Mock(SerializeToString=lambda: b"\x0a\x01k\x12\0\x18\0"), True),
        (Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=b"k", range_end=b"l"), False),
        (Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=b"k", prev_kv=True), False),
        (Kind.TXN, pb.TxnRequest(compare=[KEY] * 7, success=[DELETE_KEY]), True),
        (Kind.TXN, pb.TxnRequest(compare=[KEY] * 8, success=[DELETE_KEY]), False),
        (Kind.TXN, pb.TxnRequest(failure=[{"request_put": KEY}]), True),
        (Kind.TXN, pb.TxnRequest(compare=[KEY]), False),
        (Kind.TXN, pb.TxnRequest(compare=[RANGE], success=[DELETE_KEY]), False),
        (Kind.TXN, pb.TxnRequest(failure=[{"request_delete_range": RANGE}]), False),
        (Kind.TXN, pb.TxnRequest(success=[DELETE_KEY], failure=[{"request_range": KEY}]), False),
        (Kind.TXN, pb.TxnRequest(success=[{"request_txn": {"compare": [RANGE]}}]), False),
        (Kind.COMPACT, pb.CompactionRequest(revision=1), False),
    ],
)
def test_only_small_writes_bypass_throttling(kind: Kind, write: Message, is_small: bool) -> None:
    member, read = throttled()
    call = member.ask(kind, write)
    member.wait(0.8)
    assert call.status is None
    member.wait(0.4)
    assert statuses([read, call]) == [None, 0 if is_small else None]
    member.wait(13)
    assert statuses([read, call]) == [0, 0]


def test_a_small_write_finds_room_beside_a_full_queue() -> None:
    member, _ = throttled(places=1)
    calls = [member.ask(Kind.RANGE, GET), member.ask(Kind.PUT, PUT), member.ask(Kind.PUT, PUT)]
    member.wait(1.2)
    assert statuses(calls) == [Grpc.UNAVAILABLE, 0, Grpc.UNAVAILABLE]


def test_small_writes_keep_a_share_of_a_queue_that_reads_have_filled() -> None:
    member, _ = throttled(places=32)
    reads = [member.ask(Kind.RANGE, GET) for _ in range(32)]
    puts = [member.ask(Kind.PUT, PUT) for _ in range(5)]
    member.wait(5)
    assert statuses([reads[-1], *puts]) == [Grpc.UNAVAILABLE, 0, 0, 0, 0, Grpc.UNAVAILABLE]


def test_small_writes_take_turns_with_earlier_cheap_reads() -> None:
    member = limited()
    member.ask(Kind.PUT, PUT)
    reads = [member.ask(Kind.RANGE, GET) for _ in range(50)]
    puts = [member.ask(Kind.PUT, PUT) for _ in range(5)]
    member.wait(6.5)
    assert (statuses(reads).count(0), statuses(puts).count(0)) == (3, 3)


def test_small_writes_keep_the_rate_and_starve_no_read() -> None:
    member, read = throttled()
    puts = [member.ask(Kind.PUT, PUT) for _ in range(50)]
    member.wait(13.5)
    assert (read.status, statuses(puts).count(0)) == (0, 12)


def test_requests_that_were_given_up_cost_nothing() -> None:
    member = limited(places=2)
    _, *waiting = [member.ask(Kind.PUT, PUT) for _ in range(3)]
    for call in waiting:
        call.made.cancel()
    member.wait(0.2)
    get = member.ask(Kind.RANGE, GET)
    member.wait(1)
    assert pb.RangeResponse.FromString(get.messages[0]).header.revision == 2


@pytest.mark.parametrize("ending", ["lift", "time", "shutdown"])
def test_all_requests_start_when_a_limit_ends(ending: str) -> None:
    member = limited()
    calls = [member.ask(Kind.PUT, PUT) for _ in range(10)]
    if ending == "lift":
        member.limits.lift(ADDRESS)
    elif ending == "time":
        member.limits.set(ADDRESS, rate=1, seconds=0.1)
    else:
        member.turns.start_draining()
    member.wait(0.3)
    calls += [member.ask(Kind.PUT, PUT) for _ in range(10)]
    assert not member.report().limits
    assert statuses(calls) == [0] * 20


def test_open_watches_and_revokes_go_on_beside_a_full_queue() -> None:
    member = limited(places=1)
    stream = member.ask(Kind.WATCH, WATCH)
    member.ask(Kind.RANGE, GET)
    for request in (WATCH, pb.WatchRequest(cancel_request={"watch_id": 1}), WATCH):
        stream.made.send(request.SerializeToString())
    stream.made.half_close()
    new_stream = member.ask(Kind.WATCH, WATCH)
    revoke = member.ask(Kind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=1))
    member.wait()
    member.ask(Kind.PUT, pb.PutRequest(key=b"k", value=bytes(8 * KIB)), host=OTHER_HOST)
    member.wait()
    assert statuses([stream, new_stream, revoke]) == [None, Grpc.UNAVAILABLE, Grpc.NOT_FOUND]
    assert len(stream.messages) == 2  # created, and the event
    member.wait(2.8)
    assert len(stream.messages) == 4
    member.wait(1)
    later = map(pb.WatchResponse.FromString, stream.messages[2:])
    assert [(response.watch_id, response.canceled) for response in later] == [
        (1, False),
        (1, True),
        (2, False),
    ]


def test_waiting_calls_leave_the_slots_of_their_connection_free() -> None:
    member = limited(accounts=MemoryAccounts(GatewayBudget(client=128 * KIB)))  # eight slots
    pair = Pair(member.http2, peer=(HOST, 1))
    for _ in range(12):
        pair.send(pair.open(Kind.PUT.request.rpc), message(PUT.SerializeToString()), end=True)
    revoke = pair.call(Kind.LEASE_REVOKE.request.rpc, message(b""))
    member.wait()
    pair.run()
    assert revoke.status == Grpc.NOT_FOUND
    assert [(row.connections, row.waiting) for row in member.report().clients] == [(1, 11)]


def test_a_certificate_names_the_user_without_authentication() -> None:
    member = MeteredMember()
    member.limits.set(Target(user=b"apiserver"), rate=1, seconds=60)
    pair = Pair(member.http2, peer=(HOST, 1), author=author_of((HOST, 1), "apiserver"))
    for _ in range(3):
        pair.call(Kind.PUT.request.rpc, message(PUT.SerializeToString()))
    (row,) = member.report().clients
    assert (row.user, row.writes, row.waiting) == ("apiserver", 1, 2)


def test_only_failed_logins_wait_in_the_queue() -> None:
    member = limited()
    caller = Mock(peer=lambda: (f"::ffff:{HOST}", 1))
    failed, passed = Mock(), Mock()
    for _ in range(3):
        member.limits.pace_failed_login(caller, failed)
        member.limits.pace_login("ann", caller, passed)
    member.wait(0.6)
    assert (failed.call_count, passed.call_count) == (1, 3)
    member.wait(10)
    assert failed.call_count == 2


def test_parallel_logins_share_the_rate_but_none_waits_long() -> None:
    member = MeteredMember()
    member.limits.set(ADDRESS, rate=10, seconds=60)
    respond = Mock()
    for _ in range(20):
        member.limits.pace_login("ann", Mock(peer=lambda: (HOST, 1)), respond)
    member.wait(0.45)
    assert respond.call_count == 4
    member.wait(0.1)
    assert respond.call_count == 20


def test_a_watch_is_charged_for_its_history_but_not_for_later_events() -> None:
    member = limited()
    large = pb.PutRequest(key=b"k", value=bytes(80 * KIB))
    member.ask(Kind.PUT, large, host=OTHER_HOST)
    member.wait()
    replay = pb.WatchRequest(create_request={"key": b"k", "start_revision": 1})
    stream = member.ask(Kind.WATCH, replay)
    member.wait()
    member.ask(Kind.PUT, large, host=OTHER_HOST)
    after = member.ask(Kind.RANGE, GET)
    member.wait(5.5)
    assert (len(stream.messages), after.status) == (3, None)
    member.wait(1)
    assert after.status == 0


def test_every_client_is_told_about_the_limit() -> None:
    member = limited(places=1)
    *_, write = [member.ask(Kind.PUT, PUT) for _ in range(3)]
    go_read = member.ask(Kind.RANGE, GET, name="grpc-go/1.80.0")
    go_write = member.ask(Kind.PUT, PUT, name="shop grpc-go/1.80.0")
    member.wait()
    assert (write.status, write.text) == (go_read.status, go_read.text) == Code.RATE_LIMITED.status
    assert (go_write.status, go_write.text) == Code.RATE_LIMITED.status


def test_a_unix_socket_is_limited_under_the_address_that_is_shown() -> None:
    member = MeteredMember()
    pair = Pair(member.http2, peer="")
    (row,) = member.report().clients
    assert maybe_host(row.address) == row.address
    member.limits.set(Target(address=row.address.encode()), rate=1, seconds=60)
    pair.call(Kind.PUT.request.rpc, message(PUT.SerializeToString()))
    member.limits.pace_failed_login(Mock(peer=lambda: ""), Mock())
    assert member.report().limits[0].waiting == 1


def test_the_number_of_limits_is_bounded() -> None:
    member = limited()
    for number in range(RATE_LIMITS_MAX):
        member.limits.set(Target(user=b"%d" % number), rate=1, seconds=1)
    member.limits.set(ADDRESS, rate=7, seconds=1)
    assert [row.rate for row in member.report().limits] == [7] + [1] * (RATE_LIMITS_MAX - 1)
