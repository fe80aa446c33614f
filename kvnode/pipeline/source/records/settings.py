"""Turns a tree of settings into records: `db: {port: 5432}` is the key db/port with 5432."""

import re
from collections.abc import Iterable
from typing import NamedTuple

from kvnode.client.recipes.key_codec import Path
from kvnode.client.recipes.key_types import CONTINUED, NAME
from kvnode.pipeline.formats.tree import LIST, NULL, Node
from kvnode.pipeline.formats.tree_keys import Layout, UnfitNode
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.outline import Outline, indexed_lists, is_path

ENCRYPTED_VALUE = (
    "this value is encrypted, as with Spring's {cipher}, and kvnode does not decrypt it; "
    "if your program does, add --allow-encrypted"
)
_CIPHER_MARKS = b"{cipher}", b"ENC[", b"ENC(", b"$ANSIBLE_VAULT;"
_ENCRYPTED = re.compile(rb"""(?:\A|["'])(?:\{cipher\}|ENC\[\w+,|ENC\(|\$ANSIBLE_VAULT;)""")
"""A value or a list's item from Spring Cloud Config, hiera-eyaml, Jasypt or Ansible Vault."""

Setting = tuple[Path, Node, bool, int | None]
"""What `Layout.walk` yields: a node with its path, whether it is a folder, and its depth."""


class Encoded(NamedTuple):
    """The records of a tree, its outline, and the nodes that can't be stored.

    lists: each numbered list that has items, by its key.
    has_slashed_names: whether a name such as db/host makes several parts of a key.
    """

    records: list[Record]
    outline: Outline
    lists: list[tuple[bytes, Node]]
    unfit: list[UnfitNode]
    has_slashed_names: bool


def encode_settings(
    settings: Iterable[Setting], layout: Layout, removed: Iterable[Path] = ()
) -> Encoded:
    """`removed` are the paths that a layer's null names. Errors: those of `settings`."""
    codec = layout.codec
    has_numbered_lists = codec.lists != "json"
    empty_map = "{}" if layout.empty_map is None else layout.empty_map
    outline = Outline(empty_map=empty_map.encode(), list_form=codec.lists)
    records, lists, unfit = [], [], []
    has_slashed_names = False
    for path, node, is_folder, depth in settings:
        if not is_folder:
            try:
                key, value, metadata = layout.encode(path, node, depth)
            except UnfitNode as error:
                unfit.append(error)
                continue
            records.append(Record(key, value, node.file, node.line, node.column, metadata))
            if path.roles.strip(NAME):  # it is empty for the usual names, which have no slash
                has_slashed_names |= CONTINUED in path.roles
                if is_path(path):
                    outline.paths.add(key)
            if has_numbered_lists and (node.kind is NULL or node.value == []):
                outline.lists[key + b"/"] = 0
        else:
            key = codec.key(path) if path.parts else codec.prefix.removesuffix(b"/")
            if node.kind is LIST:
                outline.lists[key + b"/"] = len(node.value)
                if node.value:
                    lists.append((key, node))
            if (node.value or node.kind is LIST) and path.parts:
                outline.folders.add(key)

    outline.leaves.update([record.key for record in records])
    for name, length in indexed_lists(outline.leaves).items():
        outline.lists[name + b"["] = length
        outline.folders.add(name)
    for path in removed:
        key = codec.key(path)
        outline.removed.add(key)
        outline.leaves.add(key)
        if has_numbered_lists:
            outline.lists[key + b"/"] = 0
    return Encoded(records, outline, lists, unfit, has_slashed_names)


def encrypted(records: list[Record]) -> list[Record]:
    """Returns the records whose values are ciphertext."""
    values = b"".join([record.value for record in records])
    if not any(mark in values for mark in _CIPHER_MARKS):  # far faster than the pattern
        return []
    return [record for record in records if _ENCRYPTED.search(record.value)]
