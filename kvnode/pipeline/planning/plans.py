"""Plans an import, a rollback or a revert, checks its safeguards, and applies it.

A plan is the difference between a source, which has the wanted keys and values, and the target
prefix. The three kinds of plan differ in their source:

    an import     the source is files, another store, or a program's data
    a rollback    the source is the same prefix at an earlier revision, with prune
    a revert      the source is the old values of only those keys that some revisions changed

Nothing is locked between planning and applying. Instead, the store refuses the write if a compared
key has changed. The plan then compares again, and checks its safeguards again, because the new
difference may delete more keys than the first.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from kvnode.base.errors import reason_of
from kvnode.base.limits import REQUEST_BYTES_DEFAULT
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_bytes, as_folder
from kvnode.client.results import Stamp
from kvnode.pipeline.changes import (
    Action,
    Change,
    Overwritten,
    PartialWriteError,
    Result,
    Summary,
    UnknownOutcomeError,
)
from kvnode.pipeline.deletion_limits import (
    MaxDeletes,
    check_default_limit,
    check_empty_source,
    check_environment_limit,
    check_limit,
)
from kvnode.pipeline.errors import (
    CompactedReadError,
    ConflictError,
    OptionError,
    PipelineError,
    Problem,
    check_revision,
    check_switches,
    check_when,
)
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.planning.comparison import Comparison, Target, compare
from kvnode.pipeline.planning.overwritten import find_overwritten, read_stamps
from kvnode.pipeline.planning.plan_file import read_plan, write_plan
from kvnode.pipeline.planning.republishing import read_mapping
from kvnode.pipeline.planning.reversal import Reversal, Revisions, read_steps
from kvnode.pipeline.planning.reviewed_state import ReviewedState, review_of
from kvnode.pipeline.planning.rollback import Rollback
from kvnode.pipeline.planning.stale_keys import check_contradictions, count_losses
from kvnode.pipeline.planning.writer import (
    ChangeWriter,
    check_atomic_patterns,
    check_atomic_size,
    check_atomic_source,
)
from kvnode.pipeline.prefix_counts import empty_prefix, maybe_count, prefix_hint, require_matches
from kvnode.pipeline.private_file import private_file
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.selection import excludes_nothing_yet
from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.source.environments import Environment
from kvnode.pipeline.source.kinds import (
    Source,
    Store,
    arguments_for,
    read_keys,
    read_source,
    shape_of,
)
from kvnode.pipeline.source.options import OPTIONS_FILE, PathName, ReadOptions
from kvnode.pipeline.source.schema import Schema, load_schema
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import StoreReader, despite_compactions, open_reader

RETRIES_MAX = 5


def plan(
    client: Client | RecordedPast,
    source: Source,
    *,
    prefix: Data = "",
    prune: bool | None = None,
    exclude: Data | Iterable[Data] = (),
    skip_existing: bool = False,
    override: bool | None = None,
    exact: bool = False,
    lists: str | None = None,
    json_depth: int | None = None,
    skip_invalid: bool = False,
    max_record_bytes: int = REQUEST_BYTES_DEFAULT,
    revision: When = 0,
    schema: Schema | None = None,
    check_atomic: bool = False,
    progress: Progress = no_progress,
) -> Plan:
    """Reads a whole source, and compares it with a prefix of the store. It writes nothing.

    client: a client of the store. With a backup archive (`RecordedPast`) instead, the plan only
        shows the difference, and can't be applied.
    source: a path, several paths, `Files`, `Table`, `Store`, a mapping, or an iterable of
        (key, value). Keys and values are str or bytes. A mapping with any other value is nested
        data, and is read like the same JSON file. NaN is refused.
        It may also be an `Environment`, which sets `prefix`, `prune` and other arguments itself.
    prefix: the folder that the keys go to. A missing final slash is added.
    prune: delete the keys under the prefix that the source lacks, except leased keys. Without it,
        only a list's former items are deleted, the key that a layer's null names, and a stored {},
        [] or null where the source has a map. `apply` refuses if another key contradicts the
        source's tree.
    exclude: patterns of keys that are neither written nor deleted, such as "team/**". Those in a
        source directory's .kvnode.yml are added. One that starts with a name must match a key,
        unless it is written as in "optional:team/**".
    skip_existing: keep the value of each key that exists.
    override: later files are layers over earlier ones. The later value wins, and null removes.
        With this or `prune`, a file without keys is an error.
    exact, lists, json_depth: how nested data and files become keys, as for `Files`. With `exact`,
        every mapping is nested data, such as the result of `Mirror.nested(exact=True)`. By default,
        a mapping gets the layout of the keys that already hold it, and keeps their types. An
        unchanged key also keeps its lease.
    skip_invalid: leave out invalid records, and list them in `Plan.skipped`.
    max_record_bytes: the size limit for a key plus its value, unless the source is a store.
    revision: compare with this revision instead of the current one. It may be a time, in any of
        the forms that `Client.revision_at` takes.
    schema: a JSON Schema that the whole source must match, or the path of one.
    check_atomic: the plan is to be applied in one revision. If the source and the number of stored
        keys show that it is too large for that, raise PipelineError before the comparison.
    progress: called with a stage's name, the keys done, and their total or None, also by `apply`.
        The stages are "reading", "sorting", "comparing" and "writing". Each ends at its total.

    Errors: SourceError with all problems in the source, OptionError if an option selects nothing,
    PipelineError, and the client's errors.
    """
    check_switches(
        skip_existing=skip_existing, skip_invalid=skip_invalid, check_atomic=check_atomic
    )
    arguments = arguments_for(source, prefix, prune, override, schema)
    prefix, prune, override, schema, only_layers_override = arguments
    if prune and not prefix:
        raise OptionError("--prune needs a --prefix, or it could delete any key of the store")
    if prune and skip_invalid:
        raise OptionError(
            "--prune would delete the keys of skipped records, so it cannot be "
            "used with --on-error skip"
        )
    given = Exclusions(prefix, exclude)
    options = ReadOptions(
        prefix,
        max_record_bytes,
        progress,
        shape_of(exact, lists, json_depth),
        override=override,
        only_layers_override=only_layers_override,
        prune=prune,
        skip_invalid=skip_invalid,
        checks_files=schema is not None,
        schema=load_schema(schema),
    )
    if isinstance(source, Mapping):
        contents = despite_compactions(
            lambda: read_mapping(source, given, options, open_reader(client, prefix, revision)),
            revision,
        )
    else:
        contents = read_source(source, given, options)
    contents, exclusions = _hold_back(contents, given, client, options, revision)
    if check_atomic and (stored_count := maybe_count(client, prefix)) is not None:
        check_atomic_source(contents.records, stored_count)
    has_skipped = bool(contents.problems)
    target = Target(prefix, exclusions, prune, skip_existing, contents.outline, has_skipped)
    name = {"environment": source.name} if isinstance(source, Environment) else {}
    of_source = {option: value for option, value in contents.options.items() if option != "exclude"}
    in_force = name | target.in_force() | arguments.in_force() | of_source
    return Plan(client, contents, target, revision, progress, options=in_force)


def _hold_back(
    contents: SourceContents,
    given: Exclusions,
    client: Client | RecordedPast,
    options: ReadOptions,
    revision: When,
) -> tuple[SourceContents, Exclusions]:
    """Returns a source without its excluded keys, and all patterns. Errors: OptionError."""
    prefix = options.prefix
    own = Exclusions(prefix, contents.exclude)
    exclusions = Exclusions.optional(prefix, given.bare + own.bare)
    if not exclusions.patterns:
        return contents, exclusions
    records, excluded = Spool(list[Record]), [*contents.excluded]
    for page in contents.records.pages():
        held_back = dict.fromkeys(record.key for record in page if record.key in exclusions)
        records.extend([record for record in page if record.key not in held_back])
        excluded += held_back
    for key in excluded:
        given.note_match(key)
        own.note_match(key)
    # Before the first import, the keys that a pattern is to protect can't be there yet. But without
    # a prune, the flag can only be meant for keys of the source.
    is_first_import = maybe_count(client, prefix) == 0
    if not (is_first_import and options.prune):
        require_matches(given, client, prefix, revision)
    if not is_first_import:
        require_matches(own, client, prefix, revision, option=f"{OPTIONS_FILE}: exclude")
    unused = [*given.unmatched, *own.unmatched] if is_first_import else []
    notes = [*contents.notes, *(excludes_nothing_yet(printable(pattern)) for pattern in unused)]
    return replace(contents, records=records, excluded=excluded, notes=notes), exclusions


def load_plan(client: Client, path: PathName, *, progress: Progress = no_progress) -> Plan:
    """Reads the file of `Plan.save`, and compares its source with the store again.

    `apply` then writes exactly the saved changes, or nothing if they are already applied. It
    raises ConflictError on another cluster, or if a compared key has changed, and so does `check`.
    The saved deletions were checked when the plan was saved, so the default limit does not apply
    again.

    Errors: PipelineError if the file is not a complete plan, OSError, and the client's errors.
    """
    target, review, options = read_plan(path)
    contents = SourceContents(despite_compactions(lambda: review.records(StoreReader(client))))
    options |= target.in_force()
    return Plan(client, contents, target, 0, progress, review=review, options=options)


def plan_rollback(
    client: Client,
    *,
    prefix: Data,
    to: When,
    exclude: Data | Iterable[Data] = (),
    archive: RecordedPast | None = None,
    progress: Progress = no_progress,
) -> Plan:
    """Plans a rollback of a prefix to the revision or time `to`. Keys created since are pruned.

    archive: a backup archive to read the old keys from, instead of the store's history.
    The other parameters are those of `plan`. Excluded keys are neither restored nor deleted.
    Neither are keys that had a lease then, or were created with one since. `warnings` names those.
    Errors: PipelineError, also if the revision is compacted, and the client's errors.
    """
    to = check_when("to", to)
    prefix = as_folder(prefix)
    if not prefix or (isinstance(to, int) and to < 1):
        raise OptionError(
            "a rollback needs a --prefix, and a revision or a time for --at; "
            "`kvnode history` lists the revisions"
        )
    target = Target(prefix, Exclusions(prefix, exclude), prune=True, skip_existing=False)
    past = read_keys(Store(archive or client, revision=to), target.exclusions, prefix, progress)
    require_matches(target.exclusions, client, prefix)
    past = replace(past, excluded=[])
    target = replace(target, spared=past.leased_keys)
    rollback = Plan(client, past, target, revision=0, progress=progress, comparison_type=Rollback)
    if rollback.is_empty and not rollback.warnings:
        hint = prefix_hint(client, rollback.prefix)
        rollback.warnings = [
            f"there is no key under {printable(rollback.prefix)} to roll back"
            + (f", but {hint}" if hint else "; a rollback works on a folder, and not on one key")
        ]
    return rollback


def plan_since(
    client: Client,
    *,
    prefix: Data = "",
    since: When,
    exclude: Data | Iterable[Data] = (),
    archive: RecordedPast | None = None,
    progress: Progress = no_progress,
) -> Plan:
    """Lists what has changed under a prefix since a revision or time, except for leased keys.

    The plan's source is the store as it is now, so there is nothing to apply. The other parameters
    and the errors are those of `plan_rollback`.
    """
    prefix = as_folder(prefix)
    target = Target(prefix, Exclusions(prefix, exclude), prune=True, skip_existing=False)
    since = check_when("since", since)
    contents = read_keys(Store(client), target.exclusions, prefix, progress)
    require_matches(target.exclusions, archive or client, prefix, since)
    target = replace(target, spared=contents.leased_keys)
    changes = Plan(archive or client, replace(contents, excluded=[]), target, since, progress)
    if prefix and contents.is_empty and not changes.summary:
        raise empty_prefix(client, prefix, contents.revision)
    return changes


def plan_revert(
    client: Client,
    revisions: Revisions,
    *,
    prefix: Data = "",
    exclude: Data | Iterable[Data] = (),
    key: Data = "",
    digest: str | None = None,
    archive: RecordedPast | None = None,
    progress: Progress = no_progress,
) -> Plan:
    """Plans to undo what some revisions did under a prefix. It touches no other keys.

    revisions: a number, a range, or several of them, such as `Result.revisions`.
    key: undo only what they did to this one key, instead of a prefix.
    digest: the `Result.digest` of the write to undo. It guards against a wrong cluster.
    archive: a backup archive to read the revisions from, instead of the store's history.
    prefix, exclude, progress: as for `plan`. It needs read permission on the prefix.

    Errors: ConflictError if one of the keys has changed since. PipelineError if the revisions
    changed no key, have another digest, or the one before them is compacted. The client's errors.
    """
    if key and prefix:
        raise OptionError("give either a prefix or a key, not both")
    prefix = as_folder(prefix)
    target = Target(prefix, Exclusions(prefix, exclude), prune=False, skip_existing=False)
    steps, actual_digest = read_steps(archive or client, revisions, target, as_bytes(key), progress)
    if digest is not None and not actual_digest.matches(digest, client.store_identity()):
        raise PipelineError(
            "the digest differs, so this undo was made for another cluster or another change; "
            "check --endpoints and the context. `kvnode history` shows what happened here"
        )
    require_matches(target.exclusions, client, prefix)
    target = replace(target, has_ended=cache(lambda lease: client.time_to_live(lease).ttl < 0))
    return Plan(client, steps, target, revision=0, progress=progress, comparison_type=Reversal)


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
    skipped: the invalid records that were left out.
    notes: further lines for the summary of an import, such as that a key loses its lease.
    warnings: that the store can't keep the types of some values. For a revert or a rollback, also
        the keys that it leaves out.
    result: what the last `apply` wrote, even if it failed or was interrupted. None before that.
    """

    def __init__(
        self,
        client: Client | RecordedPast,
        contents: SourceContents,
        target: Target,
        revision: When,
        progress: Progress,
        comparison_type: type[Comparison] = Comparison,
        review: ReviewedState | None = None,
        options: dict[str, Any] | None = None,
    ) -> None:
        self._review = review  # of a plan that was saved
        self._is_past = bool(revision) or isinstance(client, RecordedPast)
        self._comparison_type = comparison_type
        self._client = client
        self._contents = contents
        self._target = target
        self._progress = progress
        self._comparison = self._compare(revision)
        self.prefix: bytes = target.prefix
        self.options: dict[str, Any] = options or {}
        self.revision: int = self._comparison.revision
        self.source_revision: int = contents.revision
        self.summary: Summary = self._comparison.summary
        self.unchanged: int = self._comparison.unchanged
        self.kept: int | None = self._count_kept()
        self.result: Result | None = None
        self.leased: int = contents.leased
        self.excluded: list[bytes] = contents.excluded
        self.skipped: list[Problem] = contents.problems
        remarks = [*contents.notes, *self._comparison.remarks()]
        is_undo = comparison_type is not Comparison
        self.notes: list[str] = [] if is_undo else remarks
        self.warnings: list[str] = (remarks if is_undo else []) + self._comparison.warnings()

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
        if self._is_past or self._comparison_type is Reversal:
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
            If the source is a pipe, the default is 0. A list that only gets shorter doesn't count.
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

    def _count_kept(self) -> int | None:
        if self._target.prune or self._comparison_type is Reversal:
            return 0
        stored = maybe_count(self._client, self.prefix, self.revision)
        return None if stored is None else stored - self._comparison.existing

    def _overwritten(self, comparison: Comparison) -> list[Overwritten]:
        """A revert overwrites only the revisions that its caller has named."""
        if self._is_past or self._comparison_type is Reversal:
            return []
        return find_overwritten(comparison)

    def _compare(self, revision: When = 0) -> Comparison:
        def read() -> Comparison:
            reader = open_reader(self._client, self._target.prefix, revision)
            if self._comparison_type is Comparison:
                return compare(self._contents.records, self._target, reader, self._progress)
            return self._comparison_type(
                self._contents.records, self._target, reader, self._progress
            )

        return despite_compactions(read, revision)

    def _reviewed(self, comparison: Comparison, atomic: bool) -> Comparison:
        """Checks a saved plan's review. Returns `comparison`, or a new one after a compaction."""

        def checked(current: Comparison) -> Comparison:
            if self._review:
                self._review.check(current, atomic)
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
        may_prune = bool(self.prefix) and not self._target.has_skipped
        check_contradictions(comparison.contradictions, may_prune)
        self._check_deletions(comparison, safeguards, deleted_before)
        if safeguards.atomic:
            check_atomic_size(comparison)
            check_atomic_patterns(comparison, self._target.exclusions)

    def _check_deletions(
        self, comparison: Comparison, safeguards: _Safeguards, deleted_before: int
    ) -> None:
        """Raises PipelineError if the deletions look like an accident.

        `deleted_before` counts what earlier attempts of this `apply` have deleted. Without it, each
        retry after a conflict could use up the whole limit again.
        """
        limit, target, is_piped = safeguards.max_deletes, self._target, self._contents.piped
        own_limit = self._contents.max_deletes
        is_limited = limit is not None or own_limit is not None
        deleted = deleted_before + _counted_deletions(comparison, target, is_piped)
        existing = self._contents.records.item_count
        is_revert = self._comparison_type is Reversal
        if not is_revert:
            compared = comparison.prunable if target.prune else comparison.existing
            existing = deleted_before + compared
        if deleted and not is_revert and not self._review:
            if not self._contents.records.item_count:
                # A nightly job always allows empty parts, so that flag alone confirms nothing.
                needs_limit = not is_limited and self._comparison_type is not Rollback
                check_empty_source(deleted, safeguards.allow_empty_source, needs_limit)
            elif not is_limited:
                check_default_limit(deleted, existing, is_piped)
        if own_limit is not None:
            check_environment_limit(deleted, existing, own_limit)
        if limit is not None:
            check_limit(deleted, existing, limit)

    def _check_since(self, comparison: Comparison, atomic: bool, revision: int) -> None:
        """Raises ConflictError if a compared key has changed since `revision`."""
        check_revision("if_revision", revision)
        if revision < 1:
            raise OptionError("if_revision must be a revision, such as `Plan.revision`")
        if revision == comparison.revision or not comparison.summary.total:
            return
        reviewed = self._comparison if revision == self.revision else self._compare(revision)
        review_of(reviewed).check(comparison, atomic)


def _counted_deletions(comparison: Comparison, target: Target, is_piped: bool) -> int:
    if not (target.outline and comparison.summary.deleted):
        return comparison.summary.deleted
    return count_losses(
        comparison.changes,
        target.outline,
        is_piped=is_piped,
        keeps_metadata=comparison.keeps_metadata(),
        keeps_values=target.skip_existing,
    )


def _outcome(result: Result, planned: int) -> str:
    """Says what a failed `apply` has written."""
    parts = [f"{result.total:,} of {planned:,} changes were written"] if result.total else []
    if result.unknown:
        noun = "changes" if result.unknown > 1 else "change"
        parts.append(
            f"{result.unknown:,} {noun} may or may not have been written, and may still be"
        )
    return "; ".join(parts)
