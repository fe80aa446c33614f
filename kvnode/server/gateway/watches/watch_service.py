"""Drives a gateway's watch hub (`watch_hub`), which has no clock of its own.

The hub does one bounded step of work in a turn, so that a watch that lags delays no other request
for long. It gets a turn when the database has changed, requests have arrived, it has unfinished
work, or progress notifications are due.

Invariant: without open streams, a turn only checks a flag.
"""

from __future__ import annotations

from kvnode._core.shared.counters import TERM
from kvnode.base.codes import STATUS, Code
from kvnode.base.limits import GRPC_OVERHEAD_BYTES, WATCH_BATCH_BYTES, WATCH_BATCH_WORK
from kvnode.base.system.clock import monotonic_us, random_u64
from kvnode.config.node_config import Config
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.database_view import DatabaseView
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.watches.watch_calls import WatchCalls
from kvnode.server.gateway.watches.watch_hub import WatchHub

WATCH = b"/etcdserverpb.Watch/Watch"
PROGRESS_SECONDS_DEFAULT = 600.0
PROGRESS_SECONDS_MIN = 0.1


def progress_seconds(seconds: float) -> float:
    """Return the progress interval. As in etcd, 0 means the default and 100 ms is the minimum."""
    return max(PROGRESS_SECONDS_MIN, seconds) if seconds > 0 else PROGRESS_SECONDS_DEFAULT


class WatchService:
    """The Watch service of one gateway."""

    def __init__(
        self,
        config: Config,
        http2: Http2,
        turns: TurnScheduler,
        view: DatabaseView,
        cluster: ClusterView,
        admission: Admission,
    ) -> None:
        self.turns = turns
        self.view = view
        self.counters = cluster.counters
        budget = config.gateway_budget
        self.hub = WatchHub(
            http2,
            seed=random_u64(),
            step_work=WATCH_BATCH_WORK,
            step_bytes=WATCH_BATCH_BYTES,
            revision_bytes_max=budget.revision,
            fragment_bytes=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
            watchers_max=budget.watches,
            interest_bytes_max=budget.watched_keys,
            progress_us=int(progress_seconds(config.watch_progress_notify_interval) * 1e6),
        )
        self.hub.identify(cluster.id, cluster.member)
        self.calls = WatchCalls(self.hub, admission, self.counters, view.number)
        self.hub_has_work = False
        self.timer_due_us: int | None = None
        http2.routes.add(WATCH, self.calls, number=0, client_streams=True, server_streams=True)

    @property
    def has_streams(self) -> bool:
        return not self.calls.idle

    @property
    def wants_turn(self) -> bool:
        return not self.calls.idle and (self.hub_has_work or self.calls.wants_turn)

    def on_database_changed(self) -> None:
        self.hub_has_work = True

    def turn(self) -> None:
        """Run the hub for one step. The database must be open."""
        reader = self.view.snapshot()
        self.hub.set_term(self.counters.get(TERM))
        self.hub_has_work = self.calls.turn(reader, monotonic_us())
        if self.hub_has_work:
            self.turns.soon()
        self._set_timer()

    def _set_timer(self) -> None:
        """Schedule a turn for the next progress notification, unless an earlier timer is set."""
        due = self.hub.next_due_us
        if due is None or (self.timer_due_us is not None and self.timer_due_us <= due):
            return
        self.timer_due_us = due
        self.turns.loop.call_later(max(0.0, (due - monotonic_us()) / 1e6), self._on_timer, due)

    def _on_timer(self, due: int) -> None:
        if due != self.timer_due_us:
            return
        self.timer_due_us = None
        self.hub_has_work = True
        self.turns.soon()

    def drain(self) -> None:
        """End all watches, so that their clients resume them on another member."""
        status, text = STATUS[Code.STOPPED]
        self.calls.finish_all(int(status), text.encode())

    def check(self) -> None:
        """Assert the invariants. For tests."""
        self.calls.check()
