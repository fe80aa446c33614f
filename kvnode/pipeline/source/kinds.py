"""The kinds of source: files, another store, and the keys and values of a Python program.

`read_source` reads any of them into sorted records, each a key with its value. It reads and checks
the whole source first, so that a fault in the last file stops an import before its first write.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from kvnode.base.limits import REQUEST_BYTES_DEFAULT
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.short_repr import fields_repr
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_bytes, as_folder, prefix_range
from kvnode.client.results import KeyValue
from kvnode.pipeline.errors import OptionError, PipelineError, check_switches
from kvnode.pipeline.formats.reading import Row
from kvnode.pipeline.keys import Exclusions
from kvnode.pipeline.prefix_counts import no_keys_text
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.source.options import (
    NO_OPTIONS,
    Files,
    PathName,
    ReadOptions,
    Shape,
    make_shape,
)
from kvnode.pipeline.source.python_data import ROWS_ADVICE, refuse_data_frame
from kvnode.pipeline.source.schema import Schema, load_schema
from kvnode.pipeline.source.stages import Stages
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
    PathName | Iterable[PathName] | Files | Store | Mapping[Any, Any] | Iterable[tuple[Data, Data]]
)
"""The input of `plan` and `validate`: files, a prefix of a store, or data in memory."""


def shape_of(exact: bool, lists: str | None, json_depth: int | None) -> Shape:
    """Checks these arguments of `plan`. Errors: TypeError, OptionError."""
    check_switches(exact=exact)
    return make_shape({"exact": exact or None, "lists": lists, "json-depth": json_depth})


def read_source(
    source: Source,
    exclusions: Exclusions,
    prefix: bytes,
    progress: Progress,
    *,
    override: bool,
    max_record_bytes: int,
    schema: Schema | None,
    shape: Shape,
    skip_invalid: bool = False,
    checks_files: bool = False,
) -> SourceContents:
    """Reads and checks a whole source. Errors: SourceError, PipelineError, OSError."""
    check_switches(override=override, skip_invalid=skip_invalid)
    options = ReadOptions(
        prefix,
        max_record_bytes,
        progress,
        shape,
        override=override,
        skip_invalid=skip_invalid,
        checks_files=checks_files or schema is not None,
        schema=None if schema is None else load_schema(schema),
    )
    with suppress(MemoryError):  # the memory is free again only after this block
        contents = _read(source, exclusions, options)
        if not (contents.records.item_count or contents.problems or isinstance(source, Store)):
            contents.warnings.append("the source has no keys")
        return contents
    raise PipelineError(
        "the source does not fit into memory; convert its large files to JSONL or CSV, "
        "which are read line by line"
    )


@dataclass(frozen=True)
class Validated:
    """The result of `validate`: the number of `keys`, and `warnings` about accepted input."""

    keys: int
    warnings: list[str]

    def __repr__(self) -> str:
        return fields_repr(self, vars(self))


def validate(
    source: Source,
    *,
    prefix: Data = "",
    schema: Schema | None = None,
    override: bool = False,
    exact: bool = False,
    lists: str | None = None,
    json_depth: int | None = None,
    max_record_bytes: int = REQUEST_BYTES_DEFAULT,
    progress: Progress = no_progress,
) -> Validated:
    """Checks a source without a server. With the format `files`, it parses each file by extension.

    The parameters are those of `plan`. Errors: SourceError with all problems, PipelineError,
    OSError.
    """
    prefix = as_folder(prefix)
    contents = read_source(
        source,
        Exclusions(prefix, ()),
        prefix,
        progress,
        override=override,
        max_record_bytes=max_record_bytes,
        schema=schema,
        shape=shape_of(exact, lists, json_depth),
        checks_files=True,
    )
    warnings = contents.warnings + contents.keyless_files.layer_warnings()
    return Validated(contents.records.item_count, warnings)


def is_nested(data: Mapping[Any, Any], exact: bool) -> bool:
    """Returns whether a mapping is read like a JSON file, and not as keys and their values."""
    return exact or not all(isinstance(value, Data) for value in data.values())


def _read(source: Source, exclusions: Exclusions, options: ReadOptions) -> SourceContents:
    if isinstance(source, Store):
        if options.shape != NO_OPTIONS:
            raise OptionError(
                "a store is copied as it is, so leave out exact, lists and json_depth"
            )
        return _read_store(source, exclusions, options)
    stages = Stages(options)
    if isinstance(source, Files | str | os.PathLike):
        stages.read_files(source if isinstance(source, Files) else Files(source))
    elif isinstance(source, Data):  # empty bytes would pass for an empty list
        raise TypeError("a source can't be bytes: give a path as a str, or a mapping of keys")
    elif not isinstance(source, Mapping):
        refuse_data_frame(source)
        paths: list[PathName] = []
        stages.read_rows("<items>", _pairs(source, paths))
        stages.read_files(Files(*paths))
    elif is_nested(source, bool(options.shape.exact)):
        stages.read_nested(source)
    else:
        stages.read_rows("<items>", _pairs(source.items(), []))
    return stages.finish()


def read_store(
    store: Store, exclusions: Exclusions, prefix: bytes, progress: Progress
) -> SourceContents:
    """Reads the keys of a store, and moves them to `prefix`. Errors: SourceError."""
    return _read_store(store, exclusions, ReadOptions(prefix, sys.maxsize, progress))


def _read_store(store: Store, exclusions: Exclusions, options: ReadOptions) -> SourceContents:
    prefix = options.prefix if store.prefix is None else as_folder(store.prefix)
    reader = open_reader(store.client, prefix, store.revision)
    # Without a prefix to remove, the key /a goes to /new/a, and not to /new//a.
    removed = prefix or options.prefix[-1:]
    key_count = 0
    leased_keys = []

    def records_of(page: list[KeyValue]) -> Iterator[Record]:
        nonlocal key_count
        key_count += len(page)
        for stored in page:
            key = options.prefix + stored.key.removeprefix(removed)
            if stored.lease:
                leased_keys.append(key)
            # An empty key is never excluded, so that it is reported.
            if stored.lease or (exclusions.patterns and key and key in exclusions):
                exclusions.note_match(key)
            else:
                yield Record(key, stored.value, 0, 0, 0, stored.metadata)

    stages = Stages(replace(options, record_bytes_max=sys.maxsize))
    stages.read_records("<store>", map(records_of, reader.prefetched_pages(*prefix_range(prefix))))
    contents = stages.finish()
    contents.revision = reader.revision
    contents.leased, contents.leased_keys = len(leased_keys), frozenset(leased_keys)
    if not key_count:
        text = no_keys_text(store.client, prefix)
        contents.warnings.append(f"at revision {reader.revision}, {text}")
    return contents


def _pairs(items: Iterable[Any], paths: list[PathName]) -> Iterator[Row]:
    """Yields the pairs, with their numbers as their lines. The other items go to `paths`."""
    for number, item in enumerate(items, 1):
        match item:
            case str() | os.PathLike():
                paths.append(item)
            case (key, value) if isinstance(key, Data) and isinstance(value, Data):
                yield Row(as_bytes(key), as_bytes(value), number)
            case (key, value):
                raise TypeError(
                    f"keys and values must be str or bytes, but item {number} has "
                    f"{type(key).__name__} and {type(value).__name__}; {ROWS_ADVICE}"
                )
            case _:
                raise TypeError(
                    f"item {number} is neither a path nor a pair of key and value; {ROWS_ADVICE}"
                )
