"""What counts as the progress of a process."""

import os
from itertools import count

from kvnode._core.shared.counters import APPLIER_HEARTBEAT
from kvnode.base.limits import BUSY_SECONDS_MAX
from kvnode.base.system.thread_activity import Activity
from kvnode.server.heartbeats import INTERVAL_SECONDS, Heartbeats


class Node:
    """Heartbeats on a clock that the test moves, with an applier that the kernel keeps running."""

    def __init__(self) -> None:
        self.now = 1000.0
        self.heartbeats = Heartbeats(clock_us=lambda: int(self.now * 1e6))
        steps = count()
        self.heartbeats.running["applier"].read = lambda _: Activity(next(steps))

    def silence_after(self, seconds: float, pid: int) -> float:
        self.now += seconds
        self.heartbeats.observe("applier", pid)
        return self.heartbeats.silence("applier")


def test_a_long_entry_is_progress_but_an_endless_loop_is_not() -> None:
    node = Node()
    node.heartbeats.beat("applier")
    assert [node.silence_after(seconds, 7) for seconds in (2, 2, 100)] == [2, 0, 0]
    assert node.silence_after(BUSY_SECONDS_MAX, 7) == BUSY_SECONDS_MAX


def test_in_a_start_a_new_process_is_no_progress_and_missing_evidence_is() -> None:
    node, no_pid = Node(), 2**30
    node.silence_after(2, no_pid)
    assert node.silence_after(BUSY_SECONDS_MAX, no_pid) == 0
    assert node.silence_after(2, os.getppid()) == 2
    assert not node.heartbeats.silences(), "only the start's monitor judges it"


def test_only_short_lives_are_no_progress() -> None:
    node = Node()
    for seconds, has_turn in [(INTERVAL_SECONDS, True), (1, False), (1, True), (1, True)]:
        started_at = node.now
        node.now += seconds
        if has_turn:
            node.heartbeats.counters.set(APPLIER_HEARTBEAT, int(node.now * 1e6))
        node.heartbeats.on_death("applier", started_at)
    assert node.heartbeats.silences() == {"applier": 3}
    node.heartbeats.beat("applier")
    assert node.heartbeats.silences() == {"applier": 0}


def test_the_last_gateway_has_a_record() -> None:
    heartbeats, title = Heartbeats(gateways=64), "gateway-63"
    heartbeats.beat(title)
    assert list(heartbeats.silences()) == [title]
