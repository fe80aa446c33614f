"""Turns a tree into records: `db: {port: 5432}` becomes the key db/port with the value 5432.

A value is the text that its author wrote, so 0123, off and 1.10 stay as they are. A `Shape` decides
what becomes of lists, deep subtrees and empty maps. With `exact`, each value is JSON instead.
A record's metadata keeps what its key and its value don't show (client/recipes/key_types).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from kvnode.base.limits import METADATA_BYTES_MAX
from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_types import GUESS, KeyType
from kvnode.client.recipes.nested_data import escape_name, is_list, is_numbered, item_names
from kvnode.pipeline.formats.reading import Allowance, FormatError
from kvnode.pipeline.formats.tree import (
    AMBIGUOUS,
    BINARY,
    LIST,
    MAP,
    NULL,
    TOO_DEEP,
    Node,
    as_json,
    children,
)
from kvnode.pipeline.keys import key_below
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import Shape
from kvnode.pipeline.source.records.metadata import kind_of_scalar, unquoted_runs

_LOSES_TYPE = (
    "a value such as yes, off, 0644, .inf or !!binary would come back as text, which --exact "
    "does not allow; write true, false or a decimal number, or put it in quotes"
)
_TOO_MUCH_METADATA = (
    f"its types need more than {METADATA_BYTES_MAX} bytes of metadata, so it would not come back "
    "as written; put values such as no, 0644 and dates in quotes, or use numbered lists"
)
_BRACKETS_SURELY_GUESSED = 40


@dataclass
class Flattened:
    """The records of a tree, its numbered lists with their keys, and its invalid nodes."""

    records: list[Record] = field(default_factory=list)
    lists: list[tuple[bytes, Node]] = field(default_factory=list)
    invalid: list[tuple[Node, str]] = field(default_factory=list)


def flatten(
    root: Node, prefix: bytes, shape: Shape, allowance: Allowance, formats: Mapping[int, str]
) -> Flattened:
    """`root` is a document, or the folders above documents. Errors: FormatError.

    formats: the format of each file, by its number.
    """
    result = Flattened()
    add_record = result.records.append
    is_exact = bool(shape.exact)

    def add_entries(parent: Node, folder: bytes, depth: int | None, above: str) -> None:
        """`depth` is that of `parent` in its document. It is None for the folders above.

        `above` are the LEVELS of `folder`.
        """
        plain_levels = (key_types.ITEM if parent.kind is LIST else key_types.NAME) + above
        if parent.kind is LIST:
            result.lists.append((folder[:-1], parent))
            entries = zip(item_names(len(parent.value), shape.lists), parent.value, strict=True)
        else:
            entries = parent.value.items()
        allowance.charge((len(folder) - len(prefix)) * len(parent.value), parent.line)
        errors = "surrogateescape" if depth is None else "strict"  # a file's name may be any bytes
        for text, node in entries:
            try:
                name = text.encode("utf-8", errors)
                if is_exact:
                    key = folder + escape_name(name)
                elif parent is not root:
                    key = folder + name
                else:
                    key = key_below(prefix, name) if name else b""
                levels = plain_levels
                if parent.kind is MAP and (node.has_typed_name or "/" in text or "~" in text):
                    levels = _levels_of(key[len(folder) :], node, is_exact) + above
                if node.kind is NULL and shape.has_numbered_lists:  # it may have been a list
                    result.lists.append((key, Node(LIST, [], node.file, node.line)))
                value = node.value
                if type(value) is str and not is_exact:
                    kind = kind_of_scalar(node, formats.get(node.file))
                    add(key, value.encode(), node, _encode_type(kind, levels))
                    continue
                own_depth = 0 if node.is_document else None if depth is None else depth + 1
                if not _is_folder(node, own_depth, shape):
                    add_value(key, node, own_depth, levels)
                elif parent is root and not is_exact:
                    add_entries(node, key_below(prefix, name + b"/"), own_depth, levels)
                else:
                    add_entries(node, key + b"/", own_depth, levels)
            except UnicodeEncodeError:
                result.invalid.append((node, "a \\u escape is not a valid character"))

    def add(key: bytes, value: bytes, node: Node, metadata: bytes) -> None:
        if len(metadata) > METADATA_BYTES_MAX:
            result.invalid.append((node, _TOO_MUCH_METADATA))
        else:
            add_record(Record(key, value, node.file, node.line, node.column, metadata))

    def add_value(key: bytes, node: Node, depth: int | None, levels: str) -> None:
        if is_exact and (lossy := _find_lossy(node)):
            result.invalid.append((lossy, _LOSES_TYPE))
            return
        recorded = KeyType(GUESS, levels)
        if node.kind is BINARY:
            value, recorded = node.value, KeyType(key_types.BINARY, levels)
        elif node.kind is MAP and shape.empty_map is not None and not shape.is_json_at(depth):
            value = shape.empty_map.encode()
            allowance.charge(len(value), node.line)
        else:
            value, runs = as_json(node), unquoted_runs(node, formats)
            if is_exact or runs or not _is_guessed(value):
                recorded = KeyType(key_types.EXACT if is_exact else key_types.JSON, levels, runs)
        if node.kind is LIST and shape.has_numbered_lists and not shape.is_json_at(depth):
            result.lists.append((key, node))  # it is empty
        add(key, value, node, recorded.encode())

    try:
        add_entries(root, prefix, 0 if root.is_document else None, above="")
    except RecursionError:
        raise FormatError(1, TOO_DEEP) from None
    return result


@lru_cache(maxsize=1024)
def _encode_type(kind: str, levels: str) -> bytes:
    return KeyType(kind, levels).encode()


def _levels_of(name: bytes, node: Node, is_exact: bool) -> str:
    """Returns the LEVELS of a node's name, as it stands in the key."""
    if node.has_typed_name and not (is_exact and b"~" in name):
        first = key_types.UNQUOTED_NAME
    else:
        first = key_types.ESCAPED if is_exact else key_types.NAME
    return key_types.CONTINUED * name.count(b"/") + first


def _is_guessed(value: bytes) -> bool:
    """Returns whether a reader takes a list or a map in JSON for one. A deep list stays text."""
    if not value.startswith(b"["):
        return value == b"{}"
    is_shallow = value.count(b"[") + value.count(b"{") <= _BRACKETS_SURELY_GUESSED
    return is_shallow or is_list(value.decode())


def _is_folder(node: Node, depth: int | None, shape: Shape) -> bool:
    """Returns whether a node is a map or a list whose entries get their own keys."""
    is_numbered_list = node.kind is LIST and shape.has_numbered_lists
    if not (node.kind is MAP or is_numbered_list) or shape.is_json_at(depth):
        return False
    # A folder exists only through its keys, so an empty one vanishes. That suits an empty document
    # or numbered list. But an exact import must get them back, so it stores {} or [].
    if not node.value:
        return not shape.exact and (node.is_document or is_numbered_list or depth is None)
    # An export would take the keys of {"0": a, "1": b} for a list. So that map stays one value.
    return is_numbered_list or not (
        shape.exact and depth is not None and is_numbered(node.value, shape.lists)
    )


def _find_lossy(node: Node) -> Node | None:
    """Returns a node that JSON can hold only as a string, although it is none."""
    if node.kind is AMBIGUOUS or node.kind is BINARY:
        return node
    return next(filter(None, map(_find_lossy, children(node))), None)
