"""Merges the trees of settings as *layers*, by their final keys.

A document that lands on earlier data is a JSON Merge Patch (RFC 7396): maps merge, null removes,
and anything else replaces what is beneath it. In any other document, null is an ordinary value.

`db/pw: x` and `db: {pw: x}` give the same key, so both become the same *levels* before they merge.
The result has the author's spelling again: a level that no layer wrote as a map is joined to the
names below it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import reduce
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.formats.tree import LIST, MAP, NULL, Node
from kvnode.pipeline.keys import key_below, key_names
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import Shape

Path = tuple[str, ...]


class Layer(NamedTuple):
    """A tree that has one document, below the names of its file's path."""

    folders: Path
    tree: Node


@dataclass(slots=True)
class _Level:
    """One part of a key. It has both a value and levels below it after `a: 1` and `a/b: 2`."""

    value: Node | None = None
    map: Node | None = None  # the map that an author wrote here; its entries are in `below`
    below: dict[str, _Level] = field(default_factory=dict)


class Merged:
    """Some layers, merged over the rows of all streams. Errors: FormatError, RecursionError.

    tree: the settings that remain.
    gaps: the nodes that would leave a numbered list without one of its items.
    overridden: the numbers of each earlier and later file, if the later one replaced a value.
    """

    def __init__(
        self,
        layers: list[Layer],
        rows: Iterable[Record],
        shape: Shape,
        prefix: bytes,
        allowance: Allowance,
    ) -> None:
        self._shape = shape
        self._prefix = prefix
        self._allowance = allowance
        self._cleared: dict[Path, int] = {}  # the last file that had a null or a list at a path
        self.gaps: list[Node] = []
        self.overridden: set[tuple[int, int]] = set()
        first_rows = {layer.folders: inf for layer in layers}  # the first file with a row there
        for row in rows:
            for path in first_rows.keys() & _parents(key_names(row.key, prefix, shape.exact)):
                first_rows[path] = min(first_rows[path], row.file)
        root = _Level()
        for folders, tree in layers:
            beneath = reduce(lambda level, name: level.below.get(name, _Level()), folders, root)
            was_removed = not self._cleared.keys().isdisjoint(_parents(folders))
            is_patch = beneath != _Level() or was_removed or first_rows[folders] < tree.file
            self._fill(new := _Level(), tree, depth=None, is_root=True)
            self._merge(root, new, (), is_patch)
        self.tree = replace(_any_node(root), value=self._entries(root))

    def keeps(self, row: Record) -> bool:
        """Returns whether no later null or list has removed a row."""
        paths = _parents(key_names(row.key, self._prefix, self._shape.exact))
        return all(self._cleared.get(path, -1) < row.file for path in paths)

    def _fill(self, level: _Level, node: Node, depth: int | None, is_root: bool = False) -> None:
        """Puts a node into a new level. `depth` is the node's depth in its document, if any."""
        if node.kind is not MAP:
            level.value = node
            return
        level.map = node
        depth = 0 if node.is_document else depth
        has_keys = not (self._shape.exact or self._shape.is_json_at(depth))
        for name, child in node.value.items():
            target = level
            for part in self._split(name, is_root) if has_keys and "/" in name else (name,):
                if depth is None and self._shape.json_depth is None and not target.map:
                    target.map = replace(child, kind=MAP)  # env has no other way to write a map
                target = target.below.get(part) or target.below.setdefault(part, _Level())
            self._fill(target, child, None if depth is None else depth + 1)

    def _split(self, name: str, is_root: bool) -> list[str]:
        if is_root:
            key = key_below(self._prefix, name.encode(errors="surrogatepass"))
            name = key.removeprefix(self._prefix).decode(errors="surrogatepass") or name
        parts = name.split("/")
        return [name] if "" in parts else parts  # /api is not the parent of /api/users

    def _merge(self, old: _Level, new: _Level, path: Path, is_patch: bool) -> None:
        earlier = old.value or old.map
        is_mixed = bool(old.value and old.below)
        if new.value:
            is_removal = is_patch and new.value.kind is NULL
            if earlier:
                self.overridden.add((earlier.file, new.value.file))
            if is_removal or (is_patch and new.value.kind is LIST):
                self._cleared[path] = new.value.file
            if is_removal or not is_mixed:
                old.map, old.below = None, {}
            old.value = None if is_removal else new.value
        elif old.value and self._names_items(old.value, new):
            old.value = self._patched_list(old.value, new, path)
            return
        for name, child in new.below.items():
            target = old.below.get(name) or old.below.setdefault(name, _Level())
            parts = (name,) if self._shape.exact else name.split("/")
            self._merge(target, child, (*path, *parts), is_patch)
            if not (target.value or target.map or target.below):
                del old.below[name]
        if new.map:
            is_document = new.map.is_document or bool(old.map and old.map.is_document)
            old.map = replace(old.map or new.map, is_document=is_document)
        elif new.below and not old.below:
            old.map = None  # `db/pw: null` names only a key, so it leaves no empty map
        if old.value and not (new.value or is_mixed) and (old.map or old.below):
            self.overridden.add((old.value.file, _any_node(new).file))
            old.value = None

    def _names_items(self, node: Node, new: _Level) -> bool:
        """Returns whether a layer has keys of a numbered list's items, such as hosts/0."""
        is_numbered = node.kind is LIST and self._shape.has_numbered_lists and bool(new.below)
        return is_numbered and all(name.isdecimal() and len(name) < 10 for name in new.below)

    def _patched_list(self, node: Node, new: _Level, path: Path) -> Node:
        items = _Level()
        entries = {str(number): item for number, item in enumerate(node.value)}
        self._fill(items, Node(MAP, entries, node.file, node.line), depth=None)
        patch = _Level(below={str(int(name)): child for name, child in new.below.items()})
        self._merge(items, patch, path, is_patch=True)
        for level in items.below.values():
            if level.below and not level.map:  # as for a new item, after hosts/2/port
                level.map = replace(_any_node(level), kind=MAP)
        entries = self._entries(items)
        if entries.keys() != set(map(str, range(len(entries)))):
            self.gaps.append(_any_node(new))
            return node
        return replace(node, value=[entries[str(number)] for number in range(len(entries))])

    def _entries(self, level: _Level) -> dict[str, Node]:
        entries = {}
        for name, child in level.below.items():
            if child.value:
                entries[name] = child.value
            if child.map and not child.value:
                entries[name] = replace(child.map, value=self._entries(child))
            elif child.below:
                inner = self._entries(child)
                self._allowance.charge(len(name) * len(inner))
                entries.update((f"{name}/{rest}", node) for rest, node in inner.items())
        return entries


def _parents(path: Path) -> Iterator[Path]:
    return (path[:end] for end in range(len(path) + 1))


def _any_node(level: _Level) -> Node:
    return level.value or level.map or _any_node(next(iter(level.below.values())))
