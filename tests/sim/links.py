"""The links of a simulated member: those between its processes, and those to other members.

`Server` is the listening end of consensus or of the applier, and a `Party` is a process connected
to it. `Net` replaces `net/peernet` on the simulated network.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from kvnode._core.raft.codec import decode_message
from kvnode.base.ids import MemberID
from kvnode.net.link import GONE, Message, Peer
from kvnode.net.peers import Header, Incoming, PeerFrame, decode_header
from kvnode.net.senders import Refusal, Senders

if TYPE_CHECKING:
    from tests.sim.loop import Loop
    from tests.sim.member import Member

CLUSTER_ID = 77
SERVER, NET, INCOMING = 1, 2, 3    # descriptors; the log's is -1


class Party(Peer):
    """A connected process, as a server sees it."""

    def take(self, kind: int, payload: bytes) -> None:
        """Accepts a frame that the server has sent."""
        raise NotImplementedError


class Server:
    """A listening `net/link.Endpoint`."""

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self.inbox: list[Message] = []

    def fileno(self) -> int:
        return SERVER

    def pending(self) -> bool:
        return False

    def receive(self) -> list[Message]:
        came, self.inbox = self.inbox, []
        return came

    def send(self, peer: Peer, kind: int, *parts: bytes | memoryview) -> None:
        assert isinstance(peer, Party)
        peer.take(kind, b"".join(parts))

    def close(self) -> None:
        pass

    def arrive(self, peer: Peer, kind: int, payload: bytes = b"") -> None:
        """A frame of one of the member's other processes; GONE when that has ended."""
        self.inbox.append(Message(peer, kind, payload))
        self.loop.ready(SERVER)

    def gone(self, peer: Peer) -> None:
        self.arrive(peer, GONE)


class Net:
    """`net/peernet.PeerNet` of one life of consensus."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.senders = Senders(CLUSTER_ID, member.id)
        self.format = 1
        self.inbox: list[Incoming] = []
        self.gone: set[int] = set()
        member.net = self

    def fileno(self) -> int:
        return NET

    def pending(self) -> bool:
        return False

    def set_members(self, urls: Mapping[int, Sequence[str]]) -> None:
        """The network knows all addresses."""

    def set_known(self, removed: frozenset[int], starts: Mapping[int, int], format: int) -> None:
        self.senders.removed, self.senders.starts, self.format = removed, starts, format

    def reached(self) -> list[int]:
        cut, own = self.member.sim.network.cut, self.member.id
        return [m.id for m in self.member.sim.members.values()
                if m.up and m.id != own and (own, m.id) not in cut]

    def send(self, to: int, kind: int, payload: bytes, urgent: bool = False) -> bool:
        member = self.member
        if kind == PeerFrame.MESSAGE:
            message = decode_message(payload)
            member.sim.checks.on_message(member, message, payload)
        self._go(MemberID(to), kind, payload)
        member.point("send")
        return True

    def answer(self, frame: Incoming, kind: int, payload: bytes) -> None:
        self._go(MemberID(frame.sender), kind, payload)

    def _go(self, to: MemberID, kind: int, payload: bytes) -> None:
        source, target = self.member, self.member.sim.members.get(to)
        if target is None:
            return
        head = Header(kind, CLUSTER_ID, source.id, to, source.counted).encode(self.format)

        def arrive() -> None:
            if target.net is not None:
                target.net.arrive(source, head, payload)

        source.sim.network.send(source.id, to, lambda: target.deliver(arrive))

    def arrive(self, source: Member, head: bytes, payload: bytes) -> None:
        """A frame of another member, which is judged before anybody sees it."""
        verdict = self.senders.judge(head)
        if isinstance(verdict, Refusal):
            if source.counted == decode_header(head).incarnation:   # else its connection is gone
                self._go(MemberID(verdict.sender), verdict.kind, verdict.why.encode())
            return
        if verdict.kind == PeerFrame.REFUSED:
            raise self.member.sim.violated(f"{source.id} refuses {self.member.id}: {payload!r}")
        if verdict.kind not in (PeerFrame.REMOVED, PeerFrame.OLD_COPY):
            self.member.sim.checks.on_frame(self.member, source, verdict.incarnation)
        self.inbox.append(Incoming(verdict.sender, verdict.kind, payload, b""))
        self.member.loop.ready(NET)

    def tell_gone(self, member: int) -> None:
        """A member's process has ended, as far as can be seen from here."""
        self.gone.add(member)
        self.member.loop.ready(NET)

    def receive(self) -> list[Incoming]:
        came, self.inbox = self.inbox, []
        return came

    def ping(self) -> None:
        """Round trips are for metrics."""

    def on_ping(self, frame: Incoming) -> None:
        """Nobody asks."""

    def on_pong(self, frame: Incoming) -> None:
        """Nobody answers."""

    def close(self) -> None:
        pass
