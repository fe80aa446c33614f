"""A proxy that duplicates and reorders the messages between the members of a cluster.

Each member's advertised peer URL points to the proxy, which forwards to the real port. It parses
just enough ZMTP (the 64-byte greeting, frames and commands) to find message boundaries. A message
may be duplicated immediately, duplicated later, or delayed until others have passed it. Callers:
tests/cluster.

Invariants:
  1. The greeting and commands stay in order, and no later message overtakes them.
  2. While a connection is open, each of its messages is delivered on it intact, at least once.
  3. Faults are seeded and counted by message kind, so a test can assert what it covered.

A single TCP connection never behaves like this. Reconnects, parallel connections and retransmitting
transports can, and Raft must tolerate it.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import random
import selectors
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence

from kvnode.base.errors import DecodeError
from kvnode.net.peer_frames import PeerFrame
from kvnode.net.peer_header import HEADER_BYTES, decode_header
from kvnode.raft.codec import decode_message
from tests.faults.zmtp import COMMAND, GREETING, LONG, MORE
from tests.support.cluster import Cluster
from tests.support.process import free_ports
from tests.unit.raft.names import MESSAGE_NAMES

SHARE = 0.2                # probability per message of each of the three faults
LATE_SECONDS = 2.0         # maximum delay of a late duplicate
HELD_SECONDS = 0.05        # maximum time that a message is held back
HELD_COUNT = 4             # maximum number of messages that overtake it
QUEUE_BYTES = 4 << 20      # reading pauses when this much is queued for the receiver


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
            inside = inside or not flags & COMMAND      # a PING may come between two parts
            if not (inside and flags & (COMMAND | MORE)):
                break
        yield not flags & COMMAND, bytes(data[:at])
        del data[:at]


def body(message: bytes) -> tuple[bytes, bytes]:
    """Returns the header and payload of a message (see net/peer_frames)."""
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
    except (DecodeError, ValueError):
        return "?"


class Flow:
    """One direction of a connection, with its input, held messages and output."""

    def __init__(self, source: socket.socket, target: socket.socket) -> None:
        self.source, self.target = source, target
        self.data = bytearray()
        self.out = bytearray()
        self.greeting_left = len(GREETING)
        self.held: list[tuple[int, float, bytes]] = []   # (messages to wait for, deadline, message)
        self.open = True


class PeerProxy(threading.Thread):
    """A context manager that runs all proxies of a cluster in one thread."""

    def __init__(self, seed: int, share: float = SHARE, always: Sequence[str] = ()) -> None:
        """Each fault hits a fraction `share` of messages, and all whose kind is in `always`."""
        super().__init__(name="peer-proxy", daemon=True)
        self.rng = random.Random(seed)
        self.share = share
        self.always = frozenset(always)
        self.repeated: Counter[str] = Counter()
        self.late: Counter[str] = Counter()
        self.swapped: Counter[str] = Counter()
        self.passed = 0
        self._selector = selectors.DefaultSelector()
        self._targets: dict[socket.socket, int] = {}
        self._flows: dict[socket.socket, Flow] = {}        # by source
        self._later: list[tuple[float, int, Flow, bytes]] = []
        self._number = itertools.count()
        self._ending = threading.Event()
        self.error: BaseException | None = None

    def between(self, cluster: Cluster) -> None:
        """Routes every member's peer URL through the proxy. Call it before starting them."""
        for node in cluster.nodes:
            (port,) = free_ports(1)
            at = node.argv.index("--listen-peer-urls") + 1
            node.argv[at] = f"http://127.0.0.1:{port}"
            listener = socket.create_server(("127.0.0.1", int(node.peer_url.rpartition(":")[2])))
            self._targets[listener] = port
            self._selector.register(listener, selectors.EVENT_READ)

    def __enter__(self) -> PeerProxy:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        self.join(10)
        assert self.error is None, self.error

    def seen(self, *kinds: str) -> None:
        """Asserts that each of these message kinds was hit by all three faults."""
        for kind in kinds:
            counts = self.repeated[kind], self.late[kind], self.swapped[kind]
            assert min(counts) > 0, f"{kind}: {counts}; {self}"

    def __str__(self) -> str:
        return (f"{self.passed} messages passed; repeated at once {dict(self.repeated)}, "
                f"repeated late {dict(self.late)}, reordered {dict(self.swapped)}")

    # --- the thread -----------------------------------------------------------------------------

    def run(self) -> None:
        try:
            while not self._ending.is_set():
                for key, events in self._selector.select(0.01):
                    sock = key.fileobj
                    assert isinstance(sock, socket.socket)
                    if sock in self._targets:
                        self._accept(sock)
                        continue
                    if events & selectors.EVENT_READ and (flow := self._flows.get(sock)):
                        self._read(flow)
                    if events & selectors.EVENT_WRITE and (flow := self._towards(sock)):
                        self._write(flow)
                self._release(time.monotonic())
        except BaseException as error:
            self.error = error
        finally:
            for sock in (*self._targets, *self._flows):
                sock.close()
            self._selector.close()

    def _towards(self, sock: socket.socket) -> Flow | None:
        """Returns the direction that writes to this socket."""
        back = self._flows.get(sock)
        return self._flows.get(back.target) if back else None

    def _accept(self, listener: socket.socket) -> None:
        near, _ = listener.accept()
        try:
            far = socket.create_connection(("127.0.0.1", self._targets[listener]))
        except OSError:
            near.close()   # the member is down, so disconnect the caller
            return
        for one, other in ((near, far), (far, near)):
            one.setblocking(False)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._flows[one] = Flow(one, other)
            self._selector.register(one, selectors.EVENT_READ)

    def _end(self, flow: Flow) -> None:
        for sock in (flow.source, flow.target):
            if gone := self._flows.pop(sock, None):
                gone.open = False
                self._selector.unregister(sock)
            sock.close()

    def _read(self, flow: Flow) -> None:
        try:
            got = flow.source.recv(1 << 16)
        except BlockingIOError:
            return
        except OSError:
            got = b""
        if not got:
            self._end(flow)
            return
        greeting, got = got[: flow.greeting_left], got[flow.greeting_left :]
        flow.greeting_left -= len(greeting)
        flow.out += greeting   # forward at once: each side waits for the other's first bytes
        flow.data += got
        for message, whole in frames(flow.data):
            if message:
                self._pass_on(flow, whole)
            else:
                flow.out += whole
        self._write(flow)

    def _pass_on(self, flow: Flow, message: bytes) -> None:
        self.passed += 1
        rng, what, now = self.rng, name_of(message), time.monotonic()
        share = 1.0 if what in self.always else self.share
        held, flow.held = flow.held, []
        if rng.random() < share:
            self.repeated[what] += 1
            flow.out += message
        if rng.random() < share:
            self.swapped[what] += 1
            flow.held.append((rng.randint(1, HELD_COUNT), now + HELD_SECONDS, message))
        else:
            flow.out += message
        for behind, due, earlier in held:
            if behind > 1:
                flow.held.append((behind - 1, due, earlier))
            else:
                flow.out += earlier
        if rng.random() < share:
            self.late[what] += 1
            due = now + rng.uniform(0, LATE_SECONDS)
            heapq.heappush(self._later, (due, next(self._number), flow, message))

    def _release(self, now: float) -> None:
        """Sends the held messages and late duplicates that are due."""
        for flow in list(self._flows.values()):
            if any(due <= now for _, due, _ in flow.held):
                for _, due, message in flow.held:
                    if due <= now:
                        flow.out += message
                flow.held = [one for one in flow.held if one[1] > now]
                self._write(flow)
        while self._later and self._later[0][0] <= now:
            _, _, flow, message = heapq.heappop(self._later)
            if flow.open:
                flow.out += message
                self._write(flow)

    def _write(self, flow: Flow) -> None:
        if not flow.open:
            return
        try:
            while flow.out:
                del flow.out[: flow.target.send(flow.out)]
        except BlockingIOError:
            pass
        except OSError:
            self._end(flow)
            return
        with contextlib.suppress(KeyError):
            self._selector.modify(flow.target, self._wanted(flow.target, flow))
            self._selector.modify(
                flow.source, self._wanted(flow.source, self._flows.get(flow.target)))

    def _wanted(self, sock: socket.socket, towards: Flow | None) -> int:
        """Returns the events to wait for: read unless the queue is full, write if data waits."""
        source = self._flows[sock]
        wanted = selectors.EVENT_READ if len(source.out) < QUEUE_BYTES else 0
        if towards is not None and towards.out:
            wanted |= selectors.EVENT_WRITE
        # A selector needs at least one event, so fall back to waiting for writability.
        return wanted or selectors.EVENT_WRITE
