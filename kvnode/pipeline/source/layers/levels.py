"""Arranges the settings of a layer by their paths, so that their spelling doesn't matter.

The result is a tree with one *level* for each part of a path. `db/pw: x` and `db: {pw: x}`
both become a level db, with a level pw below it.

The two spellings still differ for a schema, and where a map is stored as one value. So a level
remembers whether an author wrote a map there. If none did, `entries` joins the parts into the one
name db/pw again.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from kvnode.client.recipes.key_codec import TOP, Codec, Path
from kvnode.client.recipes.key_types import NAME
from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.formats.tree import MAP, Node
from kvnode.pipeline.formats.tree_keys import Layout, depth_below
from kvnode.pipeline.source.outline import is_path

_INSIDE_A_VALUE = Codec(b"", exact=True)  # there, a slash is only a part of a name


class Entry(NamedTuple):
    """A node, the path that its author's names lead to, and its depth as in `Layout`."""

    path: Path
    node: Node
    depth: int | None = None


@dataclass(slots=True)
class Level:
    """One part of a path. It has both a value and levels below it after `a: 1` and `a/b: 2`.

    map: the map that an author wrote here. Its entries are in `below`.
    is_nested: whether that map is inside a document, and not only a part of a file's path.
    """

    value: Entry | None = None
    map: Entry | None = None
    below: dict[bytes, Level] = field(default_factory=dict)
    is_nested: bool = False

    def __bool__(self) -> bool:
        """Whether anything is at or below this level."""
        return bool(self.value or self.map or self.below)

    def child(self, part: bytes) -> Level:
        """Returns the level below this one, and adds it if it is new."""
        if part not in self.below:
            self.below[part] = Level()
        return self.below[part]

    def find(self, parts: tuple[bytes, ...]) -> Level:
        """Returns the level at these parts, or an empty one."""
        level = self
        for part in parts:
            if part not in level.below:
                return Level()
            level = level.below[part]
        return level

    def values(self) -> list[Entry]:
        """Returns each value at or below this level."""
        found = [self.value] if self.value else []
        for child in self.below.values():
            if child.below:
                found += child.values()
            elif child.value:
                found.append(child.value)
        return found

    def entries(self, allowance: Allowance) -> Iterator[Entry]:
        """Yields the entries of this level as a map, each with its whole tree."""
        for child in self.below.values():
            if child.map and not child.value:
                yield child.map._replace(node=child.as_map(child.map, allowance))
                continue
            if child.value:
                yield child.value
            if child.below:
                yield from child.entries(allowance)

    def as_map(self, map: Entry, allowance: Allowance) -> Node:
        """Returns `map` with the entries of this level. Errors: FormatError."""
        start = len(map.path.parts)
        nodes = {}
        for (parts, roles), node, _ in self.entries(allowance):
            name = parts[-1]
            if roles[start:] != NAME:
                name = b"/".join(_INSIDE_A_VALUE.names(Path(parts[start:], roles[start:])))
            nodes[name.decode(errors="surrogateescape")] = node
        allowance.charge(len("".join(nodes)), map.node.line)
        return replace(map.node, kind=MAP, value=nodes)

    def first(self) -> Entry:
        """Returns an entry at or below this level, which must not be empty."""
        return self.value or self.map or next(iter(self.below.values())).first()


def levels_of(node: Node, layout: Layout, path: Path = TOP) -> Level:
    """Returns the levels of a tree that is at `path`."""
    top = Level()
    _fill(top, Entry(path, node, depth_below(None, node)), layout)
    return top


def _fill(level: Level, entry: Entry, layout: Layout) -> None:
    path, node, depth = entry
    if node.kind is not MAP:
        level.value = entry
        return
    level.map = level.map or entry
    level.is_nested = depth is not None
    own_length = len(path.parts) + 1
    for own, child in _children(entry, layout):
        name = own.parts[-1] if len(own.parts) == own_length else None
        if child.kind is not MAP and name is not None and name not in level.below:
            # The usual entry is a new value without a slash in its name.
            level.below[name] = Level(Entry(own, child, depth_below(depth, child)))
            continue
        target = level
        for end in range(len(path.parts), len(own.parts)):
            if depth is None and not target.map and not is_path(own):
                # An env file has no other way to write a map.
                implied = Path(own.parts[:end], own.roles[:end])
                target.map = Entry(implied, replace(child, kind=MAP, is_document=False))
            target = target.child(own.parts[end])
        _fill(target, Entry(own, child, depth_below(depth, child)), layout)


def _children(map: Entry, layout: Layout) -> Iterator[tuple[Path, Node]]:
    """A map that is stored as one value is merged too, so its entries need paths."""
    if layout.is_single_value(map.path, map.depth):
        layout = Layout(_INSIDE_A_VALUE)
    return layout.entries(map.path, map.node, map.depth)
