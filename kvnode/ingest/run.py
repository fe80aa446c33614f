"""Runs an import: packs chunks into batches and keeps several in flight, each with its checkpoint.

It drives the reader, the job and the client from one thread. Caller: cli.

A batch is one PUT_BATCH request: its puts in order, each with its own revision, and then the
checkpoint. A record costs the node 3.4 us of CPU in batches of 4,000 and 7.2 us in batches of
1,000, because random keys share more dirty pages in a large batch. Larger batches gain nothing.

A job that compares waits until nothing is in flight, reads a batch's keys, and writes only the
values that differ. A batch without differences needs no log entry and has no checkpoint.

Invariants:
  1. At most `slots` batches are unanswered, and they are completed in the order of submission.
  2. A batch covers only positions that no checkpoint and no other batch covers.
  3. No batch is submitted after a refusal or a bad record, unless bad records are skipped.
"""

from __future__ import annotations

import bisect
import json
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from typing import IO

from kvnode._core.codec.messages import encode_put_batch
from kvnode.base.codes import STATUS, Code, Kind
from kvnode.base.errors import RequestError, UnavailableError
from kvnode.client.background import Pending
from kvnode.client.client import Client
from kvnode.client.messages import range_request
from kvnode.client.results import BatchResult, RangeResult, Refusal
from kvnode.ingest.job import Checkpoint, Job, State
from kvnode.ingest.records import BadRecord, Chunk, IngestError
from kvnode.ingest.sources import Reader

BATCH_RECORDS = 4000
BATCH_BYTES = 1 << 20
_POLL_SECONDS = 0.25


@dataclass(slots=True)
class Batch:
    """The records at the positions [start, end), in order.

    before: the number of records below `start`. sent: the indexes of the records that are written.
    """

    start: int
    end: int
    before: int
    chunks: list[Chunk] = field(default_factory=list)
    count: int = 0
    bytes: int = 0
    sent: Sequence[int] = ()

    def locate(self, index: int) -> tuple[Chunk, int]:
        """Returns the chunk that holds record `index`, and the record's index in that chunk."""
        for chunk in self.chunks:
            if index < len(chunk.keys):
                return chunk, index
            index -= len(chunk.keys)
        raise IndexError(index)


@dataclass
class Summary:
    """The totals of one run. `bytes` counts keys and values.

    unchanged: how many of the records were already in the store, or None if nothing was compared.
    """

    records: int = 0
    unchanged: int | None = None
    bytes: int = 0
    rejected: int = 0
    seconds: float = 0.0
    last_revision: int = 0
    records_before: int = 0


class Rejects:
    """Writes {"source", "line", "reason", "record", "position", "job"} for each bad item.

    A resumed job appends to the file and skips the positions that are already in it.
    """

    def __init__(self, path: str, job: str, resumed: bool) -> None:
        self.path = path
        self.job = job
        self._resumed = resumed
        self._file: IO[str] | None = None
        self._known = set(self._positions() if resumed and os.path.exists(path) else ())

    def _positions(self) -> Iterator[int]:
        with open(self.path, encoding="utf-8") as file:
            for line in file:
                try:
                    row = json.loads(line)
                except ValueError:
                    continue
                if isinstance(row, dict) and row.get("job") == self.job:
                    yield int(row["position"])

    def add(self, bad: BadRecord) -> bool:
        """Writes and flushes a bad record. Returns False if it was already in the file."""
        if bad.position in self._known:
            return False
        self._known.add(bad.position)
        if self._file is None:
            self._file = open(self.path, "a" if self._resumed else "w",  # noqa: SIM115
                              encoding="utf-8", errors="replace")  # fmt: skip
        self._file.write(json.dumps(asdict(bad) | {"job": self.job}, ensure_ascii=False) + "\n")
        self._file.flush()
        return True

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


@dataclass
class Importer:
    """One run of one job. If `rejects` is None, a bad record stops the run."""

    client: Client
    job: Job
    reader: Reader
    state: State
    rejects: Rejects | None
    batch_records: int = BATCH_RECORDS
    timeout: float = 60.0
    on_progress: Callable[[Summary], None] | None = None

    def __post_init__(self) -> None:
        earlier = self.state.below + sum(records for _, _, records in self.state.holes)
        self.summary = Summary(records_before=earlier, unchanged=0 if self.job.compares else None)
        self._in_flight: deque[tuple[Batch, Pending[bytes]]] = deque()
        self._submitted = 0

    def run(self) -> Summary:
        """Imports all records that are not applied yet.

        Errors: BadRecord, IngestError, RequestError, UnavailableError.
        Durability: the records that a checkpoint covers are on disk on a quorum.
        """
        started = time.monotonic()
        try:
            for batch in self._batches():
                self._submit(batch)
            self._wait_in_flight(0)
            self.job.finish(self._position, self._before, done=True)
        except BadRecord:
            self._wait_in_flight(0)
            self.job.finish(self._position, self._before, done=False)
            raise
        self.summary.seconds = time.monotonic() - started
        return self.summary

    # --- batches ----------------------------------------------------------------------------------

    def _batches(self) -> Iterator[Batch]:
        """Yields batches of the records that are not applied yet, in order. Some may be empty.

        Unless bad records are skipped, it raises the first one after the batches that precede it.
        """
        holes = deque(self.state.holes)
        self._position, self._before = self.state.low, self.state.below
        batch = Batch(self._position, self._position, self._before)
        for chunk in self.reader.chunks(self.state.low):
            for part in self._missing(chunk, holes):
                size = sum(map(len, part.keys)) + sum(map(len, part.values))
                if (
                    batch.end != part.start
                    or batch.count + len(part.keys) > self.batch_records
                    or batch.bytes + size > BATCH_BYTES
                ):
                    yield batch
                    batch = Batch(part.start, part.end, self._before)
                if part.keys:
                    batch.chunks.append(part)
                batch.end = self._position = part.end
                batch.count += len(part.keys)
                batch.bytes += size
                self._before += len(part.keys)
                for bad in part.bad:
                    self._reject(bad)
            if chunk.bad and self.rejects is None:
                yield batch
                raise chunk.bad[0]
        yield batch

    def _missing(self, chunk: Chunk, holes: deque[tuple[int, int, int]]) -> Iterator[Chunk]:
        """Yields the parts of a chunk that are not applied yet."""
        at = max(chunk.start, self._position)
        while at < chunk.end:
            while holes and holes[0][1] <= at:
                holes.popleft()
            if holes and holes[0][0] <= at:
                at = min(holes[0][1], chunk.end)
                if at == holes[0][1]:
                    self._before += holes[0][2]
                    self._position = at
                continue
            end = min(chunk.end, holes[0][0]) if holes else chunk.end
            yield chunk.cut(at, end)
            at = end

    def _reject(self, bad: BadRecord) -> None:
        if self.rejects is not None and self.rejects.add(bad):
            self.summary.rejected += 1

    # --- in flight --------------------------------------------------------------------------------

    def _submit(self, batch: Batch) -> None:
        if not batch.count:
            return
        self._wait_in_flight(0 if self.job.compares else self.job.slots - 1)
        keys: list[bytes] = []
        values: list[bytes] = []
        for chunk in batch.chunks:
            keys += chunk.keys
            values += chunk.values
        batch.sent = range(batch.count)
        if self.job.compares:
            batch.sent = self._differing(keys, values)
            keys = [keys[i] for i in batch.sent]
            values = [values[i] for i in batch.sent]
            if not keys:
                self._count(batch, 0)
                return
        first = self._in_flight[0][0] if self._in_flight else batch
        slot = Checkpoint(batch.start, batch.end, batch.count, first.start, first.before)
        key, value = self.job.checkpoint(self._submitted, slot)
        keys.append(key)
        values.append(value)
        pending = self.client.submit(Kind.PUT_BATCH, encode_put_batch(keys, values))
        self._submitted += 1
        self._in_flight.append((batch, pending))
        self.client.poll()
        self._complete_answered()

    def _differing(self, keys: list[bytes], values: list[bytes]) -> list[int]:
        """Returns the indexes of the records that differ from the store.

        If a key occurs more than once, only its last record counts.
        """
        last = {key: index for index, key in enumerate(keys)}
        stored = self._read_stored(sorted(last))
        return sorted(index for key, index in last.items() if stored.get(key) != values[index])

    def _read_stored(self, keys: list[bytes]) -> dict[bytes, bytes]:
        """Returns the stored values of these sorted keys, and possibly of others.

        It starts with one range, which is eight times as fast as single reads. If unrelated keys
        fill that range's limit, it reads the remaining keys one by one.
        """
        response = self.client.range(keys[0], keys[-1] + b"\0", limit=len(keys))
        stored = {kv.key: kv.value for kv in response.kvs}
        if response.more:
            rest = keys[bisect.bisect_right(keys, response.kvs[-1].key) :]
            reads = [self.client.submit(Kind.RANGE, range_request(key)) for key in rest]
            for read in reads:
                response = RangeResult.decode(self.client.wait(read))
                stored |= {kv.key: kv.value for kv in response.kvs}
        return stored

    def _wait_in_flight(self, in_flight_max: int) -> None:
        """Waits until at most this many batches are unanswered."""
        while len(self._in_flight) > in_flight_max:
            deadline = time.monotonic() + self.timeout
            while not self._in_flight[0][1].done():
                if time.monotonic() > deadline:
                    raise UnavailableError(
                        f"no response for {self.timeout:g} s; the same command resumes the import")
                self.client.poll(_POLL_SECONDS)
            self._complete_answered()

    def _complete_answered(self) -> None:
        while self._in_flight and self._in_flight[0][1].done():
            self._on_response(*self._in_flight.popleft())

    def _on_response(self, batch: Batch, pending: Pending[bytes]) -> None:
        refused: list[Refusal] = []
        try:
            response = BatchResult.decode(pending.result())
            refused = response.refused
            self.summary.last_revision = max(self.summary.last_revision, response.last_revision)
        except RequestError as error:
            if error.code is not Code.APPLIED:
                raise
        for refusal in refused:
            self._on_refusal(batch, refusal.index, refusal.code)
        self._count(batch, len(refused))

    def _count(self, batch: Batch, refused: int) -> None:
        summary = self.summary
        summary.records += batch.count - refused
        summary.bytes += batch.bytes
        if summary.unchanged is not None:
            summary.unchanged += batch.count - len(batch.sent)
        if self.on_progress is not None:
            self.on_progress(summary)

    def _on_refusal(self, batch: Batch, index: int, code: int) -> None:
        """Handles a put that the node refused while it applied the rest of the batch."""
        if index >= len(batch.sent):
            raise IngestError(f"job {self.job.name}: the node refused its checkpoint, code {code}")
        chunk, at = batch.locate(batch.sent[index])
        reason = STATUS[Code(code)][1] if code in STATUS else f"code {code}"
        text = chunk.keys[at].decode("utf-8", "replace")
        bad = chunk.bad_record(chunk.positions[at], f"refused by the node: {reason}", text)
        if self.rejects is None:
            raise IngestError(f"{bad}; the job's checkpoint counts this record as done, so fix it "
                              "and import it separately", status=3)  # fmt: skip
        self._reject(bad)
