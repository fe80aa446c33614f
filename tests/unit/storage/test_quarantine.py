"""Tests the quarantine file, repair from a snapshot, and the related frames."""

import contextlib
import os
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode._core.mvcc.meta_values import put_applied
from kvnode._core.shared import meters
from kvnode._core.shared.counters import GENERATION, QUARANTINE, SharedCounters
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import CorruptionError, DecodeError
from kvnode.base.system.system_calls import memfd_create
from kvnode.config.node_config import Config
from kvnode.net import frames
from kvnode.net.peers import peer_frames
from kvnode.server.applier.applier_io import ApplierIO
from kvnode.server.applier.quarantine import resume_or_end
from kvnode.server.process import EXIT_AGAIN, NodeLayout, ProcessContext
from kvnode.server.supervisor.supervisor import Supervisor
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.flush_position import read_flushed, seal
from kvnode.storage.layout import (
    INCOMING,
    RECEIVED,
    current_generation,
    folder_of,
    generation_name,
    generations,
)
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.quarantine import (
    QUARANTINE_FILE,
    prepare_repair,
    read_quarantine,
    repair,
    write_quarantine,
)
from kvnode.storage.store import map_bytes, open_for_write
from tests.ext.memory_store import MemStore

QUOTA = 1 << 20


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Creates a state folder with one generation that no process has open."""
    root = Path(NodeLayout(str(tmp_path), "").state)
    root.mkdir(parents=True)
    open_for_write(root, quota_bytes=QUOTA).close()
    return root


def receive(root: Path, index: int, term: int) -> Path:
    """Creates a fully received snapshot, as storage/snapshot/receive would."""
    folder = root / (generation_name(index, term) + INCOMING)
    folder.mkdir()
    store = LmdbStore(folder, map_bytes(QUOTA))
    with store.begin_write() as txn:
        put_applied(txn, index, term)
        txn.commit()
    seal(store, folder)
    store.close()
    (folder / RECEIVED).write_text("1 2 3\n")
    return folder


def test_quarantine_file_persists_until_the_database_is_replaced(root: Path) -> None:
    assert read_quarantine(root) is None
    write_quarantine(root, 7, "two\nlines", b"\x00table")
    assert read_quarantine(root) == (1, 7, "two lines", b"\x00table")
    receive(root, 9, 2)
    quarantine_file = read_quarantine(root)
    assert quarantine_file is not None
    assert repair(root, 9, 2) == 2
    assert read_quarantine(root) is None and not (root / QUARANTINE_FILE).exists()
    database = open_for_write(root, quota_bytes=QUOTA)
    saved = read_flushed(database.folder)
    assert (database.generation, saved.index, saved.term) == (2, 9, 2)
    database.close()
    assert generations(root) == [2], "the corrupt generation must be removed after the switch"


def test_quarantine_file_of_a_replaced_generation_is_discarded(root: Path) -> None:
    write_quarantine(root, 7, "why")
    kept = (root / QUARANTINE_FILE).read_bytes()
    receive(root, 9, 2)
    quarantine_file = read_quarantine(root)
    assert quarantine_file is not None
    repair(root, 9, 2)
    (root / QUARANTINE_FILE).write_bytes(kept)  # simulate a crash before its removal
    assert read_quarantine(root) is None and not (root / QUARANTINE_FILE).exists()


def test_unreadable_quarantine_file_still_quarantines(root: Path) -> None:
    (root / QUARANTINE_FILE).write_bytes(b"\xff\xfe")
    quarantine_file = read_quarantine(root)
    assert quarantine_file is not None
    assert quarantine_file.generation == 1 and "corrupt" in quarantine_file.why


def test_a_crash_between_the_renames_puts_the_snapshot_back(root: Path) -> None:
    write_quarantine(root, 7, "why")
    quarantine_file = read_quarantine(root)
    assert quarantine_file is not None
    folder = receive(root, 9, 2)
    folder.rename(folder_of(root, 2))
    folder_of(root, 3).mkdir()  # an unfinished build
    registry = MemtableRegistry()
    LayeredStore(MemStore(), registry, 2, 1 << 20)  # of an interrupted defragmentation
    prepare_repair(root, quarantine_file, registry).close()
    with registry.files(2) as tables:
        assert not tables, "the snapshot must not inherit them"
    assert folder.exists() and generations(root) == [1] and current_generation(root) == 1
    assert repair(root, 9, 2) == 2


def test_repair_fails_without_a_complete_snapshot(root: Path) -> None:
    write_quarantine(root, 7, "why")
    quarantine_file = read_quarantine(root)
    assert quarantine_file is not None
    with pytest.raises(CorruptionError, match="snapshot at index 9, term 2 is missing"):
        repair(root, 9, 2)
    folder = receive(root, 9, 2)
    (folder / "flushed").unlink()
    with pytest.raises(CorruptionError, match="snapshot at index 9, term 2 is missing"):
        repair(root, 9, 2)
    assert read_quarantine(root) == quarantine_file and read_flushed(folder_of(root, 1)) is not None


@pytest.fixture
def context(root: Path) -> Iterator[ProcessContext]:
    """Yields an applier's ProcessContext for `root`, with generation 1 in the shared counters."""
    fd = memfd_create("counters")
    SharedCounters(f"fd:{fd}", create=True).set(GENERATION, 1)
    meters.create(f"fd:{fd}", Config().gateways)
    data = str(root.parent.parent)
    layout = NodeLayout(data, data, fd)
    yield ProcessContext(Config(), layout, 1, 9, (), False, 1, 0, -1, {}, {}, {}, {}, [])
    os.close(fd)


ENTER = """
import signal, sys
from kvnode.config.node_config import Config
from kvnode.server.loop import Loop
from kvnode.server.process import NodeLayout, ProcessContext
from kvnode.server.applier.applier_io import ApplierIO
from kvnode.server.applier.quarantine import enter
Loop().on_signal(lambda: None, signal.SIGTERM)
layout = NodeLayout(sys.argv[1], sys.argv[1], int(sys.argv[2]))
context = ProcessContext(Config(), layout, 1, 9, (), False, 1, 0, -1, {}, {}, {}, {}, [])
enter(ApplierIO(context), "why", b"table")
"""


@pytest.mark.parametrize("writable", [True, False])
def test_applier_waits_until_its_quarantine_file_is_durable(tmp_path: Path, writable: bool) -> None:
    """Without the file, the next applier would serve corrupt data. SIGTERM still stops it."""
    fd = memfd_create("counters")
    counters = SharedCounters(f"fd:{fd}", create=True)
    meters.create(f"fd:{fd}", Config().gateways)
    state = Path(NodeLayout(str(tmp_path), "").state)
    with subprocess.Popen(
        [sys.executable, "-c", ENTER, str(tmp_path), str(fd)], pass_fds=[fd],
        stderr=subprocess.PIPE, text=True,
    ) as applier:  # fmt: skip
        try:
            assert applier.stderr is not None
            assert "can't be written" in applier.stderr.readline()
            assert counters.get(QUARANTINE) and applier.poll() is None
            if writable:
                state.mkdir(parents=True)
            else:
                applier.terminate()
            assert applier.wait(20) == (EXIT_AGAIN if writable else -signal.SIGTERM)
        finally:
            applier.kill()
    os.close(fd)
    if writable:
        assert read_quarantine(state) == (0, 0, "why", b"table")


def test_quarantine_continues_without_a_quarantine_file(
    root: Path, context: ProcessContext
) -> None:
    """The applier died before writing the file, so the corrupt database is still current."""
    counters = SharedCounters(context.layout.counters)
    resume_or_end(ApplierIO(context))
    counters.set(QUARANTINE, 1)
    with pytest.raises(SystemExit):
        resume_or_end(ApplierIO(context))
    quarantine_file = read_quarantine(root)
    assert quarantine_file is not None and counters.get(QUARANTINE)
    receive(root, 9, 2)
    repair(root, 9, 2)
    resume_or_end(ApplierIO(context))
    assert not counters.get(QUARANTINE)


def test_supervisor_leaves_the_quarantine_file_to_the_applier_if_the_disk_is_full(
    context: ProcessContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise DiskFullError("no room")

    monkeypatch.setattr("kvnode.server.supervisor.supervisor.write_quarantine", full)
    node = object.__new__(Supervisor)
    node.layout, node.children = context.layout, []
    node.counters = SharedCounters(context.layout.counters)
    node._quarantine()
    assert node.counters.get(QUARANTINE)


def test_hash_and_report_frames_round_trip() -> None:
    hashes = {index: index * 77 for index in (1, 32, 1 << 40)}
    encoded = frames.StateHashes(True, [5, 6], hashes).encode()
    assert frames.StateHashes.decode(encoded) == (True, [5, 6], hashes)
    assert frames.StateHashes.decode(frames.StateHashes(False, [], {}).encode()) == (False, [], {})
    hello = frames.ProcessHello(frames.ProcessRole.APPLIER, 1, 2, 3, 4, frames.QUARANTINED)
    assert frames.ProcessHello.decode(hello.encode()) == hello
    for report in (peer_frames.HashReport(True, 9, {}), peer_frames.HashReport(False, 0, hashes)):
        assert peer_frames.HashReport.decode(report.encode()) == report
    mismatch = peer_frames.HashMismatch(1, 2, 3)
    assert peer_frames.HashMismatch.decode(mismatch.encode()) == mismatch


def test_malformed_peer_frames_raise_only_decode_error() -> None:
    rng = random.Random(3)
    whole = peer_frames.HashReport(False, 1, {2: 3, 4: 5}).encode()
    for _ in range(2000):
        data = bytearray(whole)
        del data[rng.randrange(len(data)) :]
        data[rng.randrange(len(data) + 1) :] = rng.randbytes(rng.randrange(40))
        for decode in (peer_frames.HashReport.decode, peer_frames.HashMismatch.decode):
            with contextlib.suppress(DecodeError):
                decode(bytes(data))
    with pytest.raises(DecodeError, match=r"can't be \d+ bytes long"):
        peer_frames.HashReport.decode(whole + bytes(16 * peer_frames.HASHES_MAX))
