"""Connections to the other members, and the dispatch of their frames to registered handlers.

The peer sockets (net/peers/peer_sockets) are created only when the cluster gets a second member,
unless other nodes may ask to join (--auto-join), or removed members may return.

A handler decodes and checks its frame before it changes anything. If it raises PeerError, the frame
is reported and dropped. Any other exception is a broken invariant, and ends the process.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, TypeVar

from kvnode._core.shared import connection_errors
from kvnode.base.errors import PeerError
from kvnode.base.integer_types import MemberID
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.server.loop import Loop

if TYPE_CHECKING:
    from kvnode.net.peers.peer_sockets import PeerSockets

ROUTES_MAX = 1000
PING_SECONDS = 1.0
# A member counts as absent after this much silence. By then, ZeroMQ's heartbeats have also closed
# the connections to a dead one.
ABSENT_SECONDS = 5.0
_MESSAGE = int(PeerFrame.MESSAGE)  # an enum is slow to look up and to hash
Handler = Callable[[ReceivedFrame], None]
T = TypeVar("T")


def decoding(decode: Callable[[bytes], T], handle: Callable[[int, T], None]) -> Handler:
    """Return a handler that calls `handle(sender, decoded payload)`."""
    return lambda frame: handle(frame.sender, decode(frame.payload))


class MemberLinks:
    """Each part of consensus registers the frames that it receives in `handlers`."""

    def __init__(
        self,
        loop: Loop,
        create_net: Callable[[], PeerSockets],
        on_gone: Callable[[MemberID], None],
        on_reconnected: Callable[[MemberID], None],
    ) -> None:
        """`on_reconnected` follows a new connection in either direction: frames may be lost."""
        self.loop = loop
        self.create_net = create_net
        self.on_gone = on_gone
        self.on_reconnected = on_reconnected
        self.net: PeerSockets | None = None
        self.handlers: dict[int, Handler] = {}  # by PeerFrame
        self.last_seen: dict[int, float] = {}  # the loop's time of each member's latest frame
        self.admitted: set[int] = set()  # the members that Raft may talk to
        self.routes: set[bytes] = set()  # the connections on which members have sent frames
        self.listening_since = 0.0

    def set_members(self, urls: Mapping[int, Sequence[str]], listen: bool = False) -> None:
        """Set the peer URLs of all members. Bind the peer port if there are two, or if `listen`."""
        if self.net is None:
            if len(urls) < 2 and not listen:
                return
            self.net = self.create_net()
            self.listening_since = self.loop.now
            self.handlers[PeerFrame.PING] = self.net.on_ping
            self.handlers[PeerFrame.PONG] = self.net.on_pong
            self.loop.add_source(self.net, self.receive)
            self.loop.every(PING_SECONDS, self.ping)
        self.net.set_members(urls)
        self.last_seen = {member: self.last_seen.get(member, 0.0) for member in urls}

    def admit(self, member: int) -> None:
        """Let Raft talk to a member that has recorded this start (`stale_copy_detector`)."""
        self.admitted.add(member)

    def ping(self) -> None:
        """Measure the round-trip time to each member, and look for those that are not connected."""
        if self.net is not None:
            self.net.ping()

    def send(self, member: int, kind: int, payload: bytes, urgent: bool = False) -> bool:
        """Send a frame; return False if it is dropped. Small `urgent` frames overtake entries."""
        return self.net is not None and self.net.send(member, kind, payload, urgent)

    def send_message(self, member: int, payload: bytes, urgent: bool) -> bool:
        """Send an encoded Raft message, like `send`."""
        return member in self.admitted and self.send(member, _MESSAGE, payload, urgent)

    def receive(self) -> None:
        """Dispatch the received frames, and report the members that have exited or are back."""
        assert self.net is not None
        for frame in self.net.receive():
            self._dispatch(frame)
        while self.net.gone:
            self.on_gone(MemberID(self.net.gone.pop()))
        while self.net.reconnected:
            self.on_reconnected(MemberID(self.net.reconnected.pop()))

    def _dispatch(self, frame: ReceivedFrame) -> None:
        if frame.sender in self.last_seen:  # anyone can invent senders
            self.last_seen[frame.sender] = self.loop.now
            if frame.route and frame.route not in self.routes:
                self.on_new_route(frame)
        handler = self.handlers.get(frame.kind)
        if handler is not None:
            try:
                handler(frame)
            except PeerError as error:
                text = f"a frame of member {frame.sender:x}: {error}"
                connection_errors.report(PeerError(text))

    def on_new_route(self, frame: ReceivedFrame) -> None:
        """Report a member that has dialed again. Its responses may have been lost before.

        `route` is ZeroMQ's routing ID of an incoming connection. So an unknown one shows that the
        member has a new connection to this one.
        """
        if len(self.routes) >= ROUTES_MAX:
            self.routes.clear()  # most are closed, and a needless report does no harm
        self.routes.add(frame.route)
        self.on_reconnected(MemberID(frame.sender))

    def seen_within(self, member: int, seconds: float) -> bool:
        """Return whether a frame from `member` has arrived in the last `seconds`."""
        return self.loop.now - self.last_seen.get(member, 0.0) < seconds

    def has_been_silent(self, member: int, seconds: float) -> bool:
        """Return whether `member` has sent nothing for `seconds`, while this member was listening.

        Followers hear only each other's PINGs, so the silence must last for at least two of them.
        """
        since = max(self.last_seen.get(member, 0.0), self.listening_since)
        return self.loop.now - since >= max(seconds, 2 * PING_SECONDS)

    def is_gone(self, member: int) -> bool:
        """Return whether another member is silent, or has lost its connection."""
        if self.net is None or self.has_been_silent(member, seconds=0):
            return True
        was_seen = bool(self.last_seen.get(member))
        return was_seen and member not in self.net.reached()

    def close(self) -> None:
        """Release the peer port."""
        if self.net is not None:
            self.loop.remove(self.net.fileno())
            self.net.close()
            self.net = None
