"""The memtables of a running node, while its processes die or stall, and under a huge entry."""

import os
import random
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvnode.base.limits import MIB
from kvnode.client.client import Client
from kvnode.storage.store import flushed_index
from tests.faults.history import Writers
from tests.faults.processes.kills import wait_restarted
from tests.support.files.live_database import SHARED, applied, wait_flushed
from tests.support.servers.node import Node
from tests.support.servers.node_storage import first_in_log, metric
from tests.support.servers.process import memory
from tests.support.waiting import wait_until

TABLES_BYTES = MIB
WAIT_SECONDS_MAX = 120.0


@contextmanager
def small_node(folder: Path, *flags: str) -> Iterator[Node]:
    node = Node(folder / "data", f"--memtable-bytes={TABLES_BYTES}", *flags, env=SHARED)
    with node:
        yield node
    node.fsck()


@contextmanager
def repeating(step: Callable[[], object]) -> Iterator[None]:
    """Calls `step` in a thread, again and again during the block, and at least once."""
    ending = threading.Event()

    def run() -> None:
        step()
        while not ending.is_set():
            step()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        try:
            yield
        finally:
            ending.set()
        running.result()


def mapped_tables(pid: int) -> dict[str, int]:
    """Returns the resident bytes of each table that a process has mapped, by inode."""
    text = Path(f"/proc/{pid}/smaps").read_text()
    found = re.findall(r" (\d+) +/memfd:kvnode-memtable.*?\nRss: +(\d+)", text, re.S)
    return {inode: int(size) << 10 for inode, size in found}


def node_tables(node: Node) -> set[str]:
    return {inode for pid in node.pids() for inode in mapped_tables(pid)}


@pytest.mark.parametrize("kills", [3, pytest.param(40, marks=pytest.mark.slow)])
def test_reads_never_go_back_when_the_applier_dies(tmp_path: Path, kills: int) -> None:
    """Serializable reads don't wait for the applier, so they would show a lost table."""
    rng = random.Random(kills)
    newest, acknowledged = [0], [0]
    with (
        small_node(tmp_path) as node,
        Client(node.endpoint, timeout=60) as writer,
        Client(node.endpoint, timeout=60, session=False) as reader,
    ):

        def write() -> None:
            acknowledged[0] = writer.put(b"k", bytes(rng.choice((10, 30_000)))).header.revision

        def read() -> None:
            least = max(newest[0], acknowledged[0])
            found = reader.range(b"k", serializable=True, keys_only=True)
            newest[0] = found.header.revision
            assert found.kvs[0].mod_revision == newest[0] >= least

        write()
        with repeating(write), repeating(read):
            for _ in range(kills):
                goal = acknowledged[0] + rng.choice((1, 5, 40))
                wait_until(lambda: acknowledged[0] >= goal, "more puts", 60)  # noqa: B023
                wait_restarted(node, "applier", node.kill_process("applier"))


def test_a_stopped_gateway_delays_neither_writes_nor_flushes(tmp_path: Path) -> None:
    with small_node(tmp_path, "--gateways=2") as node, Client(node.endpoint, timeout=60) as client:
        client.put(b"k", b"first")
        pids = node.process_ids()
        stopped = pids["gateway-1"]  # the client leaves it, if it was connected there
        wait_until(lambda: mapped_tables(stopped), "its tables")
        os.kill(stopped, signal.SIGSTOP)
        try:
            held = mapped_tables(stopped).keys()
            for number in range(200):
                client.put(b"k", b"%08d" % number * 10_000)
            index, _ = applied(node)
            for _ in range(20):
                client.put(b"other", bytes(80_000))
            state = node.data_dir / "member" / "state"
            wait_until(lambda: flushed_index(state) >= index, "a flush")
            assert held.isdisjoint(mapped_tables(pids["applier"]))
            assert len(held) <= 2 and mapped_tables(stopped).keys() == held
        finally:
            os.kill(stopped, signal.SIGCONT)
        wait_until(lambda: held.isdisjoint(node_tables(node)), "the old tables to go")
        assert node.process_ids() == pids


@pytest.mark.parametrize("keys", [20_000, pytest.param(500_000, marks=pytest.mark.slow)])
def test_a_delete_that_is_larger_than_the_tables(tmp_path: Path, keys: int) -> None:
    """A reader sees all of the keys or none, and a watch gets each deletion.

    Only the tables are bounded by the flag. LMDB keeps up to 512 MiB of changed pages on the heap.
    """
    counts, peak = set(), [0]
    with (
        small_node(tmp_path) as node,
        Client(node.endpoint, timeout=WAIT_SECONDS_MAX) as client,
        Client(node.endpoint, timeout=WAIT_SECONDS_MAX, session=False) as reader,
    ):
        for first in range(0, keys, 500):
            client.put_batch([(b"k/%08d" % n, b"v") for n in range(first, first + 500)])
        pids = node.process_ids()
        bypasses = metric(node, "kvnode_memtable_bypasses_total")
        before = memory([pids["applier"]]).pss_anon

        def read() -> None:
            counts.add(reader.range(b"k/", prefix=True, count_only=True, serializable=True).count)

        def measure() -> None:
            # RssShmem would include the database, if that is on a tmpfs.
            maps = Path(f"/proc/{pids['applier']}/smaps").read_text()
            tables_kib = re.findall(r"kvnode-memtable.*?\nRss: +(\d+)", maps, re.DOTALL)
            peak[0] = max(peak[0], sum(map(int, tables_kib)) << 10)
            time.sleep(0.001)

        with client.watch(b"k/", prefix=True) as watch, repeating(read), repeating(measure):
            wait_until(lambda: counts, "a read")
            deleted = client.delete(b"k/", prefix=True)
            events = [event for _, event in zip(range(keys), watch, strict=False)]
            wait_until(lambda: 0 in counts, "a later read")
        grown = memory([pids["applier"]]).pss_anon - before
        print(f"\n{keys} keys deleted: tables {peak[0] >> 10} KiB, heap +{grown >> 10} KiB")
        assert deleted.deleted == keys and counts == {0, keys}
        assert [event.kv.key for event in events] == [b"k/%08d" % n for n in range(keys)]
        assert {event.kv.mod_revision for event in events} == {deleted.header.revision}
        assert metric(node, "kvnode_memtable_bypasses_total") == bypasses + 1
        # A flushed table is unmapped in the background, while the next two may be filling.
        assert 0 < peak[0] <= 2 * TABLES_BYTES
        assert node.process_ids() == pids


def test_the_wal_is_truncated_although_all_entries_bypass_the_tables(tmp_path: Path) -> None:
    flags = "--flush-interval=3600s", "--wal-segment-bytes=2MiB"
    with small_node(tmp_path, *flags) as node, Client(node.endpoint, timeout=60) as client:
        client.put(b"k", bytes(TABLES_BYTES))
        index, _ = applied(node)
        for _ in range(12):
            client.put(b"k", bytes(TABLES_BYTES))
        wait_until(lambda: first_in_log(node) > index, "the cut of the log")


@pytest.mark.slow(seconds=90)
def test_memory_is_unchanged_after_a_hundred_gateways_were_killed(tmp_path: Path) -> None:
    rng = random.Random(5)

    def measure() -> tuple[int, int]:
        """Returns the bytes and the number of descriptors of the surviving processes."""
        wait_flushed(node)
        wait_until(lambda: len(node_tables(node)) <= 2, "only the listed tables")
        pids = [node.pid, survivors["applier"], survivors["consensus"]]
        used = memory(pids)
        return used.pss_anon + used.pss_shmem, sum(len(os.listdir(f"/proc/{p}/fd")) for p in pids)

    def kill_gateways(count: int) -> None:
        for _ in range(count):
            writers.wait_answered(rng.choice((1, 30)))
            wait_restarted(node, "gateway", node.kill_process("gateway"))
        writers.wait_answered(30)

    with small_node(tmp_path, "--flush-interval=50ms") as node:
        survivors = node.process_ids()
        writers = Writers(node.endpoint, count=2, pause=0.01)
        writers.start()
        kill_gateways(10)
        bytes_before, files_before = measure()
        kill_gateways(100)
        bytes_after, files_after = measure()
        writers.finish()
        verdict = writers.check()
        assert verdict.ok, "\n".join(verdict.notes)
        print(f"\n100 gateways killed: {bytes_before >> 10} KiB before, {bytes_after >> 10} after")
        assert bytes_after < bytes_before + 4 * MIB
        assert files_after < files_before + 10  # a flush opens a few for a moment
