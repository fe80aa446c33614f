"""Tests the WAL on a real disk: the writer thread, I/O errors, kill -9 and file modes."""

import errno
import os
import select
import signal
import stat
import subprocess
import sys
import threading
import time
from pathlib import Path
from unittest import mock

import pytest

from kvnode._core.wal.wal_writer import LogWriter
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal import tools
from kvnode.storage.wal.disk import LogFailedError
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
from tests.support.waiting import wait_until

STATE = LogState(1, 2)


def wait(log: Log | LogWriter, ticket: int) -> int:
    done = log.completed()
    while done < ticket:
        assert select.select([log.fileno()], [], [], 20)[0], "the writer made no progress for 20 s"
        done = log.completed()
    return done


@pytest.fixture
def file(tmp_path: Path):
    fd = os.open(tmp_path / "f", os.O_RDWR | os.O_CREAT)
    yield fd
    os.close(fd)


def test_writer_writes_in_order_and_marks_only_the_last(file: int, tmp_path: Path) -> None:
    writer = LogWriter()
    for i in range(600):
        ticket = writer.submit(file, i * 10, b"%010dMARK" % i, 4)
        assert ticket == i + 1
    wait(writer, 600)
    assert writer.stalled_us() == 0
    want = b"".join(b"%010d" % i for i in range(600)) + b"MARK"
    assert (tmp_path / "f").read_bytes() == want.ljust(8192, b"\0") + b"MARK"
    assert not select.select([writer.fileno()], [], [], 0)[0], "readable without a new completion"
    writer.close()
    assert writer.completed() == 600
    with pytest.raises(DiskError):
        writer.submit(file, 0, b"x")


def test_writer_divides_large_writes_and_leaves_gaps(file: int, tmp_path: Path) -> None:
    writer, data = LogWriter(), bytes(range(251)) * 36_000
    for offset in (0, len(data), 2 * len(data) + 5):
        ticket = writer.submit(file, offset, data)
    wait(writer, ticket)
    writer.close()
    assert (tmp_path / "f").read_bytes() == data + data + bytes(5) + data


def test_a_large_write_has_more_time_before_it_is_overdue() -> None:
    with open("/dev/zero", "wb") as never_synced:
        writer, begun = LogWriter(), time.monotonic()
        writer.submit(never_synced.fileno(), 0, bytes(400_000))
        wait_until(lambda: writer.error and writer.stalled_us(), "the write is overdue")
        assert time.monotonic() - begun >= 0.2
        writer.close()


def test_writer_renames_between_files(file: int, tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"")
    folder = os.open(tmp_path, os.O_RDONLY)
    other = os.open(tmp_path / "a", os.O_RDWR)
    writer = LogWriter()
    writer.submit(file, 0, b"one")
    writer.rename(str(tmp_path / "a"), str(tmp_path / "b"), folder)
    wait(writer, writer.submit(other, 0, b"two"))
    writer.close()
    assert (tmp_path / "b").read_bytes() == b"two" and not (tmp_path / "a").exists()
    os.close(folder)
    os.close(other)


@pytest.mark.parametrize(
    ("device", "code", "call"),
    [("/dev/full", errno.ENOSPC, "pwritev"), ("/dev/zero", errno.EINVAL, "fdatasync")],
)
def test_writer_latches_the_first_failure(
    device: str, code: int, call: str, file: int, tmp_path: Path
) -> None:
    bad = os.open(device, os.O_WRONLY)
    writer = LogWriter()
    wait(writer, writer.submit(file, 0, b"good"))
    ticket = writer.submit(bad, 0, b"bad")
    assert select.select([writer.fileno()], [], [], 20)[0]
    assert writer.completed() == ticket - 1
    assert writer.error is not None and writer.error[0] == code and call in writer.error[1]
    writer.submit(file, 4, b"never written")
    wait_until(writer.stalled_us, "the write is overdue")
    writer.close()
    assert writer.completed() == ticket - 1
    assert (tmp_path / "f").read_bytes() == b"good"
    os.close(bad)


def test_releasing_the_writer_stops_its_thread(file: int) -> None:
    writer = LogWriter()
    writer.submit(file, 0, b"x" * 1000)
    before = len(os.listdir("/proc/self/task"))
    del writer
    assert len(os.listdir("/proc/self/task")) == before - 1
    assert os.fstat(file).st_size == 1000, "submitted data must still be written"


def test_files_and_modes(tmp_path: Path) -> None:
    log = Log.create(RealDisk(), str(tmp_path / "wal"), STATE, segment_bytes=8192)
    log.append([(i, 1, 0, b"v" * 500) for i in range(1, 60)])
    wait(log, log.submit())
    log.cut(50)
    log.close()
    assert stat.S_IMODE((tmp_path / "wal").stat().st_mode) == 0o700
    for p in (tmp_path / "wal").iterdir():
        assert stat.S_IMODE(p.stat().st_mode) == 0o600 and not p.name.endswith(".fresh")
    log = Log.open(RealDisk(), str(tmp_path / "wal"), segment_bytes=8192, known_durable_index=59)
    assert log.last_index == 59 and log.term(50) == 1
    assert len(log.entries(log.first_index, 60, 1 << 20)) == 60 - log.first_index
    log.close()
    assert tools.verify(RealDisk(), str(tmp_path / "wal"), 59).ok
    victim = next(p for p in (tmp_path / "wal").iterdir() if p.suffix == ".wal")
    data = bytearray(victim.read_bytes())
    data[300] ^= 1
    victim.write_bytes(data)
    with pytest.raises(CorruptionError, match="data directory"):
        Log.open(RealDisk(), str(tmp_path / "wal"), segment_bytes=8192, known_durable_index=59)


CHILD = """
import os, select, sys
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
log = Log.create(RealDisk(), sys.argv[1], LogState(1, 2), segment_bytes=16384)
log.save_hard_state(5, 3, 0)
index = 0
while True:
    log.append([(index + i, 5, 0, b"v" * 900) for i in range(1, 9)])
    index += 8
    ticket = log.submit()
    while log.completed() < ticket:
        select.select([log.fileno()], [], [])
    log.cut(max(0, index - 12))
    while len(os.listdir(sys.argv[1])) > 6:
        log.completed()  # wait for the background renames and syncs to catch up
    os.write(1, b"%d\\n" % log.durable_index)
"""


@pytest.mark.parametrize("lines", [1, 5, 40])
def test_kill_9_keeps_vote_and_entries(tmp_path: Path, lines: int) -> None:
    """40 rounds fill and recycle about 20 segments. The vote is saved only in the first."""
    path = str(tmp_path / "wal")
    child = subprocess.Popen([sys.executable, "-c", CHILD, path], stdout=subprocess.PIPE)
    assert child.stdout is not None
    for _ in range(lines):
        acknowledged = int(child.stdout.readline())
    child.send_signal(signal.SIGKILL)
    rest = child.stdout.read().split()
    child.wait()
    acknowledged = max([acknowledged, *map(int, rest[:-1])])
    log = Log.open(RealDisk(), path, segment_bytes=16384, known_durable_index=acknowledged)
    assert (log.state.term, log.state.vote) == (5, 3)
    assert log.last_index >= acknowledged
    got = log.entries(log.first_index, log.last_index + 1, 1 << 30)
    assert all(e[1:] == (5, 0, b"v" * 900) for e in got)
    # The child has at most six files between its rounds, but the kill can come during one.
    assert len(list(Path(path).iterdir())) < 10, "segments must be recycled"
    log.close()


LIMITED = """
import os, resource, select, signal, sys
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.disk import LogFailedError
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
disk = RealDisk()
log = Log.create(disk, sys.argv[1], LogState(1, 2), segment_bytes=65536)
log.append([(1, 1, 0, b"first")])
ticket = log.submit()
while log.completed() < ticket:
    select.select([log.fileno()], [], [])
resource.setrlimit(resource.RLIMIT_FSIZE, (30_000, 30_000))
log.append([(2, 1, 0, b"a" * 40_000)])
ticket = log.submit()
try:
    while log.completed() < ticket:
        select.select([log.fileno()], [], [])
except LogFailedError as e:
    print(log.durable_index, e)
"""


def test_short_write_is_continued_and_the_next_error_is_fatal(tmp_path: Path) -> None:
    """The file size limit causes a short write at 30,000 bytes, followed by EFBIG."""
    path = str(tmp_path / "wal")
    done = subprocess.run([sys.executable, "-c", LIMITED, path], capture_output=True, text=True)
    assert done.stdout.startswith("1 the WAL in") and "File too large" in done.stdout, done
    log = Log.open(RealDisk(), path, segment_bytes=65536, known_durable_index=1)
    assert log.last_index == 1
    log.append([(2, 1, 0, b"again")])
    wait(log, log.submit())
    log.close()


def test_a_wal_exists_once_its_folder_has_a_segment(tmp_path: Path) -> None:
    disk, path = RealDisk(), tmp_path / "wal"
    assert Log.exists(disk, str(path)) is False
    path.mkdir()
    (path / "spare-0.fresh").touch()
    assert Log.exists(disk, str(path)) is False
    Log.create(disk, str(path), STATE, segment_bytes=8192).close()
    assert Log.exists(disk, str(path)) is True


def open_files(folder: Path) -> list[Path]:
    targets = (link.resolve() for link in Path("/proc/self/fd").iterdir())
    return [target for target in targets if target.is_relative_to(folder.resolve())]


def test_failed_wal_closes_its_files_and_ends_its_threads(tmp_path: Path) -> None:
    threads = set(threading.enumerate())
    log = Log.create(RealDisk(), str(tmp_path / "wal"), STATE, segment_bytes=8192)
    bad = os.open("/dev/full", os.O_WRONLY)
    log.segments[-1].handle, good = bad, log.segments[-1].handle
    log.append([(1, 1, 0, b"x")])
    ticket = log.submit()
    with pytest.raises(LogFailedError, match="No space left"):
        wait(log, ticket)
    assert log.durable_index == 0
    log.close()
    os.close(good)
    assert not open_files(tmp_path) and set(threading.enumerate()) <= threads
    with pytest.raises(DiskError, match="closed"):
        log.writer.submit(bad, 0, b"x")


def test_allocation_reports_a_full_disk_but_not_a_lack_of_support(file: int) -> None:
    disk = RealDisk()
    errors = [OSError(errno.EOPNOTSUPP, "unsupported"), OSError(errno.ENOSPC, "full")]
    with mock.patch("os.posix_fallocate", side_effect=errors):
        disk.allocate(file, 4096)
        with pytest.raises(OSError, match="full"):
            disk.allocate(file, 4096)
    disk.shutdown()


def test_a_torn_tail_is_no_truncation_without_fallocate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*_: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "as with musl on NFS 3")

    monkeypatch.setattr(os, "posix_fallocate", unsupported)
    log = Log.create(RealDisk(), str(tmp_path), LogState(1, 1), segment_bytes=4096, spares=0)
    for index, size in enumerate([3000, 2000, 10], 1):
        log.append([(index, 1, 0, bytes(size))])
        ticket = log.submit()
        while log.completed() < ticket:
            select.select([log], [], [], 1)
    path, end = log.segments[1].path, log.encoder.offset
    log.close()
    with open(path, "r+b") as file:  # A power cut loses the mark.
        os.pwrite(file.fileno(), bytes(16), end)
    log = Log.open(RealDisk(), str(tmp_path), segment_bytes=4096)
    assert log.last_index == 3
    log.close()
