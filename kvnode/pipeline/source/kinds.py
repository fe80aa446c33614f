"""The kinds of source: files, another store, and the keys and values of a Python program.

`resolve` finds the options of any of them. `read_source` then reads it into sorted records, each a
key with its value. It reads and checks the whole source first, so that a mistake in the last file
stops an import before its first write.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any

from kvnode.base.progress import Progress
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_bytes, as_folder, prefix_range
from kvnode.client.results import KeyValue
from kvnode.pipeline.errors import OptionError, PipelineError, check_switches
from kvnode.pipeline.formats.reading import Allowance, Row
from kvnode.pipeline.keys import Exclusions
from kvnode.pipeline.prefix_counts import empty_prefix
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.source import python_data
from kvnode.pipeline.source.arrow_table import Table, read_table
from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.source.decoding.text import Text
from kvnode.pipeline.source.environments import Environment, with_arguments
from kvnode.pipeline.source.file_sets import read_files
from kvnode.pipeline.source.finding.folder_options import with_folder_options
from kvnode.pipeline.source.options import (
    NO_OPTIONS,
    Files,
    PathName,
    ReadOptions,
    Shape,
    combine,
    make_shape,
)
from kvnode.pipeline.source.parsed_files import ParsedFile, parse_documents
from kvnode.pipeline.source.problems import SourceFile
from kvnode.pipeline.source.records.rows import Batch, batches_of
from kvnode.pipeline.source.schema import Schema, with_schema
from kvnode.pipeline.source.stages import collect, finish
from kvnode.pipeline.spool import Spool, key_of
from kvnode.pipeline.store_reader import open_reader


@dataclass(frozen=True)
class Store:
    """A prefix of a store or backup archive, as a source. Leased and excluded keys are omitted.

    prefix: where the keys are in that store. By default it is the target's prefix.
    revision: the revision or the time to read, or 0 for the current one.
    """

    client: Client | RecordedPast
    """A client of the store to read, or a backup archive."""
    prefix: Data | None = None
    revision: When = 0


Source = (
    PathName
    | Iterable[PathName]
    | Files
    | Environment
    | Table
    | Store
    | Mapping[Any, Any]
    | Iterable[tuple[Data, Data]]
)
"""The input of `plan` and `validate`: files, a table, a prefix of a store, or data in memory."""


def resolve(
    source: Source,
    *,
    prefix: Data = "",
    prune: bool | None = None,
    override: bool | None = None,
    schema: Schema | None = None,
    shape: Shape = NO_OPTIONS,
) -> tuple[Source, ReadOptions]:
    """Joins these arguments of `plan` with the source's own options. It reads no data.

    Returns the source too, because paths become `Files`, and an iterator has been started.
    Errors: TypeError, PipelineError, OSError.
    """
    switches = {"prune": prune, "override": override}
    check_switches(**{name: value for name, value in switches.items() if value is not None})
    if isinstance(source, Environment):
        options = with_arguments(source, prefix, prune, override, schema)
        return source.files, replace(options, shape=combine(options.shape, shape))
    if isinstance(source, Store) and (shape != NO_OPTIONS or override):
        raise OptionError(
            "a store is copied as it is, so leave out override, exact, lists and json_depth"
        )
    source = _with_paths_as_files(source)
    given = ReadOptions(as_folder(prefix), shape=shape, override=bool(override), prune=bool(prune))
    options = with_schema(given, schema)
    return source, with_folder_options(options, source) if isinstance(source, Files) else options


def shape_of(exact: bool, lists: str | None, json_depth: int | None) -> Shape:
    """Checks these arguments of `plan`. Errors: TypeError, OptionError."""
    check_switches(exact=exact)
    return make_shape({"exact": exact or None, "lists": lists, "json-depth": json_depth})


def _with_paths_as_files(source: Source) -> Source:
    """Errors: TypeError."""
    if isinstance(source, Store | Environment | Table | Files | Mapping):
        return source
    if isinstance(source, str | os.PathLike):
        return Files(source)
    if isinstance(source, Data):  # empty bytes would pass for an empty list
        raise TypeError("a source can't be bytes: give a path as a str, or a mapping of keys")
    python_data.refuse_data_frame(source)
    items: Iterator[Any] = iter(source)
    first = [*islice(items, 1)]
    if first and isinstance(first[0], str | os.PathLike):
        return Files(*first, *items)
    return chain(first, items)


def read_source(source: Source, exclusions: Exclusions, options: ReadOptions) -> SourceContents:
    """Reads and checks a whole source. Errors: SourceError, PipelineError, OSError.

    source, options: as `resolve` has returned them.
    exclusions: only a store leaves these keys out. For the others, call `hold_back`.
    """
    with suppress(MemoryError):  # the memory is free again only after this block
        return _read(source, exclusions, options)
    raise PipelineError(
        "the source does not fit into memory; convert its large files to JSONL or CSV, "
        "which are read line by line"
    )


def hold_back(contents: SourceContents, exclusions: Exclusions) -> SourceContents:
    """Returns a source without its excluded keys. Errors: those of `Exclusions.holds_back`."""
    if not exclusions.patterns:
        return contents
    records, excluded = Spool(list[Record]), [*contents.excluded]
    for page in contents.records.pages():
        held_back = dict.fromkeys(filter(exclusions.holds_back, map(key_of, page)))
        records.extend([record for record in page if record.key not in held_back])
        excluded += held_back
    return replace(contents, records=records, excluded=excluded)


def note_source_matches(patterns: Exclusions, source: Source) -> None:
    """Notes which patterns match a key of a source that is not imported. Errors: PipelineError."""
    source, options = resolve(source, prefix=patterns.prefix)
    for_keys = replace(options, schema=None, checks_files=False, allow_encrypted=True)
    for record in read_source(source, patterns, for_keys).records:
        patterns.note_match(record.key)


def is_nested(data: Mapping[Any, Any], exact: bool) -> bool:
    """Returns whether a mapping is read like a JSON file, and not as keys and their values."""
    return exact or not all(isinstance(value, Data) for value in data.values())


def read_store(
    store: Store, exclusions: Exclusions, prefix: bytes, progress: Progress
) -> SourceContents:
    """Like `read_keys`, but the prefix must have keys. Errors: OptionError."""
    contents = read_keys(store, exclusions, prefix, progress)
    _require_keys(store, contents, prefix)
    return contents


def read_keys(
    store: Store, exclusions: Exclusions, prefix: bytes, progress: Progress
) -> SourceContents:
    """Reads the keys of a store, and moves them to `prefix`. Errors: SourceError."""
    return _read_store(store, exclusions, ReadOptions(prefix, sys.maxsize, progress))


def _read(source: Any, exclusions: Exclusions, options: ReadOptions) -> SourceContents:
    if isinstance(source, Store):
        contents = _read_store(source, exclusions, replace(options, record_bytes_max=sys.maxsize))
        _require_keys(source, contents, options.prefix)
        return contents
    if isinstance(source, Table):
        return read_table(source, options)
    if isinstance(source, Files):
        return read_files(source, options)
    if not isinstance(source, Mapping):
        return _read_pairs(source, options)
    if is_nested(source, bool(options.shape.exact)):
        return _read_nested(source, options)
    return _read_pairs(source.items(), options)


def _read_nested(data: Mapping[Any, Any], options: ReadOptions) -> SourceContents:
    """Reads data as the file that `json.dumps(data, indent=2)` gives. Errors: TypeError."""
    encoded = python_data.encode_nested(data, bool(options.shape.exact))
    allowance = Allowance(len(encoded))
    file = SourceFile(0, python_data.DATA_NAME, format="json")
    return _read_one(parse_documents(Text(encoded), file, options, allowance), options, allowance)


def _read_pairs(items: Iterable[Any], options: ReadOptions) -> SourceContents:
    file, allowance = SourceFile(0, "<items>"), Allowance()
    batches = batches_of(_rows(items), file, options, allowance)
    return _read_one(ParsedFile(file, batches=batches), options, allowance)


def _read_store(store: Store, exclusions: Exclusions, options: ReadOptions) -> SourceContents:
    prefix = _source_prefix(store, options.prefix)
    reader = open_reader(store.client, prefix, store.revision)
    # Without a prefix to remove, the key /a goes to /new/a, and not to /new//a.
    removed = prefix or options.prefix[-1:]
    leased, excluded = [], []

    def batch_of(page: list[KeyValue]) -> Batch:
        records = []
        for stored in page:
            key = options.prefix + stored.key.removeprefix(removed)
            if stored.lease:
                leased.append(key)
            # An empty key is never excluded, so that it is reported.
            elif exclusions.patterns and key and exclusions.holds_back(key):
                excluded.append(key)
            else:
                records.append(Record(key, stored.value, 0, 0, 0, stored.metadata))
        return Batch(records)

    batches = map(batch_of, reader.prefetched_pages(*prefix_range(prefix)))
    parsed = ParsedFile(SourceFile(0, "<store>"), batches=batches)
    contents = _read_one(parsed, options, Allowance())
    for key in leased:
        exclusions.note_match(key)
    return replace(
        contents,
        revision=reader.revision,
        leased=len(leased),
        leased_keys=frozenset(leased),
        excluded=excluded,
    )


def _read_one(parsed: ParsedFile, options: ReadOptions, allowance: Allowance) -> SourceContents:
    return finish(collect([parsed], options, allowance), options, allowance)


def _source_prefix(store: Store, target_prefix: bytes) -> bytes:
    return target_prefix if store.prefix is None else as_folder(store.prefix)


def _require_keys(store: Store, contents: SourceContents, target_prefix: bytes) -> None:
    prefix = _source_prefix(store, target_prefix)
    if prefix and contents.is_empty:
        raise empty_prefix(store.client, prefix, contents.revision)


def _rows(items: Iterable[Any]) -> Iterator[Row]:
    """Yields the pairs, with their numbers as their lines."""
    advice = python_data.ROWS_ADVICE
    for number, item in enumerate(items, 1):
        match item:
            case (key, value) if isinstance(key, Data) and isinstance(value, Data):
                yield Row(as_bytes(key), as_bytes(value), number)
            case (key, value):
                raise TypeError(
                    f"keys and values must be str or bytes, but item {number} has "
                    f"{type(key).__name__} and {type(value).__name__}; {advice}"
                )
            case _:
                raise TypeError(
                    f"item {number} is no pair of key and value, and a source has either pairs or "
                    f"paths; {advice}"
                )
