"""A gateway of a simulated member: clients' requests to consensus, answers of the applier.

What is open is proposed again when another leader is known, when another map is in use, and after
a while: sessions' windows make it harmless.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvnode._core.codec.envelope import build_batch
from kvnode._core.mvcc.ranges import RangeReader
from kvnode._core.shared.counters import COMMIT, SOLE
from kvnode.base.codes import USER_NODE, Kind
from kvnode.net.frames import ONE, PAIR, Frame, Hello, Role
from tests.oracle.requests import decode_results
from tests.sim.clients import REFUSED_AT_THE_GATE
from tests.sim.links import Party
from tests.sim.users import Users
from tests.sim.watchers import Hub
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.member import Member

REPEAT_US = 700 * MS
FORGET_US = 20 * SECOND

Reply = Callable[[int, bytes], None]


class Gateway(Party):
    """It lives as long as its consensus."""

    def __init__(self, member: Member) -> None:
        super().__init__("gateway")
        self.member = member
        self.world = member.sim.world
        self.incarnation = member.starts
        self.slots = 0
        self.open: dict[int, tuple[bytes, Reply, int]] = {}
        self.read_count = 0
        self.reads: dict[int, tuple[bytes, Reply, int]] = {}       # whose index is not known
        self.waiting: list[tuple[int, bytes, Reply, int]] = []     # for an index to be applied
        self.looking = False
        self.leader_since = self.world.now
        self.open_map()
        self.hub = Hub(member)
        self.users = Users(self) if member.sim.accounts is not None else None
        member.every(REPEAT_US, self.repeat)

    def open_map(self) -> None:
        """The one that is in use now."""
        self.reader = RangeReader(self.member.store)

    def begin(self) -> None:
        """Connects to consensus and to the applier."""
        self.send(Frame.HELLO, Hello(Role.GATEWAY, 1, self.incarnation).encode())
        self.connect_to_applier()

    def connect_to_applier(self) -> None:
        """Sends HELLO to a new applier."""
        assert self.member.applier is not None
        hello = Hello(Role.GATEWAY, 1, self.incarnation)
        self.member.applier.server.arrive(self, Frame.HELLO, hello.encode())

    def send(self, kind: Frame, payload: bytes) -> None:
        self.member.server.arrive(self, kind, payload)

    def take(self, kind: int, payload: bytes) -> None:
        """Accepts a frame from consensus or from the applier."""
        if not self.member.up or self.member.gateway is not self:
            return
        if kind == Frame.RESULTS:
            self.on_results(payload)
        if kind in (Frame.RESULTS, Frame.HEAD):
            self.look()
        else:
            self.member.later(self.world.between(10, 100), lambda: self.on_frame(kind, payload))

    def on_frame(self, kind: int, payload: bytes) -> None:
        if kind == Frame.BARRIER_OK:
            number, index = PAIR.unpack(payload)
            if number in self.reads:
                self.wait(index, *self.reads.pop(number))
        elif kind == Frame.INSTALLED or (kind == Frame.LEADER and PAIR.unpack(payload)[0]):
            self.propose_again()
        elif kind == Frame.DEFRAGGED and payload[ONE.size :] == bytes(4):
            self.world.faults["defragmentation completed"] += 1

    # --- clients --------------------------------------------------------------------------------

    def admit(self, token: bytes, go_on: Callable[[int], None], reply: Reply) -> None:
        """Calls `go_on` with the user who has a token."""
        if self.users is None:
            go_on(0)
        else:
            self.users.admit(token, go_on, lambda: reply(REFUSED_AT_THE_GATE, b""))

    def request(self, group: dict[str, object], reply: Reply, token: bytes) -> None:
        """A write of a client."""
        self.admit(token, lambda user: self.propose({**group, "user": user}, reply), reply)

    def ask(self, body: bytes, serializable: bool, reply: Reply, token: bytes) -> None:
        """A Range of a client."""
        self.admit(token, lambda user: self.read(body, serializable, reply, user), reply)

    # --- writes ---------------------------------------------------------------------------------

    def propose(self, group: dict[str, object], reply: Reply) -> None:
        """Again and again, until it is answered."""
        if self.member.marked:
            return
        self.slots += 1
        slot = self.slots
        batch = build_batch([{
            **group, "member": self.member.id, "incarnation": self.incarnation, "slot": slot,
        }])
        self.open[slot] = (batch, reply, self.world.now)
        self.send(Frame.PROPOSE, batch)

    def propose_again(self) -> None:
        """A leader may have lost it, or an applier its answer."""
        for batch, _, _ in list(self.open.values()):
            self.send(Frame.PROPOSE, batch)

    def repeat(self) -> None:
        """What is open for long."""
        now = self.world.now
        for batch, _, since in list(self.open.values()):
            if now - since > REPEAT_US:
                self.send(Frame.PROPOSE, batch)
        self.open = {s: o for s, o in self.open.items() if now - o[2] < FORGET_US}
        self.look()     # for progress notifications and slow watchers

    def on_results(self, results: bytes) -> None:
        """RESULTS of the applier."""
        for result in decode_results(results):
            waiting = self.open.pop(result.slot, None)
            if waiting is not None:
                code, body = result.code, b""
                if result.results:
                    code, _, body = result.results[0]
                waiting[1](code, body)

    # --- reads ----------------------------------------------------------------------------------

    def read(
        self, body: bytes, serializable: bool, reply: Reply, user: int = USER_NODE
    ) -> None:
        """A Range of a user; with a sole voter the shared word is the barrier."""
        if self.member.marked:
            return
        if serializable:
            self.serve(body, reply, user)
            return
        word = self.member.words.get(COMMIT)
        if word & SOLE:
            self.member.sim.word_reads += 1
            self.wait(word & ~SOLE, body, reply, user)
            return
        self.read_count += 1
        self.reads[self.read_count] = (body, reply, user)
        self.send(Frame.READ_BARRIER, ONE.pack(self.read_count))

    def wait(self, index: int, body: bytes, reply: Reply, user: int) -> None:
        """Until this member has applied the index."""
        self.waiting.append((index, body, reply, user))
        self.look()

    def look(self) -> None:
        """The map may be further than before."""
        if not self.looking and (self.waiting or self.hub.streams):
            self.looking = True
            self.member.later(self.world.between(20, 300), self.on_head)

    def on_head(self) -> None:
        self.looking = False
        if self.member.marked:
            return
        applied = self.member.machine.applied_index
        ready = [row for row in self.waiting if row[0] <= applied]
        self.waiting = [row for row in self.waiting if row[0] > applied]
        for _, body, reply, user in ready:
            self.serve(body, reply, user)
        self.hub.turn()

    def serve(self, body: bytes, reply: Reply, user: int) -> None:
        self.reader.refresh()
        code = self.users.may_read(user, body) if self.users is not None else 0
        reply(*((code, b"") if code else self.reader.serve(Kind.RANGE, body)))
        self.reader.close()
