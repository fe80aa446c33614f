"""The links of a simulated member: those between its processes, and those to other members.

`Server` is the listening end of consensus or of the applier, and a `Party` is a process connected
to it. `Net` replaces `net/peers/peer_sockets` on the simulated network.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from kvnode.base.integer_types import MemberID
from kvnode.net.link import GONE, LinkMessage, Peer
from kvnode.net.peers.peer_frames import Chunk, Forwarded, PeerFrame, StartAccepted
from kvnode.net.peers.peer_header import PeerHeader, ReceivedFrame, decode_header
from kvnode.net.peers.sender_check import FrameRefusal, SenderCheck
from kvnode.raft.codec import decode_message
from kvnode.raft.types import PROPOSE
from tests.sim.effects import Effect

if TYPE_CHECKING:
    from tests.sim.loop import Loop
    from tests.sim.member import Member

CLUSTER_ID = 77
SERVER, NET, INCOMING = 1, 2, 3  # file descriptors; the WAL uses -1
# Only this much of a snapshot is reordered. Without TCP's order, 400 kB would take half a minute.
REORDERED_BYTES = 32 << 10


class Party(Peer):
    """A connected process, as a server sees it."""

    def take(self, kind: int, payload: bytes) -> None:
        """Accepts a frame that the server has sent."""
        raise NotImplementedError


class Server:
    """A listening `net/link.Endpoint`."""

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self.inbox: list[LinkMessage] = []

    def fileno(self) -> int:
        return SERVER

    def pending(self) -> bool:
        return False

    def receive(self) -> list[LinkMessage]:
        received, self.inbox = self.inbox, []
        return received

    def send(self, peer: Peer, kind: int, *parts: bytes | memoryview) -> None:
        assert isinstance(peer, Party)
        peer.take(kind, b"".join(parts))

    def close(self) -> None:
        pass

    def arrive(self, peer: Peer, kind: int, payload: bytes = b"") -> None:
        """Queues a frame from another process of the member, or GONE if that process has exited."""
        self.inbox.append(LinkMessage(peer, kind, payload))
        self.loop.ready(SERVER)

    def gone(self, peer: Peer) -> None:
        self.arrive(peer, GONE)


class Net:
    """Replaces `net/peers/peer_sockets.PeerSockets` for one run of consensus."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.senders = SenderCheck(CLUSTER_ID, member.id)
        self.peers: list[int] = []
        self.inbox: list[ReceivedFrame] = []
        self.gone: set[int] = set()
        self.reconnected: set[int] = set()
        member.net = self

    def fileno(self) -> int:
        return NET

    def pending(self) -> bool:
        return False

    def set_members(self, urls: Mapping[int, Sequence[str]]) -> None:
        """The simulated network needs no addresses."""
        self.peers = [member for member in urls if member != self.member.id]

    def set_known(self, removed: frozenset[int], starts: Mapping[int, int], format: int) -> None:
        self.senders.on_member_table(removed, starts, format)

    def reached(self) -> list[int]:
        cut, own = self.member.sim.network.cut, self.member.id
        return [
            m.id
            for m in self.member.sim.members.values()
            if m.up and m.id != own and (own, m.id) not in cut
        ]

    def send(self, to: int, kind: int, payload: bytes, urgent: bool = False) -> bool:
        member = self.member
        if kind == PeerFrame.MESSAGE:
            message = decode_message(payload)
            member.sim.checks.on_message(member, message, payload)
            if message.type == PROPOSE:
                member.sim.late_writes.on_forwarded(member, message)
        elif kind == PeerFrame.START_ACCEPTED:
            started, source = StartAccepted.decode(payload), member.sim.members[MemberID(to)]
            member.sim.checks.on_frame(member, source, started.incarnation, is_raft=False)
        route = b"%d/%d/%d" % (member.id, member.starts, member.sim.network.resets[member.id, to])
        self._transmit(MemberID(to), kind, payload, route)
        member.point("send")
        return True

    def reply(self, frame: ReceivedFrame, kind: int, payload: bytes) -> None:
        self._transmit(MemberID(frame.sender), kind, payload)

    def _transmit(self, to: MemberID, kind: int, payload: bytes, route: bytes = b"") -> None:
        """`route` names this member's connection. A reply returns on the other's, and has none."""
        source, target = self.member, self.member.sim.members.get(to)
        if target is None:
            return
        header = PeerHeader(kind, CLUSTER_ID, source.id, to, source.incarnation)
        head = header.encode(self.senders.format)

        def arrive() -> None:
            if target.net is not None:
                target.net.arrive(source, route, head, payload)

        in_order = kind == PeerFrame.CHUNK and Chunk.decode(payload).offset > REORDERED_BYTES
        source.sim.network.send(source.id, to, lambda: target.deliver(arrive), in_order)

    def arrive(self, source: Member, route: bytes, head: bytes, payload: bytes) -> None:
        """Checks the sender of a frame from another member, then queues or refuses the frame."""
        verdict = self.senders.check(head)
        if isinstance(verdict, FrameRefusal):
            if source.incarnation == decode_header(head).incarnation:  # it has not restarted
                self._transmit(MemberID(verdict.sender), verdict.kind, verdict.why.encode())
            return
        if verdict.kind == PeerFrame.REFUSED:
            raise self.member.sim.violated(f"{source.id} refuses {self.member.id}: {payload!r}")
        if verdict.kind == PeerFrame.MESSAGE:
            self.member.sim.checks.on_frame(self.member, source, verdict.incarnation, is_raft=True)
        elif verdict.kind == PeerFrame.LEASE_REQUEST:
            forwarded = Forwarded.decode(payload)
            self.member.sim.leases.on_request(self.member, forwarded.kind, forwarded.payload)
        network = self.member.sim.network
        if (self.member.id, source.id) in network.cut:
            network.world.count(Effect.ONE_WAY_FRAME)
        self.inbox.append(ReceivedFrame(verdict.sender, verdict.kind, payload, route))
        self.member.loop.ready(NET)

    def notify_exit(self, member: int) -> None:
        """Reports that another member's process appears to have exited."""
        self.gone.add(member)
        self.member.loop.ready(NET)

    def reset(self, member: int) -> None:
        """Resets the connection to another member. ZeroMQ dials again by itself."""
        self.member.sim.network.resets[self.member.id, member] += 1
        self.reconnected.add(member)
        self.member.loop.ready(NET)

    def receive(self) -> list[ReceivedFrame]:
        if self.gone:
            self.member.sim.world.count(Effect.EXIT_NOTIFICATION)
        if self.reconnected:
            self.member.sim.world.count(Effect.RECONNECTION)
        received, self.inbox = self.inbox, []
        return received

    def ping(self) -> None:
        """A follower knows only by these frames that the other followers are running."""
        for peer in self.peers:
            self.send(peer, PeerFrame.PING, b"", urgent=True)

    def on_ping(self, frame: ReceivedFrame) -> None:
        """Sends no PONG, because round-trip times are only used for metrics."""

    def on_pong(self, frame: ReceivedFrame) -> None:
        """The simulator sends no pongs."""

    def close(self) -> None:
        pass
