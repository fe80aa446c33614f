"""Plans an import: of a source, or of the file that an earlier plan was saved to."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from kvnode.base.limits import REQUEST_BYTES_DEFAULT
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data
from kvnode.pipeline.deletion_limits import Limits
from kvnode.pipeline.errors import OptionError, PipelineError, check_switches
from kvnode.pipeline.keys import Exclusions, as_patterns
from kvnode.pipeline.planning.comparison import Comparison, Target, compare
from kvnode.pipeline.planning.plan_file import read_plan
from kvnode.pipeline.planning.plans import Operation, Plan, with_checked_case
from kvnode.pipeline.planning.republishing import read_mapping
from kvnode.pipeline.planning.stored_spellings import with_stored_levels
from kvnode.pipeline.planning.writer import atomic_row_check, check_atomic_source
from kvnode.pipeline.prefix_counts import maybe_count, note_stored_matches, refuse_unmatched
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.source.contents import SourceContents
from kvnode.pipeline.source.environments import Environment
from kvnode.pipeline.source.kinds import (
    Source,
    hold_back,
    note_source_matches,
    read_source,
    resolve,
    shape_of,
)
from kvnode.pipeline.source.options import FolderPattern, PathName, ReadOptions
from kvnode.pipeline.source.schema import Schema
from kvnode.pipeline.store_reader import StoreReader, despite_compactions, open_reader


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
        source directory's .kvnode.yml are added. Each must match a key, unless it is written as in
        "optional:team/**". A key that one misses only by case is an error.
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
    if isinstance(source, Environment):
        source.check_cluster(client, revision)
    shape = shape_of(exact, lists, json_depth)
    source, options = resolve(
        source, prefix=prefix, prune=prune, override=override, schema=schema, shape=shape
    )
    options = replace(
        options,
        record_bytes_max=max_record_bytes,
        progress=progress,
        skip_existing=skip_existing,
        skip_invalid=skip_invalid,
        exclude=as_patterns(exclude),
    )
    may_drop_rows = options.override or skip_invalid or options.exclusions().patterns
    if check_atomic and not may_drop_rows:
        options = replace(options, check_row_count=atomic_row_check(client, options.prefix))
    operation = _import(client, source, options, revision)
    if check_atomic and (stored_count := maybe_count(client, options.prefix)) is not None:
        check_atomic_source(operation.contents.records, stored_count)
    return Plan(client, operation, revision, progress)


def _import(
    client: Client | RecordedPast, source: Source, options: ReadOptions, revision: When
) -> Operation:
    prefix = options.prefix
    if options.prune and not prefix:
        raise OptionError("--prune needs a --prefix, or it could delete any key of the store")
    if options.prune and options.skip_invalid:
        raise OptionError(
            "--prune would delete the keys of skipped records, so it cannot be "
            "used with --on-error skip"
        )
    exclusions = options.exclusions()
    contents = _read(client, source, exclusions, options, revision)
    has_skipped = bool(contents.problems)
    target = Target(
        prefix, exclusions, options.prune, options.skip_existing, contents.outline, has_skipped
    )
    return Operation(
        contents,
        target,
        with_checked_case(compare, exclusions),
        Limits(
            options.max_deletes, is_piped=contents.piped, is_empty=not contents.records.item_count
        ),
        options=options.in_force(),
        may_prune=bool(prefix) and options.may_prune and not has_skipped,
        count_kept=partial(_count_kept, client, target),
    )


def _read(
    client: Client | RecordedPast,
    source: Source,
    exclusions: Exclusions,
    options: ReadOptions,
    revision: When,
) -> SourceContents:
    """Returns the keys to publish, as they must be to fit in among the stored ones."""
    prefix = options.prefix
    new_reader = partial(open_reader, client, prefix, revision)
    if isinstance(source, Mapping):
        contents = despite_compactions(
            lambda: read_mapping(source, exclusions, options, new_reader()), revision
        )
    else:
        contents = read_source(source, exclusions, options)
    contents = hold_back(contents, exclusions)
    note_stored_matches(exclusions, client, revision)
    refuse_unmatched(exclusions, from_file=set(options.own_exclude) - set(options.exclude))
    for pattern in options.folder_patterns:
        if pattern.needs_match:
            _require_any_spelling(pattern, contents, client, prefix, revision)
    if options.prune or not contents.has_slashed_names:
        return contents
    records = despite_compactions(
        lambda: with_stored_levels(contents.records, contents.outline, prefix, new_reader()),
        revision,
    )
    return replace(contents, records=records)


def _require_any_spelling(
    pattern: FolderPattern,
    contents: SourceContents,
    client: Client | RecordedPast,
    prefix: bytes,
    revision: When,
) -> None:
    """Such as */password, which may be mistyped, or for a file of the folder that is not named."""
    spellings = Exclusions(prefix, Exclusions(prefix, pattern.spellings).bare)

    def lacks_match() -> bool:
        return len(spellings.unmatched) == len(spellings.bare)

    for key in contents.excluded:
        spellings.note_match(key)
    if lacks_match():
        note_stored_matches(spellings, client, revision)
    if lacks_match():
        with suppress(PipelineError):  # the folder may be no source as a whole
            note_source_matches(spellings, pattern.folder)
    if lacks_match():
        refuse_unmatched(spellings, from_file=spellings.bare)


def _count_kept(
    client: Client | RecordedPast, target: Target, comparison: Comparison
) -> int | None:
    if target.prune:
        return 0
    stored = maybe_count(client, target.prefix, comparison.revision)
    return None if stored is None else stored - comparison.existing


def load_plan(client: Client, path: PathName, *, progress: Progress = no_progress) -> Plan:
    """Reads the file of `Plan.save`, and compares its source with the store again.

    `apply` then writes exactly the saved changes, or nothing if they are already applied. It
    raises ConflictError on another cluster, or if a compared key has changed, and so does `check`.
    The saved deletions were checked when the plan was saved, so the default limit does not apply
    again.

    Errors: PipelineError if the file is not a complete plan, OSError, and the client's errors.
    """
    target, review, options = read_plan(path)
    operation = Operation(
        SourceContents(despite_compactions(lambda: review.records(StoreReader(client)))),
        target,
        compare,
        Limits(has_default=False),
        options=options | target.in_force(),
        review=review,
        count_kept=partial(_count_kept, client, target),
    )
    return Plan(client, operation, 0, progress)
