"""Checks the safeguards of a plan, and applies it.

A plan is the difference between a source, which has the wanted keys and values, and the target
prefix. The functions in `imports` and `undo` each describe theirs as an `Operation`:

    an import     the source is files, another store, or a program's data
    a rollback    the source is the same prefix at an earlier revision, with prune
    a revert      the source is the old values of only those keys that some revisions changed

From there on, all three are the same changes, which are checked and written in the same way.

Nothing is locked between planning and applying. Instead, the store refuses the write if a compared
key has changed. The plan then compares again, and checks its safeguards again, because the new
difference may delete more keys than the first.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from kvnode.base.errors import reason_of
from kvnode.base.progress import Progress
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.results import Stamp
from kvnode.pipeline.changes import (
    Action,
    Change,
    Origin,
    Overwritten,
    PartialWriteError,
    Result,
    Summary,
    UnknownOutcomeError,
)
from kvnode.pipeline.deletion_limits import Deletions, Limits, MaxDeletes
from kvnode.pipeline.errors import (
    CompactedReadError,
    ConflictError,
    OptionError,
    PipelineError,
    Problem,
    check_revision,
    check_switches,
)
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.planning.comparison import Comparison, Target
from kvnode.pipeline.planning.overwritten import find_overwritten, read_stamps
from kvnode.pipeline.planning.plan_file import write_plan
from kvnode.pipeline.planning.reviewed_state import ReviewedState, review_of
from kvnode.pipeline.planning.stale_keys import check_contradictions, count_losses
from kvnode.pipeline.planning.writer import ChangeWriter, check_atomic_patterns, check_atomic_size
from kvnode.pipeline.private_file import private_file
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.source.options import PathName
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import AnyReader, despite_compactions, open_reader

RETRIES_MAX = 5

Compare = Callable[[Spool[Record], Target, AnyReader, Progress], Comparison]
"""Reads the target, and returns the changes that the records ask for."""


@dataclass(frozen=True)
class Operation:
    """What a `Plan` is made from.

    options: see `Plan`.
    review: what a saved plan has seen.
    may_prune: whether an error may advise --prune.
    remarks_are_warnings: an undo must stress the keys that it leaves out.
    count_kept, find_overwritten: they give `Plan.kept` and `Plan.overwritten`.
    """

    contents: SourceContents
    target: Target
    compare: Compare
    limits: Limits
    options: dict[str, Any] = field(default_factory=dict)
    review: ReviewedState | None = None
    may_prune: bool = False
    remarks_are_warnings: bool = False
    can_be_saved: bool = True
    count_kept: Callable[[Comparison], int | None] = lambda comparison: 0
    find_overwritten: Callable[[Comparison], list[Overwritten]] = find_overwritten


def with_checked_case(compare: Compare, exclusions: Exclusions) -> Compare:
    """Makes a comparison refuse to delete a key that a pattern misses only by case."""

    def checked(
        records: Spool[Record], target: Target, reader: AnyReader, progress: Progress
    ) -> Comparison:
        comparison = compare(records, target, reader, progress)
        for change in comparison.changes if comparison.summary.deleted else ():
            if change.value is None:
                exclusions.holds_back(change.key)
        return comparison

    return checked if exclusions.patterns else compare


@dataclass(frozen=True)
class _Safeguards:
    """The options of `Plan.apply` that can refuse a plan."""

    atomic: bool
    max_deletes: MaxDeletes
    allow_empty_source: bool
    if_revision: int | None


class Plan:
    """The difference between a source and its target. The `plan` functions create it.

    prefix: the target's prefix.
    options: the options in force that are set, named as in .kvnode.yml. Only an import has any.
    revision: the revision that was compared.
    source_revision: the revision that was read, if the source is a store. Otherwise 0.
    summary: how many keys would be added, changed and deleted.
    unchanged: how many keys of the source would not be written.
    kept: without prune, how many other keys the prefix has. 0 with prune and for a revert. None for
        a backup archive, and without permission to count them.
    leased: how many keys were left out of the source because they have a lease.
    excluded: the keys of an import's source that were held back, because they are excluded.
    overriding_nothing: the files of later layers that set no key of an earlier file. One of them
        may be meant for a file that has been renamed.
    skipped: the invalid records that were left out.
    notes: further lines for the summary of an import, such as that a key loses its lease.
    warnings: that the store can't keep the types of some values. For a revert or a rollback, also
        the keys that it leaves out.
    result: what the last `apply` wrote, even if it failed or was interrupted. None before that.
    """

    def __init__(
        self,
        client: Client | RecordedPast,
        operation: Operation,
        revision: When,
        progress: Progress,
    ) -> None:
        contents = operation.contents
        self._is_past = bool(revision) or isinstance(client, RecordedPast)
        self._client = client
        self._operation = operation
        self._contents = contents
        self._target = operation.target
        self._progress = progress
        self._comparison = self._compare(revision)
        self.prefix: bytes = operation.target.prefix
        self.options: dict[str, Any] = operation.options
        self.revision: int = self._comparison.revision
        self.source_revision: int = contents.revision
        self.summary: Summary = self._comparison.summary
        self.unchanged: int = self._comparison.unchanged
        self.kept: int | None = operation.count_kept(self._comparison)
        self.result: Result | None = None
        self.leased: int = contents.leased
        self.excluded: list[bytes] = contents.excluded
        self.overriding_nothing: list[str] = contents.overriding_nothing
        self.skipped: list[Problem] = contents.problems
        remarks = [*contents.notes, *self._comparison.remarks()]
        notes, warnings = ([], remarks) if operation.remarks_are_warnings else (remarks, [])
        self.notes: list[str] = notes
        self.warnings: list[str] = warnings + self._comparison.warnings()

    def __repr__(self) -> str:
        return f"<Plan for {printable(self.prefix)} at revision {self.revision}: {self.summary}>"

    def __bool__(self) -> bool:
        """Whether it would change a key."""
        return bool(self.summary)

    @property
    def is_empty(self) -> bool:
        """Whether the source has no key, and nothing would be deleted."""
        return not (self.summary.total or self.unchanged or self.leased)

    def changes(self) -> Iterator[Change]:
        """Yields all changes, sorted by key."""
        return iter(self._comparison.changes)

    def changes_with_origins(
        self, only: Action | None = None
    ) -> Iterator[tuple[Change, Origin | None]]:
        """Like `changes`, with the place in the source's files that gives each new value.

        only: yield only the changes with this action.

        The origin is None for a deletion, and if the source has no files, as a saved plan has none.
        """
        contents = self._contents
        records = iter(contents.records)
        for change in self._comparison.changes:
            if only and change.action != only:
                continue
            origin = None
            if contents.files and change.value is not None:
                for record in records:  # both are sorted
                    if record.key == change.key:
                        origin = contents.origin_of(record)
                        break
            yield change, origin

    @property
    def has_origins(self) -> bool:
        """Whether the source consists of files."""
        return bool(self._contents.files)

    def stamped_changes(self, only: Action | None = None) -> Iterator[tuple[Change, Stamp | None]]:
        """Like `changes`, and reads who wrote each value that would be replaced or deleted.

        only: yield only the changes with this action.

        The stamp (revision metadata) is None for a new key, on etcd, and in a comparison with the
        past. It is also None if the key has changed since, and `revision` is compacted.
        Errors: PipelineError, and the client's errors.
        """
        for page in self._comparison.changes.pages():
            changes = [change for change in page if only in (None, change.action)]
            replaced = [change.key for change in changes if change.previous is not None]
            stamps = {} if self._is_past else read_stamps(self._comparison, replaced)
            yield from ((change, stamps.get(change.mod_revision)) for change in changes)

    def overwritten(self) -> list[Overwritten]:
        """Reads who made the changes that would be replaced or deleted, when, and why.

        It lists each revision once, the newest first, unless `stamped_changes` has no stamp for it.
        Errors: PipelineError, and the client's errors.
        """
        return self._overwritten(self._comparison)

    def save(
        self,
        path: PathName,
        *,
        atomic: bool = True,
        max_deletes: MaxDeletes = None,
        allow_empty_source: bool = False,
    ) -> None:
        """Checks the safeguards as `apply` does, and writes a file for `load_plan`.

        The file has the new values of the added and changed keys, so its mode is 0600. On etcd,
        it also has a hash of each compared key's stored value.
        Errors: PipelineError, OSError, and the client's errors. An existing file is then unchanged.
        """
        if self._is_past or not self._operation.can_be_saved:
            raise OptionError("a revert or a comparison with the past can't be saved as a plan")
        self._contents.check_outside(path, "--save")
        self.check(atomic=atomic, max_deletes=max_deletes, allow_empty_source=allow_empty_source)
        write_plan(path, self._target, review_of(self._comparison), self.options)

    def save_skipped(self, path: PathName) -> None:
        """Lists `skipped` in a JSONL file with mode 0600.

        Errors: PipelineError if the file would be a part of the source; OSError.
        """
        self._contents.check_outside(path, "--rejects")
        with private_file(path) as file:
            for problem in self.skipped:
                row = {
                    name: getattr(problem, name) for name in ("source", "line", "reason", "record")
                }
                file.write(json.dumps(row).encode() + b"\n")

    def check(
        self,
        *,
        atomic: bool = True,
        max_deletes: MaxDeletes = None,
        allow_empty_source: bool = False,
        if_revision: int | None = None,
    ) -> None:
        """Does a dry run of the safeguards, and raises the error that would stop `apply`."""
        comparison = self._reviewed(self._comparison, atomic)
        self._check(comparison, _Safeguards(atomic, max_deletes, allow_empty_source, if_revision))

    def apply(
        self,
        *,
        atomic: bool = True,
        max_deletes: MaxDeletes = None,
        allow_empty_source: bool = False,
        if_revision: int | None = None,
        max_rate: float | None = None,
        message: str = "",
    ) -> Result:
        """Writes the changes. If compared keys have changed, it compares again, up to five times.

        A plan without changes returns its own revision, and does not compare again.

        atomic: all changes become visible at one revision. False allows any size.
        max_deletes: the limit on deleted keys: a number, or a percentage such as "25%". By default
            a prune may delete half of up to 20 keys, 10 of up to 50 keys, and a fifth of more keys.
            A list may also lose 10 keys or a fifth of its own. If the source is a pipe, the default
            is 0. Every deleted key counts toward a limit that is given.
            An `Environment`'s limit replaces the default, and applies as well as this one.
        allow_empty_source: accept tables and JSONL files without rows, and prune their former
            rows. A source without any key also needs `max_deletes`, except in a rollback.
        if_revision: write only if the compared keys are as they were at this revision. Pass
            `plan.revision` to write exactly the changes of this plan, or none. The revision must
            not be compacted yet, so use `save` for a lengthy review.
        max_rate: a rate limit, in changes per second. It needs atomic=False.
        message: why the change is made. Each new revision gets it, but see `Result.message_lost`.

        Errors: PartialWriteError if only some changes were written. UnknownOutcomeError if it is
        unknown whether some were. After any other error nothing was written: ConflictError,
        PipelineError if a safeguard refuses, OSError, and the client's errors. After a
        KeyboardInterrupt, see `result`. Planning and applying again completes the import.
        """
        if isinstance(self._client, RecordedPast):
            raise PipelineError("this plan compares with a backup archive, which is read-only")
        if max_rate is not None and (atomic or max_rate <= 0):
            raise OptionError(
                "--max-rate must be more than 0. It needs --no-atomic, because an "
                "atomic import is a single write"
            )
        writer = ChangeWriter(self._client, self._target.exclusions, self._progress, message)
        safeguards = _Safeguards(atomic, max_deletes, allow_empty_source, if_revision)
        return self._write(writer, safeguards, max_rate)

    def _write(
        self, writer: ChangeWriter, safeguards: _Safeguards, max_rate: float | None
    ) -> Result:
        """Checks and writes, and compares again after each conflict. Errors: as for `apply`."""
        comparison = self._comparison
        earlier = Summary()  # what the attempts before the current one have written
        overwritten: dict[int, Overwritten] = {}  # by revision

        def finish() -> Result:
            unchanged = self.unchanged if earlier.total else comparison.unchanged
            self.result = writer.finish(self.prefix, comparison, unchanged)
            self.result.overwritten = [
                overwritten[key] for key in sorted(overwritten, reverse=True)
            ]
            return self.result

        try:
            for retry in range(RETRIES_MAX + 1):
                if retry:
                    comparison = self._compare()
                    earlier = replace(writer.written)  # a copy
                comparison = self._reviewed(comparison, safeguards.atomic)
                self._check(comparison, safeguards, deleted_before=earlier.deleted)
                if not earlier.total:
                    overwritten.clear()
                overwritten |= {each.revision: each for each in self._overwritten(comparison)}
                with suppress(ConflictError):
                    if not safeguards.atomic:
                        writer.write_in_batches(comparison, max_rate)
                    elif comparison.summary.total:
                        writer.write_atomically(comparison)
                    self._progress("writing", writer.written.total, writer.written.total)
                    return finish()
                # A batch has met a conflict. If the outcome of another one is unknown, the caller
                # must learn that, and a successful retry would hide it.
                if writer.uncertain_error:
                    raise writer.uncertain_error
            raise ConflictError(
                f"someone else changed the compared keys during each of {RETRIES_MAX + 1} "
                "attempts; try again, or use --exclude"
            )
        except BaseException as error:
            result = finish()
            if not (result.total or result.unknown):
                raise
            outcome = _outcome(result, earlier.total + comparison.summary.total)
            if not isinstance(error, Exception):
                error.add_note(outcome)
                raise
            kind = UnknownOutcomeError if result.unknown else PartialWriteError
            reason = reason_of(writer.uncertain_error or error)
            raise kind(f"{outcome}: {reason}", result) from error

    def _overwritten(self, comparison: Comparison) -> list[Overwritten]:
        return [] if self._is_past else self._operation.find_overwritten(comparison)

    def _compare(self, revision: When = 0) -> Comparison:
        def read() -> Comparison:
            reader = open_reader(self._client, self._target.prefix, revision)
            records = self._contents.records
            return self._operation.compare(records, self._target, reader, self._progress)

        return despite_compactions(read, revision)

    def _reviewed(self, comparison: Comparison, atomic: bool) -> Comparison:
        """Checks a saved plan's review. Returns `comparison`, or a new one after a compaction."""

        def checked(current: Comparison) -> Comparison:
            if review := self._operation.review:
                review.check(current, atomic)
            return current

        with suppress(CompactedReadError):
            return checked(comparison)
        return despite_compactions(lambda: checked(self._compare()))

    def _check(
        self, comparison: Comparison, safeguards: _Safeguards, deleted_before: int = 0
    ) -> None:
        check_switches(atomic=safeguards.atomic, allow_empty_source=safeguards.allow_empty_source)
        if safeguards.if_revision is not None:
            self._check_since(comparison, safeguards.atomic, safeguards.if_revision)
        # For an empty source, the check of its deletions names all flags that are missing.
        is_emptied = comparison.summary.deleted and not self._contents.records.item_count
        if not (safeguards.allow_empty_source or is_emptied):
            self._contents.refuse_empty(comparison.changes)
        check_contradictions(comparison.contradictions, self._operation.may_prune)
        deletions = self._deletions(comparison, deleted_before)
        limits = self._operation.limits
        limits.check(deletions, safeguards.max_deletes, safeguards.allow_empty_source)
        if safeguards.atomic:
            check_atomic_size(comparison)
            check_atomic_patterns(comparison, self._target.exclusions)

    def _deletions(self, comparison: Comparison, deleted_before: int) -> Deletions:
        """`deleted_before` counts what earlier attempts of this `apply` have deleted.

        Without it, each retry after a conflict could use up the whole limit again.
        """
        target = self._target
        total = losses = comparison.summary.deleted
        if target.outline and total:
            losses = count_losses(
                comparison.changes,
                target.outline,
                is_piped=self._contents.piped,
                keeps_metadata=comparison.keeps_metadata(),
                keeps_values=target.skip_existing,
            )
        compared = comparison.prunable if target.prune else comparison.existing
        return Deletions(deleted_before + total, deleted_before + losses, deleted_before + compared)

    def _check_since(self, comparison: Comparison, atomic: bool, revision: int) -> None:
        """Raises ConflictError if a compared key has changed since `revision`."""
        check_revision("if_revision", revision)
        if revision < 1:
            raise OptionError("if_revision must be a revision, such as `Plan.revision`")
        if revision == comparison.revision or not comparison.summary.total:
            return
        reviewed = self._comparison if revision == self.revision else self._compare(revision)
        review_of(reviewed).check(comparison, atomic)


def _outcome(result: Result, planned: int) -> str:
    """Says what a failed `apply` has written."""
    parts = [f"{result.total:,} of {planned:,} changes were written"] if result.total else []
    if result.unknown:
        noun = "changes" if result.unknown > 1 else "change"
        parts.append(
            f"{result.unknown:,} {noun} may or may not have been written, and may still be"
        )
    return "; ".join(parts)
