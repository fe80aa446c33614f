"""A thread that works makes progress. One that is stopped, or works for ever, does not."""

import os
import signal
import subprocess
from itertools import count

import pytest

from kvnode.base.limits import BUSY_SECONDS_MAX
from kvnode.base.system.thread_activity import Activity, ActivityMonitor, read_activity
from tests.support.waiting import wait_until


def test_the_kernel_tells_a_busy_process_from_a_stopped_one() -> None:
    with subprocess.Popen(["sh", "-c", "while :; do :; done"]) as child:
        try:
            watch, clock = ActivityMonitor(), count(1, 0.001)
            wait_until(lambda: watch.last_progress(child.pid, 0, next(clock)), "progress")
            child.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, child.pid, os.WSTOPPED)
            wait_until(
                lambda: watch.last_progress(child.pid, 0, now := next(clock)) < now - 0.01,
                "ten readings without progress",
            )
            assert not watch.latest.waits_for_disk
        finally:
            child.kill()
    assert read_activity(child.pid) == Activity()


def test_neither_an_endless_loop_nor_a_restart_is_progress() -> None:
    steps = count()
    watch = ActivityMonitor(lambda _: Activity(next(steps)))
    assert [watch.last_progress(7, 0, now) for now in (1, 2, BUSY_SECONDS_MAX)] == [0, 2, 2]
    assert [watch.last_progress(thread, 0, 3) for thread in (8, 9)] == [0, 0]


@pytest.mark.parametrize(("is_asleep", "progress"), [(True, [0, 0, 6]), (False, [0, 4, 6])])
def test_a_request_for_stacks_hides_only_one_wake_up(
    monkeypatch: pytest.MonkeyPatch, is_asleep: bool, progress: list[int]
) -> None:
    monkeypatch.setattr("kvnode.base.system.thread_activity._dump_time", [2.5])
    steps = count()
    watch = ActivityMonitor(lambda _: Activity(next(steps), is_asleep=is_asleep))
    assert [watch.last_progress(7, 0, now) for now in (2, 4, 6)] == progress
