"""One simulated member: the real consensus and applier on a simulated disk, network and clock.

docs/internals/simulator.md lists what is real and what is simulated. A kill loses everything in
memory, such as the memtables, and a power cut also loses unsynced writes. Either can happen at the
product's failpoints. Consensus, the applier and each gateway can also exit on their own.
"""

import dataclasses
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING
from unittest import mock

from kvnode._core.shared.counters import (
    APPLIED,
    DB_DISK_PRESSURE,
    WAL_DISK_PRESSURE,
    SharedCounters,
)
from kvnode._core.state.machine import Machine
from kvnode._core.storage.layered_store import LayeredStore
from kvnode.base import failpoint
from kvnode.base.errors import CallerError, DiskError
from kvnode.base.integer_types import MemberID
from kvnode.base.system.system_calls import memfd_create
from kvnode.base.system.thread_activity import Activity
from kvnode.base.trees import TREE_LEASES
from kvnode.config.node_config import Config
from kvnode.net.frames import ProcessHello
from kvnode.net.peers.peer_frames import START_BYTES, incarnation_after
from kvnode.raft.errors import LogLostError
from kvnode.raft.node import RaftNode
from kvnode.server.consensus import startup
from kvnode.server.consensus.consensus import Consensus, create_consensus
from kvnode.server.consensus.leases import expiry
from kvnode.server.heartbeats import Heartbeats
from kvnode.server.process import EXIT_REMOVED, InitialMember, NodeLayout, ProcessContext
from kvnode.storage.quarantine import QuarantineFile
from kvnode.storage.wal.disk import NoSpaceError
from kvnode.storage.wal.log import Log
from tests.ext.memory_store import MemStore
from tests.sim.applier import ApplierProcess
from tests.sim.consensus import CheckedNode, ConsensusIO
from tests.sim.databases import Database
from tests.sim.effects import Effect
from tests.sim.folder import Folder
from tests.sim.gateway import Gateway
from tests.sim.links import CLUSTER_ID, Net, Server
from tests.sim.loop import Loop
from tests.sim.readers import SlowReader, View
from tests.sim.world import MS, SECOND, Crashed
from tests.support.in_memory.memory_disk import MemDisk

if TYPE_CHECKING:
    from tests.sim.simulation import Simulation

SEGMENT_BYTES = 16 << 10
CHUNK_BYTES = 8 << 10
LINK_QUEUED_BYTES = 6000
LOG_KEPT_BYTES = 6000
LOG = -1  # the WAL's descriptor


class Member:
    """A member, which may be running or down.

    `disk`, `database`, `folder`, `history`, `known_starts` and `quarantine_file` survive a
    crash. `counters`, `layout`, `resources` and `gateways` belong to one run of the node.
    """

    consensus: Consensus
    loop: Loop
    server: Server
    observer: View
    counters: SharedCounters
    heartbeats: Heartbeats
    layout: NodeLayout

    def __init__(
        self, sim: Simulation, member: MemberID, initial_members: tuple[MemberID, ...]
    ) -> None:
        self.sim = sim
        self.id = member
        self.initial_members = initial_members
        self.disk = MemDisk(sim.world.random.randrange(1 << 30), lazy=True)
        self.database = Database(self, MemStore())
        self.folder = Folder(self)
        self.generation = 1
        self.resources = ExitStack()
        self.waiting = False  # consensus has started and waits for the applier's HELLO
        self.up = self.gone = self.stale = self.older = False
        self.is_stopping = False  # its supervisor has got SIGTERM, and starts no more processes
        self.starts = 0
        self.history = b""  # the numbers of the data directory's starts
        self.known_starts: dict[int, int] = {}
        self.corrupted = False
        self.quarantine_file: QuarantineFile | None = None
        self.applier: ApplierProcess | None = None  # can outlive consensus
        self.gateway_count = sim.draw_gateway_count()
        self.gateways: dict[int, Gateway] = {}  # by number, without those that have exited
        self.leader_seen_at = 0
        self.history_lost_at = 0
        """When the applier was last allowed to drop records that a watch still needed."""
        self.half_full_at = 0
        self.has_cold_cache = False
        """Its gateways wait for the disk, so the next read of many keys pauses halfway."""
        self.net: Net | None = None
        self.slow_disk = self.slow_applier = self.frozen = self.writing = False
        self.sync_us = 0  # is added to each write of the WAL
        self.disk_full = self.log_disk_full = False
        self.frozen_inbox: list[Callable[[], None]] = []
        self.crash_at: tuple[str, bool, bool] | None = None
        self.rate = sim.draw_rate()
        self.clock_us = self.clock_read_at = 0

    # --- properties -----------------------------------------------------------------------------

    @property
    def node(self) -> RaftNode:
        return self.consensus.node

    @property
    def incarnation(self) -> int:
        return incarnation_after(self.history)

    @property
    def wal(self) -> Log:
        return self.consensus.wal

    @property
    def machine(self) -> Machine:
        assert self.applier is not None
        return self.applier.machine

    @property
    def gateway(self) -> Gateway:
        """The first gateway, for the tests that need only one."""
        return self.gateways[0]

    def applier_server(self) -> Server | None:
        return None if self.applier is None or self.applier.dead else self.applier.server

    @property
    def link(self) -> ApplierProcess | None:
        """The applier if it is connected to consensus, otherwise None."""
        applier = self.applier
        known = self.up and applier and self.consensus.applier.peer is applier.connection
        return applier if known else None

    @property
    def in_quarantine(self) -> bool:
        return self.quarantine_file is not None

    @property
    def corrupt(self) -> bool:
        return self.corrupted or self.in_quarantine

    @property
    def lacks_space(self) -> bool:
        """Whether a disk is full, or the node has not noticed yet that it has room again."""
        pressure = self.counters.get(DB_DISK_PRESSURE) or self.counters.get(WAL_DISK_PRESSURE)
        return self.disk_full or self.log_disk_full or self.disk.is_full or bool(pressure)

    @property
    def is_half_full(self) -> bool:
        """Whether the database takes over half of the quota."""
        return 2 * self.machine.used_bytes() > self.sim.quota_bytes

    def serving_gateways(self) -> list[Gateway]:
        return [gateway for gateway in self.gateways.values() if gateway.is_serving]

    def has_lease(self, lease: int) -> bool:
        with self.observer.begin_read() as txn:
            return txn.get(TREE_LEASES, lease.to_bytes(8, "big")) is not None

    # --- lifecycle ------------------------------------------------------------------------------

    def start(self, power_lost: bool = True) -> None:
        """Starts the member. Without a surviving applier, it reverts to the last flush."""
        self.starts += 1
        if power_lost:
            self.lose(self.applier)
        self.waiting = True
        self.loop = Loop(self)
        self.server = Server(self.loop)
        if self.applier is None or self.applier.dead:
            self.add_start()
            self.create_shared_memory()
            self.start_applier()

    def add_start(self) -> None:
        """Gives the directory a start whose number is unique, even across copies of the disk."""
        self.history += self.starts.to_bytes(START_BYTES, "big")

    def start_applier(self) -> None:
        """Starts a process, which becomes `applier` unless it crashes while it opens LMDB."""
        process = ApplierProcess(self)
        process.guard(process.start)

    def on_first_hello(self) -> None:
        """The applier has connected, so consensus can open its WAL."""
        self.waiting = False
        self.up = True
        self.disk.lazy = True
        self.writing = False
        self.net = None
        self.frozen_inbox.clear()
        hello = ProcessHello.decode(self.server.inbox[0].payload)
        self.guard(lambda: self.begin(hello))
        if self.up:
            self.leader_seen_at = self.sim.world.now
            for gateway in self.gateways.values():
                gateway.consensus.on_server_start()
            for number in range(self.gateway_count):
                self.start_gateway(number)
            SlowReader(self).pause()

    def on_applier_start(self) -> None:
        if not self.in_quarantine:
            self.observer.open()
        for gateway in self.gateways.values():
            gateway.applier.on_server_start()

    def start_gateway(self, number: int) -> None:
        """Starts a gateway, unless it is running."""
        if number not in self.gateways and not self.is_stopping:
            self.gateways[number] = gateway = Gateway(self, self.start_parameters(number))
            gateway.guard(gateway.run)

    def lose_gateway(self, gateway: Gateway) -> None:
        """Kills only this gateway, and later starts its successor."""
        world = self.sim.world
        if self.up and gateway.consensus.connection in self.consensus.gateways:
            world.count(Effect.GATEWAY_EXIT)
        self.gateways.pop(gateway.number).exit()
        # The supervisor waits before it restarts a gateway that keeps crashing.
        pause_us = world.between(MS, 3 * SECOND if world.chance(0.3) else 50 * MS)
        self.later(pause_us, partial(self.start_gateway, gateway.number))

    def lose_gateways(self) -> None:
        while self.gateways:
            self.gateways.popitem()[1].exit()

    def accept(self, number: int, read: Callable[[Gateway, int], None]) -> None:
        """Lets a gateway `read` a client's message. If gateway `number` is down, the client
        reconnects to another. A gateway accepts no connection before its session is open.

        `read` also gets the highest revision that this member has sent so far (`member_order`).
        """
        if serving := self.serving_gateways():
            gateway = self.gateways.get(number % self.gateway_count)
            if gateway not in serving:
                gateway = serving[number % len(serving)]
            gateway.loop.on_input(partial(read, gateway, self.sim.member_order.sent[self.id]))

    def begin(self, hello: object) -> None:
        """Starts consensus from the contents of the disk."""
        start = self.start_parameters()
        with (
            mock.patch.object(startup, "RaftNode", CheckedNode),
            mock.patch.object(expiry, "CHECKPOINT_SECONDS", self.sim.checkpoint_seconds),
        ):
            self.consensus = consensus = create_consensus(
                start,
                self.loop,
                self.server,
                hello,
                ConsensusIO(self),  # type: ignore[arg-type]
            )
        node = consensus.node
        assert isinstance(node, CheckedNode)
        node.config = dataclasses.replace(node.config, **self.sim.options)  # type: ignore[arg-type]
        consensus.entries.small_bytes = self.sim.small_bytes
        consensus.applier.queued_bytes_max = LINK_QUEUED_BYTES
        consensus.outgoing_snapshots.chunk_bytes = CHUNK_BYTES
        kept = consensus.retention
        kept.tail_bytes = self.sim.world.random.choice([0, LOG_KEPT_BYTES])
        kept.lagging_bytes = kept.kept_bytes = 2 * LOG_KEPT_BYTES
        kept.step_bytes = LOG_KEPT_BYTES // 8
        self.loop.at_end(self.kick_disk)
        self.sim.checks.on_start(self)

    def create_shared_memory(self) -> None:
        """Replaces the counters and the registry of memtables, as a new supervisor would."""
        self.lose_gateways()
        self.close()
        counters_fd = memfd_create("counters")
        self.resources.callback(os.close, counters_fd)
        self.layout = NodeLayout("", "", counters_fd)
        self.resources.callback(self.layout.memtables.close)
        self.counters = SharedCounters(self.layout.counters, create=True)
        self.heartbeats = Heartbeats(self.counters, self.gateway_count, clock_us=self.own_clock)
        for monitors in (self.heartbeats.running, self.heartbeats.starting):
            monitors["applier"].read = lambda _: Activity()  # a simulated turn takes no time
        self.observer = View(self, number=0)

    def close(self) -> None:
        """Frees the descriptors and memtables of this run of the node."""
        self.resources.close()

    def start_parameters(self, number: int = 0) -> ProcessContext:
        """Returns the start parameters that the supervisor would give a process."""
        joined = self.id not in self.initial_members
        known = self.initial_members or tuple(self.sim.members)
        config = Config(
            name=f"m{self.id}",
            heartbeat_interval=self.sim.heartbeat_ms,
            election_timeout=self.sim.election_ms,
            pre_vote=self.sim.pre_vote,
            gateways=self.gateway_count,
            wal_segment_bytes=SEGMENT_BYTES,
            compaction_batch_limit=5,
            quota_backend_bytes=self.sim.quota_bytes,
            auto_promote=self.sim.auto_promote,
            strict_reconfig_check=self.sim.strict_reconfig_check,
            flush_interval=self.sim.policy.seconds,
            scrub_period=1.0,
            initial_election_tick_advance=self.sim.world.chance(0.5),
        )
        return ProcessContext(
            config,
            self.layout,
            self.id,
            CLUSTER_ID,
            tuple(InitialMember(m, f"m{m}", (f"http://m{m}:2380",)) for m in known),
            joined,
            self.incarnation,
            number,
            -1,
            {},
            {},
            {},
            {},
            ["kvnode"],
            heartbeats=self.heartbeats,
            starts=self.history,
        )

    def own_clock(self) -> int:
        """Returns microseconds on this member's monotonic clock, which runs at its own rate."""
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

    def later(self, delay: int, call: Callable[[], None]) -> None:
        """Delivers `call` after a delay, unless consensus has exited in the meantime."""
        start_count = self.starts

        def now() -> None:
            if self.up and self.starts == start_count:
                self.deliver(call)

        self.sim.world.after(delay, now)

    def deliver(self, call: Callable[[], None]) -> None:
        """Runs `call` in this process, or as soon as the process is no longer stopped."""
        if not self.up:
            return
        if self.frozen:
            self.frozen_inbox.append(call)
        else:
            self.guard(call)

    def thaw(self) -> None:
        """Resumes the member, as SIGCONT would. Queued input is delivered before any timer."""
        self.frozen = False
        inbox, self.frozen_inbox = self.frozen_inbox, []
        for call in inbox:
            self.deliver(call)
        if self.applier is not None:
            self.applier.resume()
        for gateway in self.gateways.values():
            gateway.loop.wake()

    def turn(self) -> None:
        """Runs a turn of consensus. Use it after calling the Raft node directly."""
        self.guard(self.loop.turn)

    def guard(self, call: Callable[[], None]) -> None:
        """Runs `call` with the failpoint armed, and handles errors that make consensus exit."""
        crash_at = self.crash_at
        if crash_at is not None:
            failpoint.put(crash_at[0], lambda: self.point(crash_at[0]))
        try:
            call()
            if self.loop.is_stopped:
                self.crash(power=False, alone=True)
        except SystemExit as end:
            self.on_exit(end.code)
        except LogLostError as error:
            if not self.stale:
                raise self.sim.violated(f"{self.id}: {error}") from error
            self.sim.on_stale(self, "detected")
        except (CallerError, DiskError, OSError) as error:
            self.fatal(error)
        finally:
            if crash_at is not None:
                failpoint.put(crash_at[0], None)

    def point(self, name: str) -> bool:
        """Crashes the member if the named failpoint is armed."""
        if self.crash_at is not None and self.crash_at[0] == name:
            _, power, alone = self.crash_at
            power = power and not alone
            self.crash_at = None

            def end() -> None:
                self.sim.world.faults[f"crash at {name}"] += 1
                self.sim.world.count(Effect.FAILPOINT)
                self.crash(power, alone)
                self.sim.restart_later(self, power)

            raise Crashed(end)
        return False

    def crash(self, power: bool, alone: bool = False) -> None:
        """Kills the member. Writes in progress may reach the disk in part.

        With `alone`, the applier and the gateways keep running.
        """
        if not self.up:
            return
        if not alone:
            self.lose(self.applier)
            self.lose_gateways()
        elif self.applier is not None:
            self.applier.on_consensus_exit()
        for gateway in self.gateways.values():
            gateway.consensus.on_server_exit()
        random = self.sim.world.random
        if self.disk.writers:
            writer = self.disk.writers[-1]
            if writer.queue and random.random() < 0.6:
                writer.step(sync=random.random() < 0.5)
        self.sim.checks.on_crash(self)
        written, self.disk = self.disk, self.disk.crash(power)
        if power and self.disk.contents() != written.contents():
            self.sim.world.count(Effect.POWER_LOSS)
        self.folder.crash(power)
        self.loop.stop()
        self.up = self.frozen = False
        self.crash_at = None
        self.net = None
        self.sim.world.log_step(f"member {self.id} {'loses power' if power else 'exits'}")

    @staticmethod
    def lose(applier: ApplierProcess | None) -> None:
        if applier is not None:
            applier.dead = True

    def lose_applier(self) -> None:
        """Kills only the applier, and later starts a new one on the same database."""
        applier = self.applier
        self.lose(applier)
        appended = self.consensus.leases.appended if self.up else ()
        if any(work.expires and index > self.counters.get(APPLIED) for index, work in appended):
            self.sim.world.count(Effect.EXPIRY_AT_APPLIER_EXIT)
        for gateway in self.gateways.values():
            gateway.applier.on_server_exit()
        if self.up and applier is not None:
            self.server.gone(applier.connection)
        elif self.waiting:
            self.sim.restart_later(self, power_lost=False)

        def back() -> None:
            if self.applier is applier and applier is not None and not self.is_stopping:
                self.start_applier()

        self.later(self.sim.world.between(10 * MS, 2 * SECOND), back)

    def fatal(self, error: Exception) -> None:
        """Restarts consensus after an injected disk error. Any other error is a bug."""
        if "[Errno 5]" in str(error):
            self.sim.world.count(Effect.DISK_ERROR)
        elif not (isinstance(error, NoSpaceError) and self.disk.is_full):
            raise self.sim.violated(f"{self.id} exits without a disk fault: {error}") from error
        self.sim.world.log_step(f"member {self.id} exits: {type(error).__name__} {error}")
        self.crash(power=False, alone=True)
        self.sim.restart_later(self, power_lost=False)

    def on_exit(self, status: object) -> None:
        """Handles a permanent exit: the member was removed, or refused as a stale copy."""
        if status == EXIT_REMOVED:
            self.sim.on_removed(self)
        elif self.older:
            self.sim.world.count(Effect.OLD_COPY_REFUSED)
            self.sim.on_stale(self, "refused")
        else:
            raise self.sim.violated(f"{self.id} is mistaken for an older copy")

    def leaderless_us(self) -> int:
        """Returns how long this member has been without a known leader."""
        if self.up and self.node.leader:
            self.leader_seen_at = self.sim.world.now
        return self.sim.world.now - self.leader_seen_at if self.up else 0

    # --- disk -----------------------------------------------------------------------------------

    def kick_disk(self) -> None:
        """Simulates the WAL's writer thread, which writes and syncs its queue after a delay."""
        writer = self.disk.writers[-1]
        if self.writing or not writer.queue:
            return
        self.writing = True
        world, began_us = self.sim.world, self.own_clock()
        writer.stalled_us = (  # type: ignore[method-assign]
            lambda: self.own_clock() - began_us if self.writing else 0
        )
        delay = self.sync_us + world.between(100, 600)
        if self.slow_disk or world.chance(0.005):
            delay += world.between(0, 400 * MS if self.slow_disk else 30 * MS)

        def done() -> None:
            self.writing = False
            writer.step()
            if delay > 100 * MS:
                world.count(Effect.SLOW_FSYNC)
            self.point("synced")
            self.loop.ready(LOG)

        self.later(delay, done)

    # --- the database -----------------------------------------------------------------------------

    def open_for_read(self) -> LayeredStore:
        """Replaces `storage/store.open_for_read`."""
        store = LayeredStore(self.database.store, self.layout.memtables, self.generation)
        self.resources.callback(store.close)
        return store
