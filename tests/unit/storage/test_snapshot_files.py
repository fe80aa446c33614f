"""Tests creating, receiving and installing real snapshots, with a crash at each step."""

import errno
import os
import select
import signal
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from unittest import mock

import pytest

from kvnode.base.errors import CorruptionError, DecodeError, DiskError
from kvnode.storage.disk import disk_space
from kvnode.storage.generation import GenerationBuilder, install
from kvnode.storage.layout import (
    DATA,
    FLUSHED,
    PREVIOUS,
    RECEIVED,
    current_generation,
    generations,
    has_snapshot,
    remove_folder,
)
from kvnode.storage.snapshot import file_format
from kvnode.storage.snapshot import receive as env_incoming
from kvnode.storage.snapshot.file_format import FOOTER_BYTES, SnapshotID, decode_footer
from kvnode.storage.snapshot.folder import SnapshotFolder
from kvnode.storage.snapshot.receive import (
    ChunkWritten,
    FileCompleted,
    FileFailed,
    FileOpened,
    IncomingEvent,
    IncomingFolder,
    IncomingThread,
    folders,
    remove_obsolete,
)
from kvnode.storage.snapshot.send import FOLDER, OutgoingFile, SnapshotCopy
from kvnode.storage.store import open_for_write
from tests.support.files.copiers import copiers, copiers_parent
from tests.support.files.generations import delete
from tests.support.files.snapshot_files import CHUNK, CLUSTER, Content, create_snapshot, receive
from tests.support.files.store_reader import Reader
from tests.support.files.writable_database import apply, content
from tests.support.paths import ROOT


@pytest.fixture
def snapshot(tmp_path: Path) -> tuple[OutgoingFile, Content]:
    """Returns a snapshot at index 60 of a database with free pages, and its expected content."""
    return create_snapshot(tmp_path / "leader")


def create_lagging_member(root: Path) -> None:
    """Creates the state of a member that has applied only 10 entries."""
    database = open_for_write(root)
    for index in range(1, 11):
        apply(database, index)
    database.close_clean()


def test_a_copy_has_a_tail_and_does_not_pin(snapshot: tuple[OutgoingFile, Content]) -> None:
    file, _ = snapshot
    raw = file.path.read_bytes()
    footer = decode_footer(raw[-FOOTER_BYTES:])
    assert footer[1:] == (60, 1, CLUSTER, 5, len(raw) - FOOTER_BYTES)
    assert file.read(0, 100) == raw[:100]
    with pytest.raises(DiskError, match="truncated"):
        file.read(len(raw) - 10, 20)
    file.remove()
    assert not file.path.exists()


def test_another_thread_frees_a_removed_files_blocks(
    snapshot: tuple[OutgoingFile, Content], monkeypatch: pytest.MonkeyPatch
) -> None:
    def note_close(fd: int) -> None:
        if os.readlink(f"/proc/self/fd/{fd}") == f"{file.path} (deleted)":
            closers.put(threading.current_thread())
        close(fd)

    file, _ = snapshot
    close, closers = os.close, SimpleQueue[threading.Thread]()
    monkeypatch.setattr(os, "close", note_close)
    file.remove()
    assert closers.get(timeout=60) is not threading.current_thread()


def test_a_received_file_becomes_the_generation_in_use(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    file, expected = snapshot
    root = tmp_path / "behind"
    create_lagging_member(root)
    database = open_for_write(root)
    old, reader = database.folder, Reader(root)
    folder = IncomingFolder(root, CLUSTER, file.name)
    folder.open()
    receive(folder, file)
    assert not has_snapshot(root, 60, 1)
    folder.finish()
    folder.close()
    assert has_snapshot(root, 60, 1) and current_generation(root) == 1
    retired = install(database, 60, 1)
    assert content(database.store) == expected
    assert database.generation == current_generation(root) == 2
    assert not folders(root) and not (database.folder / RECEIVED).exists()
    assert not delete(retired) and old.exists(), "a reader still has the old database open"
    reader.close()
    assert delete(retired) and not old.exists()
    for index in range(61, 65):
        apply(database, index)
    after = content(database.store)
    database.flusher.flush_now()
    database.close()
    again = open_for_write(root)
    assert (again.generation, again.flusher.index) == (2, 64) and content(again.store) == after
    with pytest.raises(CorruptionError, match="is missing"):
        install(again, 90, 1)
    again.close()


POINTS = (
    "snapshot-synced",
    "snapshot-received",
    "snapshot-checked",
    "snapshot-sealed",
    "install",
    "install-renamed",
    "installed",
)
CHILD = """
import sys
from pathlib import Path
from kvnode.base import failpoint
from kvnode.storage.generation import install
from kvnode.storage.snapshot.receive import IncomingFolder
from kvnode.storage.snapshot.send import OutgoingFile
from kvnode.storage.store import open_for_write
from kvnode.storage.snapshot.file_format import SnapshotID
from tests.support.files.snapshot_files import CLUSTER, receive
failpoint.arm("applier")
leader, root, size = sys.argv[1:]
name = SnapshotID(60, 1, 5, int(size))
database = open_for_write(root)
folder = IncomingFolder(Path(root), CLUSTER, name)
folder.open()
print(folder.received, flush=True)
if not folder.complete:
    receive(folder, OutgoingFile(Path(leader), name))
    folder.finish()
install(database, 60, 1)
"""


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("point", POINTS)
def test_killed_at(
    point: str, tmp_path: Path, snapshot: tuple[OutgoingFile, Content],
) -> None:  # fmt: skip
    """The next start resumes from the files on disk and installs the snapshot."""
    file, expected = snapshot
    root = tmp_path / "behind"
    create_lagging_member(root)
    arguments = [sys.executable, "-c", CHILD, str(tmp_path / "leader"), str(root)]
    environment = {
        **os.environ,
        "PYTHONPATH": str(ROOT),
        "KVNODE_FAILPOINT": f"applier:{point}:1",
        "KVNODE_FAILPOINT_DIR": str(tmp_path),
    }
    first = subprocess.run(
        [*arguments, str(file.name.size)],
        env=environment,
        timeout=60,
        stdout=subprocess.PIPE,
    )
    assert first.returncode == -signal.SIGKILL, first
    installed = point == "installed"
    assert current_generation(root) == (2 if installed else 1)
    database = open_for_write(root)
    if installed:
        assert database.flusher.index == 60
    else:
        assert database.flusher.index == 10 and generations(root) == [1]
        whole = point in ("snapshot-sealed", "install", "install-renamed")
        assert has_snapshot(root, 60, 1) == whole
        folder = IncomingFolder(root, CLUSTER, file.name)
        folder.open()
        if point == "snapshot-checked":
            assert folder.received == file.name.size - FOOTER_BYTES
        if not whole:
            receive(folder, file)
            folder.finish()
        assert folder.complete
        assert delete(install(database, 60, 1))
    assert content(database.store) == expected and not folders(root)
    database.close()


def test_receiving_resumes_from_the_synced_offset(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content], monkeypatch: pytest.MonkeyPatch
) -> None:
    file, _ = snapshot
    monkeypatch.setattr(env_incoming, "SYNC_BYTES", 3 * CHUNK)
    folder = IncomingFolder(tmp_path, CLUSTER, file.name)
    folder.open()
    receive(folder, file, 7 * CHUNK)
    folder.close()
    again = IncomingFolder(tmp_path, CLUSTER, file.name)
    again.open()
    assert again.received in (3 * CHUNK, 6 * CHUNK, 7 * CHUNK), "must resume at a synced offset"
    receive(again, file)
    again.finish()
    again.close()
    third = IncomingFolder(tmp_path, CLUSTER, file.name)
    third.open()
    assert third.complete and third.received == file.name.size


def test_a_failed_background_fsync_ends_the_transfer(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    """Linux reports the error only once, so the next fsync succeeds without the lost bytes."""
    file, _ = snapshot
    with closing(IncomingFolder(tmp_path, CLUSTER, file.name)) as folder:
        folder.open()
        receive(folder, file, CHUNK)
        folder.start_sync().result()
        with mock.patch("os.fdatasync", side_effect=OSError(errno.EIO, "Input/output error")):
            assert folder.start_sync().exception()
        with pytest.raises(OSError, match="Input/output error"):
            receive(folder, file)
            folder.finish()
    assert not has_snapshot(tmp_path, *file.name[:2])


def test_different_file_restarts_the_transfer(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    file, _ = snapshot
    for name in (file.name, file.name._replace(file=6), SnapshotID(61, 1, 5, 1000)):
        folder = IncomingFolder(tmp_path, CLUSTER, name)
        folder.open()
        assert folder.received == 0 and folders(tmp_path) == [folder.path]
        folder.write(0, bytes(100))
        folder.start_sync().result()
        folder.close()
    assert remove_obsolete(tmp_path, 60) == 61 and folders(tmp_path)
    assert remove_obsolete(tmp_path, 61) == 0 and not folders(tmp_path)


@pytest.mark.parametrize("at", [0, 5000, -200, -FOOTER_BYTES + 20, -1])
def test_flipped_bit_is_detected_anywhere(
    at: int, tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    file, _ = snapshot
    raw = bytearray(file.path.read_bytes())
    raw[at] ^= 4
    folder = IncomingFolder(tmp_path, CLUSTER, file.name)
    folder.open()
    folder.write(0, bytes(raw))
    with pytest.raises((CorruptionError, DecodeError), match="is corrupt"):
        folder.finish()
    folder.close()
    assert not has_snapshot(tmp_path, 60, 1)


def test_wrong_cluster_or_index_is_rejected(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    file, _ = snapshot
    for cluster, name in ((78, file.name), (CLUSTER, file.name._replace(index=61))):
        folder = IncomingFolder(tmp_path, cluster, name)
        folder.open()
        folder.write(0, file.path.read_bytes())
        with pytest.raises(
            CorruptionError, match=rf"snapshot of .*, not \({name.index}, 1, {cluster},"
        ):
            folder.finish()
        folder.close()
        remove_folder(folder.path)


def test_a_snapshot_in_the_older_format_is_refused(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content], monkeypatch: pytest.MonkeyPatch
) -> None:
    file, _ = snapshot
    raw = file.path.read_bytes()
    footer = decode_footer(raw[-FOOTER_BYTES:])
    with monkeypatch.context() as older:
        older.setattr(file_format, "VERSION", 3)
        raw = raw[:-FOOTER_BYTES] + footer.encode()
    folder = IncomingFolder(tmp_path, CLUSTER, file.name)
    folder.open()
    folder.write(0, raw)
    with pytest.raises(DecodeError, match="storage format 3, but this kvnode reads only format 4"):
        folder.finish()
    folder.close()
    assert not has_snapshot(tmp_path, 60, 1)


def test_a_snapshot_is_named_after_what_was_copied(tmp_path: Path) -> None:
    """The database moves on between the request and the start of the copier."""
    database = open_for_write(tmp_path)
    apply(database, 1)
    os.kill(copiers_parent(), signal.SIGSTOP)
    try:
        copy = SnapshotCopy(copiers(), CLUSTER, 0, database, 5)
        apply(database, 2)
        database.flusher.flush_now()
    finally:
        os.kill(copiers_parent(), signal.SIGCONT)
    copy.wait_outcome()
    name = copy.collect()
    assert isinstance(name, SnapshotID) and name.index == 2
    copy.close()
    database.close()


def wait_events(thread: IncomingThread, count: int) -> list[IncomingEvent]:
    out: list[IncomingEvent] = []
    while len(out) < count:
        assert select.select([thread.fileno()], [], [], 30)[0]
        out += thread.poll()
    return out


def test_incoming_thread_reports_progress(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    file, _ = snapshot
    name, half = file.name, file.name.size // 2
    thread = IncomingThread(tmp_path, CLUSTER)
    thread.begin(name)
    thread.write(0, file.read(0, half))
    thread.write(half, file.read(half, name.size - half))
    thread.finish()
    assert wait_events(thread, 4) == [
        FileOpened(name, 0, False),
        ChunkWritten(name, half),
        ChunkWritten(name, name.size),
        FileCompleted(name),
    ]
    thread.begin(name._replace(file=9))
    thread.write(0, b"x" * name.size)
    thread.finish()
    events = wait_events(thread, 3)
    assert [type(event) for event in events] == [FileOpened, ChunkWritten, FileFailed]
    assert not folders(tmp_path)
    thread.begin(name)
    wait_events(thread, 1)
    thread.discard(60)
    thread.close()
    assert not folders(tmp_path)


def test_insufficient_space_fails_before_writing(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content], monkeypatch: pytest.MonkeyPatch
) -> None:
    file, _ = snapshot
    monkeypatch.setattr(disk_space.DiskSpace, "free", lambda _: 1 << 20)
    with pytest.raises(DiskError, match="free up space"):
        IncomingFolder(tmp_path, CLUSTER, file.name).open()
    assert not folders(tmp_path)


@pytest.mark.parametrize(
    "previous_mib, is_linked, helps", [(12, False, True), (1, False, False), (12, True, False)]
)
def test_the_previous_database_is_named_if_deleting_it_makes_room(
    tmp_path: Path,
    snapshot: tuple[OutgoingFile, Content],
    monkeypatch: pytest.MonkeyPatch,
    previous_mib: int,
    is_linked: bool,
    helps: bool,
) -> None:
    """A small copy needs its own size and an eighth of the headroom, which is 8 MiB."""
    file, _ = snapshot
    previous = tmp_path / PREVIOUS
    previous.mkdir()
    (previous / DATA).write_bytes(os.urandom(previous_mib << 20))
    if is_linked:
        os.link(previous / DATA, tmp_path / "current")
    monkeypatch.setattr(disk_space.DiskSpace, "free", lambda _: 1 << 20)
    with pytest.raises(DiskError, match="free up space") as caught:
        IncomingFolder(tmp_path, CLUSTER, file.name).open()
    assert (f"delete {previous}," in str(caught.value)) == helps


def test_stopped_or_failed_copy_leaves_no_files(tmp_path: Path) -> None:
    database = open_for_write(tmp_path)
    for index in range(1, 101):
        apply(database, index, 300)
    copy = SnapshotCopy(copiers(), CLUSTER, 1, database, 1)
    copy.abandon()
    assert list((tmp_path / FOLDER).iterdir()) == []
    assert copy.collect() is None, "a stopped copy is not reported as complete"
    for file in (2, 3):
        SnapshotCopy(copiers(), CLUSTER, 1, database, file).close()
    SnapshotFolder(tmp_path, CLUSTER).remove_outgoing(2)
    assert len(list((tmp_path / FOLDER).iterdir())) == 1
    SnapshotFolder(tmp_path, CLUSTER).clean_up(0)
    assert not (tmp_path / FOLDER).exists()
    database.close_clean()


def test_defragmentation_while_receiving_a_snapshot(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    """The snapshot gets its generation number only when it is installed."""
    file, expected = snapshot
    root = tmp_path / "behind"
    create_lagging_member(root)
    database = open_for_write(root)
    folder = IncomingFolder(root, CLUSTER, file.name)
    folder.open()
    receive(folder, file)
    builder = GenerationBuilder(copiers(), database)
    builder.open()
    delete(builder.switch())
    folder.finish()
    folder.close()
    delete(install(database, 60, 1))
    assert database.generation == 3 and content(database.store) == expected
    database.close()


def test_a_database_that_is_older_than_its_tail_claims_is_not_sealed(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    file, _ = snapshot
    raw = file.path.read_bytes()
    footer = decode_footer(raw[-FOOTER_BYTES:])._replace(index=61)
    with closing(IncomingFolder(tmp_path, CLUSTER, file.name._replace(index=61))) as folder:
        folder.open()
        folder.write(0, raw[:-FOOTER_BYTES] + footer.encode())
        with pytest.raises(CorruptionError, match="unlike its name"):
            folder.finish()
    assert not (folder.path / FLUSHED).exists()


def test_a_snapshot_with_a_corrupt_seal_is_received_again(
    tmp_path: Path, snapshot: tuple[OutgoingFile, Content]
) -> None:
    """Otherwise Raft would discard its log for a file that can't be installed."""
    file, _ = snapshot
    with closing(IncomingFolder(tmp_path, CLUSTER, file.name)) as folder:
        folder.open()
        receive(folder, file)
        folder.finish()
    (folder.path / FLUSHED).write_bytes(b"damaged")
    assert not SnapshotFolder(tmp_path, CLUSTER).is_ready(60, 1)
    with closing(IncomingThread(tmp_path, CLUSTER)) as thread:
        for event in (FileFailed(file.name, mock.ANY), FileOpened(file.name, 0, False)):
            thread.begin(file.name)
            while not (events := thread.poll()):
                thread.wait_outcome()
            assert events == [event]
