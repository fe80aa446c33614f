"""One simulated member: the real consensus and applier on a simulated disk, network and clock.

docs/design/simulator.md lists what is real and what is simulated. A kill loses everything in
memory, and a power cut also loses unsynced writes. Either can happen at the product's failpoints.
Consensus and the gateway start and exit together; the applier can also do so on its own.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING

from kvnode._core.raft.ready import Ready
from kvnode._core.shared.counters import SharedCounters
from kvnode._core.state.machine import Machine
from kvnode.base import failpoint
from kvnode.base.config import Config
from kvnode.base.errors import CallerError, DiskError
from kvnode.base.ids import MemberID
from kvnode.net.frames import decode_hello
from kvnode.net.peers import incarnation_of, starts_of
from kvnode.raft.errors import LogLostError
from kvnode.raft.node import Node
from kvnode.raft.reads import lease_holds
from kvnode.raft.types import Role
from kvnode.server.consensus.consensus import Consensus, begin_with
from kvnode.server.process import EXIT_REMOVED, Founder, Layout, Start
from kvnode.storage.log.log import Log
from kvnode.storage.quarantine import Mark
from tests.ext.memstore import MemStore
from tests.sim.applier import ApplierProcess
from tests.sim.folder import Folder
from tests.sim.gateway import Gateway
from tests.sim.links import CLUSTER_ID, Net, Server
from tests.sim.loop import Loop
from tests.sim.world import MS, SECOND, Crashed
from tests.support.memdisk import MemDisk

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

SEGMENT_BYTES = 16 << 10
CHUNK_BYTES = 8 << 10
BACKLOG_BYTES = 6000
LOG_KEPT_BYTES = 6000
TICK_MS = 100
ELECTION_TICKS = 10
LOG = -1    # the log's descriptor


class Dice(Random):
    """A node's randomness, which knows whose it is."""

    member: Member


class Watched(Node):
    """A node whose every step is checked."""

    __slots__ = ()

    @property
    def member(self) -> Member:
        dice = self.config.random
        assert isinstance(dice, Dice)
        return dice.member

    def ready(self) -> Ready | None:
        member = self.member
        if member.sim.lease and self.role == Role.LEADER and (
            self.reads.waiting or self.reads.remote
        ):
            member.sim.lease_reads += lease_holds(self)
        ready = super().ready()
        if ready is not None:
            member.sim.checks.on_ready(member, ready)
        return ready

    def withhold(self, withheld: bool) -> None:
        if withheld and not self.withheld:
            self.member.sim.checks.on_withheld(self.member)
        super().withhold(withheld)


class Space:
    """A disk with room (`storage/diskspace`)."""

    path = "a disk in memory"
    reserve = 1 << 20

    def free(self) -> int:
        return 1 << 40

    def low(self) -> bool:
        return False


class Outside:
    """`server/consensus/opening.Outside` of a simulated member."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.disk = member.disk
        self.random = Dice(f"{member.sim.world.seed}/{member.id}/{member.starts}")
        self.random.member = member

    def space(self) -> Space:
        return Space()

    def snapshots(self) -> Folder:
        return self.member.folder

    def read_map(self) -> SimpleNamespace:
        return SimpleNamespace(begin_read=self.member.store.begin_read, close=lambda: None)

    def peers(self) -> Net:
        return Net(self.member)


class Member:
    """One member, up or down. What survives a crash: `disk`, `saved`, `folder`, the start that was
    `counted`, and that it is in quarantine (`marked`)."""

    consensus: Consensus
    loop: Loop
    server: Server
    gateway: Gateway
    words: SharedCounters

    def __init__(self, sim: Simulation, member: MemberID, founders: tuple[MemberID, ...]) -> None:
        self.sim = sim
        self.id = member
        self.founders = founders
        self.disk = MemDisk(sim.world.random.randrange(1 << 30), lazy=True)
        self.saved = MemStore()
        self.folder = Folder(self)
        self.store = self.saved.clone()
        self.generation = 1
        self.words_fd = -1
        self.waiting = False    # consensus has started and waits for the applier's HELLO
        self.up = self.gone = self.stale = self.older = False
        self.starts = self.counted = 0
        self.damaged = False
        self.mark: Mark | None = None
        self.applier: ApplierProcess | None = None   # also without a consensus
        self.net: Net | None = None
        self.slow_disk = self.slow_applier = self.frozen = self.writing = False
        self.frozen_inbox: list[Callable[[], None]] = []
        self.crash_at: tuple[str, bool, bool] | None = None
        self.rate = sim.draw_rate()
        self.clock_us = self.clock_read_at = 0

    # --- what the simulator asks for ------------------------------------------------------------

    @property
    def node(self) -> Node:
        return self.consensus.node

    @property
    def wal(self) -> Log:
        return self.consensus.wal

    @property
    def machine(self) -> Machine:
        assert self.applier is not None
        return self.applier.machine

    @property
    def link(self) -> ApplierProcess | None:
        """The applier, if consensus knows it."""
        applier = self.applier
        known = self.up and applier and self.consensus.applier.peer is applier.connection
        return applier if known else None

    @property
    def marked(self) -> bool:
        return self.mark is not None

    @property
    def ill(self) -> bool:
        return self.damaged or self.marked

    # --- life -----------------------------------------------------------------------------------

    def start(self, power_lost: bool = True) -> None:
        """Recovers as a node does: the map at its checkpoint, the log, then what is missing."""
        self.starts += 1
        if power_lost:
            self.lose(self.applier)
            self.store = self.saved.clone()
        self.waiting = True
        self.loop = Loop(self)
        self.server = Server(self.loop)
        if self.applier is None or self.applier.dead:
            # No two starts have the same number, of whatever copy of the disk.
            self.counted = incarnation_of(starts_of(self.counted) + 1, self.starts)
            self.words = self.make_words()
            self.start_applier()

    def start_applier(self) -> None:
        self.applier = ApplierProcess(self)
        self.applier.guard(self.applier.start)

    def on_first_hello(self) -> None:
        """The applier has connected, so consensus can open its log."""
        self.waiting = False
        self.up = True
        self.disk.lazy = True
        self.writing = False
        self.net = None
        self.frozen_inbox.clear()
        hello = decode_hello(self.server.inbox[0].payload)
        self.guard(lambda: self.begin(hello))
        if self.up:
            self.gateway.begin()

    def begin(self, hello: object) -> None:
        """Consensus over what is on the disk."""
        self.gateway = Gateway(self)
        self.consensus = consensus = begin_with(
            self.how(), self.loop, self.server, hello, Outside(self)   # type: ignore[arg-type]
        )
        node = consensus.node
        node.__class__ = Watched
        node.config = dataclasses.replace(node.config, **self.sim.options)  # type: ignore[arg-type]
        consensus.entries.small_bytes = self.sim.small_bytes
        consensus.applier.ahead.backlog_max = BACKLOG_BYTES
        consensus.snapshots.chunk_bytes = CHUNK_BYTES
        kept = consensus.kept
        kept.tail_bytes = self.sim.world.random.choice([0, LOG_KEPT_BYTES])
        kept.behind_bytes = kept.kept_bytes = 2 * LOG_KEPT_BYTES
        kept.mark_bytes = LOG_KEPT_BYTES // 8
        self.loop.at_end(self.kick_disk)
        self.sim.checks.on_start(self)

    def make_words(self) -> SharedCounters:
        self.close()
        self.words_fd = os.memfd_create("words")
        return SharedCounters(f"fd:{self.words_fd}", create=True)

    def close(self) -> None:
        """Closes the descriptor of the shared counters."""
        if self.words_fd >= 0:
            os.close(self.words_fd)

    def how(self) -> Start:
        """What the supervisor would say."""
        joined = self.id not in self.founders
        known = self.founders or tuple(self.sim.members)
        config = Config(
            name=f"m{self.id}", heartbeat_interval=TICK_MS,
            election_timeout=TICK_MS * ELECTION_TICKS, pre_vote=self.sim.pre_vote,
            read_lease=self.sim.lease, wal_segment_bytes=SEGMENT_BYTES,
            compaction_batch_limit=5,
            initial_election_tick_advance=self.sim.world.chance(0.5),
        )
        return Start(
            config, Layout("", "", self.words_fd), self.id, CLUSTER_ID,
            tuple(Founder(m, f"m{m}", (f"http://m{m}:2380",)) for m in known),
            joined, self.counted, False, 0, -1, {}, {}, {}, {}, ["kvnode"],
        )

    def own_clock(self) -> int:
        """This member's monotonic clock, which has its own pace."""
        now = self.sim.world.now
        self.clock_us += int((now - self.clock_read_at) * self.rate)
        self.clock_read_at = now
        return self.clock_us

    def set_rate(self, rate: float) -> None:
        self.own_clock()
        self.rate = rate

    def on_time(self) -> bool:
        """Returns whether consensus runs and its timers fire without delay."""
        return self.up and not self.frozen

    def wake_delay(self) -> int:
        """Returns the microseconds that consensus takes to react to a descriptor."""
        return self.sim.world.between(0, 60)

    def every(self, period: int, call: Callable[[], None]) -> None:
        """Calls back again and again in this life, but not while the process is stopped."""
        life = self.starts
        after = self.sim.world.after

        def again() -> None:
            if self.up and self.starts == life:
                after(period, again)
                if not self.frozen:
                    call()

        after(self.sim.world.random.randrange(1, period), again)

    def later(self, delay: int, call: Callable[[], None]) -> None:
        """Calls back in this life; not while the process is stopped."""
        life = self.starts

        def now() -> None:
            if self.up and self.starts == life:
                self.deliver(call)

        self.sim.world.after(delay, now)

    def deliver(self, call: Callable[[], None]) -> None:
        """Something comes in; a stopped process finds it when it goes on."""
        if not self.up:
            return
        if self.frozen:
            self.frozen_inbox.append(call)
        else:
            self.guard(call)

    def thaw(self) -> None:
        """SIGCONT: all that came meanwhile, before any timer."""
        self.frozen = False
        inbox, self.frozen_inbox = self.frozen_inbox, []
        for call in inbox:
            self.deliver(call)
        if self.applier is not None:
            self.applier.resume()

    def turn(self) -> None:
        """Somebody has spoken to the node."""
        self.guard(self.loop.turn)

    def guard(self, call: Callable[[], None]) -> None:
        """Does something in this member's consensus, whose errors end its process."""
        crash_at = self.crash_at
        if crash_at is not None:
            failpoint.put(crash_at[0], lambda: self.point(crash_at[0]))
        try:
            call()
        except SystemExit as end:
            self.on_exit(end.code)
        except LogLostError as error:
            if not self.stale:
                raise self.sim.violated(f"{self.id}: {error}") from error
            self.sim.on_stale(self, "found")
        except (CallerError, DiskError, OSError) as error:
            self.fatal(error)
        finally:
            if crash_at is not None:
                failpoint.put(crash_at[0], None)

    def point(self, name: str) -> bool:
        """The process may end here."""
        if self.crash_at is not None and self.crash_at[0] == name:
            _, power, alone = self.crash_at
            power = power and not alone
            self.crash_at = None

            def end() -> None:
                self.sim.world.faults[f"crash at {name}"] += 1
                self.crash(power, alone)
                self.sim.restart_later(self, power)

            raise Crashed(end)
        return False

    def crash(self, power: bool, alone: bool = False) -> None:
        """Ends at once, `alone` without its applier. Writes on their way to the disk may be there
        in part."""
        if not self.up:
            return
        if not alone:
            self.lose(self.applier)
        elif self.applier is not None:
            self.applier.on_consensus_exit()
        random = self.sim.world.random
        if self.disk.writers:
            writer = self.disk.writers[-1]
            if writer.queue and random.random() < 0.6:
                writer.step(sync=random.random() < 0.5)
        self.sim.checks.on_crash(self)
        self.sim.crashes += 1
        self.disk = self.disk.crash(power)
        self.folder.crash(power)
        self.loop.stop()
        self.up = self.frozen = False
        self.crash_at = None
        self.net = None
        self.gateway.hub.close()
        self.sim.world.say(f"member {self.id} {'loses power' if power else 'is killed'}")

    @staticmethod
    def lose(applier: ApplierProcess | None) -> None:
        if applier is not None:
            applier.dead = True

    def lose_applier(self) -> None:
        """The applier ends, alone; the supervisor starts another over the same map."""
        applier = self.applier
        self.lose(applier)
        self.sim.appliers_lost += 1
        if self.up and applier is not None:
            self.server.gone(applier.connection)
        elif self.waiting:
            self.sim.restart_later(self, power_lost=False)

        def back() -> None:
            if self.applier is applier and applier is not None and applier.dead:
                self.start_applier()
                self.gateway.connect_to_applier()

        self.later(self.sim.world.between(10 * MS, 2 * SECOND), back)

    def fatal(self, error: Exception) -> None:
        """Restarts consensus after an injected disk error. Any other error is a bug."""
        if "[Errno 5]" not in str(error):
            raise self.sim.violated(f"{self.id} exits without a disk fault: {error}") from error
        self.sim.world.say(f"member {self.id} ends: {type(error).__name__} {error}")
        self.crash(power=False, alone=True)
        self.sim.restart_later(self, power_lost=False)

    def on_exit(self, status: object) -> None:
        """Consensus has ended the node for good."""
        if status == EXIT_REMOVED:
            self.sim.on_removed(self)
        elif self.older:
            self.sim.on_stale(self, "refused")
        else:
            raise self.sim.violated(f"{self.id} is taken for an older copy")

    def leaderless_us(self) -> int:
        """For how long this member has known no leader."""
        if self.up and self.node.leader:
            self.gateway.leader_since = self.sim.world.now
        return self.sim.world.now - self.gateway.leader_since if self.up else 0

    # --- disk -----------------------------------------------------------------------------------

    def kick_disk(self) -> None:
        """The log's thread: writes and syncs what is queued, after a while."""
        writer = self.disk.writers[-1]
        if self.writing or not writer.queue:
            return
        self.writing = True
        world = self.sim.world
        delay = world.between(100, 600)
        if self.slow_disk or world.chance(0.005):
            delay += world.between(0, 400 * MS if self.slow_disk else 30 * MS)

        def done() -> None:
            self.writing = False
            writer.step()
            self.point("synced")
            self.loop.ready(LOG)

        self.later(delay, done)

    # --- the map --------------------------------------------------------------------------------

    def switch(self, store: MemStore, saved: MemStore) -> None:
        """Durably makes `store` the current map, with the checkpoint `saved`."""
        self.generation += 1
        self.store, self.saved = store, saved
        if self.up:
            self.gateway.open_map()
