"""A database that starts far too small grows during writes, reads, GC and defragmentation."""

import os
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.faults.power.cut_load import Checker, Reader, Writer, preload
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

KEYS = 6_000
MIB = 1 << 20
GROWN = "enlarged the database"


def wait_acknowledged(writers: list[Writer], more: int) -> None:
    goal = sum(writer.model.acknowledged for writer in writers) + more

    def is_reached() -> bool:
        for writer in writers:
            if writer.error is not None:
                raise writer.error
        return sum(writer.model.acknowledged for writer in writers) >= goal

    wait_until(is_reached, f"{more} responses")


@pytest.mark.slow(seconds=30)
def test_growth_under_load(tmp_path: Path) -> None:
    node = Node(
        tmp_path / "data",
        "--flush-interval",
        "100ms",
        env={"KVNODE_TEST_MAP_BYTES": str(MIB)},
    )
    node.start()
    writers = [Writer(n, 2, KEYS, 5, node.endpoint) for n in range(2)]
    checker = Checker(node.endpoint, writers, 5)
    reader = Reader(node.endpoint, KEYS)
    pids = node.process_ids()
    grown = 0
    try:
        preload(node.endpoint, writers, KEYS)
        with Client(node.endpoint, session=False) as client:
            reader.start()
            for writer in writers:
                writer.begin()
            wait_acknowledged(writers, 400)
            for _ in range(2):
                client.defragment(timeout=60)
                wait_acknowledged(writers, 50)
        grown = sum(GROWN in line for line in node.tail)
        assert node.process_ids() == pids, "a process exited:\n" + "\n".join(node.tail)
        node.kill_process("applier")
        wait_acknowledged(writers, 50)
        for writer in writers:
            writer.finish()
        checker.check(True)
        node.kill()
        node.start()
        checker.check(True)
        with Client(node.endpoint) as client:
            for number in range(40):
                client.put(b"big/9/%d" % number, os.urandom(MIB))
            assert client.status().db_size > 40 * MIB
    finally:
        reader.ending.set()
        for writer in writers:
            writer.ending.set()
            writer.drop()
        node.stop()
        reader.join()
    node.fsck()
    print(
        f"\nmap of 1 MiB at first: grown {grown} times under load, {reader.served} long reads, "
        f"{sum(writer.model.acknowledged for writer in writers)} writes"
    )
    assert grown >= 4
    assert reader.served > 0


def test_gc_works_on_a_grown_map(tmp_path: Path) -> None:
    """A flush of freed records needs new pages, because LMDB never overwrites a page in use."""
    node = Node(
        tmp_path / "data",
        "--flush-interval",
        "1s",
        env={"KVNODE_TEST_MAP_BYTES": str(MIB)},
    )
    node.start()
    try:
        with Client(node.endpoint) as client:
            for _ in range(40):
                client.put_batch([(b"k/%d" % n, b"v" * 50) for n in range(1000)])
            head = client.put(b"last").header.revision
        node.stop()  # flushes the records, so that GC has to change LMDB
        assert any(GROWN in line for line in node.tail)
        node.start()
        with Client(node.endpoint) as client:
            before = client.status()
            client.compact(head)
            wait_until(lambda: client.status().db_size_in_use <= before.db_size_in_use // 4)
            assert client.range(b"k/", prefix=True, count_only=True).count == 1000
    finally:
        node.stop()
    node.fsck()
