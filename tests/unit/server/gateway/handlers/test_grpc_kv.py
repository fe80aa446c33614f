"""etcd's KV service on an in-process member: responses, errors, long ranges and limits."""

import random
import re
from pathlib import Path

import pytest

from kvnode._core.shared.connection_errors import rate_limit
from kvnode._core.shared.counters import DB_DISK_PRESSURE, SharedCounters
from kvnode._core.state.machine import Machine
from kvnode.base.codes import STATUS, Code, Grpc, Kind
from kvnode.base.trees import TREE_REVS, TREE_STAMPS
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.proto.kvnodepb_pb2 import PublishRequest
from kvnode.server.gateway.grpc.calls import status_of
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.storage.disk.disk_space import DiskPressure
from tests.unit.server.gateway.one_member import CLUSTER, MEMBER, TERM, Call, OneMember


def put(member: OneMember, key: bytes, value: bytes = b"v", **more: object) -> rpcpb.PutResponse:
    made = rpcpb.PutRequest(key=key, value=value, **more).SerializeToString()
    call = member.call("KV/Put", made)
    assert call.status == 0, call.text
    return rpcpb.PutResponse.FromString(call.messages[0])


def range_(member: OneMember, **options: object) -> rpcpb.RangeResponse:
    call = member.call("KV/Range", rpcpb.RangeRequest(**options).SerializeToString())
    assert call.status == 0, call.text
    (message,) = call.messages
    return rpcpb.RangeResponse.FromString(message)


def stream(member: OneMember, **options: object) -> list[rpcpb.RangeResponse]:
    call = member.call("KV/RangeStream", rpcpb.RangeRequest(**options).SerializeToString())
    assert call.status == 0, call.text
    return [rpcpb.RangeStreamResponse.FromString(m).range_response for m in call.messages]


def merged(parts: list[rpcpb.RangeResponse]) -> rpcpb.RangeResponse:
    whole = rpcpb.RangeResponse()
    for part in parts:
        whole.MergeFrom(part)
    return whole


def filled(keys: int, value_bytes: int = 100, seed: int = 1, **more: int) -> OneMember:
    """Returns a member with the keys k000000, k000001 and so on, written in random order.

    The values are random and up to twice `value_bytes` long.
    """
    member = OneMember(**more)
    rng = random.Random(seed)
    for number in rng.sample(range(keys), keys):
        body = rpcpb.PutRequest(
            key=b"k%06d" % number, value=rng.randbytes(rng.randrange(2 * value_bytes))
        ).SerializeToString()
        member.start("KV/Put", body)
    member.run()
    return member


def test_statuses_match_the_table_of_codes() -> None:
    for code, (grpc, text) in STATUS.items():
        assert status_of(code) == (grpc, text.encode())
    assert status_of(len(Code))[0] == Grpc.INTERNAL


def test_every_unary_response_has_a_header() -> None:
    member = OneMember()
    assert put(member, b"a", b"1").header.revision == 2
    got = range_(member, key=b"a")
    assert (got.header.cluster_id, got.header.member_id) == (CLUSTER, MEMBER)
    assert (got.header.revision, got.header.raft_term) == (2, TERM)
    assert [(kv.key, kv.value) for kv in got.kvs] == [(b"a", b"1")]
    again = put(member, b"a", b"2", prev_kv=True)
    assert again.prev_kv.value == b"1"
    txn = rpcpb.TxnRequest(
        compare=[rpcpb.Compare(key=b"a", target=3, value=b"2")],
        success=[rpcpb.RequestOp(request_put=rpcpb.PutRequest(key=b"b", value=b"x"))],
    )
    call = member.call("KV/Txn", txn.SerializeToString())
    assert rpcpb.TxnResponse.FromString(call.messages[0]).succeeded
    call = member.call("KV/DeleteRange", rpcpb.DeleteRangeRequest(key=b"b").SerializeToString())
    assert rpcpb.DeleteRangeResponse.FromString(call.messages[0]).deleted == 1
    call = member.call("KV/Compact", rpcpb.CompactionRequest(revision=3).SerializeToString())
    assert rpcpb.CompactionResponse.FromString(call.messages[0]).header.revision == 5


def test_requests_of_one_turn_are_one_proposal() -> None:
    member = OneMember()
    before = member.proposals
    body = rpcpb.PutRequest(key=b"k", value=b"v").SerializeToString()
    calls = [member.start("KV/Put", body) for _ in range(50)]
    assert member.asked == 1
    member.run()
    assert member.proposals == before + 1
    assert [call.status for call in calls] == [0] * 50


def test_leases_get_an_id_and_a_minimum_ttl() -> None:
    member = OneMember()
    ids = set()
    for _ in range(20):
        call = member.call("Lease/LeaseGrant", rpcpb.LeaseGrantRequest(TTL=1).SerializeToString())
        got = rpcpb.LeaseGrantResponse.FromString(call.messages[0])
        assert 0 < got.ID < 1 << 63 and got.TTL == 2
        ids.add(got.ID)
    assert len(ids) == 20
    given = rpcpb.LeaseGrantRequest(TTL=60, ID=5).SerializeToString()
    assert member.call("Lease/LeaseGrant", given).status == 0
    call = member.call("Lease/LeaseGrant", given)
    assert (call.status, call.text) == (Grpc.FAILED_PRECONDITION, STATUS[Code.LEASE_EXIST][1])
    revoke = rpcpb.LeaseRevokeRequest(ID=5).SerializeToString()
    assert member.call("Lease/LeaseRevoke", revoke).status == 0
    call = member.call("Lease/LeaseRevoke", revoke)
    assert (call.status, call.text) == (Grpc.NOT_FOUND, STATUS[Code.LEASE_NOT_FOUND][1])


@pytest.mark.parametrize(
    ("method", "body", "code"),
    [
        ("KV/Put", b"", Code.EMPTY_KEY),
        ("KV/Put", b"\x0a\x01a\x30\x01", Code.KEY_NOT_FOUND),
        ("KV/Put", b"\x0a\x01a\x12\x01v\x28\x01\x30\x01", Code.VALUE_PROVIDED),
        ("KV/Range", b"", Code.EMPTY_KEY),
        ("KV/Range", b"\x0a\x01a\x20\x63", Code.FUTURE_REV),
        ("KV/Range", b"\x0a\x01a\x28\x07", Code.INVALID_SORT),
        ("KV/RangeStream", b"", Code.EMPTY_KEY),
        ("KV/RangeStream", b"\x0a\x01a\x20\x63", Code.FUTURE_REV),
        ("KV/RangeStream", b"\x0a\x01a\x28\x07", Code.INVALID_SORT),
        ("KV/DeleteRange", b"", Code.EMPTY_KEY),
        ("KV/Txn", b"\x12\x00", Code.KEY_NOT_FOUND),
        ("KV/Compact", b"\x08\x63", Code.FUTURE_REV),
    ],
)
def test_refusals_use_the_text_from_the_table(method: str, body: bytes, code: Code) -> None:
    member = OneMember()
    call = member.call(method, body)
    assert (call.status, call.text) == STATUS[code]
    assert call.messages == []


def test_a_malformed_message_gets_the_grpc_error_text() -> None:
    member = OneMember()
    for method in ("Put", "Range", "DeleteRange", "Txn", "Compact"):
        call = member.call(f"KV/{method}", b"\x0a\x05a")
        assert call.status == Grpc.INTERNAL
        assert call.text.startswith("grpc: error unmarshalling request: proto:")
    call = member.call("KV/RangeStream", b"\x0a\x05a")
    assert call.status == Grpc.INTERNAL
    assert call.text.startswith("grpc: failed to unmarshal the received message: proto:")


def test_garbage_ends_with_a_status() -> None:
    rng = random.Random(4)
    member = OneMember()
    good = [
        ("KV/Put", rpcpb.PutRequest(key=b"k", value=b"v" * 40, prev_kv=True)),
        ("KV/Range", rpcpb.RangeRequest(key=b"a", range_end=b"z", limit=3, sort_order=2)),
        ("KV/RangeStream", rpcpb.RangeRequest(key=b"a", range_end=b"z", keys_only=True)),
        ("KV/DeleteRange", rpcpb.DeleteRangeRequest(key=b"a", range_end=b"z")),
        (
            "KV/Txn",
            rpcpb.TxnRequest(
                compare=[rpcpb.Compare(key=b"k", target=3, value=b"v")],
                success=[rpcpb.RequestOp(request_put=rpcpb.PutRequest(key=b"q"))],
            ),
        ),
        ("KV/Compact", rpcpb.CompactionRequest(revision=1)),
        ("Lease/LeaseGrant", rpcpb.LeaseGrantRequest(TTL=9)),
        ("Lease/LeaseRevoke", rpcpb.LeaseRevokeRequest(ID=9)),
    ]
    for _ in range(3000):
        method, message = good[rng.randrange(len(good))]
        body = bytearray(message.SerializeToString())
        for _ in range(rng.randrange(4)):
            at = rng.randrange(len(body) + 1)
            body[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        assert member.call(method, bytes(body)).status is not None


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("order", [1, 2])
@pytest.mark.parametrize("target", range(5))
def test_sorted_and_filtered_streams_match_the_range(order: int, target: int) -> None:
    """etcd's RangeStream refuses these."""
    member = filled(3000, value_bytes=60)
    revision = range_(member, key=b"k").header.revision
    put(member, b"k000007", b"later")
    for options in (
        {},
        {"limit": 1234},
        {"revision": revision},
        {"min_mod_revision": 900},
        {"max_create_revision": 2000, "limit": 700},
    ):
        request = {
            "key": b"k",
            "range_end": b"l",
            "sort_order": order,
            "sort_target": target,
            **options,
        }
        parts = stream(member, **request)
        assert merged(parts) == range_(member, **request)
        assert len(parts) > 1


def test_overload_is_refused_instead_of_queued() -> None:
    budget = GatewayBudget()
    budget.executing_max = 100_000
    member = OneMember(accounts=MemoryAccounts(budget))
    body = rpcpb.PutRequest(key=b"k", value=bytes(10_000)).SerializeToString()
    calls = [member.start("KV/Put", body) for _ in range(20)]
    member.run()
    refused = [call for call in calls if call.status]
    assert 9 <= len(refused) <= 12
    assert {(call.status, call.text) for call in refused} == {STATUS[Code.TOO_MANY_REQUESTS]}
    assert member.call("KV/Put", body).status == 0


# --- ranges over many keys ------------------------------------------------------------------------


def test_stream_chunks_match_etcd() -> None:
    member = filled(1000)
    parts = stream(member, key=b"k", range_end=b"l")
    # Chunks start at 10 keys and double while a message is below half the request size limit.
    assert [len(p.kvs) for p in parts] == [10, 20, 40, 80, 160, 320, 370]
    assert all(not p.HasField("header") and not p.count and not p.more for p in parts[:-1])
    assert parts[-1].header.revision == 1001 and parts[-1].count == 1000
    assert merged(parts) == range_(member, key=b"k", range_end=b"l")


@pytest.mark.parametrize(
    "options",
    [
        {"limit": 7},
        {"limit": 10},
        {"limit": 11},
        {"limit": 300},
        {"limit": 10_000},
        {"keys_only": True},
        {"count_only": True},
        {"revision": 300},
        {"revision": 2, "limit": 5},
        {"serializable": True},
        {"key": b"k000017", "range_end": b""},
        {"key": b"x", "range_end": b"y"},
        {"sort_order": 1, "sort_target": 0},
    ],
)
def test_a_stream_merges_to_the_range(options: dict[str, object]) -> None:
    member = filled(400)
    request = {"key": b"k", "range_end": b"l"} | options
    assert merged(stream(member, **request)) == range_(member, **request)


SORTS = [{}, {"sort_order": 2}, {"sort_order": 1, "sort_target": 4}, {"sort_target": 3}]


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("options", SORTS)
def test_a_long_range_matches_the_state_machine(options: dict[str, object]) -> None:
    """The read spans several steps and keeps its revision despite concurrent writes."""
    member = filled(9000)
    request = rpcpb.RangeRequest(key=b"k", range_end=b"l", limit=8500, **options)
    before = member.start("KV/Range", request.SerializeToString())
    more = rpcpb.DeleteRangeRequest(key=b"k0005", range_end=b"k0007").SerializeToString()
    member.turn()
    assert before.status is None and member.reads.long_reads
    member.start("KV/DeleteRange", more)
    member.start("KV/Put", rpcpb.PutRequest(key=b"k1", value=b"new").SerializeToString())
    member.run()
    assert before.status == 0
    got = rpcpb.RangeResponse.FromString(before.messages[0])
    assert got.count == 9000 and got.more and len(got.kvs) == 8500
    inside = rpcpb.TxnRequest(success=[rpcpb.RequestOp(request_range=request)])
    inside.success[0].request_range.revision = 9001
    done = member.call("KV/Txn", inside.SerializeToString())
    whole = rpcpb.TxnResponse.FromString(done.messages[0]).responses[0].response_range
    assert list(got.kvs) == list(whole.kvs)


@pytest.mark.parametrize("method", ["KV/Range", "KV/RangeStream"])
def test_a_client_that_does_not_read_uses_bounded_memory(method: str) -> None:
    member = filled(300, value_bytes=100_000)
    request = rpcpb.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    call = member.start(method, request)
    call.made.pause()
    member.run()
    assert call.status is None
    assert member.http2.accounts.out_bytes < 8 << 20
    assert member.reads.lowest_reading(0) == 301
    assert put(member, b"other").header.revision == 302, "other clients must not be blocked"
    call.made.resume()
    member.run()
    assert call.status == 0
    assert member.reads.lowest_reading(0) == 0
    size = sum(map(len, call.messages))
    assert 20 << 20 < size < 40 << 20


def test_gc_waits_for_a_long_read() -> None:
    member = filled(300, value_bytes=100_000)
    request = rpcpb.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    call = member.start("KV/Range", request)
    call.made.pause()
    member.run()
    delete = rpcpb.DeleteRangeRequest(key=b"k", range_end=b"l").SerializeToString()
    assert member.call("KV/DeleteRange", delete).status == 0
    compact = rpcpb.CompactionRequest(revision=302, physical=True).SerializeToString()
    physical = member.start("KV/Compact", compact)
    member.run()
    member.free()
    member.run()
    assert physical.status is None, "records that the long read needs must not be freed"
    call.made.resume()
    member.run()
    assert call.status == 0 and len(rpcpb.RangeResponse.FromString(call.messages[0]).kvs) == 300
    member.free()
    member.run()
    assert physical.status == 0


@pytest.mark.parametrize("method", ["KV/Range", "KV/RangeStream"])
def test_a_read_overtaken_by_gc_fails(method: str, caplog: pytest.LogCaptureFixture) -> None:
    rate_limit.counts.clear()
    member = filled(300, value_bytes=100_000)
    request = rpcpb.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    call = member.start(method, request)
    call.made.pause()
    member.run()
    delete = rpcpb.DeleteRangeRequest(key=b"k", range_end=b"l").SerializeToString()
    assert member.call("KV/DeleteRange", delete).status == 0
    member.call("KV/Compact", rpcpb.CompactionRequest(revision=302).SerializeToString())
    member.free(reading=False)
    call.made.resume()
    member.run()
    # A partly sent message cannot be withdrawn, so the call fails with INTERNAL.
    assert (call.status, call.text) == (Grpc.INTERNAL, STATUS[Code.COMPACTED][1])
    assert sum(map(len, call.messages)) < 20 << 20
    assert caplog.text.count("--auto-compaction-retention") == 1


@pytest.mark.parametrize("is_missing", [False, True])
def test_a_value_with_a_corrupt_chunk_is_never_sent(is_missing: bool) -> None:
    """Chunks are joined in the response, so the bad one is there before its CRC is checked."""
    member = filled(20, value_bytes=50_000)
    put(member, b"last", bytes(5000))
    with member.store.begin_write() as txn:
        *_, (name, chunk) = txn.items(TREE_REVS)
        txn.delete(TREE_REVS, name)
        if not is_missing:
            txn.put(TREE_REVS, name, chunk[:-1] + b"\1")
        txn.commit()
    put(member, b"renews the snapshot")
    for start, end in (b"last", b""), (b"last", b"m"), (b"k", b"m"):
        request = rpcpb.RangeRequest(key=start, range_end=end)
        for method, body in (
            ("KV/Range", request),
            ("KV/RangeStream", request),
            ("KV/Txn", rpcpb.TxnRequest(success=[{"request_range": request}])),
        ):
            call = member.call(method, body.SerializeToString())
            assert call.text == STATUS[Code.CORRUPT][1]
            assert not any(b"last" in message for message in call.messages)


def test_a_cancelled_read_is_forgotten() -> None:
    member = filled(300, value_bytes=100_000)
    request = rpcpb.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    call = member.start("KV/Range", request)
    call.made.pause()
    member.run()
    assert member.reads.long_reads == 1
    member.asked = 0
    call.made.cancel()
    assert member.asked, "the cancellation must request a turn"
    member.run()
    assert member.reads.long_reads == 0 and member.reads.lowest_reading(0) == 0


def test_a_buffered_response_has_a_size_limit() -> None:
    """Responses on native connections are buffered in this way."""
    member = filled(300, value_bytes=10_000, message_bytes_max=1 << 20)
    for token, end in ((1, b"k000050"), (2, b"l")):
        request = rpcpb.RangeRequest(key=b"k", range_end=end).SerializeToString()
        member.dispatcher.read(token, request)
    member.run()
    answers = {token: (code, body) for token, code, body in member.own.take_responses()}
    assert len(rpcpb.RangeResponse.FromString(answers[1][1]).kvs) == 50
    expected = b"the response is larger than 1048576 bytes: read fewer keys at a time"
    assert answers[2] == (Code.REQUEST_TOO_LARGE, expected)


@pytest.mark.slow(seconds=20)
def test_many_long_reads_are_interleaved() -> None:
    member = filled(9000)
    request = rpcpb.RangeRequest(key=b"k", range_end=b"l").SerializeToString()
    calls = [member.start("KV/Range", request) for _ in range(20)]
    turns = 0
    while any(call.status is None for call in calls):
        member.turn()
        turns += 1
        assert turns < 2000
    assert {call.status for call in calls} == {0}
    assert len({call.messages[0] for call in calls}) == 1


@pytest.mark.parametrize("options", [{}, {"sort_order": 2}, {"sort_order": 1, "sort_target": 4}])
def test_sizes_are_correct_for_any_value_length(options: dict[str, object]) -> None:
    """Covers old versions, and lengths around the largest that an index entry can store."""
    member = OneMember()
    lengths = [0, 1, 127, 128, 16383, 16384, 65533, 65534, 65535, 65536, 200_000]
    for number in range(80):
        put(member, b"%03d" % number, bytes(lengths[number % len(lengths)]))
        put(member, b"%03d" % number, bytes(lengths[(number * 7 + 1) % len(lengths)]))
    for revision in (0, 100):
        request = {"key": b"0", "range_end": b"1", "revision": revision} | options
        got = range_(member, **request)
        assert len(got.kvs) == got.count == (80 if revision == 0 else 50)
        if not options:
            assert merged(stream(member, **request)) == got


def test_a_message_above_the_grpc_limit_is_refused() -> None:
    """The size is computed first, so the message is never built."""
    member = filled(300, value_bytes=10_000, message_bytes_max=1 << 20)
    request = rpcpb.RangeRequest(key=b"k", range_end=b"l")
    size = len(
        rpcpb.RangeResponse(
            kvs=range_(member, key=b"k", range_end=b"l", limit=99).kvs
        ).SerializeToString()
    )
    assert size < 1 << 20
    call = member.call("KV/Range", request.SerializeToString())
    assert call.status == Grpc.RESOURCE_EXHAUSTED and call.messages == []
    assert re.fullmatch(
        r"grpc: trying to send message larger than max \(\d{7} vs. 1048576\)", call.text
    )


# --- compaction -----------------------------------------------------------------------------------


def test_a_physical_compaction_waits_for_gc() -> None:
    member = filled(50)
    for number in range(50):
        put(member, b"k%06d" % number)
    body = rpcpb.CompactionRequest(revision=80, physical=True).SerializeToString()
    call = member.start("KV/Compact", body)
    logical = member.start("KV/Compact", rpcpb.CompactionRequest(revision=81).SerializeToString())
    member.run()
    assert call.status is None and logical.status == 0
    assert member.machine.compact_revision == 81
    member.free()
    member.run()
    assert call.status == 0
    assert rpcpb.CompactionResponse.FromString(call.messages[0]).header.revision == 101
    again = member.call("KV/Compact", body)
    assert (again.status, again.text) == STATUS[Code.COMPACTED]


@pytest.mark.parametrize("puts_after", [0, 1])
def test_a_physical_compaction_waits_for_all_of_a_large_delete(puts_after: int) -> None:
    member = filled(50)
    member.call(
        "KV/DeleteRange", rpcpb.DeleteRangeRequest(key=b"k", range_end=b"l").SerializeToString()
    )
    for _ in range(puts_after):
        put(member, b"later")
    body = rpcpb.CompactionRequest(revision=member.machine.revision, physical=True)
    call = member.start("KV/Compact", body.SerializeToString())
    member.run()
    while member.machine.free_some(10):
        member.run()
        assert call.status is None
    member.run()
    assert call.status == 0


@pytest.mark.parametrize("pressure", [DiskPressure.NONE, DiskPressure.HIGH])
def test_a_delete_on_a_full_disk_loses_only_its_message(
    tmp_path: Path, pressure: DiskPressure
) -> None:
    counters = SharedCounters(str(tmp_path / "counters"), create=True)
    member = OneMember(counters=counters)
    put(member, b"k")
    counters.set(DB_DISK_PRESSURE, pressure)
    request = PublishRequest(deletes=[b"k"], message="why")
    call = Call(member, Kind.PUBLISH.request.rpc, request.SerializeToString())
    member.run()
    assert call.status == 0 and not range_(member, key=b"k").kvs
    with member.store.begin_read() as txn:
        assert any(text.endswith(b"why") for _, text in txn.items(TREE_STAMPS)) == (not pressure)
    refill = Call(
        member, Kind.PUBLISH.request.rpc, PublishRequest(puts=[{"key": b"k"}]).SerializeToString()
    )
    member.run()
    assert refill.status == (Grpc.RESOURCE_EXHAUSTED if pressure else 0)


def test_a_transaction_that_needs_format_3_says_so() -> None:
    member = filled(1000, value_bytes=1)
    member.machine = Machine(member.store, MEMBER, CLUSTER, work_max=10_000)

    def refusal(passes: int) -> str:
        read = {"request_range": {"key": b"k", "range_end": b"l"}}
        txn = rpcpb.TxnRequest(success=[*[read] * passes, {"request_put": {"key": b"a"}}])
        return member.call("KV/Txn", txn.SerializeToString()).text

    assert "kvnode upgrade finish" in refusal(passes=3)
    member.front.write_format(3)
    assert not refusal(passes=3)
    assert refusal(passes=4) == Code.TOO_MUCH_WORK.status[1]
