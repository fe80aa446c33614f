"""A gateway serves read-only Txns in steps, and queues expensive writes."""

import pytest

from kvnode.base.codes import STATUS, Code, Kind
from kvnode.base.limits import MIB, OPEN_SCANS_MAX
from kvnode.proto.rpc_pb2 import TxnResponse
from tests.oracle.requests import Compact, Compare, Delete, Put, PutBatch, Range, Request, Txn
from tests.support.clients.h2_client import Pair, message
from tests.support.in_memory.state_machine import LogMaker
from tests.unit.server.gateway.one_member import OneMember

COUNT = Range(b"a/", b"a0", count_only=True)


def through_log(member: OneMember, request: Request) -> tuple[int, bytes]:
    member.front.propose(1, request.kind, request.encode())
    member.write()
    ((_, code, body),) = member.own.take_responses()
    return code, body


def filled(keys: int, value: bytes = b"v") -> OneMember:
    member = OneMember()
    through_log(member, PutBatch(tuple(Put(b"a/%05d" % n, value) for n in range(keys))))
    return member


def random_read(maker: LogMaker, depth: int = 0) -> Txn:
    def branch() -> tuple[Range | Txn, ...]:
        return tuple(
            random_read(maker, depth + 1) if depth < 3 and maker.flip(0.3) else maker.range()
            for _ in range(maker.random.randint(0, 3))
        )

    compares = tuple(maker.compare() for _ in range(maker.random.randint(0, 2)))
    return Txn(compares, branch(), branch())


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("seed", range(3))
def test_responses_equal_the_appliers_while_keys_change(seed: int) -> None:
    member, maker = OneMember(), LogMaker(seed)
    # These use up the first step, so the random part runs after the writes below.
    delay = (Txn((), (Range(b"none"),) * 30),) * 25
    for _ in range(120):
        txn = random_read(maker)
        if maker.flip(0.5):
            txn = Txn((), (*delay, txn))
        code, body = through_log(member, txn)
        call = member.start("KV/Txn", txn.encode())
        assert not member.front.queued_bytes
        member.read()
        for _ in range(4):
            write = maker.put() if maker.flip(0.6) else maker.request()
            if write.kind not in (Kind.ALARM, Kind.AUTOMATIC_ALARM):
                through_log(member, write)
        member.free()
        member.run()
        maker.saw(member.machine)
        assert (call.status, call.text) == STATUS[Code(code)]
        assert call.messages == ([] if code else [body])
    assert member.sinks.accounts.in_bytes == member.sinks.accounts.out_bytes == 0


def test_long_compares_and_ranges_see_one_revision() -> None:
    member = filled(12_000)
    txn = Txn(
        (Compare(b"a/", 0, 0, number=1, end=b"a0"), Compare(b"a/", 3, 0, value=b"v", end=b"a0")),
        (COUNT, Range(b"a/", b"a0"), Range(b"a/", b"a0", order=2, target=3, limit=5000)),
    )
    expected = through_log(member, txn)[1]
    assert TxnResponse.FromString(expected).succeeded
    call = member.start("KV/Txn", txn.encode())
    turns = 0
    while member.turn():
        turns += 1
        through_log(member, Put(b"a/%05d" % (12_001 - turns), b"changed"))
        through_log(member, Delete(b"a/%05d" % (11_000 - turns)))
    assert turns > 10
    assert call.messages == [expected]


@pytest.mark.parametrize(
    "txn", [Txn((), (COUNT,) * 128), Txn((Compare(b"a/", 0, 1, end=b"a0"),) * 128)]
)
def test_a_txn_that_gc_overtakes_fails_as_compacted(txn: Txn) -> None:
    member = filled(1000)
    call = member.start("KV/Txn", txn.encode())
    member.turn()
    through_log(member, Put(b"a/00999"))
    through_log(member, Compact(member.machine.revision))
    member.free(reading=False)
    member.run()
    assert (call.status, call.text) == STATUS[Code.COMPACTED]


def test_a_large_response_is_never_held_whole() -> None:
    member = filled(10, bytes(100_000))
    pair = Pair(member.http2, ack_data=False)
    stream = pair.open("/etcdserverpb.KV/Txn")
    pair.send(stream, message(Txn((), (Range(b"a/", b"a0"),) * 20).encode()), end=True)
    pair.run()
    member.run()
    assert 0 < member.sinks.accounts.charged_bytes < MIB
    for window in stream, None:
        pair.client.increment_flow_control_window(1 << 30, window)
    while not pair.answers[stream].over:
        pair.run()
        member.run()
    assert len(pair.answers[stream].messages[0]) > 20_000_000


def test_writes_with_many_ranges_are_queued_and_puts_pass_them() -> None:
    member = filled(10)
    heavy = Txn((), (Put(b"k"), *[COUNT] * OPEN_SCANS_MAX)).encode()
    calls = [member.start("KV/Txn", heavy) for _ in range(3)]
    calls.append(member.start("KV/Put", Put(b"k").encode()))
    for expected in ([0, None, None, 0], [0, 0, None, 0], [0, 0, 0, 0]):
        member.turn()
        assert [call.status for call in calls] == expected
