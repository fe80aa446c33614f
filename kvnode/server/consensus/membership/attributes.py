"""Publishes this member's attributes: requests a change that puts them into the member table.

The attributes are its name, its client URLs, its version, the newest format that it can read, and
its member incarnation (consensus/safeguards).
"""

from kvnode import __version__
from kvnode.base import versions
from kvnode.net.members import MemberOp
from kvnode.server.consensus.initial_members import zmq_urls
from kvnode.server.consensus.membership.proposer import MemberRequest
from kvnode.server.consensus.membership.requests import MemberRequests
from kvnode.server.consensus.membership.table import AppliedTable
from kvnode.server.process import ProcessContext

PUBLISH_SECONDS = 2.0  # between attempts to publish this member's attributes


class AttributePublisher:
    """Repeats the request until the table has the current attributes."""

    def __init__(
        self, context: ProcessContext, applied: AppliedTable, requests: MemberRequests
    ) -> None:
        self.context = context
        self.applied = applied
        self.requests = requests
        self.publish_at = 0.0
        self.published_index = 0  # of the last table that had the current attributes

    def publish(self, now: float) -> None:
        """Publish the attributes, if they differ from those in the table.

        A new, restored or recovered store needs a store ID, which the leader adds to the next
        change of any kind. Until then the attributes are published even if they are the same, so
        that there is such a change.
        """
        context = self.context
        row = self.applied.table.members.get(context.member)
        if row is None or now < self.publish_at or self.applied.index == self.published_index:
            return
        config = context.config
        client_urls = tuple(sorted(config.advertise_client_urls))
        # Member incarnations let the other members detect a stale copy. A single member has no
        # others, so a start alone is no reason for a change.
        own = row._replace(
            name=config.name,
            client_urls=client_urls,
            zmq_urls=zmq_urls(context, row),
            incarnation=row.incarnation
            if len(self.applied.table.members) == 1
            else context.incarnation,
            format=versions.FORMAT,
            version=__version__,
        )
        if own == row and not self.applied.table.awaits_store_id:
            self.published_index = self.applied.index
            return
        self.publish_at = now + PUBLISH_SECONDS
        self.requests.queue.append(MemberRequest(MemberOp.PUBLISH, row.id, now, own))
