"""Writes the changes of a comparison: in one request, or in many.

A request is a Publish on kvnode, and a Txn on etcd. Either one is refused if a key that it changes
has been put or deleted since the comparison.

A response can be lost, for example when a member crashes. Simply sending the request again would
not tell what happened: if the first copy was executed, the second conflicts with it, just as with
someone else's write. So the writer first looks for its own write in the store's history.

Invariants:
  1. A change counts as unknown from before it is sent until its outcome is certain. So no error or
     interrupt, on any thread, can hide it.
  2. A request without a response is sent again only if the history shows that it was not executed.
     If the first copy arrives after all, the second makes it conflict. The exception is a request
     that only adds keys, if someone deletes all of them between the two copies.
"""

import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from copy import deepcopy
from functools import cache, partial
from threading import Lock

from kvnode.base import limits
from kvnode.base.codes import Code
from kvnode.base.errors import (
    AppliedError,
    CallerError,
    KvnodeError,
    RequestError,
    UnavailableError,
    UncertainError,
    is_too_large,
    reason_of,
)
from kvnode.base.progress import Progress
from kvnode.client.client import Client
from kvnode.client.conditions import delete, mod_revision, put
from kvnode.client.messages import RangeGuard
from kvnode.pipeline.changes import Change, Result, Summary, count_changes
from kvnode.pipeline.errors import ConflictError, PipelineError, TooLargeError
from kvnode.pipeline.keys import Exclusions, common_folder
from kvnode.pipeline.planning.comparison import Comparison, existence_guards
from kvnode.pipeline.planning.lost_writes import find_write
from kvnode.pipeline.planning.undo_digest import UndoDigest
from kvnode.pipeline.prefix_counts import maybe_count
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.spool import Spool

_NOT_WRITTEN = 0  # in the place of a revision
_RESENDS_MAX = 4
_PACED_BATCH_SECONDS = 0.1
_NO_ATOMIC = "Nothing was written. With --no-atomic it is written in several revisions"


def check_atomic_size(comparison: Comparison) -> None:
    """Raises TooLargeError if the changes exceed what kvnode publishes in one revision."""
    count = comparison.summary.total
    size = sum(
        len(change.key)
        + len(change.value or b"")
        + len(change.previous or b"")
        + len(change.metadata)
        for change in comparison.changes
    )
    _check_limits(count, size, "it has")


def check_atomic_source(records: Spool[Record], stored_count: int) -> None:
    """Like `check_atomic_size`, before a comparison. Only `stored_count` keys can be unchanged."""
    count = records.item_count - stored_count
    size = 0
    if not stored_count:
        size = sum(len(record.key) + len(record.value) for record in records)
    _check_limits(count, size, "it adds at least")


def atomic_row_check(client: Client | RecordedPast, prefix: bytes) -> Callable[[int], None]:
    """Like `check_atomic_source`, before the rows are read. Each of them must become a key.

    The returned function gets the number of rows that each file declares.
    """
    count_stored = cache(partial(maybe_count, client, prefix))
    row_count = 0

    def check(file_rows: int) -> None:
        nonlocal row_count
        row_count += file_rows
        if row_count > limits.PUBLISH_CHANGES_MAX and (stored := count_stored()) is not None:
            _check_limits(row_count - stored, 0, "it adds at least")

    return check


def _check_limits(count: int, size: int, verb: str) -> None:
    if count > limits.PUBLISH_CHANGES_MAX or size > limits.PUBLISH_BYTES_MAX:
        data = f" and {size / limits.MIB:,.1f} MiB of old and new data" if size else ""
        raise TooLargeError(
            f"the change is too large to be atomic: {verb} {count:,} keys{data}, and the limits "
            f"are {limits.PUBLISH_CHANGES_MAX:,} and {limits.PUBLISH_BYTES_MAX // limits.MIB} MiB. "
            f"{_NO_ATOMIC}"
        )


def check_atomic_patterns(comparison: Comparison, exclusions: Exclusions) -> None:
    """Raises PipelineError if an atomic write would send more patterns than kvnode accepts."""
    count = len(exclusions.patterns)
    are_sent = comparison.summary.total and _has_ranges(comparison.guards)
    if count <= limits.PUBLISH_PATTERNS_MAX or not are_sent:
        return
    if isinstance(comparison.store, Client) and not comparison.store.store_identity().is_etcd:
        raise PipelineError(
            f"there are {count} patterns to exclude, but an atomic change allows only "
            f"{limits.PUBLISH_PATTERNS_MAX}. A plain name counts twice, as a key and as a prefix; "
            f"combine names with wildcards. {_NO_ATOMIC}"
        )


def _has_ranges(guards: Sequence[RangeGuard]) -> bool:
    return any(guard.range_end for guard in guards)


class ChangeWriter:
    """Writes changes, and keeps count of them. Its methods raise ConflictError."""

    def __init__(
        self, client: Client, exclusions: Exclusions, progress: Progress, message: str
    ) -> None:
        self.written = Summary()
        self.uncertain_error: UncertainError | None = None  # why an outcome has stayed unknown
        self._unknown = 0
        self._revisions: list[int] = []
        self._outer_keys: list[bytes] = []  # the first and last of each request
        self._client = client
        self._identity = client.store_identity()  # now, because `finish` must not fail
        self._digest = UndoDigest(with_values=self._identity.is_etcd)
        self._exclusions = exclusions
        self._progress = progress
        self._message = message
        self._can_publish = True  # until the server says otherwise
        self._finished = False
        self._lock = Lock()

    def finish(self, prefix: bytes, comparison: Comparison, unchanged: int) -> Result:
        """Returns what has been written. No write starts after this."""
        with self._lock:
            self._finished = True
            revisions = sorted(self._revisions)
            first, last = min(self._outer_keys, default=b""), max(self._outer_keys, default=b"")
            return Result(
                **vars(deepcopy(self.written)),
                unchanged=unchanged,
                unknown=self._unknown,
                revisions=revisions,
                revision=revisions[-1] if revisions else comparison.revision,
                previous_revision=revisions[0] - 1 if revisions else comparison.revision,
                prefix=prefix or common_folder(first, last),
                digest=self._digest.text(self._identity),
                message_lost=bool(self._message and revisions and not self._can_publish),
            )

    def write_atomically(self, comparison: Comparison) -> None:
        """Writes all changes in one revision."""
        self._progress("writing", 0, comparison.summary.total)
        try:
            self._write(list(comparison.changes), comparison.revision, comparison.guards)
        except RequestError as error:
            if not is_too_large(error):
                raise
            raise TooLargeError(
                f"the change of {comparison.summary.total:,} keys is too large to "
                f"be atomic on this server ({error.text}). {_NO_ATOMIC}"
            ) from error

    def write_in_batches(self, comparison: Comparison, max_rate: float | None) -> None:
        """Writes at most `max_rate` changes per second.

        Deletions come after all puts, so that a renamed key always has one of its names.
        """
        total = self.written.total + comparison.summary.total
        due = time.monotonic()
        pending: deque[Future[None]] = deque()
        with ThreadPoolExecutor(limits.PIPELINE_REQUESTS_MAX) as pool:
            for deleting in (False, True):
                if deleting and not comparison.summary.deleted:
                    break
                for batch in self._batches(comparison, deleting, max_rate):
                    if max_rate:
                        due = max(due + len(batch) / max_rate, time.monotonic())
                        time.sleep(max(0.0, due - time.monotonic()))
                    if len(pending) == limits.PIPELINE_REQUESTS_MAX:
                        pending.popleft().result()
                    pending.append(pool.submit(self._write_or_split, batch, comparison))
                    self._progress("writing", self.written.total, total)
                while pending:
                    pending.popleft().result()
                    self._progress("writing", self.written.total, total)

    def _batches(
        self, comparison: Comparison, deleting: bool, max_rate: float | None
    ) -> Iterator[list[Change]]:
        for page in comparison.changes.pages():
            size = len(page) if self._can_publish else limits.TXN_OPS_DEFAULT
            if max_rate:
                size = max(1, int(min(size, max_rate * _PACED_BATCH_SECONDS)))
            changes = [change for change in page if (change.value is None) is deleting]
            yield from (changes[at : at + size] for at in range(0, len(changes), size))

    def _write_or_split(self, changes: list[Change], comparison: Comparison) -> None:
        """A server does not report its limits, so a batch that it refuses is cut in half."""
        try:
            self._write(changes, comparison.revision, existence_guards(changes))
        except RequestError as error:
            if len(changes) == 1 or not is_too_large(error):
                raise
            self._write_or_split(changes[: len(changes) // 2], comparison)
            self._write_or_split(changes[len(changes) // 2 :], comparison)

    def _write(self, changes: list[Change], compared_at: int, guards: Sequence[RangeGuard]) -> None:
        """Writes changes in one revision, and records the outcome."""
        with self._lock:
            if self._finished:
                return
            self._unknown += len(changes)
        try:
            revision = self._send(changes, compared_at, guards)
        except UncertainError as error:
            revision = self._resolve_lost_response(error, changes, compared_at, guards)
        except CallerError, UnavailableError:
            self._record(changes, _NOT_WRITTEN)
            raise
        self._record(changes, revision)
        if revision == _NOT_WRITTEN:
            raise ConflictError("someone else has changed the compared keys")
        if not self._identity.is_etcd:
            self._digest.read_time(self._client, changes[0].key, revision)

    def _resolve_lost_response(
        self,
        lost: UncertainError,
        changes: list[Change],
        compared_at: int,
        guards: Sequence[RangeGuard],
    ) -> int:
        """Like `_send`, for a request whose response was lost. Errors: only UncertainError."""
        try:
            for _ in range(_RESENDS_MAX):
                if revision := find_write(self._client, changes, compared_at):
                    return revision
                with suppress(UncertainError):
                    revision = self._send(changes, compared_at, guards)
                    # The cause of a conflict may be an earlier copy that has just arrived.
                    return revision or find_write(self._client, changes, compared_at)
        except KvnodeError as error:
            # Even a clear refusal concerns only the last request. An earlier copy of the write may
            # have been executed, so the outcome stays unknown.
            lost = UncertainError(f"{lost}. Checking the outcome failed: {reason_of(error)}")
        self.uncertain_error = lost
        raise lost

    def _record(self, changes: list[Change], revision: int) -> None:
        """Records that changes were written at a revision. It may be _NOT_WRITTEN."""
        with self._lock:
            if revision != _NOT_WRITTEN:
                self._revisions.append(revision)
                self._digest.add(revision, changes)
                self._outer_keys += changes[0].key, changes[-1].key
                count_changes(self.written, changes)
            self._unknown -= len(changes)

    def _send(self, changes: list[Change], compared_at: int, guards: Sequence[RangeGuard]) -> int:
        """Sends one request. Returns the new revision, or _NOT_WRITTEN for a conflict."""
        try:
            return self._request(changes, compared_at, guards)
        except AppliedError as error:  # the request was executed, and only its response is gone
            return _NOT_WRITTEN if error.succeeded is False else error.revision

    def _request(
        self, changes: list[Change], compared_at: int, guards: Sequence[RangeGuard]
    ) -> int:
        puts = {change.key: change.value for change in changes if change.value is not None}
        deletes = [change.key for change in changes if change.value is None]
        leases = {change.key: change.lease for change in changes if change.lease}
        # A put keeps the key's metadata, unless it names another.
        metadata = {
            change.key: change.metadata
            for change in changes
            if change.metadata != change.previous_metadata and change.value is not None
        }
        if self._can_publish:
            try:
                return self._client.publish(
                    puts,
                    deletes,
                    compared_at=compared_at,
                    guards=guards,
                    leases=leases,
                    metadata=metadata,
                    excluded=self._exclusions.patterns if _has_ranges(guards) else (),
                    message=self._message,
                ).last_revision
            except RequestError as error:
                if error.code == Code.CONFLICT:
                    return _NOT_WRITTEN
                if error.code != Code.UNKNOWN_KIND:
                    raise
                self._can_publish = False
        result = self._client.txn(
            *(mod_revision(change.key) == change.mod_revision for change in changes),
            then=[
                *(put(key, value, lease=leases.get(key, 0)) for key, value in puts.items()),
                *map(delete, deletes),
            ],
        )
        return result.revision if result.succeeded else _NOT_WRITTEN
