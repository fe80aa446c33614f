"""Stops this member if it must not take part in the cluster. There are three reasons:

  - It was removed.
  - Its data directory is a stale copy, which may have forgotten votes and entries
    (safeguards/stale_copy_detector).
  - Its version of kvnode is too old for the cluster's format.

In the first two cases it also fences off the directory (consensus/safeguards), so it can't start
again.
"""

import logging
from collections.abc import Callable
from functools import partial

from kvnode.base.errors import PeerError
from kvnode.net.frames import Frame
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.net.peers.sender_check import WAS_REMOVED, older_copy_text
from kvnode.raft.node import RaftNode
from kvnode.raft.types import LEADER
from kvnode.server.bootstrap.identity import UNUSABLE
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.membership.table import AppliedTable
from kvnode.server.consensus.safeguards.stale_copy_detector import StaleCopyDetector
from kvnode.server.loop import Loop
from kvnode.server.process import EXIT_FATAL, EXIT_REMOVED, ProcessContext

log = logging.getLogger("consensus")

GOODBYE_SECONDS = 1.0  # a removed node stops when a gateway has drained, or else after this time
REASON_BYTES_MAX = 300  # of another member's reason to refuse this one


class ExclusionHandler:
    """Learns of an exclusion from the member table, from Raft, or from another member."""

    def __init__(
        self,
        context: ProcessContext,
        loop: Loop,
        node: RaftNode,
        members: MemberLinks,
        applied: AppliedTable,
        stale_copy_detector: StaleCopyDetector,
        send_to_gateways: Callable[[int, bytes], None],
        exit_process: Callable[[int], None],
    ) -> None:
        self.context = context
        self.loop = loop
        self.node = node
        self.members = members
        self.applied = applied
        self.stale_copy_detector = stale_copy_detector
        self.send_to_gateways = send_to_gateways
        self.exit_process = exit_process
        self.exit_reason = ""  # why this member is about to stop
        members.handlers[PeerFrame.REMOVED] = partial(self.on_rejected, EXIT_REMOVED)
        members.handlers[PeerFrame.OLD_COPY] = partial(self.on_rejected, EXIT_FATAL)
        members.handlers[PeerFrame.OLD_VERSION] = partial(self.on_rejected, EXIT_FATAL)

    def on_table(self) -> None:
        """Stop if the new table shows that this member was removed, or is a stale copy."""
        if self.context.member in self.applied.table.removed:
            self.fence_off_and_exit(WAS_REMOVED)
        # If the table has a start that this directory never made, another copy has made it.
        own = self.applied.table.members.get(self.context.member)
        if own is not None and not self.stale_copy_detector.own_starts().includes(own.incarnation):
            self.fence_off_and_exit(
                older_copy_text(own.id, self.context.incarnation, own.incarnation), EXIT_FATAL
            )

    def on_tick(self) -> None:
        """Stop if Raft has removed this member, once it no longer leads."""
        if self.node.removed and self.node.role != LEADER:
            self.fence_off_and_exit(WAS_REMOVED)

    def on_rejected(self, status: int, frame: ReceivedFrame) -> None:
        """Stop, because another member reports that this one can't be part of the cluster."""
        # A real refusal returns on the connection that this member opened. Only frames on incoming
        # connections have a routing ID.
        if frame.route:
            raise PeerError("it refuses a frame that this member has not sent")
        # The sender may be a removed member, which must not be trusted. If it is a current one, it
        # will refuse again after the table has caught up.
        if frame.sender not in self.node.configuration.members() and self.applied.lags():
            return
        # A member in `admitted` has checked and accepted this start, so it contradicts itself.
        if frame.kind == PeerFrame.OLD_COPY and frame.sender in self.members.admitted:
            raise PeerError(
                "it has recorded this start, but now calls it an older copy: check "
                "whether its data directory was replaced"
            )
        why = frame.payload[:REASON_BYTES_MAX].decode(errors="replace")
        if frame.kind == PeerFrame.OLD_VERSION:  # a newer kvnode can still use the directory
            log.error(why)
            self.exit_process(status)
        else:
            self.fence_off_and_exit(why, status)

    def fence_off_and_exit(self, why: str, status: int = EXIT_REMOVED) -> None:
        """Fence off the directory and exit. A removed member's gateways drain first."""
        if self.exit_reason:
            return
        self.exit_reason = why
        log.error(f"{why}: it stops. {UNUSABLE}")
        self.stale_copy_detector.files.fence_off(
            why if why == WAS_REMOVED else f"{why}. {UNUSABLE}"
        )
        if status == EXIT_REMOVED:
            self.send_to_gateways(Frame.REMOVED, b"")
            self.loop.after(GOODBYE_SECONDS, partial(self.exit_process, status))
        else:
            self.exit_process(status)
