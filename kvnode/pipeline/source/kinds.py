"""The kinds of source: files, another store, and the keys and values of a Python program.

`read_source` reads any of them into sorted records, each a key with its value. It reads and checks
the whole source first, so that a fault in the last file stops an import before its first write.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from kvnode.base.limits import REQUEST_BYTES_DEFAULT
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.short_repr import fields_repr
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_bytes, as_folder, prefix_range
from kvnode.pipeline.errors import OptionError, check_switches
from kvnode.pipeline.keys import Exclusions
from kvnode.pipeline.prefix_counts import no_keys_text
from kvnode.pipeline.recorded_past import RecordedPast
from kvnode.pipeline.source import mistakes
from kvnode.pipeline.source.collector import Collector, SourceContents
from kvnode.pipeline.source.collisions import collision_warnings
from kvnode.pipeline.source.files import Files, PathName, read_files, read_nested
from kvnode.pipeline.source.python_data import ROWS_ADVICE, refuse_data_frame
from kvnode.pipeline.source.schema import Schema, check_schema, load_schema
from kvnode.pipeline.source.schema_coverage import SchemaCoverage
from kvnode.pipeline.source.shape import NO_OPTIONS, Shape, make_shape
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
    coverage = SchemaCoverage()
    validator = None if schema is None else load_schema(schema, coverage)
    out = Collector(
        prefix,
        progress,
        override=override,
        skip_invalid=skip_invalid,
        checks_files=checks_files,
        record_bytes_max=sys.maxsize if isinstance(source, Store) else max_record_bytes,
        for_schema=schema is not None,
    )
    _read(source, shape, exclusions, out)
    contents = out.finish()
    if not (isinstance(source, Files) and source.allow_encrypted):
        contents.warnings.extend(mistakes.encrypted_value_warnings(out))
    contents.warnings.extend(collision_warnings(out))
    contents.warnings.extend(mistakes.order_warnings(out))
    if not (contents.records.item_count or contents.problems or isinstance(source, Store)):
        contents.warnings.append("the source has no keys")
    if validator is not None:
        check_schema(validator, out)
        contents.warnings.extend(coverage.warnings(validator.schema, out.layers.root))
    return contents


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


def _read(source: Source, shape: Shape, exclusions: Exclusions, out: Collector) -> None:
    if isinstance(source, Store):
        if shape != NO_OPTIONS:
            raise OptionError(
                "a store is copied as it is, so leave out exact, lists and json_depth"
            )
        read_store(source, exclusions, out)
    elif isinstance(source, Files):
        read_files(source, out, shape)
    elif isinstance(source, str | os.PathLike):
        read_files(Files(source), out, shape)
    elif isinstance(source, Data):  # empty bytes would pass for an empty list
        raise TypeError("a source can't be bytes: give a path as a str, or a mapping of keys")
    elif not isinstance(source, Mapping):
        refuse_data_frame(source)
        _read_items(source, shape, out)
    elif shape.exact or not _is_flat(source):
        read_nested(source, out, shape)
    else:
        _read_items(source.items(), NO_OPTIONS, out)


def _is_flat(data: Mapping[Any, Any]) -> bool:
    return all(isinstance(value, Data) for value in data.values())


def read_store(store: Store, exclusions: Exclusions, out: Collector) -> None:
    """Passes the keys of a store to `out`."""
    prefix = out.prefix if store.prefix is None else as_folder(store.prefix)
    reader = open_reader(store.client, prefix, store.revision)
    out.begin("<store>")
    # Without a prefix to remove, the key /a goes to /new/a, and not to /new//a.
    removed = prefix or out.prefix[-1:]
    key_count = 0
    for page in reader.prefetched_pages(*prefix_range(prefix)):
        key_count += len(page)
        for stored in page:
            key = out.prefix + stored.key.removeprefix(removed)
            # An empty key is never excluded, so that `add_key` reports it.
            if stored.lease or (exclusions.patterns and key and key in exclusions):
                exclusions.note_match(key)
                if stored.lease:
                    out.skip_leased()
            else:
                out.add_key(key, stored.value)
    out.mark_revision(reader.revision)
    if not key_count:
        text = no_keys_text(store.client, prefix)
        out.contents.warnings.append(f"at revision {reader.revision}, {text}")


def _read_items(items: Iterable[Any], shape: Shape, out: Collector) -> None:
    """Reads pairs and paths. In messages, the number of a pair stands for its line."""
    paths = []
    out.begin("<items>")
    for number, item in enumerate(items, 1):
        match item:
            case str() | os.PathLike():
                paths.append(item)
            case (key, value) if isinstance(key, Data) and isinstance(value, Data):
                out.add(as_bytes(key), as_bytes(value), number)
            case (key, value):
                raise TypeError(
                    f"keys and values must be str or bytes, but item {number} has "
                    f"{type(key).__name__} and {type(value).__name__}; {ROWS_ADVICE}"
                )
            case _:
                raise TypeError(
                    f"item {number} is neither a path nor a pair of key and value; {ROWS_ADVICE}"
                )
    read_files(Files(*paths), out, shape)
