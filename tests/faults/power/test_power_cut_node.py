"""After a power cut, a node has every acknowledged write and nothing unexpected.

In each round, a node on a loop-mounted ext4 (cut_disk) serves writers and long reads. The harness
forces early writeback of random database pages, especially the meta pages. At a random moment the
disk keeps only random sectors of the unsynced data, every process is killed, and the disk is
remounted. `KINDS` lists the situations in which the power is cut.

The node is then restarted and compared with its earlier responses (cut_load). Some rounds also run
`kvnode verify`, and replay the log up to an index whose state hash was read before the cut.
"""

import contextlib
import ctypes
import json
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count, cycle
from pathlib import Path

import pytest

from kvnode._core.state.machine import Machine
from kvnode.backup.registration import foreign_backups
from kvnode.base.codes import Kind
from kvnode.base.errors import KvnodeError
from kvnode.base.failpoint import FOLDER_VARIABLE, VARIABLE
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.raft.codec import entry_parts
from kvnode.storage.flusher import FlushPolicy
from kvnode.storage.layout import current_generation, folder_of
from kvnode.storage.store import open_for_write
from tests.faults.flush_points import FLUSH_POINTS, SMALL_TABLES
from tests.faults.power.cut_disk import CutDisk, available, without_sync
from tests.faults.power.cut_load import Checker, Reader, Writer, Wrong, preload
from tests.support.clients.outcomes import start
from tests.support.files.live_database import SHARED, applied
from tests.support.files.wal_entries import wal_entries
from tests.support.servers.node import Node
from tests.support.servers.process import descendants
from tests.support.waiting import wait_until

WRITERS = 3
WAIT_SECONDS_MAX = 240.0  # long enough for a busy machine
SOON = {"KVNODE_FLUSH_INTERVAL": "60ms", "KVNODE_MEMTABLE_BYTES": "8MiB"}
NEVER = {"KVNODE_FLUSH_INTERVAL": "3600s", "KVNODE_MEMTABLE_BYTES": "1GiB"}
KINDS = ("plain", "replayed", "clean", "before", "crashed", "stopped", "opening", "defrag")
"""What happens between the last start and the power cut:

plain     many flushes
replayed  the log was applied again, and nothing was flushed since
clean     a clean stop and a start, no flush
before    the applier was killed before its first flush, none since
crashed   it was killed at a failpoint, and another one has continued
stopped   the whole node died at a failpoint
opening   the applier was killed before it had opened the database
defrag    a new generation is being built, or has just been switched to
"""
KINDS_AT_POINTS = ("crashed", "stopped")
MISSING_SYNCS = {  # the arguments of `without_sync`
    "no sync of the database": ("/data.mdb", False),
    "no sync of the log": ("/wal/", False),
    "the log stays in the device's cache": ("/wal/", True),
}
EARLY_CUT = {"KVNODE_TEST_EARLY_CUT": "1"}


class Provoker(threading.Thread):
    """Forces early writeback of random pages of the current database."""

    def __init__(self, state: Path, seed: int) -> None:
        super().__init__(name="provoker", daemon=True)
        self.state = state
        self.rng = random.Random(seed)
        self.ending = threading.Event()

    def run(self) -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        rng = self.rng
        while not self.ending.is_set():
            try:
                path = folder_of(self.state, current_generation(self.state) or 0) / "data.mdb"
                fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            except OSError:
                return
            try:
                for _ in range(50):
                    pages = max(os.fstat(fd).st_size // 4096, 2)
                    page = rng.randrange(2) if rng.random() < 0.3 else rng.randrange(pages)
                    size = 4096 * rng.choice((1, 1, 8, 64, 512))
                    libc.sync_file_range(fd, ctypes.c_int64(page * 4096), ctypes.c_int64(size), 7)
                    if self.ending.wait(0.001):
                        return
            except OSError:
                return
            finally:
                os.close(fd)


class Bench:
    """A disk, a node on it and its writers."""

    def __init__(self, disk: CutDisk, folder: Path, keys: int, seed: int) -> None:
        self.disk = disk
        self.folder = folder
        self.rng = random.Random(seed)
        self.data = disk.path / "data"
        self.state = self.data / "member" / "state"
        self.node = Node(self.data, "--wal-segment-bytes", "8MiB", env=SHARED)
        self.points = cycle(self.rng.sample(FLUSH_POINTS, len(FLUSH_POINTS)))
        self.keys = keys
        self.writers = [Writer(n, WRITERS, keys, seed, self.node.endpoint) for n in range(WRITERS)]
        self.checker = Checker(self.node.endpoint, self.writers, seed)
        self.background: list[Reader | Provoker] = []
        self.cuts: Counter[str] = Counter()
        self.hashes = self.served = 0
        self.resend = False

    # --- the node -------------------------------------------------------------------------------

    def start(self, settings: Mapping[str, str] = SOON) -> None:
        self.node.env |= {**SOON, VARIABLE: "", **settings}
        try:
            self.node.start()
        except RuntimeError as error:
            raise Wrong(f"unopenable: {error}") from None

    def die_at(self, point: str, whole: bool) -> None:
        """Restarts the node under load, until one process or the `whole` node dies at `point`."""
        self.unload(answered=True)
        self.node.stop()
        fired = self.folder / f"fired-{self.cuts.total()}"
        fired.mkdir()
        name = f"{point}:{self.rng.randint(1, 6)}"
        self.node.env |= {
            **SOON,
            **(SMALL_TABLES if "bypass" in point else {}),
            FOLDER_VARIABLE: str(fired),
            VARIABLE: f"{name},supervisor:death:1" if whole else name,
        }
        self.node.begin()  # it may die before it is ready
        self.load()
        wait_until((fired / name).exists, name, WAIT_SECONDS_MAX)

    def start_and_kill_applier(self) -> None:
        """Starts the node and kills its first applier before it can open the database."""
        killed = threading.Event()

        def watch() -> None:
            until = time.monotonic() + WAIT_SECONDS_MAX
            while time.monotonic() < until and not killed.is_set():
                process = self.node._process
                for pid in descendants(process.pid) if process is not None else []:
                    with contextlib.suppress(OSError):
                        if b"kvnode: applier" in Path(f"/proc/{pid}/cmdline").read_bytes():
                            os.kill(pid, 9)
                            killed.set()
                time.sleep(0.001)

        watcher = threading.Thread(target=watch, daemon=True)
        watcher.start()
        self.start(NEVER)
        watcher.join()
        assert killed.is_set(), "the applier was not seen"

    def check(self, full: bool) -> None:
        """Checks that all acknowledged writes are present, then resolves the open ones."""
        there = self.checker.check(full)
        for writer in self.writers:
            if self.resend:
                writer.settle(there)
            else:
                writer.resolve(there)

    def load(self) -> None:
        """Starts the writers, a long reader and early writeback."""
        seed = self.rng.randrange(1 << 30)
        self.background = [Reader(self.node.endpoint, self.keys), Provoker(self.state, seed)]
        for writer in self.writers:
            writer.begin()
        for thread in self.background:
            thread.start()

    def unload(self, answered: bool = False) -> None:
        """Stops all threads. With `answered`, also waits for the outstanding responses."""
        for thread in self.background:
            thread.ending.set()
        for writer in self.writers:
            writer.finish() if answered else writer.halt()
        for thread in self.background:
            thread.join()
            self.served += getattr(thread, "served", 0)
        self.background = []

    def wait_answers(self, more: int) -> None:
        goal = self.acknowledged + more

        def is_reached() -> bool:
            for writer in self.writers:
                if writer.error is not None:
                    raise writer.error
            return self.acknowledged >= goal

        wait_until(is_reached, f"{more} responses", WAIT_SECONDS_MAX, pause=0.002)

    @property
    def acknowledged(self) -> int:
        return sum(writer.model.acknowledged for writer in self.writers)

    # --- one cut --------------------------------------------------------------------------------

    def round(self, kind: str, full: bool, thorough: bool) -> None:
        """Starts and checks the node, sets up the situation `kind` under load, and cuts power."""
        rng = self.rng
        if kind == "opening":
            self.start_and_kill_applier()
        else:
            self.start(NEVER if kind in ("replayed", "before") else SOON)
        self.check(full)
        self.load()
        self.wait_answers(rng.choice((1, 20, 100)))
        if kind == "clean":
            self.unload(answered=True)
            self.node.stop()
            self.start(NEVER)
            self.load()
            self.wait_answers(rng.choice((1, 20)))
        elif kind == "before":
            self.node.kill_process("applier")
            self.wait_answers(rng.choice((1, 20, 60)))
        elif kind in KINDS_AT_POINTS:
            self.die_at(next(self.points), whole=kind == "stopped")
            if kind == "stopped":
                self.node.wait_end()
            else:
                self.wait_answers(rng.choice((1, 20, 60)))
        elif kind == "defrag":
            client = Client(self.node.endpoint, timeout=30, session=False)
            defrag, until = start(client, Kind.DEFRAG), time.monotonic() + 0.5
            while not defrag.done() and time.monotonic() < until:
                time.sleep(0.002)
            self.wait_answers(rng.choice((1, 60, 200)))
            client.close()
        time.sleep(rng.random() * 0.2)
        sample = applied(self.node) if thorough else None
        self.cut(kind)
        if sample is not None:
            self.replay(*sample)
            try:
                self.node.fsck()
            except AssertionError as error:
                raise Wrong(str(error)) from None

    def cut(self, kind: str) -> None:
        self.disk.tear(self.rng)
        self.cuts[kind] += 1
        self.node.kill()
        self.unload()
        self.resend = self.rng.random() < 0.5
        if not self.resend:
            for writer in self.writers:
                writer.drop()
        self.disk.unmount()
        self.disk.mount()

    def replay(self, index: int, digest: int) -> None:
        """Opens the database as at startup, replays the log to `index` and compares hashes."""
        database = open_for_write(self.state, policy=FlushPolicy(memory_bytes=4 << 30))
        try:
            identity = json.loads((self.data / "member" / "identity.json").read_text())
            ids = int(identity["member"], 16), int(identity["cluster"], 16)
            machine = Machine(database.store, *ids)
            at = machine.applied_index
            if at > index:
                return
            for entries in wal_entries(self.data / "member" / "wal", at + 1, index):
                machine.apply(b"".join(entry_parts(entries)), False)
            if machine.state_hash != digest:
                raise Wrong(f"the state hash differs at index {index}")
            self.hashes += 1
        except IndexError as error:
            raise Wrong(f"lost: applied {index} before the cut: {error}") from None
        finally:
            database.close()

    # --- the whole run --------------------------------------------------------------------------

    def preload(self) -> None:
        self.disk.mount()
        self.start({"KVNODE_MEMTABLE_BYTES": "144MiB", "KVNODE_FLUSH_INTERVAL": "30s"})
        preload(self.node.endpoint, self.writers, self.keys)
        self.node.stop()

    def run(
        self, count: int, full_every: int, thorough_every: int, kinds: Sequence[str] = KINDS
    ) -> str:
        """Cuts the power `count` times. Returns a one-line summary or raises Wrong."""
        for number in range(count):
            kind = kinds[number % len(kinds)]
            try:
                self.round(kind, number % full_every == 0, (number + 1) % thorough_every == 0)
            except (Wrong, KvnodeError) as wrong:  # a corrupt node may start, and then fail
                raise Wrong(f"cut {number} ({kind}): {wrong}") from wrong
        self.start()
        self.check(True)
        self.resend = True
        self.node.stop()
        self.node.fsck()
        models = [writer.model for writer in self.writers]
        return (
            f"{sum(self.cuts.values())} power cuts over {self.keys} keys "
            f"({', '.join(f'{n} {kind}' for kind, n in self.cuts.items())}): acknowledged "
            f"{self.acknowledged}, lost 0, wrong 0, half 0, unopenable 0; unanswered "
            f"{sum(m.unknown for m in models)}, answered from the window "
            f"{sum(m.repeated for m in models)}, refused {sum(m.refused for m in models)}, state "
            f"hashes compared {self.hashes}, long reads {self.served}, torn writes {self.disk.torn}"
        )

    def close(self) -> None:
        self.node.kill()
        with contextlib.suppress(Exception):
            self.unload()
        for writer in self.writers:
            writer.drop()


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[CutDisk]:
    if reason := available(tmp_path):
        print(f"skipped: {reason}")
        pytest.skip(reason)
    made = CutDisk(tmp_path / "cut", 6144)
    yield made
    made.close()


def cuts(
    disk: CutDisk,
    folder: Path,
    count: int,
    keys: int,
    seed: int,
    full_every: int,
    thorough: int,
    kinds: Sequence[str] = KINDS,
) -> str:
    bench = Bench(disk, folder, keys, seed)
    try:
        bench.preload()
        return bench.run(count, full_every, thorough, kinds)
    finally:
        bench.close()


def test_three_cuts(disk: CutDisk, tmp_path: Path) -> None:
    print("\n" + cuts(disk, tmp_path, 3, 5_000, seed=1, full_every=1, thorough=3))


@pytest.mark.slow(seconds=300)
@pytest.mark.parametrize("seed", range(100, 113))
def test_two_hundred_cuts(disk: CutDisk, tmp_path: Path, seed: int) -> None:
    print("\n" + cuts(disk, tmp_path, 16, 1_000_000, seed=seed, full_every=16, thorough=7))


@pytest.mark.slow(seconds=120)
@pytest.mark.parametrize("kind", KINDS_AT_POINTS)
def test_a_cut_after_each_failpoint(disk: CutDisk, tmp_path: Path, kind: str) -> None:
    print("\n" + cuts(disk, tmp_path, len(FLUSH_POINTS), 5_000, 9, 1, 1, [kind]))


@pytest.mark.slow
@pytest.mark.parametrize("bug", [*MISSING_SYNCS, "early cut"])
def test_the_harness_catches_a_broken_node(disk: CutDisk, tmp_path: Path, bug: str) -> None:
    """An fsync is missing, or the WAL is truncated as soon as its entries are applied."""
    bench = Bench(disk, tmp_path, 5_000, seed=7)
    try:
        bench.preload()
        no_sync = bug in MISSING_SYNCS
        bench.node.env |= without_sync(tmp_path, *MISSING_SYNCS[bug]) if no_sync else EARLY_CUT
        with pytest.raises(Wrong) as caught:
            # No round is thorough, because a torn database could crash this process.
            bench.run(25, 1, 26, ["plain"] if "database" in bug else ["before"])
    finally:
        bench.close()
    print(f"\n{bug}: {caught.value}")


# --- upgrades -------------------------------------------------------------------------------------


@dataclass
class Operator:
    """Finishes the upgrade, and then uses the new format until the node is gone."""

    endpoint: str
    is_finished: bool = False
    acknowledged: int = 0

    def work(self) -> None:
        with (
            contextlib.suppress(KvnodeError),
            Client(self.endpoint, timeout=5, session=False) as client,
        ):
            client.call(Kind.UPGRADE_FINISH, b"")
            self.is_finished = True
            for number in count(self.acknowledged + 1):
                text = b"%06d" % number
                client.publish({b"typed": text}, metadata={b"typed": text})
                client.put(b"typed", text, lease=client.grant(3600))
                client.call(Kind.RECORD_BACKUP, protos.RecordBackupRequest.encode(name=text))
                self.acknowledged = number

    def check(self) -> None:
        with Client(self.endpoint, timeout=60) as client:
            assert client.supports_metadata() or not self.is_finished
            kv = client.get(b"typed", metadata=True)
            assert kv is None or kv.metadata == kv.value
            if self.acknowledged:
                assert int(kv.value) >= self.acknowledged
                assert not foreign_backups(client, [f"{self.acknowledged:06}"])


@pytest.mark.slow(seconds=60)
@pytest.mark.parametrize("seed", range(3))
def test_an_upgrade_survives_power_cuts(disk: CutDisk, tmp_path: Path, seed: int) -> None:
    with (
        contextlib.closing(Bench(disk, tmp_path, keys=5000, seed=seed)) as bench,
        ThreadPoolExecutor() as pool,
    ):
        bench.node.env["KVNODE_TEST_FORMAT"] = "3"
        bench.preload()
        del bench.node.env["KVNODE_TEST_FORMAT"]
        operator = Operator(bench.node.endpoint)
        for more in (0, 0, 3, 40):
            bench.start()
            bench.check(full=False)
            operator.check()
            bench.load()
            goal = operator.acknowledged + more
            working = pool.submit(operator.work)
            bench.wait_answers(bench.rng.choice((1, 5, 20)))
            wait_until(lambda goal=goal: operator.acknowledged >= goal, pause=0.002)
            bench.cut("plain")
            working.result()
            bench.node.fsck()
        bench.start()
        bench.check(full=False)
        operator.check()
