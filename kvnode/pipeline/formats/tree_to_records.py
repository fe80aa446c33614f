"""Turns a tree into records: `db: {port: 5432}` becomes the key db/port with the value 5432.

A value is the text that its author wrote, so 0123, off and 1.10 stay as they are. A `Shape` decides
what becomes of lists, deep subtrees and empty maps. With `exact`, each value is JSON instead.
"""

from __future__ import annotations

from typing import Any

import msgspec

from kvnode.client.recipes.nested_data import escape_name, is_numbered, item_names
from kvnode.pipeline.formats.tree import Entry, List, Map, UnquotedValue, loses_type, plain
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
            if shape.exact:
                name = escape_name(name)
            _add_entry(entry, folder + name, entry_depth, shape, out)
        except UnicodeEncodeError:
            out.reject(entry.line, "a \\u escape is not a valid character")


def _add_entry(entry: Entry, name: bytes, depth: int | None, shape: Shape, out: Collector) -> None:
    value = entry.value
    out.charge(len(name), entry.line)
    if isinstance(value, List) and value.entries and not out.claim_list(name, entry):
        return
    if isinstance(value, Map):
        depth = 0 if value.is_document else depth
        if _is_folder(value, depth, shape):
            if isinstance(value, List) and not value.entries:
                out.warn(entry.line, "with numbered lists, an empty list gets no key")
            _add_entries(value, name + b"/", depth, shape, out)
            return
    if shape.exact:
        _add_exact(entry, name, out)
        return
    if isinstance(value, Map):
        if _is_json(value, depth, shape):
            value = as_json(value)
        else:
            value = "{}" if shape.empty_map is None else shape.empty_map
            out.charge(len(value), entry.line)
    elif isinstance(value, UnquotedValue):
        value = value.text
    out.add(name, value.encode() if isinstance(value, str) else value, entry.line, entry.column)


def _is_json(tree: Map, depth: int | None, shape: Shape) -> bool:
    too_deep = depth is not None and shape.json_depth is not None and depth >= shape.json_depth
    return too_deep or (isinstance(tree, List) and shape.lists in (None, "json"))


def _is_folder(tree: Map, depth: int | None, shape: Shape) -> bool:
    """Returns whether each entry of a map or a list gets its own keys."""
    if _is_json(tree, depth, shape):
        return False
    # A folder exists only through its keys, so an empty one vanishes. That suits an empty document
    # or numbered list. But an exact import must get them back, so it stores {} or [].
    if not tree.entries:
        return not shape.exact and (tree.is_document or isinstance(tree, List))
    if shape.exact and depth is not None and not isinstance(tree, List):
        # An export would take the keys of {"0": a, "1": b} for a list. So that map stays one value.
        return not is_numbered(tree.entries, shape.lists)
    return True


def _add_exact(entry: Entry, name: bytes, out: Collector) -> None:
    if loses_type(entry.value):
        out.warn(
            entry.line,
            "a value such as yes, off, 0644, .inf or !!binary comes back as text; write true, "
            "false or a decimal number, or put it in quotes",
        )
    out.add_key(out.prefix + name, as_json(entry.value), entry.line, entry.column)
