"""Checks that a client can't tell the gateways of a member apart by their revisions.

A serializable read may lag behind the cluster, so linearizability says nothing about it. But an
etcd member never goes back, and programs rely on that. So a read must have at least the highest
revision that its member had sent to any client when the read arrived. That covers the writes that
the member has acknowledged. It also applies to Status, to a keep-alive, and to a new watch.
"""

from collections import Counter
from typing import TYPE_CHECKING

from kvnode.proto import rpc_pb2 as pb

if TYPE_CHECKING:
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation


def revision_of(response: bytes) -> int:
    """Returns the revision in the header of any response."""
    return pb.CompactionResponse.FromString(response).header.revision


class MemberOrder:
    """The revisions of one run."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.sent: Counter[int] = Counter()
        """The highest revision that each member has sent."""

    def on_response(self, member: Member, revision: int) -> None:
        self.sent[member.id] = max(self.sent[member.id], revision)

    def on_read(self, member: Member, what: str, revision: int, sent_at_arrival: int) -> None:
        """Checks a response. `sent_at_arrival` is the member's `sent` when the request arrived."""
        if revision < sent_at_arrival:
            raise self.sim.violated(
                f"{member.id} answers {what} at revision {revision}, although it had sent "
                f"revision {sent_at_arrival} before"
            )
        self.on_response(member, revision)
