"""Turns a tree into records: `db: {port: 5432}` becomes the key db/port with the value 5432.

A value is the text that its author wrote, so 0123, off and 1.10 stay as they are. A `Shape` decides
what becomes of lists, deep subtrees and empty maps.
"""

from __future__ import annotations

from typing import Any

import msgspec

from kvnode.client.recipes.nested_data import item_names
from kvnode.pipeline.formats.tree import Entry, List, Map, UnquotedValue, plain
from kvnode.pipeline.source.collector import Collector
from kvnode.pipeline.source.shape import Shape


def flatten(tree: Map, shape: Shape, out: Collector) -> None:
    """Adds the records of a document, or of a tree of documents. Errors: DocumentError."""
    depth = 0 if tree.is_document else None
    _add_entries(tree, folder=b"", depth=depth, shape=shape, out=out)


def as_json(tree: Any) -> bytes:
    """Returns a tree as compact JSON. Errors: UnicodeEncodeError."""
    return msgspec.json.encode(plain(tree, msgspec.Raw))


def _add_entries(tree: Map, folder: bytes, depth: int | None, shape: Shape, out: Collector) -> None:
    """`depth` is that of `tree` in its document. It is None for the folders above documents."""
    names = item_names(len(tree.entries), shape.lists) if isinstance(tree, List) else tree.entries
    entry_depth = None if depth is None else depth + 1
    for text, entry in zip(names, tree.entries.values(), strict=True):
        if entry.file != out.file:
            out.return_to_file(entry.file)
        try:
            name = text.encode(errors="surrogateescape" if depth is None else "strict")
            if "/" in text and not _is_meant_as_path(entry, entry_depth, shape):
                out.warn(
                    entry.line,
                    f"the slash in the name {text} makes a folder, so an export gives a nested "
                    "map; --json-depth or --format files keeps such names",
                    kind="slash",
                )
            _add_entry(entry, folder + name, entry_depth, shape, out)
        except UnicodeEncodeError:
            out.reject(entry.line, "a \\u escape is not a valid character")


def _is_meant_as_path(entry: Entry, depth: int | None, shape: Shape) -> bool:
    """That holds for a whole key, and for a JSON record, which has no other way into a folder."""
    is_whole_key = depth == 1 and entry.name.startswith("/")
    return is_whole_key or (depth == shape.json_depth and isinstance(entry.value, Map))


def _add_entry(entry: Entry, name: bytes, depth: int | None, shape: Shape, out: Collector) -> None:
    value = entry.value
    out.charge(len(name), entry.line)
    if isinstance(value, List) and value.entries and not out.claim_list(name, entry):
        return
    if isinstance(value, Map):
        depth = 0 if value.is_document else depth
        too_deep = depth is not None and shape.json_depth is not None and depth >= shape.json_depth
        if too_deep or (isinstance(value, List) and shape.lists in (None, "json")):
            value = as_json(value)
        elif value.entries or value.is_document or isinstance(value, List):
            _add_entries(value, name + b"/", depth, shape, out)
            return
        else:
            value = "{}" if shape.empty_map is None else shape.empty_map
            out.charge(len(value), entry.line)
    elif isinstance(value, UnquotedValue):
        value = value.text
    out.add(name, value.encode() if isinstance(value, str) else value, entry.line, entry.column)
