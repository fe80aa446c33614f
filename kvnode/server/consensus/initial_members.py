"""The member table that a member starts with, before its applier has sent the stored one.

Each initial member (--initial-cluster) writes entry 1 of its log by itself, before it has heard
from the others. Raft assumes that entries with the same index and term are equal, so that entry may
hold only what all initial members know.
"""

from kvnode import __version__
from kvnode.base import versions
from kvnode.base.connections.ports import reachable_zmq_urls
from kvnode.net.members import Member, encode_members
from kvnode.raft.config import Randomness
from kvnode.server.process import ProcessContext
from kvnode.state.members import MemberTable


def initial_members_table(context: ProcessContext) -> MemberTable:
    """Return the cluster's initial members, or the members that this one found when it joined."""
    return MemberTable.of(Member(*initial_member) for initial_member in context.initial_members)


def first_table(context: ProcessContext, random: Randomness) -> bytes:
    """Encode the members for entry 1, which must be identical on all initial members.

    So it has a member's own attributes, the format and the store ID only in a cluster of one.
    """
    table = initial_members_table(context)
    members = list(table.members.values())
    if len(members) != 1:
        return encode_members(members)
    own = members[0]._replace(
        client_urls=context.config.advertise_client_urls,
        zmq_urls=zmq_urls(context, members[0]),
        format=versions.FORMAT,
        version=__version__,
    )
    store_id = table.maybe_new_store_id(versions.FORMAT, random)
    return encode_members([own], format=versions.FORMAT, store_id=store_id)


def zmq_urls(context: ProcessContext, own: Member) -> tuple[str, ...]:
    """Return the URLs at which other machines reach this member's native listeners."""
    return reachable_zmq_urls(
        context.listeners, own.peer_urls, context.config.advertise_client_urls
    )
