"""When the scrubber runs, how much time it takes, and when a database counts as verified."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from kvnode.net.frames import Frame
from kvnode.server.applier.scrub_job import ScrubJob
from kvnode.storage.scrub import Finding

STEP_SECONDS = 0.01


class FakeScrubber:
    priority_rest_seconds = STEP_SECONDS
    rest_seconds = 19 * STEP_SECONDS

    def __init__(self, member: Member) -> None:
        self.member = member
        self.position = self.passes = 0

    def run_step(self) -> list[Finding]:
        self.member.on_step()
        self.position += 1
        self.passes = self.position // self.member.steps
        return [Finding("keys", b"k", "wrong")] if self.position == self.member.flaw else []


class Member:
    """A started job on a virtual clock. The step with the number `flaw` has a finding."""

    def __init__(
        self,
        steps: int,
        flaw: int = 0,
        period: float = 3600,
        in_use: bool = False,
        ends_cutover: bool = False,
    ) -> None:
        self.steps, self.flaw = steps, flaw
        self.now = self.worked = 0.0
        self.failures = 0
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.io = Mock(
            counters=Mock(get=lambda _: int(in_use)),
            is_verified=lambda _: False,
            scrubber=lambda *_: FakeScrubber(self),
            failure_count=lambda: self.failures,
        )
        loop = Mock(
            clock_us=lambda: self.now * 1e6,
            after=lambda seconds, call: self.timers.append((self.now + seconds + 1e-6, call)),
        )
        self.send = Mock()
        self.job = ScrubJob(Mock(generation=1), loop, Mock(send=self.send), self.io, period)
        self.job.start(ends_cutover)

    def on_step(self) -> None:
        self.now += STEP_SECONDS
        self.worked += STEP_SECONDS

    def run(self, seconds: int, fails: bool = False) -> float:
        """Returns the share of that time in which the scrubber has worked."""
        self.worked = 0.0
        for _ in range(seconds):
            self.failures += fails
            self.job.poll_failures()
            until = self.now + 1
            while (timer := min(self.timers, key=lambda timer: timer[0]))[0] < until:
                self.timers.remove(timer)
                self.now = max(self.now, timer[0])
                timer[1]()
            self.now = max(self.now, until)
        return self.worked / seconds


@pytest.mark.parametrize(("steps", "seconds"), [(10, 0.1), (99, 0.99), (102, 1), (10**6, 1)])
def test_a_start_verifies_for_up_to_a_second(steps: int, seconds: float) -> None:
    member = Member(steps)
    assert member.now == pytest.approx(seconds, abs=STEP_SECONDS)
    assert member.job.is_verified == member.io.remove_previous.called == (steps < 100)


def test_only_a_verification_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    member = Member(steps=200)
    assert caplog.messages == ["verifying the database"]
    member.run(20, fails=True)
    member.job.on_installed()
    member.run(20)
    assert caplog.messages == 2 * ["verifying the database", "the database is verified"]


def test_the_wait_for_the_previous_databases_space_is_bounded() -> None:
    member = Member(steps=10**6)
    member.io.remove_previous.side_effect = [False, True, False, False]
    assert [member.job.free_space() for _ in range(3)] == [False, True, True]
    member.run(11)
    assert not member.job.free_space()


def test_a_restart_of_only_the_applier_does_not_block() -> None:
    member = Member(steps=10, in_use=True)
    assert member.now == 0
    member.run(1)
    assert member.job.is_verified


@pytest.mark.parametrize("period", [0, 3600])
@pytest.mark.parametrize("flaw", [0, 5])
def test_a_cutover_does_not_block_but_still_verifies(period: float, flaw: int) -> None:
    member = Member(steps=10, flaw=flaw, period=period, ends_cutover=True)
    assert member.now == 0 and not member.job.is_verified
    member.run(1)
    assert member.job.is_verified == (not flaw) and member.send.called == bool(flaw)


@pytest.mark.parametrize(("steps", "fails"), [(10**6, False), (100, True)])
def test_neither_a_large_store_nor_a_client_keeps_it_busy(steps: int, fails: bool) -> None:
    member = Member(steps)
    assert 0.45 < member.run(60, fails) < 0.51
    member.run(10, fails)
    assert 0.05 < member.run(100, fails) < 0.1


def test_a_failed_read_alone_reports_no_corruption() -> None:
    member = Member(steps=10)
    assert member.run(5) == 0
    assert member.run(1, fails=True) == pytest.approx(0.1)
    assert member.run(5) == 0 and member.job.is_verified and not member.send.called


@pytest.mark.parametrize("flaw", [1, 300])
def test_failed_reads_lead_to_a_flaw_behind_or_ahead_of_the_pass(flaw: int) -> None:
    member = Member(steps=300)
    member.flaw = flaw
    member.run(3, fails=True)
    member.run(2)
    assert member.send.call_args.args[0] == Frame.CORRUPTED and not member.job.is_verified


def test_only_a_snapshot_clears_a_finding() -> None:
    member = Member(steps=10, flaw=5)
    member.flaw = 0
    member.job.on_switched()
    member.job.free_space()
    member.run(5)
    assert not member.job.is_verified and not member.io.remove_previous.called
    member.job.on_installed()
    member.run(1)
    assert member.job.is_verified


@pytest.mark.parametrize("period", [0, 3600])
def test_a_snapshot_must_be_verified_but_a_defragmented_copy_need_not(period: float) -> None:
    member = Member(steps=10, period=period)
    job = member.job
    job.on_switched()
    member.io.set_verified.assert_called_with(job.database, True)
    job.on_installed()
    job.on_switched()
    member.io.set_verified.assert_called_with(job.database, False)
    member.run(1)
    member.io.set_verified.assert_called_with(job.database, True)


@pytest.mark.parametrize(("steps", "seconds"), [(10, 0.2), (10**6, 1)])
def test_the_wait_for_a_pass_is_bounded(steps: int, seconds: float) -> None:
    member = Member(steps, in_use=True)
    called_at = []
    member.job.after_priority_scrubs(1, lambda: called_at.append(member.now))
    member.run(2)
    assert called_at == [pytest.approx(seconds, abs=0.02)]
