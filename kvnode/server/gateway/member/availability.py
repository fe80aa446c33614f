"""Decides when clients are refused, for all protocols.

A member serves only its status in three cases:
  - It is in quarantine: its corrupt database is being replaced.
  - Its quarantine is pending, because no leader can repair it yet.
  - It has been removed from the cluster.

A learner also serves serializable reads, as in etcd. If it is about to be promoted, it serves
everything: it can forward writes and confirm reads like any follower.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from kvnode._core.shared.counters import QUARANTINE, QUARANTINE_PENDING, SharedCounters
from kvnode.base.codes import STATUS, Code
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.dispatch.dispatcher import Dispatcher
from kvnode.server.gateway.grpc.connection import Http2


@dataclass
class Availability:
    counters: SharedCounters
    cluster: ClusterView
    dispatcher: Dispatcher
    http2: Http2
    session_ready: bool = False
    """The gateway's own session is open. Without it, writes could not be executed exactly once."""
    is_quarantine_pending: bool = False
    is_removed: bool = False
    expects_promotion: bool = False
    """The leader has announced it (`change_preparation`)."""
    _listeners: list[Callable[[bool], None]] = field(default_factory=list)

    @property
    def closed(self) -> bool:
        """Whether everything except status requests is refused."""
        is_corrupt = bool(self.counters.get(QUARANTINE)) or self.is_quarantine_pending
        return is_corrupt or self.is_removed or not self.session_ready

    @property
    def closed_code(self) -> Code:
        """The code of those refusals."""
        return Code.REMOVED if self.is_removed else Code.QUARANTINED

    @property
    def refuses_as_learner(self) -> bool:
        cluster = self.cluster
        return cluster.is_learner and not (cluster.awaits_promotion or self.expects_promotion)

    def when_updated(self, listener: Callable[[bool], None]) -> None:
        """Tell `listener` after each update whether all requests are accepted."""
        self._listeners.append(listener)

    def on_session_opened(self) -> None:
        self.session_ready = True
        self.update()

    def on_removed(self) -> None:
        self.is_removed = True
        self.update()

    def expect_promotion(self, is_expected: bool) -> None:
        if is_expected != self.expects_promotion:
            self.expects_promotion = is_expected
            self.update()

    def tick(self) -> None:
        if self.is_quarantine_pending != bool(self.counters.get(QUARANTINE_PENDING)):
            self.update()

    def update(self) -> None:
        """Apply a change of quarantine, session or role to the requests that arrive from now on."""
        self.is_quarantine_pending = bool(self.counters.get(QUARANTINE_PENDING))
        if self.closed:
            self._refuse_with(self.closed_code, serve_serializable=False)
        elif self.refuses_as_learner:
            self._refuse_with(Code.NOT_FOR_LEARNER, serve_serializable=True)
        else:
            self.dispatcher.accept_requests()
            self.http2.accept_calls()
        for listener in self._listeners:
            listener(not (self.closed or self.refuses_as_learner))

    def _refuse_with(self, code: Code, *, serve_serializable: bool) -> None:
        self.dispatcher.close(code, serializable=serve_serializable)
        self.http2.close_calls(*STATUS[code])
