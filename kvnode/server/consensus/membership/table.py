"""Holds the member table that the applier has last sent, and connects to the members in it.

The members are listed in two places. Raft's configuration has only their ids and who votes, and
changes when an entry commits. The member table (state/members) adds names, URLs and the removed
ids. The applier sends it after it has applied the same entry, so the table may lag.
"""

import logging

from kvnode.base.connections.ports import canonical_urls
from kvnode.config.node_config import Config
from kvnode.net.frames import Members
from kvnode.raft.node import RaftNode
from kvnode.server.consensus.initial_members import initial_members_table
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.safeguards.stale_copy_detector import StaleCopyDetector
from kvnode.server.process import ProcessContext
from kvnode.state.members import MemberTable

log = logging.getLogger("consensus")


def warn_if_moved(context: ProcessContext, table: MemberTable) -> None:
    """Log a warning if the flags give this member other peer URLs than the cluster has stored."""
    row = table.members.get(context.member)
    given = context.config.initial_advertise_peer_urls
    is_default = given == Config.initial_advertise_peer_urls
    if row and not is_default and canonical_urls(given) != canonical_urls(row.peer_urls):
        log.warning(
            f"the other members connect to {','.join(row.peer_urls)}, not to {','.join(given)}: "
            "--initial-advertise-peer-urls counts only for an empty data directory. If this member "
            "has moved, see docs/guides/troubleshooting.md#the-addresses-have-changed"
        )


class AppliedTable:
    """The member table as of an applied index. At first it lists the initial members."""

    def __init__(
        self,
        context: ProcessContext,
        node: RaftNode,
        members: MemberLinks,
        stale_copy_detector: StaleCopyDetector,
    ) -> None:
        self.context = context
        self.node = node
        self.members = members
        self.stale_copy_detector = stale_copy_detector
        self.table = initial_members_table(context)
        self.index = 0  # the applied index at which the applier sent `table`, or 0

    def update(self, report: Members) -> None:
        """Store the contents of the applier's MEMBERS frame."""
        if report.table:
            self.table = MemberTable.decode(report.table)
        if not self.index:
            warn_if_moved(self.context, self.table)
        self.index = report.applied_index

    def lags(self) -> bool:
        """Return whether Raft's configuration has a change that the table does not have yet."""
        return self.node.configuration_index > self.index

    def encode(self) -> bytes:
        """Return the payload of a MEMBERS frame for the gateways."""
        return Members(self.index, self.table.encode()).encode()

    def connect(self) -> None:
        """Update the peer sockets to match the table.

        A recovery from a lost quorum leaves only this member in the configuration. Until that entry
        is applied, the table still lists the former members, who may have a leader of their own. So
        no socket opens before the table shows them as removed. From then on the peer port stays
        open, so that they learn of their removal.
        """
        if self.node.configuration.members() == (self.context.member,) and self.lags():
            return
        table = self.table.members
        removed = self.table.removed
        self.stale_copy_detector.forget(removed)
        self.stale_copy_detector.learn({row.id: row.incarnation for row in table.values()})
        urls = {row.id: row.peer_urls for row in table.values()}
        # If the database can't be read, the table comes from the bootstrap flags. For a member that
        # bootstrapped the cluster alone, only the configuration then shows that others have joined.
        has_others = bool(removed) or len(self.node.configuration.members()) > 1
        self.members.set_members(urls, listen=self.context.config.auto_join or has_others)
        if self.members.net is not None:
            self.members.net.set_known(
                removed, self.stale_copy_detector.known, self.table.format_in_force
            )
