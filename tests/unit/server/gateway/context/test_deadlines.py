"""How a gateway timestamps its requests. tests/sim/test_deadlines.py tests this in a cluster."""

from math import inf
from typing import Any

import pytest

from kvnode._core.shared.work import count_python_task
from kvnode.base.codes import Kind
from kvnode.server.gateway.context.deadlines import Deadlines
from tests.oracle.requests import Put
from tests.unit.server.gateway.one_member import OneMember


class TimedMember(OneMember):
    """It starts at the time 100, and has a timeout of 7 seconds."""

    def __init__(self) -> None:
        super().__init__()
        self.deadlines: Deadlines = self.front.deadlines
        self.deadlines.set_timeout(7)

    def wait(self, seconds: int, with_results: bool = False) -> None:
        for _ in range(seconds):
            self.loop.advance(1)
            self.deadlines.tick()
            if with_results:
                self.deadlines.on_result(self.loop.now)

    def put(self) -> None:
        self.front.propose(1, Kind.PUT, Put(b"k", b"v").encode())


def test_the_backlog_of_a_pause_counts_from_its_start() -> None:
    member = TimedMember()
    member.loop.advance(5)
    assert member.deadlines.current() == 107
    member.wait(1)
    assert member.deadlines.current() == 113


def test_a_backlog_lasts_while_the_gateway_is_busy_but_not_for_ever() -> None:
    member = TimedMember()
    loop = member.loop
    loop.advance(20)
    while member.deadlines.current() < loop.now:
        loop.now += 0.01  # one iteration, with a request
        count_python_task()
        loop.timers.pop().run()
    assert round(loop.now) == 130


def test_a_backlog_lasts_while_input_is_delayed() -> None:
    member = TimedMember()
    delayed = [b"a write that is queued after many heartbeats"]
    member.deadlines.attach(has_delayed_input=lambda: bool(delayed))
    member.loop.advance(20)
    member.deadlines.tick()
    for _ in range(300):
        member.loop.now += 0.01
        member.loop.timers.pop().run()
    assert member.deadlines.current() < member.loop.now
    delayed.clear()
    member.wait(1)
    assert member.deadlines.current() > member.loop.now


def test_a_wait_counts_only_without_results() -> None:
    member = TimedMember()
    member.wait(20, with_results=True)
    assert member.deadlines.after_wait(107) == 127
    member.wait(10)
    member.wait(1, with_results=True)
    assert member.deadlines.after_wait(107) < member.loop.now


def test_a_resumed_write_keeps_its_deadline_and_does_not_shorten_others() -> None:
    member = TimedMember()
    resume = member.deadlines.keeping(member.put)
    member.wait(6)
    for put in (member.put, member.put, resume, member.put):
        put()
    assert [deadline for _, _, deadline in member.front.take_proposals()] == [113, 107, 113]


@pytest.mark.parametrize(("seconds", "lines"), [(3, 0), (8, 1)])
def test_the_log_says_why_writes_fail_after_a_pause(
    caplog: pytest.LogCaptureFixture, seconds: int, lines: int
) -> None:
    member = TimedMember()
    member.loop.advance(seconds)
    member.put()
    member.put()
    assert caplog.text.count("writes may time out") == lines


@pytest.mark.parametrize("kind", [Kind.TOKENS, Kind.SESSION_OPEN])
def test_a_login_after_a_pause_has_the_whole_timeout_and_extends_no_write(kind: Kind) -> None:
    member = TimedMember()
    member.loop.advance(8)
    member.put()
    member.front.propose(2, kind, b"")
    member.put()
    assert [deadline for _, _, deadline in member.front.take_proposals()] == [107, 115, 107]


def single_member(stall_seconds_max: float) -> tuple[Deadlines, Any]:
    loop = OneMember().loop
    return Deadlines(loop.time, loop.call_later, inf, stall_seconds_max), loop


@pytest.mark.parametrize(
    ("stall_seconds_max", "seconds", "expires"), [(7, 7.5, True), (7, 6.5, False), (inf, 99, False)]
)
def test_a_long_stall_expires_the_writes_of_a_single_member(
    stall_seconds_max: float, seconds: float, expires: bool
) -> None:
    deadlines, loop = single_member(stall_seconds_max)
    queued = deadlines.current()
    loop.advance(seconds)
    deadlines.on_result(loop.now)  # results extend the deadlines of queued writes
    loop.now += 0.9
    unread = deadlines.current()
    loop.advance(1)
    new = deadlines.current()
    ended = [deadlines.has_expired(deadlines.after_wait(write)) for write in (queued, unread, new)]
    assert ended == [expires, expires, False]


def test_a_single_member_waits_for_its_disk_however_long() -> None:
    deadlines, loop = single_member(stall_seconds_max=7)
    write = deadlines.current()
    for _ in range(100):
        loop.advance(1)
        assert not deadlines.has_expired(write)


@pytest.mark.parametrize(("before", "after"), [(inf, 7), (7, inf)], ids=["grows", "shrinks"])
def test_a_new_timeout_does_not_change_what_a_stall_has_expired(
    before: float, after: float
) -> None:
    deadlines, loop = single_member(stall_seconds_max=7)
    deadlines.set_timeout(before)
    queued = deadlines.current()
    loop.advance(8)
    deadlines.set_timeout(after)  # the gateway reads the MEMBERS frame first
    unread = deadlines.current()
    deadlines.on_result(loop.now)
    loop.advance(1)
    deadlines.set_timeout(before)
    deadlines.set_timeout(after)
    new = deadlines.current()
    ended = [deadlines.has_expired(deadlines.after_wait(write)) for write in (queued, unread, new)]
    assert ended == [True, True, False]
