"""Judges the columns of a Parquet file by their annotations, which are its logical types.

pyarrow passes the bare storage of a type that Arrow lacks: an ENUM or a GEOMETRY as binary, and a
VARIANT as a struct. So only the annotations that are known to arrive intact are accepted.
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

import pyarrow as pa
from pyarrow import types
from pyarrow.parquet import ParquetFile

from kvnode.pipeline.formats.arrow.json_columns import TEXT_AS_BYTES
from kvnode.pipeline.formats.arrow.record_batches import is_used, unfit_column
from kvnode.pipeline.formats.key_template import KeyTemplate

_LEAF_TYPES = (
    *("NONE", "NULL"),
    *("STRING", "ENUM", "JSON", "UUID"),
    *("INT", "DECIMAL", "FLOAT16"),
    *("DATE", "TIME", "TIMESTAMP"),
)
_GROUP_TYPES = "NONE", "LIST", "MAP"


def checked_schema(file: ParquetFile, template: KeyTemplate) -> pa.Schema:
    """Returns the schema for `read_batches`. Errors: FormatError for a column in use."""
    of_leaves = defaultdict(list)
    unfit = [*_geoparquet_annotations(file)]
    unfit += [(name, kind) for name, kind in _group_annotations(file) if kind not in _GROUP_TYPES]
    for (name, *_), leaf in zip(file.reader.column_paths, file.schema, strict=True):
        # Its attribute `type` has one name for NULL, INTERVAL and others.
        kind = json.loads(leaf.logical_type.to_json())["Type"].upper()
        of_leaves[name].append(kind)
        if kind not in _LEAF_TYPES:
            unfit.append((name, kind))
    for name, kind in unfit:
        if is_used(name, template):
            what = "an unknown type" if kind == "UNDEFINED" else f"the type {kind}"
            raise unfit_column(name, what)
    schema = file.schema_arrow
    fields = [
        _with_enums(field, iter(of_leaves[field.name]))
        if "ENUM" in of_leaves[field.name]
        else field
        for field in schema
    ]
    return pa.schema(fields, schema.metadata)


def _group_annotations(file: ParquetFile) -> Iterator[tuple[str, str]]:
    """Yields the annotation of each nested field, with the name of its column.

    pyarrow shows these only in the schema's text, in the order of the paths:

        optional group field_id=-1 payload (Variant(1)) {

    A name may have parentheses too, so each group is found by its name.
    """
    text = str(file.schema)
    position = text.index("{\n")  # the root's line
    paths = file.reader.column_paths
    groups = dict.fromkeys(tuple(path[:end]) for path in paths for end in range(1, len(path)))
    for group in groups:
        line = re.compile(rf" group field_id=-?\d+ {re.escape(group[-1])}(?: \((\w+).*\))? \{{\n")
        if found := line.search(text, position):
            position = found.end()
            yield group[0], (found[1] or "NONE").upper()
        else:
            yield group[0], "UNDEFINED"


def _geoparquet_annotations(file: ParquetFile) -> Iterator[tuple[str, str]]:
    """GeoParquet 1 is older than the annotation, and lists its columns in the file's metadata."""
    text = (file.metadata.metadata or {}).get(b"geo", b"")
    with suppress(ValueError, TypeError, KeyError, RecursionError):  # then it is not GeoParquet's
        columns = json.loads(text)["columns"]
        yield from ((name, "GEOMETRY") for name in file.schema_arrow.names if name in columns)


def _with_enums(field: pa.Field, annotations: Iterator[str]) -> pa.Field:
    """Marks each ENUM in a field as text. `annotations` are those of its leaves, in order."""
    kind = field.type
    if not types.is_nested(kind):
        return field.with_type(TEXT_AS_BYTES) if next(annotations) == "ENUM" else field
    if types.is_struct(kind):
        return field.with_type(pa.struct([_with_enums(child, annotations) for child in kind]))
    if types.is_map(kind):
        key = _with_enums(kind.key_field, annotations)
        return field.with_type(pa.map_(key, _with_enums(kind.item_field, annotations)))
    return field.with_type(pa.list_(_with_enums(kind.value_field, annotations)))
