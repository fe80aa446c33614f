"""A proxy that duplicates and reorders the messages between the members of a cluster.

Each member's advertised peer URL points to the proxy, which forwards to the real port. It parses
just enough ZMTP (the 64-byte greeting, frames and commands) to find message boundaries. A message
may be duplicated immediately, duplicated later, or delayed until others have passed it.

Invariants:
  1. The greeting and commands stay in order, and no later message overtakes them.
  2. While a connection is open, each of its messages is delivered on it intact, at least once.
  3. Faults are seeded and counted by message kind, so a test can assert what it covered.

A single TCP connection never behaves like this. Reconnects, parallel connections and retransmitting
transports can, and Raft must tolerate it.
"""

import asyncio
import contextlib
import random
import threading
from collections import Counter
from collections.abc import Iterator, Sequence

from kvnode.base.errors import DecodeError
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import HEADER_BYTES, decode_header
from kvnode.raft.codec import decode_message
from tests.support.clients.zmtp import COMMAND, GREETING, LONG, MORE
from tests.support.faults.tcp_proxy import Flow, TcpProxy
from tests.support.servers.cluster import Cluster
from tests.support.servers.process import free_ports
from tests.unit.raft.names import MESSAGE_NAMES

SHARE = 0.2  # probability per message of each of the three faults
LATE_SECONDS = 2.0  # maximum delay of a late duplicate
HELD_SECONDS = 0.05  # maximum time that a message is held back
HELD_COUNT = 4  # maximum number of messages that overtake it


def frames(data: bytearray) -> Iterator[tuple[bool, bytes]]:
    """Removes complete messages and commands from `data`. Yields (is a message, bytes)."""
    while True:
        at, inside = 0, False
        while True:
            if len(data) < at + 2:
                return
            flags = data[at]
            wide = 8 if flags & LONG else 1
            if len(data) < at + 1 + wide:
                return
            at += 1 + wide + int.from_bytes(data[at + 1 : at + 1 + wide], "big")
            if len(data) < at:
                return
            inside = inside or not flags & COMMAND  # a PING may come between two parts
            if not (inside and flags & (COMMAND | MORE)):
                break
        yield not flags & COMMAND, bytes(data[:at])
        del data[:at]


def body(message: bytes) -> tuple[bytes, bytes]:
    """Returns the header and payload of a message (see net/peers/peer_frames)."""
    parts, at = [], 0
    while at < len(message):
        flags = message[at]
        wide = 8 if flags & LONG else 1
        begin = at + 1 + wide
        at = begin + int.from_bytes(message[at + 1 : begin], "big")
        if not flags & COMMAND:
            parts.append(message[begin:at])
    return parts[0], b"".join(parts[1:])


def name_of(message: bytes) -> str:
    """Returns the name of the frame kind, or of the message type for a Raft message."""
    header, payload = body(message)
    if len(header) != HEADER_BYTES:
        return "?"
    try:
        kind = PeerFrame(decode_header(header).kind)
        if kind != PeerFrame.MESSAGE:
            return kind.name.lower()
        return MESSAGE_NAMES[decode_message(payload).type]
    except DecodeError, ValueError:
        return "?"


class _MemberProxy(TcpProxy):
    """Splits the traffic of one peer port into messages, and applies the faults to each."""

    def __init__(self, target: int, port: int, faults: PeerProxy) -> None:
        super().__init__(target, port=port)
        self._faults = faults

    async def forward(self, flow: Flow) -> None:
        outbox, unparsed, greeting_left = Outbox(), bytearray(), len(GREETING)
        async with asyncio.TaskGroup() as group:
            delivering = group.create_task(outbox.deliver(flow))
            while data := await flow.read():
                greeting = data[:greeting_left]
                greeting_left -= len(greeting)
                outbox.send(greeting)  # at once: each side waits for the other's first bytes
                unparsed += data[len(greeting) :]
                for is_message, whole in frames(unparsed):
                    if is_message:
                        self._faults.pass_on(outbox, whole)
                    else:
                        outbox.send(whole)
                await outbox.queue.join()
            delivering.cancel()


class Outbox:
    """The messages that wait for one direction of a connection."""

    def __init__(self) -> None:
        self.queue: asyncio.Queue[bytes] = asyncio.Queue()
        self.send = self.queue.put_nowait
        self._count = 0
        self._held: dict[int, list[bytes]] = {}  # by the count that releases them

    def send_after(self, others: int, message: bytes) -> None:
        """Sends a message once `others` later ones have come, or after HELD_SECONDS."""
        self._count += 1
        due = self._count + others
        self._held.setdefault(due, []).append(message)
        if others:
            asyncio.get_running_loop().call_later(HELD_SECONDS, self._release, due)
        self._release(self._count)

    def _release(self, count: int) -> None:
        for message in reversed(self._held.pop(count, [])):
            self.send(message)

    async def deliver(self, flow: Flow) -> None:
        while True:
            await flow.write(await self.queue.get())
            self.queue.task_done()


class PeerProxy(contextlib.ExitStack):
    """A context manager that runs a proxy for each member, and counts their faults."""

    def __init__(self, seed: int, share: float = SHARE, always: Sequence[str] = ()) -> None:
        """Each fault hits a fraction `share` of messages, and all whose kind is in `always`."""
        super().__init__()
        self.rng = random.Random(seed)
        self.share = share
        self.always = frozenset(always)
        self.repeated: Counter[str] = Counter()
        self.late: Counter[str] = Counter()
        self.swapped: Counter[str] = Counter()
        self.passed = 0
        self._lock = threading.Lock()  # each proxy has its own thread

    def between(self, cluster: Cluster) -> None:
        """Routes every member's peer URL through the proxy. Call it before starting them."""
        for node in cluster.nodes:
            (port,) = free_ports(1)
            at = node.argv.index("--listen-peer-urls") + 1
            node.argv[at] = f"http://127.0.0.1:{port}"
            self.enter_context(_MemberProxy(port, int(node.peer_url.rpartition(":")[2]), self))

    def seen(self, *kinds: str) -> None:
        """Asserts that each of these message kinds was hit by all three faults."""
        for kind in kinds:
            counts = self.repeated[kind], self.late[kind], self.swapped[kind]
            assert min(counts) > 0, f"{kind}: {counts}; {self}"

    def __str__(self) -> str:
        return (
            f"{self.passed} messages passed; repeated at once {dict(self.repeated)}, "
            f"repeated late {dict(self.late)}, reordered {dict(self.swapped)}"
        )

    def pass_on(self, outbox: Outbox, message: bytes) -> None:
        """Sends one message, with random faults."""
        rng, what = self.rng, name_of(message)
        share = 1.0 if what in self.always else self.share
        with self._lock:
            self.passed += 1
            if rng.random() < share:
                self.repeated[what] += 1
                outbox.send(message)
            overtakers = 0
            if rng.random() < share:
                self.swapped[what] += 1
                overtakers = rng.randint(1, HELD_COUNT)
            outbox.send_after(overtakers, message)
            if rng.random() < share:
                self.late[what] += 1
                delay = rng.uniform(0, LATE_SECONDS)
                asyncio.get_running_loop().call_later(delay, outbox.send, message)
