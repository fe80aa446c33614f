"""Merges layers by the paths of their settings.

The simple version is JSON Merge Patch (RFC 7396). Start with the first layer, and apply each later
one to the result. Two maps merge, null removes a name, and any other value replaces the old one:

    base.yml    db: {host: a, user: b}         sizes: [1, 2]
    prod.yml    db: {port: 80, user: null}     sizes: [3]
    result      db: {host: a, port: 80}        sizes: [3]

What complicates it is that the result becomes keys, and one key has several spellings. Both
`db: {host: a}` and `db/host: a` give the key db/host. So neither obvious way works:

  - Merging the parsed trees would take "db" and "db/host" for unrelated names. A later
    `db/host: null` would remove nothing.
  - Making keys of each layer, and letting the later key win, would lose the structure. `db: null`
    would not remove db/host. With numbered lists, `sizes: [3]` would leave the old sizes/1 behind.

So `levels` first rebuilds each layer as a tree with one level for each part of a path, in which
both spellings look the same. `_Patch.apply` then walks the result and the layer together. Keys are
made only after the last layer. Four cases need more than the RFC:

  1. Null is also a value that an author may want to store. So a null removes a name only if an
     earlier layer has data at its document's path. In the first file, or in prod/web.yml if base/
     has no web.yml, it is a value. A bare `name:` never removes, but is an error: some programs
     take it for an empty text, and others pass over it.
  2. A key can have both a value and keys below it, which a name in JSON can't. Normally a later
     `db: off` replaces an earlier `db/host: a`, and the reverse. Both stay if the earlier layers
     already have both a value at db and keys below it, or if the names are paths or URLs, such as
     /api and /api/users.
  3. A layer can name a list's item. `sizes/0: 3` replaces only that item, and is an error if it
     leaves a gap, or if the list is stored as one value. But Spring's `sizes[0]: 3` begins a whole
     new list, so the earlier sizes[1] is dropped.
  4. The rows of tables, JSONL and dumps may not fit into memory, so they never enter the tree. The
     merge only notes where a null or a list has cleared a path. The caller then asks
     `Merged.remover_of` about each row.

`Merged` also tells the later steps what happened. The import deletes the stored keys that a null
has removed (planning/stale_keys), and `checks` looks at which file has overridden which.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from kvnode.client.recipes.key_codec import TOP, Codec, Path
from kvnode.client.recipes.key_types import CONTINUED, ROOTED
from kvnode.pipeline.formats.reading import Allowance
from kvnode.pipeline.formats.tree import LIST, MAP, NULL, Node
from kvnode.pipeline.formats.tree_keys import Layout
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.layers.levels import Entry, Level, levels_of
from kvnode.pipeline.source.options import OPTIONS_FILE
from kvnode.pipeline.source.outline import INDEX, indexed_lists
from kvnode.pipeline.source.parsed_files import Document
from kvnode.pipeline.source.records.settings import Setting

Parts = tuple[bytes, ...]

_GAP = "this leaves a gap in a list; give the whole list"
_BARE_NAME = (
    "this name has no value, and programs disagree on what that does to earlier data; write null "
    "to remove it, or '' to empty it, or delete the line. If its value is kept by hand, also add "
    f"its key to `exclude` in {OPTIONS_FILE}"
)
_NO_ITEMS = "this list is stored as one value; give the whole list, or use --lists numbered"


class Layer(NamedTuple):
    """The values of one document of a file. The paths of all start with the parts `place`."""

    file: int
    place: Parts
    values: list[Entry]


@dataclass
class Merged:
    """The result of `merge`.

    top: the settings that remain.
    layers: each document with its values.
    invalid: the nodes that can't be merged, each with the reason.
    cleared: the places at which a layer had a null or a list, with the last such file.
    nulls: the paths at which a layer had a null.
    overridden: the numbers of each earlier and later file, if the later one replaced a value.
    restated: the same, if the later one has an equal value.
    """

    top: Level = field(default_factory=Level)
    layers: list[Layer] = field(default_factory=list)
    invalid: list[tuple[Node, str]] = field(default_factory=list)
    cleared: dict[Parts, int] = field(default_factory=dict)
    nulls: list[Path] = field(default_factory=list)
    overridden: set[tuple[int, int]] = field(default_factory=set)
    restated: set[tuple[int, int]] = field(default_factory=set)

    def removed(self) -> list[Path]:
        """Returns the paths of the nulls, unless a later layer has set them again."""
        return [path for path in self.nulls if not self.top.find(path.parts)]

    def remover_of(self, row: Record, codec: Codec) -> int | None:
        """Returns the number of a later file whose null or list has removed a row, or None."""
        last = max(self.cleared.get(parts, -1) for parts in _parents(codec.path_of(row.key).parts))
        return last if last >= row.file else None

    def tree(self, allowance: Allowance) -> Node:
        """Returns the settings as one map. Errors: FormatError."""
        assert self.top.map
        root = self.top.as_map(self.top.map, allowance)
        if self.top.value:
            root.value["/"] = self.top.value.node
        return root

    def settings(self, layout: Layout, allowance: Allowance) -> Iterator[Setting]:
        """Yields what `Layout.walk` would for one document. Errors: FormatError."""
        at_prefix = [self.top.value] if self.top.value else []  # a list whose name is the prefix
        for (parts, roles), node, depth in chain(at_prefix, self.top.entries(allowance)):
            path = Path(parts, roles[:1].ljust(len(parts), CONTINUED))  # it is one name now
            is_folder = layout.is_folder(path, node, depth)
            yield path, node, is_folder, depth
            if is_folder:
                yield from layout.walk(path, node, allowance, depth)


def merge(
    documents: Sequence[Document], rows: Iterable[Record], layout: Layout, allowance: Allowance
) -> Merged:
    """Merges documents over each other, and over the rows of all streams.

    Errors: FormatError, RecursionError.
    """
    merged = Merged()
    places = [_place_of(document, layout.codec) for document in documents]
    first_rows = dict.fromkeys(places, inf)  # the number of the first file with a row there
    for row in rows:
        for place in first_rows.keys() & _parents(layout.codec.path_of(row.key).parts):
            first_rows[place] = min(first_rows[place], row.file)
    for document, place in zip(documents, places, strict=True):
        has_earlier_data = (
            bool(merged.top.find(place))
            or not merged.cleared.keys().isdisjoint(_parents(place))
            or first_rows[place] < document.root.file
        )
        layer = levels_of(document.tree, layout)
        merged.layers.append(Layer(document.root.file, place, layer.values()))
        _Patch(merged, has_earlier_data, layout, allowance).apply(merged.top, layer, ())
    return merged


@dataclass(frozen=True)
class _Patch:
    """Applies one layer, and notes its effects in `merged`."""

    merged: Merged
    has_earlier_data: bool
    layout: Layout
    allowance: Allowance

    def apply(self, old: Level, new: Level, parts: Parts) -> None:
        """Changes `old`, which may take over levels of `new`."""
        # A value and the keys below it stay side by side if they already are, or if they are
        # paths or URLs: /api is not the parent of /api/users.
        is_mixed = bool(old.value and old.below)
        are_paths = _are_paths(old, new, parts)
        below = new.below
        if new.value:
            keeps_below = is_mixed or (are_paths and not old.map)
            self._set_value(old, new.value, parts, keeps_below)
        elif old.value and old.value.node.kind is LIST and self._patches_items(new):
            items = {name: child for name, child in below.items() if _is_item(name)}
            if items:
                old.value = self._patched_list(old.value, items)
            below = {name: child for name, child in below.items() if name not in items}
            new, is_mixed = Level(below=below), True

        if self.has_earlier_data and old.below and below:
            self._drop_indexed_lists(old, new)
        for name, child in below.items():
            if name not in old.below and not self.has_earlier_data:  # there is nothing to merge
                old.below[name] = child
                continue
            self.apply(old.child(name), child, (*parts, name))
            if not old.below[name]:
                del old.below[name]

        if new.map:
            old.map = _joined(old.map, new.map) if old.map else new.map
        elif below and not old.below:
            old.map = None  # `db/pw: null` names only a key, so it leaves no empty map
        keeps_value = new.value or is_mixed or (are_paths and not new.map)
        if old.value and not keeps_value and (old.map or old.below):
            self._note_override(old.value, new.first())
            old.value = None

    def _set_value(self, old: Level, new: Entry, parts: Parts, keeps_below: bool) -> None:
        cleared, file = self.merged.cleared, new.node.file
        is_removal = self.has_earlier_data and new.node.kind is NULL
        if is_removal and not (new.node.value or new.node.has_tag):
            self.merged.invalid.append((new.node, _BARE_NAME))
        if old.value and old.value.node.value != new.node.value:
            self._note_override(old.value, new)
        elif old.value:
            self.merged.restated.add((old.value.node.file, file))
        if (old.map or old.below) and (is_removal or not keeps_below):
            self._note_override(old.first(), new)
            old.map, old.below = None, {}
        if cleared and not is_removal and not old.value:  # it may undo an earlier null
            earlier = (cleared[place] for place in _parents(parts) if place in cleared)
            self.merged.overridden.update((number, file) for number in earlier)
        if is_removal or (self.has_earlier_data and new.node.kind is LIST):
            cleared[parts] = file
        if is_removal:
            self.merged.nulls.append(new.path)
        old.value = None if is_removal else new

    def _drop_indexed_lists(self, old: Level, new: Level) -> None:
        """Replaces a list as a whole, also if it is written as origins[0], origins[1] and so on."""
        lists = indexed_lists(new.below)
        for name, level in [*old.below.items()]:
            index = INDEX.search(name)
            list_name = name[: index.start()] if index else name
            if name in new.below:  # a value is replaced anyway, but a map would be merged
                is_dropped = list_name in lists and not level.value
            else:
                replacement = new.below.get(list_name)
                is_dropped = list_name in lists or bool(replacement and replacement.value)
            if is_dropped:
                self._note_override(old.below.pop(name).first(), new.first())

    def _patches_items(self, new: Level) -> bool:
        """Returns whether a layer changes a list's items, as hosts/0 does, or replaces the list."""
        has_only_items = bool(new.below) and all(map(_is_item, new.below))
        return not new.is_nested or (has_only_items and self.layout.codec.lists != "json")

    def _patched_list(self, old: Entry, items: dict[bytes, Level]) -> Entry:
        patch = Level(below={b"%d" % int(name): child for name, child in items.items()})
        if self.layout.codec.lists == "json":
            self.merged.invalid.append((patch.first().node, _NO_ITEMS))
            return old
        by_number = {str(number): item for number, item in enumerate(old.node.value)}
        as_map = Entry(old.path, Node(MAP, by_number, old.node.file, old.node.line))
        levels = levels_of(as_map.node, self.layout, old.path)
        self.apply(levels, patch, old.path.parts)
        nodes = []
        for number in range(len(levels.below)):
            item = levels.below.get(b"%d" % number)
            if item is None:
                self.merged.invalid.append((patch.first().node, _GAP))
                return old
            nodes.append(self._item_node(item, len(old.path.parts) + 1))
        return old._replace(node=replace(old.node, value=nodes))

    def _item_node(self, item: Level, part_count: int) -> Node:
        if item.value and not item.below:
            return item.value.node
        (parts, roles), node, _ = item.map or item.first()  # hosts/2/port writes no map
        path = Path(parts[:part_count], roles[:part_count])
        return item.as_map(Entry(path, node), self.allowance)

    def _note_override(self, earlier: Entry, later: Entry) -> None:
        self.merged.overridden.add((earlier.node.file, later.node.file))


def _joined(old: Entry, new: Entry) -> Entry:
    """Returns the map of two layers. If one is a document, --json-depth counts from there."""
    if new.node.is_document:
        return Entry(old.path, replace(old.node, is_document=True), depth=0)
    return old._replace(depth=new.depth) if old.depth is None else old


def _are_paths(old: Level, new: Level, parts: Parts) -> bool:
    if b"" in parts or b"" in old.below or b"" in new.below:
        return True
    return bool(old) and all(level.first().path.roles[:1] == ROOTED for level in (old, new))


def _place_of(document: Document, codec: Codec) -> Parts:
    path = TOP
    for name in document.folders:
        path = codec.child(path, name.encode(errors="surrogateescape"))
    return path.parts


def _is_item(name: bytes) -> bool:
    return name.isdigit() and len(name) < 10


def _parents(parts: Parts) -> Iterator[Parts]:
    return (parts[:end] for end in range(len(parts) + 1))
