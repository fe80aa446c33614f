"""What still passes on a connection whose client leaves large output unread."""

import pytest
from google.protobuf.message import Message

from kvnode.base.limits import GIB, MIB
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.support.clients.h2_client import Answer, Pair, message
from tests.unit.server.gateway.load.metered_member import MeteredMember

CLIENT_BYTES = 4 * MIB
VALUE_BYTES = 100_000
WINDOW = 1 << 30
ALL = {"key": b"k", "range_end": b"l"}
PUT = {"request_put": {"key": b"a"}}
# Each of these fills the memory for its kind of output. They are in the order in which they stop.
UNREAD = [
    ("KV/RangeStream", pb.RangeRequest(**ALL), 150),
    ("Watch/Watch", pb.WatchRequest(create_request={**ALL, "start_revision": 1}), 10),
    ("KV/Range", pb.RangeRequest(key=b"k0"), 150),
    ("KV/Txn", pb.TxnRequest(success=[PUT, {"request_range": ALL}]), 10),
]
SMALL = [
    ("KV/Put", pb.PutRequest(key=b"a")),
    ("KV/Range", pb.RangeRequest(key=b"a")),
    ("KV/RangeStream", pb.RangeRequest(key=b"a")),
    ("KV/Txn", pb.TxnRequest(success=[PUT])),
    ("KV/Txn", pb.TxnRequest(success=[{"request_range": {"key": b"a"}}])),
    ("KV/DeleteRange", pb.DeleteRangeRequest(key=b"a")),
]


class Reader:
    """A connection that reads only the calls that it is told to. The store has 5 MB."""

    def __init__(self, total: int = GIB) -> None:
        self.accounts = MemoryAccounts(GatewayBudget(total, CLIENT_BYTES))
        self.member = MeteredMember(accounts=self.accounts)
        for number in range(50):
            put = pb.PutRequest(key=b"k%d" % number, value=bytes(VALUE_BYTES))
            self.member.call("KV/Put", put.SerializeToString())
        self.pair = Pair(self.member.http2, ack_data=False, window=0)
        self.pair.client.increment_flow_control_window(WINDOW)

    def start(self, method: str, request: Message, count: int = 1) -> list[int]:
        streams = [self.pair.open(f"/etcdserverpb.{method}") for _ in range(count)]
        for stream in streams:
            self.pair.send(stream, message(request.SerializeToString()), end="KV" in method)
        self.pair.run()
        return streams

    def read(self, stream: int, size: int = WINDOW) -> Answer:
        self.pair.client.increment_flow_control_window(size, stream)
        self.pair.run()
        self.member.run()
        self.pair.run()
        return self.pair.answers[stream]


@pytest.mark.parametrize("kinds", range(1, len(UNREAD) + 1))
def test_unread_output_blocks_no_later_kind(kinds: int) -> None:
    reader = Reader()
    for method, request, count in UNREAD[:kinds]:
        reader.start(method, request, count // kinds)
        reader.member.run()
    assert reader.accounts.charged_bytes < 2 * CLIENT_BYTES + 5 * MIB  # with one response of 5 MB
    for method, request, _ in UNREAD[kinds:]:
        assert len(reader.read(*reader.start(method, request)).data) > VALUE_BYTES, method
    for method, request in SMALL:
        assert reader.read(*reader.start(method, request)).status == 0, method


def test_huge_revisions_of_many_streams_wait() -> None:
    reader = Reader(total=16 * MIB)
    reader.start("Watch/Watch", pb.WatchRequest(create_request={**ALL, "prev_kv": True}), 3)
    reader.member.run()
    reader.member.call("KV/DeleteRange", pb.DeleteRangeRequest(**ALL).SerializeToString())
    reader.member.run()
    assert reader.accounts.charged_bytes // (50 * VALUE_BYTES) == 1


def test_a_full_watch_keeps_any_requests_for_progress_but_limits_others() -> None:
    reader = Reader()
    (stream,) = reader.start(*UNREAD[1][:2])
    reader.member.run()
    before = reader.accounts.in_bytes
    reader.pair.send(stream, message(pb.WatchRequest(progress_request={}).SerializeToString()) * 99)
    reader.pair.run()
    assert reader.accounts.in_bytes == before
    create = pb.WatchRequest(create_request={"key": bytes(10_000)}).SerializeToString()
    for _ in range(CLIENT_BYTES // 10_000 + 2):
        reader.pair.send(stream, message(create))
        reader.pair.run()
    assert reader.accounts.in_bytes <= CLIENT_BYTES
    assert reader.read(stream).status == 8  # RESOURCE_EXHAUSTED


@pytest.mark.parametrize("step", [1, -1])
def test_range_streams_can_be_read_in_any_order(step: int) -> None:
    reader = Reader()
    streams = reader.start("KV/RangeStream", pb.RangeRequest(**ALL, limit=8), 30)
    reader.member.run()
    assert [reader.read(stream).status for stream in streams[::step]] == [0] * 30


def test_the_oldest_range_stream_needs_no_wide_window() -> None:
    reader = Reader()
    oldest, *_ = reader.start("KV/RangeStream", pb.RangeRequest(**ALL, limit=8), 30)
    for _ in range(9):
        reader.member.run()
        answer = reader.read(oldest, VALUE_BYTES)
    assert answer.status == 0


def test_a_burst_of_writes_with_large_responses_takes_turns() -> None:
    reader = Reader(total=16 * MIB)
    put = {"request_put": {"key": b"a", "value": bytes(15_000)}}
    txn = pb.TxnRequest(success=[put, {"request_range": {"key": b"k0"}}])
    streams = [reader.start("KV/Txn", txn)[0] for _ in range(55)]
    reader.member.run()
    assert 0 < reader.accounts.pools.used_bytes < 2 * MIB
    assert [reader.read(stream).status for stream in streams] == [0] * 55


def test_small_responses_wait_for_each_other() -> None:
    reader = Reader()
    reader.member.call("KV/Put", pb.PutRequest(key=b"a", value=bytes(60_000)).SerializeToString())
    streams = reader.start("KV/Range", pb.RangeRequest(key=b"a"), 100)
    reader.member.run()
    assert CLIENT_BYTES * 7 // 8 <= reader.accounts.out_bytes < CLIENT_BYTES
    assert [reader.read(stream).status for stream in streams] == [0] * 100
