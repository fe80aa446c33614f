"""Decides from a frame's header whether a member accepts it.

A frame is refused if it is from another cluster, for another member, or in another format. Its
sender receives REFUSED with the reason. A member that was removed, runs on a stale copy of its
data directory, or can't read the format in force receives REMOVED, OLD_COPY or OLD_VERSION and
exits.

The header's member incarnation shows whether the sender is a stale copy. Both terms are explained
in server/consensus/safeguards.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from kvnode._core.shared import metrics
from kvnode.base.errors import DecodeError, NewerFormatError
from kvnode.base.versions import FORMAT_FIRST
from kvnode.net.peers.peer_frames import PeerFrame, is_older_copy, starts_of
from kvnode.net.peers.peer_header import PeerHeader, decode_header, sender_of

ALLOWED_AFTER_REMOVAL = (
    PeerFrame.REMOVED,
    PeerFrame.OLD_COPY,
    PeerFrame.OLD_VERSION,
    PeerFrame.MEMBER_RESPONSE,
)
"""A leader that has removed itself must still respond to that request."""

WAS_REMOVED = "the member has been permanently removed from the cluster"
"""This is etcd's text. Scripts search the server log for it and then add the member again."""
OTHER_DATA = (
    "Their data differ: see docs/guides/troubleshooting.md#a-member-belongs-to-another-cluster"
)


def older_copy_text(member: int, incarnation: int, known: int) -> str:
    """Explains why a directory that lacks the start `known` is refused."""
    starts = starts_of(incarnation)
    last = starts_of(known)
    if last > starts:
        evidence = f"the cluster knows of {last}"
    elif last == starts:
        evidence = "and so was another copy"
    else:
        evidence = f"but start {last} was made from another copy"
    return (
        f"the data directory of member {member:x} is an older copy: it was started {starts} "
        f"times, {evidence}"
    )


class FrameRefusal(NamedTuple):
    """Why a frame is refused, and the kind of frame that reports this to its sender."""

    sender: int
    why: str
    kind: PeerFrame = PeerFrame.REFUSED


class SenderCheck:
    """Checks headers against what one member knows of the others."""

    def __init__(self, cluster: int, member: int) -> None:
        """With `cluster` 0, frames from any cluster are accepted."""
        self.cluster = cluster
        self.member = member
        self.removed: Collection[int] = frozenset()  # ids of former members
        self.starts: Mapping[int, int] = {}  # the last known member incarnations
        self.format = FORMAT_FIRST  # in force

    def on_member_table(
        self, removed: Collection[int], starts: Mapping[int, int], format: int
    ) -> None:
        """Updates the checks from a new member table."""
        self.removed = removed
        self.starts = starts
        self.format = format

    def check(self, head: bytes) -> PeerHeader | FrameRefusal:
        """Returns the decoded header if the frame is accepted, or else the refusal."""
        try:
            header = decode_header(head)
        except DecodeError as error:
            return FrameRefusal(sender_of(head), str(error))
        if self.cluster and header.cluster not in (0, self.cluster):
            metrics.CLUSTER_MISMATCHES.add()
        # Refusing a refusal would start an endless exchange. A node that asks for the members may
        # not know the cluster's id yet.
        if header.kind in (PeerFrame.REFUSED, PeerFrame.CLUSTER_REQUEST):
            return header
        if self.cluster and header.cluster != self.cluster:
            # Bitnami's start script searches the server log for etcd's text "cluster ID mismatch".
            return FrameRefusal(
                header.sender,
                f"cluster ID mismatch: cluster {header.cluster:x} is not "
                f"this member's cluster {self.cluster:x}. {OTHER_DATA}",
            )
        if header.target not in (0, self.member):
            return FrameRefusal(
                header.sender,
                f"a frame for member {header.target:x} came to member {self.member:x}",
            )
        if header.kind in ALLOWED_AFTER_REMOVAL:
            return header
        return self.fatal_refusal(header) or header

    def fatal_refusal(self, header: PeerHeader) -> FrameRefusal | None:
        """Returns a refusal that makes the sender exit, if there is a reason for one."""
        sender = header.sender
        if sender in self.removed:
            return FrameRefusal(sender, WAS_REMOVED, PeerFrame.REMOVED)
        if header.sender_format < self.format:
            error = NewerFormatError("the cluster", self.format, header.sender_format)
            return FrameRefusal(sender, str(error), PeerFrame.OLD_VERSION)
        known = self.starts.get(sender, 0)
        if not is_older_copy(header.incarnation, known):
            return None
        return FrameRefusal(
            sender, older_copy_text(sender, header.incarnation, known), PeerFrame.OLD_COPY
        )
