"""Merges the trees of settings as *layers*, by their final keys.

A document that lands on earlier data is a JSON Merge Patch (RFC 7396): maps merge, null removes,
and anything else replaces what is beneath it. In any other document, null is an ordinary value.

`db/pw: x` and `db: {pw: x}` give the same key, so both become the same *levels* before they merge.
The result has the author's spelling again: a level that no layer wrote as a map is joined to the
names below it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial, reduce
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.formats.tree import LIST, MAP, NULL, Node
from kvnode.pipeline.keys import key_below, key_names
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import Shape

Path = tuple[str, ...]

_GAP = "this leaves a gap in a list; give the whole list"
_NO_ITEMS = "this list is stored as one value; give the whole list, or use --lists numbered"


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
    is_nested: bool = False  # whether `map` is inside a document, and not only a part of a path


class Merged:
    """Some layers, merged over the rows of all streams. Errors: FormatError, RecursionError.

    tree: the settings that remain.
    invalid: the nodes that can't be merged, each with the reason.
    cleared: the paths at which a layer had a null or a list, with the last such file.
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
        self.cleared: dict[Path, int] = {}
        self.invalid: list[tuple[Node, str]] = []
        self.overridden: set[tuple[int, int]] = set()
        first_rows = {layer.folders: inf for layer in layers}  # the first file with a row there
        for row in rows:
            for path in first_rows.keys() & _parents(key_names(row.key, prefix, shape.exact)):
                first_rows[path] = min(first_rows[path], row.file)
        root = _Level()
        for folders, tree in layers:
            beneath = reduce(lambda level, name: level.below.get(name, _Level()), folders, root)
            was_removed = not self.cleared.keys().isdisjoint(_parents(folders))
            is_patch = beneath != _Level() or was_removed or first_rows[folders] < tree.file
            self._fill(new := _Level(), tree, None, partial(self._split_at_root, is_patch))
            self._merge(root, new, (), is_patch)
        if prefix and not shape.exact:  # `flatten` removes one leading slash again
            spelled = {"": "/", "/": ""}
            root.below = {spelled.get(name, name): level for name, level in root.below.items()}
        self.tree = replace(_any_node(root), value=self._entries(root))

    def keeps(self, row: Record) -> bool:
        """Returns whether no later null or list has removed a row."""
        paths = _parents(key_names(row.key, self._prefix, self._shape.exact))
        return all(self.cleared.get(path, -1) < row.file for path in paths)

    def _fill(
        self,
        level: _Level,
        node: Node,
        depth: int | None,
        split: Callable[[str, Node], list[str]] | None = None,
    ) -> None:
        """Puts a node into a new level. `depth` is the node's depth in its document, if any.

        split: returns the parts of each of the node's own names.
        """
        if node.kind is not MAP:
            level.value = node
            return
        depth = 0 if node.is_document else depth
        level.map, level.is_nested = level.map or node, depth is not None
        has_keys = not (self._shape.exact or self._shape.is_json_at(depth))
        for name, child in node.value.items():
            target = level
            parts = [name] if not has_keys else split(name, child) if split else name.split("/")
            for part in parts:
                if depth is None and self._shape.json_depth is None and "" not in parts:
                    # env has no other way to write a map
                    target.map = target.map or replace(child, kind=MAP)
                target = target.below.get(part) or target.below.setdefault(part, _Level())
            self._fill(target, child, None if depth is None else depth + 1)

    def _split_at_root(self, is_patch: bool, name: str, node: Node) -> list[str]:
        """Returns the parts of a name's key below the prefix, as `flatten` builds that key."""
        prefix, encoded = self._prefix, name.encode(errors="surrogatepass")
        if name[:1] not in "/":
            return name.split("/")
        if key_below(prefix, encoded + b"/") == prefix:  # the name stands for the prefix itself
            is_folder = node.kind is MAP and node.value and self._shape.json_depth is None
            is_removal = name and is_patch and node.kind is NULL
            # An empty name and a slash trade places here, and again after the merge.
            return [] if is_folder or is_removal else [name or "/"]
        key = key_below(prefix, encoded).removeprefix(prefix)
        return key.decode(errors="surrogatepass").split("/")

    def _merge(self, old: _Level, new: _Level, path: Path, is_patch: bool) -> None:
        # A value and the keys below it stay side by side if they already are, or if they are
        # paths or URLs: /api is not the parent of /api/users.
        is_mixed = bool(old.value and old.below)
        is_path = "" in path or "" in old.below or "" in new.below
        if new.value:
            is_removal = is_patch and new.value.kind is NULL
            replaced = [old.value] if old.value and old.value.value != new.value.value else []
            if is_removal or not (is_mixed or (is_path and not old.map)):
                replaced += [_any_node(old)] if old.map or old.below else []
                old.map, old.below = None, {}
            earlier = [node.file for node in replaced]
            if not is_removal and not old.value:  # it may bring back what a null has removed
                earlier += [self.cleared[p] for p in _parents(path) if p in self.cleared]
            self.overridden.update((file, new.value.file) for file in earlier)
            if is_removal or (is_patch and new.value.kind is LIST):
                self.cleared[path] = new.value.file
            old.value = None if is_removal else new.value
        elif old.value and old.value.kind is LIST:
            items = {name: new.below[name] for name in new.below if _is_item(name)}
            has_only_items = bool(items) and len(items) == len(new.below)
            if not new.is_nested or (has_only_items and self._shape.has_numbered_lists):
                old.value = self._patched_list(old.value, items, path) if items else old.value
                new = _Level(below={n: level for n, level in new.below.items() if n not in items})
                is_mixed = True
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
        stays = new.value or is_mixed or (is_path and not new.map)
        if old.value and not stays and (old.map or old.below):
            self.overridden.add((old.value.file, _any_node(new).file))
            old.value = None

    def _patched_list(self, node: Node, new: dict[str, _Level], path: Path) -> Node:
        """Returns a list with the items that a layer names, as in hosts/0."""
        patch = _Level(below={str(int(name)): child for name, child in new.items()})
        if not self._shape.has_numbered_lists:
            self.invalid.append((_any_node(patch), _NO_ITEMS))
            return node
        items = _Level()
        entries = {str(number): item for number, item in enumerate(node.value)}
        self._fill(items, Node(MAP, entries, node.file, node.line), depth=None)
        self._merge(items, patch, path, is_patch=True)
        for level in items.below.values():
            if level.below and not level.map:  # as for a new item, after hosts/2/port
                level.map = replace(_any_node(level), kind=MAP)
        entries = self._entries(items)
        if entries.keys() != set(map(str, range(len(entries)))):
            self.invalid.append((_any_node(patch), _GAP))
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


def _is_item(name: str) -> bool:
    return name.isdecimal() and len(name) < 10


def _parents(path: Path) -> Iterator[Path]:
    return (path[:end] for end in range(len(path) + 1))


def _any_node(level: _Level) -> Node:
    return level.value or level.map or _any_node(next(iter(level.below.values())))
