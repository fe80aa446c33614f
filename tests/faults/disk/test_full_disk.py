"""The database fills the disk, or a flush finds it full. The node recovers by itself.

test_disk_errors has the cases in which the WAL is the first to run out of space.
"""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from shutil import disk_usage

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_KEYS
from kvnode.cli.main import run
from kvnode.client import conditions
from kvnode.client.client import Client
from kvnode.client.messages import delete_range_request
from kvnode.client.results import decode
from kvnode.storage.disk.disk_space import DiskPressure
from kvnode.storage.disk.files import DiskFullError, write_durably
from kvnode.storage.disk.reserve_file import START_BYTES, ReserveFile
from kvnode.storage.store import flushed_index, open_for_write
from tests.faults.disk.disk_faults import fill, small_disk, why_not
from tests.faults.power.cut_disk import CutDisk, available
from tests.faults.processes.kills import wait_restarted
from tests.support.clients.outcomes import start
from tests.support.faults.corruption import page
from tests.support.faults.full_disk import health, put_until_full
from tests.support.files.store_reader import Reader
from tests.support.files.writable_database import apply, content
from tests.support.servers.node import Node
from tests.support.servers.node_storage import first_in_log, metric, put_within
from tests.support.waiting import wait_until

DISK_MIB = 128  # its headroom is 16 MiB
VALUE = bytes(100_000)
WAITS = "a large write waits for disk space"
FAILURES = "kvnode_memtable_flush_failures_total"


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    if reason := why_not("mount"):
        pytest.skip(reason)
    with small_disk(tmp_path, DISK_MIB) as path:
        yield path


@contextmanager
def serving(disk: Path, *flags: str) -> Iterator[tuple[Node, Client]]:
    """At the end, no process may have been restarted."""
    node = Node(disk / "data", "--wal-segment-bytes=1MiB", *flags)
    with node, Client(node.endpoint, timeout=60) as client:
        pids = node.process_ids()
        yield node, client
        assert node.process_ids() == pids
    node.fsck()


def count(client: Client, prefix: bytes = b"k/") -> int:
    return client.range(prefix, prefix=True, count_only=True).count


def is_refused(request: Callable[[], object]) -> bool:
    try:
        request()
    except RequestError as error:
        assert error.code == Code.NO_SPACE, error
        return True
    return False


def wait_blocked(node: Node, client: Client) -> None:
    wait_until(lambda: metric(node, FAILURES), "a failed flush")
    wait_until(lambda: "almost full" in "".join(client.status().errors), "the status")
    wait_until(lambda: is_refused(lambda: client.put(b"other")), "a refusal")


def test_a_failed_flush_gives_its_space_back(tmp_path: Path) -> None:
    """F3 and F7 of storage/flusher, on ext4."""
    if reason := available(tmp_path):
        pytest.skip(reason)
    with closing(CutDisk(tmp_path / "small", 48)) as disk:
        disk.mount()
        with (
            closing(open_for_write(disk.path / "state")) as database,
            Reader(database.root) as reader,
        ):
            flusher, file = database.flusher, database.folder / "data.mdb"
            apply(database, 1)
            flusher.flush_now()
            size = file.stat().st_size
            with database.store.begin_write() as txn:
                for number in range(160):
                    txn.put(TREE_KEYS, b"big%d" % number, os.urandom(100_000))
                txn.commit()
            apply(database, 2)
            expected = content(database.store)
            filler = fill(disk.path, 2 * MIB)
            for _ in range(2):
                with pytest.raises(DiskFullError):
                    flusher.flush_now()
                assert (
                    file.stat().st_size == size
                    and flusher.decide_disk_pressure() == DiskPressure.HIGH
                )
                assert flusher.index == 1 and reader.entries(TREE_KEYS) == 10
                assert content(database.store) == expected
            filler.unlink()
            os.sync()  # ext4 reuses freed blocks after its next commit
            flusher.flush_now()
            assert flusher.index == 2 and flusher.decide_disk_pressure() == DiskPressure.NONE
            assert content(database.store.base) == expected and reader.entries(TREE_KEYS) == 180


def test_tables_shrink_so_that_flushes_fit(disk: Path) -> None:
    """F6. The disk is smaller than the memory for tables."""
    with serving(disk, "--flush-interval=3600s") as (node, client):
        fill(disk, 32 * MIB)
        stored = 0
        while not is_refused(lambda: client.put(b"k/%d" % stored, VALUE)):  # noqa: B023
            stored += 1
        assert stored * len(VALUE) > 8 * MIB
        wait_until(lambda: flushed_index(disk / "data/member/state") > stored - 10, "the flush")
        assert client.delete(b"k/", prefix=True).deleted == stored
        assert metric(node, FAILURES) == 0


def block_flush(node: Node, client: Client, disk: Path) -> Path:
    """Stores 20 MB, and takes the space for their flush away. Returns the file that has it.

    More than the headroom stays free, so only the applier knows that writes must be refused.
    """
    for number in range(200):
        client.put(b"k/%d" % number, VALUE)
    node.signal_processes(signal.SIGSTOP, "applier")  # or it would flush in time
    filler = fill(disk, 18 * MIB)
    node.signal_processes(signal.SIGCONT, "applier")
    wait_blocked(node, client)
    return filler


def test_a_table_waits_for_space(disk: Path) -> None:
    with serving(disk, "--flush-interval=3600s") as (node, client):
        filler = block_flush(node, client, disk)
        state = node.data_dir / "member" / "state"
        assert metric(node, FAILURES) > 0 and flushed_index(state) == 0
        assert first_in_log(node) == 1
        assert count(client) == 200 and client.get(b"k/199").value == VALUE
        assert is_refused(client.defragment)
        # The disk is full for a moment whenever the flush is tried again.
        wait_until(lambda: not is_refused(lambda: client.delete(b"k/0")), "a delete")
        revision = client.get(b"k/199").mod_revision
        wait_until(lambda: not is_refused(lambda: client.compact(revision)), "a compaction")
        filler.unlink()
        put_within(client, 60)
        wait_until(lambda: first_in_log(node) > 1, "the cut of the log")
        assert flushed_index(state) > 200 and count(client) == 199
        wait_until(lambda: not client.status().errors, "the all-clear")


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("end", ["applier", "stop", "kill"])
def test_a_restart_while_a_table_waits_for_space(disk: Path, end: str) -> None:
    node = Node(disk / "data", "--wal-segment-bytes=1MiB", "--flush-interval=3600s")
    with node, Client(node.endpoint, timeout=60) as client:
        filler = block_flush(node, client, disk)
        if end == "applier":
            wait_restarted(node, "applier", node.kill_process("applier"))
        else:
            getattr(node, end)()
            node.start()
        assert count(client) == 200
        filler.unlink()
        put_within(client, 60)
    node.fsck()


@pytest.mark.slow(seconds=15)
def test_a_node_serves_after_each_restart_on_a_disk_without_a_free_byte(disk: Path) -> None:
    """Another program takes every byte that becomes free."""
    node = Node(disk / "data", "--wal-segment-bytes=1MiB", "--flush-interval=3600s")
    reserve = node.data_dir / "member" / "reserve"
    with node, Client(node.endpoint, timeout=60) as client:
        client.put_batch([(b"k/%d" % number, VALUE) for number in range(50)])
        for restart in ("first", "second", "applier"):
            (disk / restart).mkdir()
            if restart == "applier":
                fill(disk / restart, 0)
                wait_restarted(node, "applier", node.kill_process("applier"))
            else:
                node.kill()
                fill(disk / restart, 0)
                node.start()
            assert count(client) == 50
            assert is_refused(lambda: client.put(b"new", VALUE))
        (disk / "first" / "filler").unlink()
        put_within(client, 60)
        wait_until(lambda: reserve.stat().st_size == 4 * MIB, "the reserve is back")
    node.fsck()


def test_the_reserve_file_has_space_for_any_number_of_starts(disk: Path) -> None:
    reserve = ReserveFile(disk)
    reserve.grow()
    assert reserve.size() == 4 * MIB
    for attempt in range(40):
        with (disk / "filler").open("ab", buffering=0) as filler, suppress(OSError):
            while filler.write(bytes(MIB)):
                pass
        reserve.give_up(START_BYTES)
        write_durably(disk / "identity", b"%d" % attempt)
        reserve.grow()


def test_an_entry_that_fits_nowhere_waits_for_space(disk: Path) -> None:
    """The delete is too large for the tables, and then for the disk."""
    with serving(disk, "--memtable-bytes=4MiB") as (node, client):
        keys = 20_000
        for first in range(0, keys, 500):
            client.put_batch([(b"k/%0400d" % n, b"") for n in range(first, first + 500)])
        filler = fill(disk, 18 * MIB)
        deleting = start(client, Kind.DELETE_RANGE, delete_range_request(b"k/", b"k0"))
        wait_until(lambda: WAITS in "".join(node.tail), "the message", 60)
        with Client(node.endpoint, timeout=60, session=False) as other:
            assert other.range(b"k/", prefix=True, count_only=True, serializable=True).count == keys
            wait_until(lambda: other.status().errors, "the status")
            assert is_refused(lambda: other.put(b"other"))
        filler.unlink()
        assert decode(Kind.DELETE_RANGE, deleting.result()).deleted == keys
        put_within(client, 60)
        assert count(client) == 0


def assert_full(node: Node) -> None:
    wait_until(lambda: health(node) == "NOSPACE: the disk is full", "the report")
    assert metric(node, "kvnode_disk_full") == 1
    assert not health(node, "?exclude=NOSPACE") and page(node, "/livez").startswith("200")


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize(
    ("key_bytes", "value_bytes"), [(10, 100_000), (10, 0), (50, 256), (200, 100), (400, 1)]
)
def test_deleting_everything_recovers(disk: Path, key_bytes: int, value_bytes: int) -> None:
    """With small values, the delete takes more space than the keys."""
    with serving(disk) as (node, client):
        stored = put_until_full(client, key_bytes, value_bytes)
        assert_full(node)
        deleted = client.delete(b"k", prefix=True)
        assert deleted.deleted == stored
        client.compact(deleted.header.revision, physical=True)
        client.defragment()  # it copies the tombstones, which this compaction has to keep
        put_within(client, 60)
        client.compact(deleted.header.revision + 1, physical=True)
        client.defragment()
        wait_until(lambda: disk_usage(disk).used < 8 * MIB, "the removal of the old file")
        assert not health(node) and not metric(node, "kvnode_disk_full")
        assert metric(node, FAILURES) == 0


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize(
    ("key_bytes", "value_bytes", "free_mib"), [(10, 100_000, 96), (10, 0, 32), (200, 100, 32)]
)
def test_writes_resume_without_a_defrag_command(
    disk: Path, key_bytes: int, value_bytes: int, free_mib: int
) -> None:
    """The node defragments by itself only while less than two reserves are free. With small
    values, the room that it keeps for the tombstones is larger than that."""
    with serving(disk) as (_, client):
        put_until_full(client, key_bytes, value_bytes)
        revision = client.delete(b"k", prefix=True).header.revision
        client.compact(revision, physical=True)
        put_within(client, 60)
        client.compact(revision + 1)  # frees the tombstones too
        wait_until(lambda: disk_usage(disk).free > free_mib * MIB, "free space")


@pytest.mark.slow(seconds=30)
def test_the_default_wal_segment_does_not_fill_a_small_disk(disk: Path) -> None:
    with serving(disk, "--wal-segment-bytes=64MiB") as (_, client):
        for _ in range(2 * DISK_MIB):
            wait_until(lambda: not is_refused(lambda: client.put(b"k", bytes(MIB))), "a put")
            client.compact(client.get(b"k").mod_revision, physical=True)


@pytest.mark.slow(seconds=30)
def test_a_defragmentation_waits_for_the_compaction(disk: Path) -> None:
    with serving(disk) as (_, client):
        fill(disk, 64 * MIB)
        put_until_full(client, 10, 10_000)
        client.compact(client.delete(b"k", prefix=True).header.revision)
        client.defragment()
        put_within(client, 60)


@pytest.mark.slow(seconds=60)
def test_free_pages_count_when_a_copy_does_not_fit(disk: Path) -> None:
    with serving(disk) as (node, client):
        stored = put_until_full(client, 10, 100_000)
        for turn in range(3):
            first = client.range(b"k", prefix=True, keys_only=True).kvs[stored // 3].key
            revision = client.txn(then=[conditions.delete(b"k", first)]).header.revision
            client.compact(revision, physical=True)
            put_within(client, 60)
            assert put_until_full(client, 10, 100_000, b"k%d" % (turn + 1)) > stored // 4
        assert is_refused(client.defragment) and metric(node, FAILURES) == 0


@pytest.mark.slow(seconds=15)
def test_the_database_has_a_reserve_when_the_wal_is_elsewhere(disk: Path, tmp_path: Path) -> None:
    with serving(disk, f"--wal-dir={tmp_path / 'wal'}") as (node, client):
        fill(disk, 32 * MIB)
        put_until_full(client, 10, 100_000)
        assert_full(node)
        assert disk_usage(disk).free > 8 * MIB and metric(node, FAILURES) == 0


@pytest.mark.slow(seconds=15)
def test_a_stopped_node_is_defragmented_on_a_full_disk(
    disk: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    node = Node(disk / "data", "--wal-segment-bytes=4MiB")
    words = ["defrag", "--data-dir", str(node.data_dir)]
    with node, Client(node.endpoint, timeout=60) as client:
        client.put_batch([(b"k/%d" % number, VALUE) for number in range(100)])
        assert run(words) != 0 and "in use by another node" in capfd.readouterr().err
    filler = fill(disk, 0)
    assert run(words) != 0 and "free up space" in capfd.readouterr().err
    filler.unlink()
    with node, Client(node.endpoint, timeout=60) as client:
        client.compact(client.delete(b"k/1", b"k0").header.revision, physical=True)
        revision = client.put(b"last", b"kept").header.revision
    fill(disk, 0)
    assert run(words) == 0, capfd.readouterr().err
    assert disk_usage(disk).free > 9 * MIB
    node.fsck()
    with node, Client(node.endpoint, timeout=60) as client:
        assert count(client) == 1 and client.get(b"last").mod_revision == revision
