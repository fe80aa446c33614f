"""A simulated gateway, which sends requests to consensus and returns the applier's results.

Pending writes are proposed again after a leader change, a snapshot install or a timeout. The
session window makes the duplicates harmless.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import astuple
from typing import TYPE_CHECKING

from kvnode._core.codec.envelope import build_batch
from kvnode._core.shared.counters import COMMIT, SOLE
from kvnode.base.codes import USER_NODE, Code, Kind
from kvnode.base.versions import FORMAT
from kvnode.net.frames import (
    BarrierOk,
    Defragged,
    Frame,
    Head,
    Hello,
    Leader,
    ReadBarrier,
    Role,
)
from tests.oracle.requests import decode_results
from tests.sim.clients import REFUSED_AT_THE_GATE
from tests.sim.links import Party
from tests.sim.readers import View
from tests.sim.users import Users
from tests.sim.watchers import Hub
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.member import Member

REPEAT_US = 700 * MS
FORGET_US = 20 * SECOND
NEARLY_FULL_EVERY = 16      # these proposals have a quota that only small puts fit into
NEARLY_FULL_BYTES = 200

Reply = Callable[[int, bytes], None]


class Gateway(Party):
    """A gateway that starts and exits together with its member's consensus."""

    def __init__(self, member: Member) -> None:
        super().__init__("gateway")
        self.member = member
        self.world = member.sim.world
        self.incarnation = member.starts
        self.slots = 0
        self.open: dict[int, tuple[bytes, Reply, int]] = {}
        self.read_count = 0
        self.reads: dict[int, tuple[bytes, Reply, int]] = {}       # waiting for a read barrier
        self.waiting: list[tuple[int, bytes, Reply, int]] = []     # waiting for the applier
        self.served_index = 0       # the applied index of the last read
        self.poll_scheduled = False
        self.leader_since = self.world.now
        self.view: View = View(member)
        self.hub = Hub(member)
        self.users = Users(self) if member.sim.accounts is not None else None
        member.every(REPEAT_US, self.repeat)

    @property
    def has_database(self) -> bool:
        """False from the start of a quarantine until an applier has opened the new database."""
        return self.view.store is not None

    def begin(self) -> None:
        """Connects to consensus and to the applier."""
        self.send(Frame.HELLO, Hello(Role.GATEWAY, 1, self.incarnation).encode())
        self.connect_to_applier()

    def connect_to_applier(self) -> None:
        """Opens a new applier's database, and sends HELLO."""
        assert self.member.applier is not None
        if not self.member.marked:
            self.view.open()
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
        elif kind == Frame.HEAD and Head.decode(payload).generation != self.view.generation:
            self.view.open()
        if kind in (Frame.RESULTS, Frame.HEAD):
            self.poll()
        else:
            self.member.later(self.world.between(10, 100), lambda: self.on_frame(kind, payload))

    def on_frame(self, kind: int, payload: bytes) -> None:
        if kind == Frame.BARRIER_OK:
            number, index = astuple(BarrierOk.decode(payload))
            if number in self.reads:
                self.wait(index, *self.reads.pop(number))
        elif kind == Frame.INSTALLED or (kind == Frame.LEADER and Leader.decode(payload).member):
            self.propose_again()
        elif kind == Frame.DEFRAGGED and not Defragged.decode(payload).code:
            self.world.faults["defragmentation completed"] += 1

    # --- clients --------------------------------------------------------------------------------

    def admit(self, token: bytes, proceed: Callable[[int], None], reply: Reply) -> None:
        """Calls `proceed` with the token's user, or refuses the request."""
        if self.users is None:
            proceed(0)
        else:
            self.users.admit(token, proceed, lambda: reply(REFUSED_AT_THE_GATE, b""))

    def request(self, group: dict[str, object], reply: Reply, token: bytes) -> None:
        """Handles a client's write."""
        self.admit(token, lambda user: self.propose({**group, "user": user}, reply), reply)

    def ask(self, body: bytes, serializable: bool, reply: Reply, token: bytes) -> None:
        """Handles a client's Range request."""
        self.admit(token, lambda user: self.read(body, serializable, reply, user), reply)

    # --- writes ---------------------------------------------------------------------------------

    def propose(self, group: dict[str, object], reply: Reply) -> None:
        """Proposes a group and keeps it for retries until its result arrives."""
        if self.member.marked:
            return
        self.slots += 1
        slot = self.slots
        if slot % NEARLY_FULL_EVERY == 0:
            group = {**group, "stored_max": self.member.machine.stored_bytes + NEARLY_FULL_BYTES}
        batch = build_batch([{
            **group, "member": self.member.id, "incarnation": self.incarnation, "slot": slot,
        }], FORMAT)
        self.open[slot] = (batch, reply, self.world.now)
        self.send(Frame.PROPOSE, batch)

    def propose_again(self) -> None:
        """Resends all pending proposals, because they or their results may have been lost."""
        for batch, _, _ in list(self.open.values()):
            self.send(Frame.PROPOSE, batch)

    def repeat(self) -> None:
        """Resends overdue proposals and forgets very old ones."""
        now = self.world.now
        for batch, _, since in list(self.open.values()):
            if now - since > REPEAT_US:
                self.send(Frame.PROPOSE, batch)
        self.open = {s: o for s, o in self.open.items() if now - o[2] < FORGET_US}
        self.poll()     # for progress notifications and slow watchers

    def on_results(self, results: bytes) -> None:
        """Handles a RESULTS frame from the applier."""
        for result in decode_results(results):
            waiting = self.open.pop(result.slot, None)
            if waiting is not None:
                code, body = result.code, b""
                if result.results:
                    code, _, body = result.results[0]
                elif code == Code.INVALID_AUTH_TOKEN:
                    # The session has ended with its user's login, and its outcomes are gone.
                    code = REFUSED_AT_THE_GATE
                waiting[1](code, body)

    # --- reads ----------------------------------------------------------------------------------

    def read(
        self, body: bytes, serializable: bool, reply: Reply, user: int = USER_NODE
    ) -> None:
        """Serves a Range. A sole voter uses the shared commit counter instead of a read barrier."""
        if not self.has_database:
            return
        if serializable:
            self.serve(body, reply, user)
            return
        commit = self.member.counters.get(COMMIT)
        if commit & SOLE:
            self.member.sim.sole_reads += 1
            self.wait(commit & ~SOLE, body, reply, user)
            return
        self.read_count += 1
        self.reads[self.read_count] = (body, reply, user)
        self.send(Frame.READ_BARRIER, ReadBarrier(self.read_count).encode())

    def wait(self, index: int, body: bytes, reply: Reply, user: int) -> None:
        """Queues a read until this member has applied `index`."""
        self.waiting.append((index, body, reply, user))
        self.poll()

    def poll(self) -> None:
        """Schedules `on_head`, because the database may have advanced."""
        if not self.poll_scheduled and (self.waiting or self.hub.streams):
            self.poll_scheduled = True
            self.member.later(self.world.between(20, 300), self.on_head)

    def on_head(self) -> None:
        self.poll_scheduled = False
        if not self.has_database:
            return
        applied = self.view.snapshot().applied_index
        self.view.end_snapshot()
        ready = [row for row in self.waiting if row[0] <= applied]
        self.waiting = [row for row in self.waiting if row[0] > applied]
        for _, body, reply, user in ready:
            self.serve(body, reply, user)
        self.hub.turn()

    def serve(self, body: bytes, reply: Reply, user: int) -> None:
        reader = self.view.snapshot()
        self.served_index = reader.applied_index
        code = self.users.may_read(user, body) if self.users is not None else 0
        response = (code, b"") if code else reader.serve(Kind.RANGE, body)
        self.view.end_snapshot()
        reply(*response)
