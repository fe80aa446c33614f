"""The referee names the rule that a frame breaks."""

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance.frames import Frame, RequestItem, ResponseItem, decode
from kvnode.conformance.referee import Referee
from kvnode.conformance.rules import Rule, Violation
from kvnode.proto.kvnodepb_pb2 import Hello, HelloOk
from kvnode.proto.rpc_pb2 import PutRequest


def put(id: int, sequence: int, key: bytes, session: int = 9, lowest_open: int = 1) -> bytes:
    request = RequestItem(id, Kind.PUT, sequence, body=PutRequest(key=key).SerializeToString())
    return Frame(Opcode.REQUESTS, session, lowest_open, [request]).encode()


@pytest.fixture
def referee() -> Referee:
    """Has seen a put of "a" in session 9, and a put of "z" without a session."""
    referee = Referee({})
    limits = HelloOk(version=1, session=9, window=4, credit_bytes=200)
    referee.on_delivered(Frame(Opcode.HELLO_OK, body=limits.SerializeToString()))
    referee.check(decode(put(1, 1, b"a")))
    referee.check(decode(put(7, 0, b"z", session=0)))
    return referee


@pytest.mark.parametrize(
    ("rule", "frame"),
    [
        (Rule.ONE_FRAME, b"hello"),
        (Rule.WELL_FORMED, put(2, 2, b"b")[:-1]),
        (Rule.WELL_FORMED, put(2, 2, b"b")[:40]),
        (Rule.WELL_FORMED, put(2, 2, b"b") + b"x"),
        (Rule.WELL_FORMED, b"1NVK" + put(2, 2, b"b")[4:]),
        (Rule.ZEROS, Frame(Opcode.PING, unused=1).encode()),
        (Rule.VERSION, Frame(Opcode.HELLO).encode()),
        (
            Rule.BODY,
            Frame(Opcode.REQUESTS, requests=[RequestItem(2, Kind.PUT, body=b"{}")]).encode(),
        ),
        (Rule.ONLY_WRITES, Frame(Opcode.REQUESTS, 9, 1, [RequestItem(2, Kind.RANGE, 2)]).encode()),
        (Rule.UNIQUE_ID, put(1, 2, b"b")),
        (Rule.OWN_SESSION, put(2, 2, b"b", session=8)),
        (Rule.NUMBERING, put(2, 1, b"b")),
        (Rule.RESEND, put(2, 2, b"a")),
        (Rule.NO_SESSION, put(2, 0, b"z", session=0)),
        (Rule.LOWEST_OPEN, put(2, 2, b"b", lowest_open=2)),
        (Rule.LOWEST_OPEN, put(2, 2, b"b", lowest_open=0)),
        (Rule.WINDOW, put(2, 5, b"b")),
        (Rule.CREDIT, put(2, 2, b"b" * 121)),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_broken_rule(referee: Referee, rule: Rule, frame: bytes) -> None:
    with pytest.raises(Violation) as caught:
        referee.check(decode(frame))
    assert caught.value.rule is rule


def test_window_and_credit_may_be_used_up(referee: Referee) -> None:
    referee.check(decode(put(2, 4, b"b" * 120)))


def test_only_a_refused_write_may_get_a_new_sequence(referee: Referee) -> None:
    referee.on_delivered(Frame(Opcode.RESPONSES, responses=[ResponseItem(1, Code.NO_LEADER)]))
    referee.check(decode(put(1, 2, b"a")))
    referee.on_delivered(Frame(Opcode.RESPONSES, responses=[ResponseItem(1, Code.TIMEOUT)]))
    with pytest.raises(Violation, match=r"(?s)expected:.*sequence=2.*actual:.*sequence=3"):
        referee.check(decode(put(1, 3, b"a")))


def reconnect(referee: Referee, resumed: int, granted: int) -> None:
    """Opens a second connection of the same binding. The first one stays open."""
    second = Referee(referee.writes)
    hello = Hello(version_min=1, version_max=1, session=resumed)
    second.check(Frame(Opcode.HELLO, body=hello.SerializeToString()))
    limits = HelloOk(version=1, session=granted)
    second.on_delivered(Frame(Opcode.HELLO_OK, body=limits.SerializeToString()))


@pytest.mark.parametrize("granted", [0, 10])
def test_the_writes_of_an_ended_session_count_as_seen(referee: Referee, granted: int) -> None:
    """The binding reports them as unknown, while its first connection may still be sending."""
    reconnect(referee, resumed=9, granted=granted)
    referee.check(decode(put(2, 2, b"b", lowest_open=2)))


@pytest.mark.parametrize(("resumed", "granted"), [(9, 9), (8, 0), (0, 10)])
def test_a_new_connection_alone_ends_no_write(referee: Referee, resumed: int, granted: int) -> None:
    reconnect(referee, resumed, granted)
    with pytest.raises(Violation) as caught:
        referee.check(decode(put(2, 2, b"b", lowest_open=2)))
    assert caught.value.rule is Rule.LOWEST_OPEN
