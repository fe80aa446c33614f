"""Whose frames a member takes, and what the others are told.

Role: decides over a frame's header (net/peers), without a socket. Callers: net/peernet, and the
simulator's links.

A frame of another cluster, for another member, or of a newer format reaches nobody: its sender is
told why (REFUSED). A member that was removed, or that speaks from an older copy of its data
directory, is told so, and ends.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from kvnode.base.errors import DecodeError
from kvnode.net.peers import (
    Header,
    PeerFrame,
    decode_header,
    is_older_copy,
    sender_of,
    starts_of,
)

LAST_WORDS = (PeerFrame.REMOVED, PeerFrame.OLD_COPY, PeerFrame.MEMBER_ANSWER)
"""What a removed member may still say: a leader answers who asked for its removal."""

WAS_REMOVED = "the member has been permanently removed from the cluster"
"""etcd's words: scripts look for them in the log, to add the member anew."""


class Refusal(NamedTuple):
    """What the sender of a frame is told, and by which kind of frame."""

    sender: int
    why: str
    kind: PeerFrame = PeerFrame.REFUSED


class Senders:
    """What one member knows of the others."""

    def __init__(self, cluster: int, member: int) -> None:
        """cluster 0: any."""
        self.cluster = cluster
        self.member = member
        self.removed: Collection[int] = frozenset()    # ids that were members
        self.starts: Mapping[int, int] = {}            # the last that is known of each directory

    def judge(self, head: bytes) -> Header | Refusal:
        """The header of a frame that is to be taken, or what its sender is to hear."""
        try:
            header = decode_header(head)
        except DecodeError as error:
            return Refusal(sender_of(head), str(error))
        if header.kind in (PeerFrame.REFUSED, PeerFrame.ASK_CLUSTER):
            return header
        if self.cluster and header.cluster != self.cluster:
            # Bitnami's start script searches the log for etcd's words "cluster ID mismatch".
            return Refusal(header.sender, f"cluster ID mismatch: cluster {header.cluster:x} is not "
                                          f"this member's cluster {self.cluster:x}")
        if header.target not in (0, self.member):
            return Refusal(header.sender,
                           f"a frame for member {header.target:x} came to member {self.member:x}")
        banished = None if header.kind in LAST_WORDS else self.banished(header)
        return header if banished is None else banished

    def banished(self, header: Header) -> Refusal | None:
        """What ends the sender: it was removed, or is an older copy."""
        sender = header.sender
        if sender in self.removed:
            return Refusal(sender, WAS_REMOVED, PeerFrame.REMOVED)
        known = self.starts.get(sender, 0)
        if not is_older_copy(header.incarnation, known):
            return None
        starts, last = starts_of(header.incarnation), starts_of(known)
        but = f"the cluster knows of {last}" if last > starts else "and so was another copy"
        return Refusal(sender, f"the data directory of member {sender:x} is an older copy: it was "
                               f"started {starts} times, {but}", PeerFrame.OLD_COPY)
