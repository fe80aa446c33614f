"""A proxy between the members of a cluster that repeats and reorders what they say to each other.

Role: a member's advertised peer URL leads here, and from here to the port that it listens on. ZMTP
is understood as far as it takes to tell whole messages from each other (a greeting of 64 bytes,
frames, commands): those are repeated at once, repeated late, swapped with the next one or held back
behind several. Callers: tests/cluster.

Invariants:
  1. Greeting and commands pass in their order, and before any message that came behind them.
  2. A message passes whole, at least once, on the connection that it came by, while that stands:
     nothing is lost or changed here.
  3. Seeded; what it did is counted by the kind of message, so that a test can say what it tested.

TCP gives no such thing: it stands for what reconnecting, several connections and a resending
transport may do, and for what Raft has to bear by itself.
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

from kvnode._core.raft.codec import decode_message
from kvnode.base.errors import DecodeError
from kvnode.net.peers import HEADER_BYTES, PeerFrame, decode_header
from tests.faults.zmtp import COMMAND, GREETING, LONG, MORE
from tests.raft.names import MESSAGE_NAMES
from tests.support.cluster import Cluster
from tests.support.process import free_ports

SHARE = 0.2                # of messages, for each of the three kinds of mischief
LATE_SECONDS = 2.0         # a repetition comes so late, at most
HELD_SECONDS = 0.05        # a message that is held back waits so long, if nothing comes behind it
HELD_BEHIND = 4            # or behind so many, at most
QUEUE_BYTES = 4 << 20      # a side that does not read stops the other


def frames(data: bytearray) -> Iterator[tuple[bool, bytes]]:
    """Takes what is whole off `data`: whether it is a message, and its bytes."""
    while True:
        at = 0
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
            if flags & COMMAND or not flags & MORE:
                break
        yield not flags & COMMAND, bytes(data[:at])
        del data[:at]


def body(message: bytes) -> tuple[bytes, bytes]:
    """Header and payload of a message of two frames (net/peers)."""
    parts, at = [], 0
    while at < len(message):
        wide = 8 if message[at] & LONG else 1
        begin = at + 1 + wide
        at = begin + int.from_bytes(message[at + 1 : begin], "big")
        parts.append(message[begin:at])
    return parts[0], parts[-1]


def name_of(message: bytes) -> str:
    """The kind of frame; for one of Raft the type of its message."""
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


class Way:
    """One direction of one connection: what came, what waits, what may leave."""

    def __init__(self, source: socket.socket, target: socket.socket) -> None:
        self.source, self.target = source, target
        self.data = bytearray()
        self.out = bytearray()
        self.greeting_left = len(GREETING)
        self.held: list[tuple[int, float, bytes]] = []   # (behind so many, or then, message)
        self.open = True


class PeerProxy(threading.Thread):
    """All proxies of a cluster in one thread; started and ended by `with`."""

    def __init__(self, seed: int, share: float = SHARE, always: Sequence[str] = ()) -> None:
        """`share` of all messages meets each kind of mischief; of the kinds `always`, all do."""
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
        self._ways: dict[socket.socket, Way] = {}        # by source
        self._later: list[tuple[float, int, Way, bytes]] = []
        self._number = itertools.count()
        self._ending = threading.Event()
        self.error: BaseException | None = None

    def between(self, cluster: Cluster) -> None:
        """Before its start: every member's peer URL leads through here."""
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
        """AssertionError unless messages of each of these kinds came twice, late and reordered."""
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
                    if events & selectors.EVENT_READ and (way := self._ways.get(sock)):
                        self._read(way)
                    if events & selectors.EVENT_WRITE and (way := self._towards(sock)):
                        self._write(way)
                self._release(time.monotonic())
        except BaseException as error:
            self.error = error
        finally:
            for sock in (*self._targets, *self._ways):
                sock.close()
            self._selector.close()

    def _towards(self, sock: socket.socket) -> Way | None:
        """The way that ends in a socket."""
        back = self._ways.get(sock)
        return self._ways.get(back.target) if back else None

    def _accept(self, listener: socket.socket) -> None:
        near, _ = listener.accept()
        try:
            far = socket.create_connection(("127.0.0.1", self._targets[listener]))
        except OSError:
            near.close()   # the member is down: who asked sees its connection end
            return
        for one, other in ((near, far), (far, near)):
            one.setblocking(False)
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._ways[one] = Way(one, other)
            self._selector.register(one, selectors.EVENT_READ)

    def _end(self, way: Way) -> None:
        for sock in (way.source, way.target):
            if gone := self._ways.pop(sock, None):
                gone.open = False
                self._selector.unregister(sock)
            sock.close()

    def _read(self, way: Way) -> None:
        try:
            got = way.source.recv(1 << 16)
        except BlockingIOError:
            return
        except OSError:
            got = b""
        if not got:
            self._end(way)
            return
        greeting, got = got[: way.greeting_left], got[way.greeting_left :]
        way.greeting_left -= len(greeting)
        way.out += greeting   # a byte at a time: each side waits for the other's first ones
        way.data += got
        for message, whole in frames(way.data):
            if message:
                self._pass_on(way, whole)
            else:
                way.out += whole
        self._write(way)

    def _pass_on(self, way: Way, message: bytes) -> None:
        self.passed += 1
        rng, what, now = self.rng, name_of(message), time.monotonic()
        share = 1.0 if what in self.always else self.share
        held, way.held = way.held, []
        if rng.random() < share:
            self.repeated[what] += 1
            way.out += message
        if rng.random() < share:
            self.swapped[what] += 1
            way.held.append((rng.randint(1, HELD_BEHIND), now + HELD_SECONDS, message))
        else:
            way.out += message
        for behind, due, earlier in held:
            if behind > 1:
                way.held.append((behind - 1, due, earlier))
            else:
                way.out += earlier
        if rng.random() < share:
            self.late[what] += 1
            due = now + rng.uniform(0, LATE_SECONDS)
            heapq.heappush(self._later, (due, next(self._number), way, message))

    def _release(self, now: float) -> None:
        """What was held back long enough, and repetitions that are due."""
        for way in list(self._ways.values()):
            if any(due <= now for _, due, _ in way.held):
                for _, due, message in way.held:
                    if due <= now:
                        way.out += message
                way.held = [one for one in way.held if one[1] > now]
                self._write(way)
        while self._later and self._later[0][0] <= now:
            _, _, way, message = heapq.heappop(self._later)
            if way.open:
                way.out += message
                self._write(way)

    def _write(self, way: Way) -> None:
        if not way.open:
            return
        try:
            while way.out:
                del way.out[: way.target.send(way.out)]
        except BlockingIOError:
            pass
        except OSError:
            self._end(way)
            return
        with contextlib.suppress(KeyError):
            self._selector.modify(way.target, self._wanted(way.target, way))
            self._selector.modify(way.source, self._wanted(way.source, self._ways.get(way.target)))

    def _wanted(self, sock: socket.socket, towards: Way | None) -> int:
        """A socket is read while the other side takes it, and written while something waits."""
        source = self._ways[sock]
        wanted = selectors.EVENT_READ if len(source.out) < QUEUE_BYTES else 0
        if towards is not None and towards.out:
            wanted |= selectors.EVENT_WRITE
        # A selector wants some event: what is neither read nor written waits for room, too.
        return wanted or selectors.EVENT_WRITE
