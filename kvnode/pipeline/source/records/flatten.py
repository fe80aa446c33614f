"""Turns a tree into records: `db: {port: 5432}` becomes the key db/port with the value 5432."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvnode.client.recipes.key_codec import TOP, Codec
from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.formats.tree import LIST, NULL, Node
from kvnode.pipeline.formats.tree_keys import Layout, UnfitNode
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import Shape


@dataclass
class Flattened:
    """The records of a tree, its numbered lists with their keys, and its invalid nodes."""

    records: list[Record] = field(default_factory=list)
    lists: list[tuple[bytes, Node]] = field(default_factory=list)
    invalid: list[tuple[Node, str]] = field(default_factory=list)


def flatten(root: Node, prefix: bytes, shape: Shape, allowance: Allowance) -> Flattened:
    """`root` is a document, or the folders above documents. Errors: FormatError."""
    codec = Codec(prefix, bool(shape.exact), shape.lists or "json")
    layout = Layout(codec, shape.json_depth, shape.empty_map)
    result = Flattened()
    for path, node, is_folder, depth in layout.walk(TOP, root, allowance):
        if shape.has_numbered_lists:
            if node.kind is NULL:  # it may have been a list
                result.lists.append((codec.key(path), Node(LIST, [], node.file, node.line)))
            elif node.kind is LIST and not layout.is_single_value(path, depth):
                result.lists.append((codec.key(path), node))
        if not is_folder:
            try:
                key, value, metadata = layout.encode(path, node, depth)
            except UnfitNode as error:
                result.invalid.append((error.node, error.reason))
            else:
                result.records.append(
                    Record(key, value, node.file, node.line, node.column, metadata)
                )
    return result
