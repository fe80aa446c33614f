"""An fsync fails on a real block device, the process starts again, and later the power fails.

The kernel keeps the failed bytes in its page cache as if they were written, and may drop them at
any moment. Recovery must not rely on them.
"""

import os
import select
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvnode.base.errors import DiskError, KvnodeError
from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.limits import MIB
from kvnode.client.client import Client
from kvnode.storage.disk.files import write_durably
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.generation import install
from kvnode.storage.snapshot.receive import IncomingFolder
from kvnode.storage.store import open_for_write
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
from tests.faults.power.cut_disk import CutDisk, available
from tests.support.files.generations import delete
from tests.support.files.snapshot_files import CLUSTER, create_snapshot
from tests.support.files.writable_database import applied, apply, content
from tests.support.servers.node import Node
from tests.support.waiting import wait_until


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[CutDisk]:
    if reason := available(tmp_path):
        pytest.skip(reason)
    with closing(CutDisk(tmp_path / "disk", 128)) as made:
        made.mount()
        yield made


def lose_power(disk: CutDisk) -> None:
    disk.cut()
    disk.unmount()
    disk.mount()


class Evicting(RealDisk):
    """The kernel drops a file's clean pages after a number of reads, as under memory pressure."""

    def __init__(self, reads: int) -> None:
        super().__init__()
        self.reads = reads

    def read(self, handle: int, offset: int, size: int) -> Any:
        data = super().read(handle, offset, size)
        self.reads -= 1
        if self.reads == 0:
            os.posix_fadvise(handle, 0, 0, os.POSIX_FADV_DONTNEED)
        return data


def append(log: Log, size: int) -> None:
    log.append([(log.last_index + 1, 1, 0, b"x" * size)])
    ticket = log.submit(here=True)
    while log.completed() < ticket:
        select.select([log.fileno()], [], [], 1)


@pytest.mark.parametrize("never_written", [False, True], ids=["filled", "allocated"])
def test_the_wal_has_no_hole_whenever_the_pages_are_dropped(
    disk: CutDisk, never_written: bool
) -> None:
    """ext4 may refuse to read blocks whose first write has failed, until it is mounted again."""
    options = {"segment_bytes": MIB // 4, "spares": 0}
    expected = {}
    for reads in range(1, 8):
        path = str(disk.path / str(reads))
        with closing(Log.create(RealDisk(), path, LogState(1, 1), **options)) as log:
            for _ in range(9 if never_written else 1):
                append(log, 30_000)
            assert len(log.segments) == 1 + never_written
            acknowledged = log.last_index
            with disk.failing(), pytest.raises(DiskError, match="fdatasync: Input/output error"):
                append(log, 30_000)
        try:
            log = Log.open(Evicting(reads), path, **options)
        except DiskError as error:
            assert never_written and "mount the file system again" in str(error)
            expected[path] = acknowledged
            continue
        with closing(log):
            assert log.last_index >= acknowledged
            append(log, 100)
            append(log, 30_000)
            expected[path] = log.last_index
    lose_power(disk)
    for path, last in expected.items():
        with closing(Log.open(RealDisk(), path, **options)) as log:
            assert len(log.entries(1, log.last_index + 1, MIB)) == last


def test_a_flush_is_repeated_after_a_failed_one(disk: CutDisk) -> None:
    """The flush reuses free pages and enlarges the file. Its failed pages stay in the cache."""
    root = disk.path / "state"
    with closing(open_for_write(root)) as database:
        for index in (1, 2, 3):
            apply(database, index, 500)
            database.flusher.flush_now()
        apply(database, 4, 20_000)
        with disk.failing(), pytest.raises(DiskError, match="Input/output error"):
            database.flusher.flush_now()
    with closing(open_for_write(root)) as database:
        assert applied(database) == database.flusher.index == 3
        apply(database, 4, 20_000)
        database.flusher.flush_now()
        expected = content(database.store)
    lose_power(disk)
    with closing(open_for_write(root)) as database:
        assert content(database.store) == expected


def test_a_snapshot_resumes_before_the_bytes_whose_fsync_failed(
    disk: CutDisk, tmp_path: Path
) -> None:
    """The process dies before it can remove the folder. The good part ends inside a page."""
    file, expected = create_snapshot(tmp_path / "leader")
    root = disk.path / "state"
    open_for_write(root).close()
    data = file.read(0, file.name.size)
    file.remove()
    with closing(IncomingFolder(root, CLUSTER, file.name)) as folder:
        folder.open()
        folder.write(0, data[:5000])
        folder.start_sync().result()
        with disk.failing(), pytest.raises(OSError, match="Input/output error"):
            folder.write(5000, data[5000:])
            folder.finish()
    with closing(IncomingFolder(root, CLUSTER, file.name)) as folder:
        folder.open()
        assert folder.received == 5000
        folder.write(5000, data[5000:])
        folder.finish()
    lose_power(disk)
    with closing(open_for_write(root)) as database:
        delete(install(database, 60, 1))
        assert content(database.store) == expected


def write_whole(path: Path, data: bytes) -> None:
    with atomic_file(path) as file:
        file.write(data)


@pytest.mark.parametrize("write", [write_durably, write_whole])
def test_a_small_file_is_replaced_only_after_a_good_fsync(
    disk: CutDisk, write: Callable[[Path, bytes], None]
) -> None:
    path = disk.path / "file"
    write(path, b"old")
    with disk.failing(), pytest.raises(OSError, match="Input/output error"):
        write(path, b"new")
    assert path.read_bytes() == b"old"
    write(path, b"new")
    lose_power(disk)
    assert path.read_bytes() == b"new"


@pytest.mark.slow(seconds=20)
def test_a_node_starts_after_a_failed_write_a_restart_and_a_power_cut(
    disk: CutDisk, tmp_path: Path
) -> None:
    node = Node(tmp_path / "data", f"--wal-dir={disk.path / 'wal'}", "--wal-segment-bytes=1MiB")
    try:
        node.start()
        with Client(node.endpoint, timeout=3) as client:
            client.put(b"before", bytes(30_000), timeout=60)
            wait_until(lambda: (disk.path / "wal" / "spare-0").exists(), "the spare")
            with disk.failing():
                with pytest.raises(KvnodeError):
                    client.put(b"unknown", b"x" * 30_000)
                assert node.wait_end() == 1
        node.start()
        with Client(node.endpoint, timeout=60) as client:
            client.put(b"after")
            expected = client.range(b"", prefix=True).kvs
        disk.cut()
        node.kill()
        disk.unmount()
        disk.mount()
        node.start()
        with Client(node.endpoint, timeout=60) as client:
            assert client.range(b"", prefix=True).kvs == expected
        node.stop()
        node.fsck()
    finally:
        node.kill()
