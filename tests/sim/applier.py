"""The applier of a simulated member, as a party of its own: slow, standing still, dead, back.

It takes the frames of consensus over a link that keeps their order and takes its time, holds and
takes entries as `server/applier/pending` says, and drives the production state machine over a store
in memory. It ends with its member or alone; what it had committed to the map is there for the next
one, which greets with its applied index. In quarantine it is a stand-in that opens no map and waits
for INSTALL.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvnode._core.shared.counters import APPLIED, LIFE
from kvnode._core.state.machine import Machine
from kvnode._core.storage.storetxn import TREE_META
from kvnode.base.ids import Index, Term
from kvnode.net.frames import (
    ENTRY,
    FIVE,
    ONE,
    PAIR,
    QUAD,
    QUARANTINED,
    Frame,
    Hello,
    Role,
    encode_marks,
)
from kvnode.raft.types import Entry
from kvnode.server.applier.membertable import members_behind
from kvnode.server.applier.pending import Pending
from kvnode.storage.snapfile import FileName
from tests.ext.memstore import MemStore
from tests.sim.folder import File, map_bytes
from tests.sim.links import CLUSTER_ID, Party
from tests.sim.world import MS, SECOND, Crashed

if TYPE_CHECKING:
    from tests.sim.member import Member

CHECKPOINT_US = SECOND
LIFE_US = 100 * MS


def stored_members(store: MemStore) -> bytes:
    """The members' table in a map."""
    with store.begin_read() as txn:
        return bytes(txn.get(TREE_META, b"members") or b"")


class Applier(Party):
    """One life of a member's applier."""

    def __init__(self, member: Member) -> None:
        super().__init__("applier")
        self.member = member
        self.world = member.sim.world
        self.quarantined = member.marked
        self.dead = self.frozen = self.busy = self.telling = False
        self.stalled: list[Callable[[], None]] = []
        self.inbox: deque[tuple[int, bytes]] = deque()
        self.pending = Pending()
        self.machine = Machine(member.store, member.id, CLUSTER_ID)
        self.members = member.marked_members if self.quarantined else stored_members(member.store)
        member.words.set(APPLIED, self.applied)
        self._again(self.world.random.randrange(1, CHECKPOINT_US), CHECKPOINT_US, self.checkpoint)
        self._again(0, LIFE_US, self.live)

    @property
    def applied(self) -> int:
        """What its HELLO says."""
        return self.member.marked_at if self.quarantined else self.machine.applied_index

    def hello(self) -> Hello:
        flags = QUARANTINED if self.quarantined else 0
        return Hello(Role.APPLIER, 1, 1, self.applied, self.machine.applied_term, flags)

    # --- life -----------------------------------------------------------------------------------

    def later(self, delay: int, call: Callable[[], None]) -> None:
        """Calls back in this life; not while the process is stopped."""

        def now() -> None:
            if self.dead:
                return
            if self.member.frozen:
                self.member.frozen_inbox.append(now)
            elif self.frozen:
                self.stalled.append(now)
            else:
                call()

        self.world.after(delay, now)

    def _again(self, delay: int, period: int, call: Callable[[], None]) -> None:
        def now() -> None:
            self._again(period, period, call)
            call()

        self.later(delay, now)

    def thaw(self) -> None:
        """It goes on."""
        self.frozen = False
        stalled, self.stalled = self.stalled, []
        for call in stalled:
            call()

    def live(self) -> None:
        """A sign of life; damage that is there is found."""
        member = self.member
        member.words.set(LIFE, self.world.now)
        if member.damaged and not self.quarantined:
            self.send(Frame.DAMAGED, b"a record is not what it was")

    def point(self, name: str) -> None:
        """It, or its whole member, may end here."""
        member = self.member
        if member.crash_at is None or member.crash_at[0] != name:
            return
        if not member.crash_at[2]:
            member.point(name)
            return
        member.crash_at = None

        def end() -> None:
            self.world.faults[f"crash of an applier at {name}"] += 1
            member.lose_applier()

        raise Crashed(end)

    # --- the link -------------------------------------------------------------------------------

    def send(self, kind: Frame, *parts: bytes) -> None:
        """To consensus, if it is there."""
        if self.member.up:
            self.member.server.arrive(self, kind, b"".join(parts))

    def on_link(self) -> None:
        """Consensus is gone: what it sent counts for nothing."""
        self.inbox.clear()
        self.backlog = 0

    def take(self, kind: int, payload: bytes) -> None:
        """A frame of consensus is on its way."""
        if self.dead:
            return
        self.inbox.append((kind, payload))
        self.backlog += len(payload)
        self.kick()

    def kick(self) -> None:
        if self.busy:
            return
        self.busy = True
        world = self.world
        delay = world.between(20, 300)
        if self.member.slow_applier:
            delay += world.between(0, 1500 * MS if world.chance(0.1) else 30 * MS)
        self.later(delay, self.turn)

    def turn(self) -> None:
        """Takes what came, applies up to the border."""
        self.busy = False
        self.member.words.set(LIFE, self.world.now)
        while self.inbox:
            kind, payload = self.inbox.popleft()
            self.backlog -= len(payload)
            self.on_frame(kind, payload)
            if self.dead:
                return
        if not self.quarantined:
            self.apply()
            self.tell_later()
        if self.member.up:
            self.member.gateway.look()

    def on_frame(self, kind: int, payload: bytes) -> None:
        if kind == Frame.HELLO:
            self.pending.clear()
            if not self.quarantined:
                self.send(Frame.LEASES, PAIR.pack(self.machine.applied_index, 0))
            self.tell_members()
        elif kind == Frame.INSTALL:
            self.install(*PAIR.unpack(payload))
        elif kind == Frame.MARKS and not self.quarantined:
            self.send(Frame.MARKS,
                      encode_marks(self.machine.quarantined, self.machine.hash_marks()))
        elif kind == Frame.QUARANTINE and not self.quarantined:
            self.member.quarantine(self)
        elif kind == Frame.SNAPSHOT_MAKE:
            self.copy(PAIR.unpack(payload)[0])
        elif kind == Frame.FEED:
            self.pending.feed(payload, self.machine.applied_index)
            self.point("fed")

    # --- applying -------------------------------------------------------------------------------

    def apply(self) -> None:
        """What the border allows, in transactions of all sizes."""
        member, machine = self.member, self.machine
        checks = member.sim.checks
        bytes_max = self.world.random.choice([1, 400, 1 << 20])
        while self.pending.due:
            batch, _ = self.pending.take(bytes_max)
            for index, term, data in batch:
                checks.on_apply(member, Entry(
                    Index(index), Term(term), ENTRY.unpack_from(data)[2], bytes(data[ENTRY.size :])
                ))
            members = members_behind(self.members, batch)
            before = machine.applied_index
            answers = machine.apply(b"".join([entry[2] for entry in batch]), True, members)
            if batch[0][0] != before + 1 or machine.applied_index != batch[-1][0]:
                raise member.sim.violated(f"{member.id} applies {batch[0][0]} after {before}")
            checks.on_state(member)
            self.point("applied")
            member.words.set(APPLIED, machine.applied_index)
            if members is not None:
                self.members = members
                self.tell_members()
            for incarnation, results in answers:
                if member.up and incarnation == member.gateway.incarnation:
                    member.gateway.on_results(results)
        if self.world.chance(0.3):
            machine.free_some(5)

    def tell_later(self) -> None:
        """APPLIED: not with each batch."""
        if not self.telling:
            self.telling = True
            self.later(self.world.between(100, 20 * MS), self.tell)

    def tell(self) -> None:
        self.telling = False
        machine = self.machine
        self.send(Frame.APPLIED, FIVE.pack(
            machine.applied_index, machine.used_bytes(), self.member.saved_index,
            machine.state_hash, 0))

    def tell_members(self) -> None:
        if self.members:
            self.send(Frame.MEMBERS, ONE.pack(self.applied) + self.members)

    def checkpoint(self) -> None:
        """The map becomes durable; consensus cuts the log below it when it hears so."""
        if self.quarantined:
            return
        self.member.saved = self.member.store.clone()
        self.point("checkpoint")
        self.member.saved_index = self.machine.applied_index
        self.tell_later()

    # --- snapshots ------------------------------------------------------------------------------

    def copy(self, file: int) -> None:
        """SNAPSHOT_MAKE: a copy of the map as it is."""
        machine, folder = self.machine, self.member.folder
        if self.quarantined or not machine.applied_index or self.world.chance(0.1):
            self.send(Frame.SNAPSHOT_MADE, QUAD.pack(file, 0, 0, 0), b"not now")
            return
        data = map_bytes(self.member.store)
        name = FileName(machine.applied_index, machine.applied_term, file, len(data))
        folder.files[file] = File(folder, name, data)
        self.send(Frame.SNAPSHOT_MADE, QUAD.pack(file, name.index, name.term, name.size))

    def install(self, index: int, term: int) -> None:
        """Goes on over another map; a stand-in makes room for a sound applier."""
        member = self.member
        if not self.quarantined and self.machine.applied_index >= index:
            self.send(Frame.INSTALLED, PAIR.pack(index, term))
            return
        if self.quarantined and index < member.marked_at:
            raise member.sim.violated(f"{member.id} served {member.marked_at} before its "
                                      f"quarantine and would go back to {index}")
        self.pending.clear()
        generation = member.folder.received(index, term)
        self.point("install")
        member.switch(generation)
        self.point("installed")
        member.sim.snapshots += 1
        if self.quarantined:
            member.healed()
            member.lose_applier()
            return
        self.machine = Machine(member.store, member.id, CLUSTER_ID)
        self.members = stored_members(member.store)
        member.words.set(APPLIED, index)
        self.send(Frame.INSTALLED, PAIR.pack(index, term))
        self.tell_members()
        if member.up:
            member.gateway.propose_again()
