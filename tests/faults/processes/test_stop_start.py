"""Shutdown and restart: SIGTERM under load, kill -9, and recovery at the next start."""

import os
import signal
from pathlib import Path

import pytest

from kvnode.client.client import Client
from kvnode.storage.store import flushed_index
from tests.faults.history import Writers
from tests.faults.processes.kills import kill_node
from tests.support.files.live_database import SHARED, applied
from tests.support.files.wal_entries import wal_entries
from tests.support.servers.node import Node


def flushed(node: Node) -> int:
    return flushed_index(node.data_dir / "member" / "state")


def logged(node: Node) -> int:
    """Returns the last index in a stopped node's WAL."""
    return max(entries[-1][0] for entries in wal_entries(node.data_dir / "member" / "wal"))


def load(client: Client, keys: int) -> None:
    for first in range(0, keys, 1000):
        pairs = [(b"load/%07d" % i, b"v" * 100) for i in range(first, first + 1000)]
        client.put_batch(pairs, timeout=20)


def has_logged_its_stop(node: Node) -> bool:
    """Returns whether the supervisor finished its orderly shutdown."""
    return "stopped" in node.tail[-1]


@pytest.mark.slow(seconds=20)
def test_sigterm_under_load_flushes_all_that_was_applied(tmp_path: Path) -> None:
    node = Node(tmp_path / "data", "--flush-interval", "3600s", env=SHARED)
    node.start()
    with Client(node.endpoint) as client:
        load(client, 20_000)
    writers = Writers(node.endpoint, timeout=60)
    writers.start()
    writers.wait_answered(100)
    index, _ = applied(node)
    assert flushed(node) < index
    took = node.stop()
    assert has_logged_its_stop(node)
    stopped_at = flushed(node)
    assert stopped_at >= index
    node.fsck()
    node.start()
    clean_start = node.ready_seconds
    writers.wait_answered(50)
    assert kill_node(node) == 0
    assert flushed(node) == stopped_at < logged(node)
    node.start()
    killed_start = node.ready_seconds
    writers.wait_answered(50)
    writers.finish()
    verdict = writers.check()
    with Client(node.endpoint) as client:
        assert client.range(b"load/", prefix=True, count_only=True).count == 20_000
    node.stop()
    print(
        f"\nSIGTERM under load: stopped in {took:.2f} s, clean; ready in {clean_start:.2f} s, "
        f"after kill -9 in {killed_start:.2f} s; {verdict}"
    )
    assert verdict.ok and verdict.unknown == 0, "\n".join(verdict.notes)


def test_kill_9_replays_the_wal_and_loses_nothing(tmp_path: Path) -> None:
    """Without a flush since startup, all data is recovered from the WAL."""
    node = Node(tmp_path / "data", "--flush-interval", "3600s")
    node.start()
    with Client(node.endpoint) as client:
        load(client, 10_000)
    kill_node(node)
    report = node.fsck()
    assert flushed(node) == 0 and " 0 keys" in report, report
    node.start()
    with Client(node.endpoint) as client:
        assert client.range(b"load/", prefix=True, count_only=True).count == 10_000
    print(f"\nkill -9 with nothing flushed: ready in {node.ready_seconds:.2f} s, none lost")
    node.stop()
    node.fsck()


@pytest.mark.slow(seconds=20)
def test_sigterm_twice_and_at_the_start(tmp_path: Path) -> None:
    """Signals at awkward moments stop the node, and the next start works."""
    node = Node(tmp_path / "data")
    for _ in range(3):
        before = flushed(node)
        node.start()
        os.kill(node.pid, signal.SIGTERM)
        node.stop()
        assert has_logged_its_stop(node)
        assert flushed(node) > before
    node.start()
    with Client(node.endpoint) as client:
        client.put(b"k", b"v")
        assert client.get(b"k").value == b"v"
    node.stop()
    node.fsck()
