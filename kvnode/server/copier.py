"""The copier: a process that writes one compacting copy of the database, and exits.

Role: the `lmdb` package copies the database into a pipe. The main thread moves the bytes from the
pipe to the file, at a limited rate. storage/database_copy describes the request and the answer.
Started by: the supervisor, for each connection to its socket. An idle node has no copier.

It is a process of its own for two reasons. Two bindings of LMDB in one process would drop each
other's file locks. And LMDB trusts the pages that it reads, so a corrupt database may crash the
copier.

Invariants:
  1. In a node, the `lmdb` package opens databases only in this process, and kvnode's own binding
     never does.
  2. The average rate since the start exceeds the limit by at most one chunk.
  3. With `writes_back`, at most WINDOW_BYTES are written but not yet on the disk, if the system has
     sync_file_range. This keeps the final fsync short, and any fsync of the WAL that waits for it.
  4. The copy fails rather than fill the disk, or become larger than the database.
  5. The read transaction has ended before the outcome is sent.
"""

import contextlib
import fcntl
import os
import re
import select
import socket
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import lmdb

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.storage.lmdb_store import engine_version
from kvnode.base.errors import ConfigError, DiskError
from kvnode.base.failpoint import hit
from kvnode.base.files.atomic_file import private
from kvnode.base.files.file_types import is_folder
from kvnode.base.limits import KIB, MAP_BYTES_MIN, MIB
from kvnode.base.system import system_calls
from kvnode.base.system.priority import lower_thread_priority
from kvnode.storage.database_copy import PACKET_BYTES_MAX, CopyOutcome, CopyRequest
from kvnode.storage.disk.disk_space import DiskSpace
from kvnode.storage.disk.files import write_at
from kvnode.storage.layout import DATA
from kvnode.storage.store import fitting_map_bytes

CHUNK_BYTES = 256 * KIB
WINDOW_BYTES = 2 * MIB
PIPE_BYTES = MIB  # LMDB writes this much at once
_WAIT_BEFORE, _WRITE, _WAIT_AFTER = 1, 2, 4  # the flags of sync_file_range
_DEVELOPMENT = 70  # LMDB's development branches are called 0.9.70 and 0.9.90


def check_formats() -> None:
    """Raises ConfigError unless both bindings use the same formats for databases and reader tables.

    LMDB keeps both formats within a release series, such as 0.9.
    """
    major, minor, patch = map(int, re.findall(r"\d+", engine_version())[:3])
    try:
        package_version = lmdb.version(lib_version=major)
    except lmdb.Error:
        package_version = lmdb.version()
    package_major, package_minor, package_patch = package_version[:3]
    same_series = (package_major, package_minor) == (major, minor)
    both_released = max(patch, package_patch) < _DEVELOPMENT
    if not same_series or not (both_released or patch == package_patch):
        raise ConfigError(
            f"kvnode uses LMDB {major}.{minor}.{patch}, but the Python package lmdb uses LMDB "
            f"{'.'.join(map(str, package_version))}, whose file format may differ: install both "
            "from their wheels, or build both against the same liblmdb"
        )


def listen(path: str) -> socket.socket:
    """Returns the socket on which the supervisor accepts a connection for each copy."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen()
    return listener


def serve(link: socket.socket) -> None:
    """Makes the copy that the applier requests on this connection."""
    with contextlib.suppress(ConnectionError):  # the applier no longer wants it
        # The second descriptor is the generation's lock. It stays open until this process exits.
        packet, descriptors, _, _ = socket.recv_fds(link, PACKET_BYTES_MAX, maxfds=2)
        if not packet:
            return
        file = descriptors[0]
        request = CopyRequest.decode(packet)
        lower_thread_priority(request.nice)
        try:
            outcome = CopyOutcome(copy_database(request, file, link))
        except (lmdb.Error, DiskError, OSError) as error:
            outcome = CopyOutcome(failure=str(error).encode(errors="replace"))
        link.send(outcome.encode())


def copy_database(request: CopyRequest, file: int, link: socket.socket) -> int:
    """Writes the copy to `file` and returns its CRC32C. Errors: lmdb.Error, DiskError, OSError."""
    source = Path(os.fsdecode(request.source))
    data = _data_file(source)
    space = DiskSpace(str(data))
    closed = select.poll()
    closed.register(link, select.POLLIN)
    started = time.monotonic()
    crc = size = 0
    with contextlib.closing(_chunks(source)) as chunks:
        for chunk in chunks:
            if space.free() < space.margin(size):
                raise DiskError("the disk is almost full: free up space, or compact first")
            if size + len(chunk) > data.stat().st_size:
                raise DiskError(
                    "the copy is larger than the database: check it with `kvnode verify`"
                )
            write_at(file, size, chunk)
            if request.writes_back:
                _write_back(file, size, len(chunk))
            crc = crc32c(chunk, crc)
            size += len(chunk)
            hit("copy-chunk")
            pause = started + size / request.rate - time.monotonic() if request.rate else 0.0
            if closed.poll(max(0.0, pause) * 1000):
                raise DiskError("the copy was stopped")
    return crc


def copy_stopped(folder: Path, target: Path) -> None:
    """Copies the database of a stopped node to a new file, in this process. Nothing may have the
    database open meanwhile. Durability: none. Errors: DiskError, OSError."""
    try:
        _compact(folder, private(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    except lmdb.Error as error:
        raise DiskError(f"{folder} can't be copied: {error}") from None


def _data_file(source: Path) -> Path:
    return source / DATA if is_folder(source) else source


def _chunks(source: Path) -> Generator[memoryview]:
    """Yields the bytes of a copy. A chunk is valid until the next one is requested."""
    read_end, write_end = os.pipe()
    with contextlib.suppress(OSError):  # this user's pipes may have reached their limit
        fcntl.fcntl(write_end, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    buffer = memoryview(bytearray(CHUNK_BYTES))
    # The pipe closes first. That makes an unfinished copyfd fail, and ends its transaction.
    with ThreadPoolExecutor(1) as thread, open(read_end, "rb") as pipe:
        copied = thread.submit(_compact, source, write_end)
        while size := pipe.readinto(buffer):
            yield buffer[:size]
        copied.result()


def _compact(source: Path, output: int) -> None:
    """Writes a compacting copy to a pipe or a file, and closes it."""
    map_size = partial(fitting_map_bytes, _data_file(source), MAP_BYTES_MIN)
    try:
        with lmdb.open(
            str(source), map_size=map_size(), subdir=is_folder(source), readonly=True, create=False
        ) as env:
            while True:
                try:
                    return env.copyfd(output, compact=True)
                except lmdb.MapResizedError:  # it grew before the transaction began
                    env.set_mapsize(map_size())
    finally:
        os.close(output)


def _write_back(file: int, offset: int, size: int) -> None:
    """Starts writing a chunk to the disk, and waits for all but the last WINDOW_BYTES."""
    _sync_file_range(file, offset, size, _WRITE)
    window_start = offset + size - WINDOW_BYTES
    if window_start > 0:
        _sync_file_range(
            file, max(0, window_start - size), size, _WAIT_BEFORE | _WRITE | _WAIT_AFTER
        )


def _sync_file_range(file: int, offset: int, size: int, flags: int) -> None:
    try:
        system_calls.call("sync_file_range", file, offset, size, flags)
    except OSError as error:
        # Without this call, the final fsync does all the work. But that would not report a failed
        # write again.
        if error.errno not in system_calls.REFUSALS:
            raise
