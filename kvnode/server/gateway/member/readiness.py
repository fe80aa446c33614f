"""Opens a gateway's own session, and reports when the gateway is ready.

etcd's clients have no sessions, so the gateway numbers their writes in its own. That lets it resend
a write without the risk of executing it twice. Each process incarnation (`net`) opens a new session
through the Raft log.

Invariant: an incarnation's session is registered before the first write of a client is accepted.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from kvnode.base.codes import Code, Kind
from kvnode.base.limits import QUORUM_WAIT_SECONDS
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.member.paths import RequestPaths
from kvnode.server.gateway.writes.open_proposals import DISK_FULL_RETRY_SECONDS
from kvnode.server.process import ProcessContext

log = logging.getLogger("gateway")

LOG_AGAIN_SECONDS = 30.0


class StartupPhase(Enum):
    """A gateway passes these in order."""

    AWAITING_FORMAT = auto()
    """A new or restored cluster has not chosen its format yet. Until it has, requests would be
    executed by the rules of the oldest one, so the gateway sends none."""
    OPENING_SESSION = auto()
    JOINING = auto()
    """Clients are served, but this member does not have its final role yet."""
    READY = auto()


@dataclass
class Readiness:
    context: ProcessContext
    incarnation: int
    """It is also the id of the session."""
    turns: TurnScheduler
    cluster: ClusterView
    paths: RequestPaths
    on_ready: Callable[[], None]
    phase: StartupPhase = StartupPhase.AWAITING_FORMAT

    def on_members(self) -> None:
        """Continue the start, now that `cluster` has a new member table."""
        if self.phase is StartupPhase.AWAITING_FORMAT and self.cluster.has_format:
            self.open_session()
        self.maybe_ready()

    def open_session(self) -> None:
        """Register this incarnation's session through the Raft log."""
        self.phase = StartupPhase.OPENING_SESSION
        request = kvnodepb.SessionOpen(session=self.incarnation, gateway=True)
        self.paths.own.propose(Kind.SESSION_OPEN, request.SerializeToString(), self._on_session)

    def _on_session(self, code: int, body: bytes) -> None:
        if self.paths.availability.is_removed:
            return
        if code in (Code.NO_SPACE, Code.TIMEOUT):  # the other members may start much later
            self.turns.loop.call_later(DISK_FULL_RETRY_SECONDS, self.open_session)
            return
        if code != Code.OK:
            raise RuntimeError(f"the gateway's session was refused: {Code(code).name}")
        self.phase = StartupPhase.JOINING
        self.paths.proposer.set_session(self.incarnation)
        self.paths.availability.on_session_opened()
        self.turns.start_serving()
        fields = {"listen-zmq-urls": list(self.context.listeners)}
        # On a terminal, only the banner says that the node is ready.
        level = logging.INFO if self.context.config.log_json else logging.DEBUG
        log.log(level, "gateway is ready", extra={"fields": fields})
        self.maybe_ready()

    def maybe_ready(self) -> None:
        """Report readiness once the session is open and this member has its final role."""
        if self.phase is StartupPhase.JOINING and not self.cluster.is_joining:
            self.phase = StartupPhase.READY
            self.on_ready()

    def why_not_ready(self) -> str:
        """Return a sentence for the operator, or "" once this member has been ready."""
        if self.phase is StartupPhase.READY:
            return ""
        if not self.cluster.consensus_has_reported:
            why = "it is opening its database and its WAL"
        elif not self.cluster.reported_leader:
            why = (
                "it waits for a quorum. Start the other members, and check that they reach each "
                "other's peer URLs. If a majority is lost for good, see `kvnode recover --help`"
            )
        elif self.phase is StartupPhase.JOINING and self.cluster.awaits_promotion:
            why = "it is a learner, and waits to be promoted"
        else:
            why = "it has a leader, and has yet to catch up"
        return f"this member is not ready: {why}"

    def explain_long_wait(self) -> None:
        """If this member is not ready soon, log the reason periodically until it is."""
        self.turns.loop.call_later(QUORUM_WAIT_SECONDS, self._explain_wait)

    def _explain_wait(self) -> None:
        if self.phase is StartupPhase.READY:
            return
        if self.cluster.consensus_has_reported and not self.cluster.reported_leader:
            self.context.report_no_leader()
        log.warning(self.why_not_ready())
        self.turns.loop.call_later(LOG_AGAIN_SECONDS, self._explain_wait)
