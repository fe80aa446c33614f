"""Preallocated segments, which are created in the background or recycled from removed ones.

No write should wait while the next segment is created, so files (`Spare`) are kept ready for that.
A segment whose entries are no longer needed is removed from the WAL, and can be recycled as one.

Such a file's content does not matter, because old records are invalid under the new segment's salt.
Its blocks are already allocated and written, so an fsync touches no metadata. Writing 2.3 KB with
fdatasync took 140 us (p50) in a zero-filled file, 165-187 us in an allocated one, and 194-224 us
when appended.

Zeros double the bytes that a growing WAL writes, and large writes gain nothing from them. So while
the WAL's writes are large, a new file is allocated but not filled.

Invariants
 1. Segments are removed oldest first, and the folder is fsynced after each. The segments that
    remain after a crash are therefore consecutive. If a removal fails, the next one repeats it, and
    so does `trim`.
 2. Jobs run in order in one background thread. The caller waits for them only in `close`.
 3. A file is created ahead only while the disk has ample space. Otherwise one is recycled.
"""

import logging
import re
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kvnode.base.failpoint import hit
from kvnode.base.system.repeats import Repeats
from kvnode.storage.wal.disk import BackgroundJob, Disk, NoSpaceError, open_existing
from kvnode.storage.wal.state import Segment, parse_name

log = logging.getLogger("storage")

PREFIX = "spare-"
FRESH = ".fresh"
NAME = re.compile(rf"{PREFIX}[0-9a-f]{{1,15}}({FRESH})?")

Spare = tuple[str, int]  # path, handle


class _SpareJob(NamedTuple):
    """Background work on one file."""

    job: BackgroundJob
    yields_spare: bool
    removes_segment: bool = False


class Spares:
    """Keeps `keep` preallocated segments of `segment_bytes` ready."""

    def __init__(self, disk: Disk, folder: str, segment_bytes: int, keep: int) -> None:
        """Adopt the usable preallocated segments of an earlier process, and delete the rest."""
        self._disk = disk
        self._folder = folder
        self._segment_bytes = segment_bytes
        self._keep = keep
        self._next_number = 0
        self._first_kept = 0  # the segments with lower numbers have been removed from the WAL
        self._removal_has_failed = False
        self._repeats = Repeats()
        self.fills_zeros = True
        self.ready: deque[Spare] = deque()
        self.jobs: deque[_SpareJob] = deque()
        self.error: OSError | None = None  # why no file could be created
        for name in filter(NAME.fullmatch, disk.listdir(folder)):
            path = f"{folder}/{name}"
            handle = open_existing(disk, path, write=True)
            is_complete = not name.endswith(FRESH) and disk.size(handle) == segment_bytes
            if not is_complete or len(self.ready) >= keep:
                self._delete(path, handle)
            else:
                self.ready.append((path, handle))
                self._next_number = max(self._next_number, int(name[len(PREFIX) :], 16) + 1)

    def maintain(self) -> None:
        """Collect finished jobs and prepare missing files. After an error, wait for `retry`."""
        self._collect(wait=False)
        while (
            self.error is None
            and self.expected() < self._keep
            and self._disk.can_spare(self._folder, self._segment_bytes)
        ):
            fill = self._disk.fill_zeros if self.fills_zeros else self._disk.allocate
            job = self._disk.background(self._prepare, self._new_path(), fill)
            self.jobs.append(_SpareJob(job, yields_spare=True))

    def on_segment_finished(self, small_writes: bool) -> None:
        """Decide from the last segment's writes whether new files are filled with zeros."""
        self.fills_zeros = small_writes

    def take(self) -> Spare:
        """Hand over the next preallocated segment. Call `reserve` first."""
        return self.ready.popleft()

    def retry(self) -> None:
        """Try again after an error, such as a full disk."""
        self.error = None
        self.maintain()

    def trim(self) -> None:
        """Give space back: delete the files beyond `keep`, and retry a failed removal of segments.

        The next removal would retry it too. But that needs new writes, which a full disk refuses.
        """
        self._collect(wait=False)
        if self._removal_has_failed:
            self._removal_has_failed = False
            job = self._disk.background(self._remove_below, self._first_kept)
            self.jobs.append(_SpareJob(job, yields_spare=False, removes_segment=True))
        while len(self.ready) > self._keep:
            job = self._disk.background(self._delete, *self.ready.pop())
            self.jobs.append(_SpareJob(job, yields_spare=False))

    def retire(self, segments: list[Segment]) -> None:
        """Recycle or delete removed segments, taking over their handles (invariant 1)."""
        for segment in segments:
            self._first_kept = segment.number + 1
            path = self._new_path() if self.expected() <= self._keep else ""
            job = self._disk.background(self._recycle, segment, path)
            self.jobs.append(_SpareJob(job, yields_spare=bool(path), removes_segment=True))

    def reserve(self, sizes: list[int]) -> None:
        """Ensure that a file of each size is ready, or raise NoSpaceError.

        Missing files are allocated here but not zero-filled. Their fsyncs are slower, but the
        caller's loop does not stall.
        """
        self.maintain()
        try:
            while len(self.ready) < len(sizes):
                self.ready.append(self._allocate(self._new_path()))
        except OSError as error:
            raise self._no_space(error) from error
        for (_, handle), size in zip(self.ready, sizes, strict=False):
            if size > self._segment_bytes:
                self.extend(handle, size)

    def extend(self, handle: int, size: int) -> None:
        """Reserve blocks for a record that is larger than its segment, or raise NoSpaceError."""
        try:
            self._disk.allocate(handle, size)
        except OSError as error:
            raise self._no_space(error) from error

    def close(self) -> None:
        """Wait for all jobs and close the preallocated segments."""
        self._collect(wait=True)
        while self.ready:
            _, handle = self.ready.popleft()
            self._disk.close(handle)

    def _collect(self, wait: bool) -> None:
        while self.jobs:
            job, _, removes_segment = self.jobs[0]
            if not wait and not job.done():
                break
            self.jobs.popleft()
            try:
                if spare := job.result():
                    self.ready.append(spare)
            except OSError as error:
                self.error = error
                self._removal_has_failed |= removes_segment
                if removes_segment and self._repeats.should_log(error.errno):
                    log.warning(
                        f"can't remove an old WAL segment in {self._folder}: {error}. The WAL "
                        "grows until that succeeds: check the file's attributes, and the disk"
                    )

    def expected(self) -> int:
        """Return the number of preallocated segments that are ready or on their way."""
        return len(self.ready) + len([job for job in self.jobs if job.yields_spare])

    def _no_space(self, error: OSError) -> NoSpaceError:
        self.error = error
        return NoSpaceError(f"no space for another WAL segment in {self._folder}: {error.strerror}")

    def _new_path(self) -> str:
        self._next_number += 1
        return f"{self._folder}/{PREFIX}{self._next_number - 1:x}"

    def _allocate(self, path: str) -> Spare:
        handle = self._disk.open(path, create=True)
        try:
            self._disk.allocate(handle, self._segment_bytes)
        except OSError:
            self._delete(path, handle)
            raise
        return path, handle

    # The background thread calls these, so they must not change any attribute.

    def _delete(self, path: str, handle: int) -> None:
        self._disk.close(handle)
        self._disk.unlink(path)

    def _prepare(self, path: str, fill: Callable[[int, int], None]) -> Spare:
        handle = self._disk.open(path + FRESH, create=True)
        try:
            fill(handle, self._segment_bytes)
            self._disk.rename(path + FRESH, path)
            self._disk.fsync_dir(self._folder)
        except OSError:
            self._delete(path + FRESH, handle)
            raise
        return path, handle

    def _recycle(self, segment: Segment, path: str) -> Spare | None:
        try:
            self._remove_below(segment.number)
            reuse = path and self._disk.size(segment.handle) == self._segment_bytes
            self._remove(segment, path if reuse else "")
        except OSError:
            self._disk.close(segment.handle)
            raise
        if reuse:
            return path, segment.handle
        self._disk.close(segment.handle)
        return None

    def _remove_below(self, number: int) -> None:
        """Delete the segments that earlier jobs have failed to remove, so that no gap arises."""
        for name in sorted(self._disk.listdir(self._folder)):
            other = parse_name(self._folder, name)
            if other is not None and other.number < number:
                self._remove(other, "")

    def _remove(self, segment: Segment, spare_path: str) -> None:
        """Durably rename a segment to `spare_path`, or delete it if that is empty."""
        if spare_path:
            self._disk.rename(segment.path, spare_path)
        else:
            self._disk.unlink(segment.path)
        hit("segment-removed")
        self._disk.fsync_dir(self._folder)
