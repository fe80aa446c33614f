"""The tree of a YAML, JSON or TOML document, and how layers of trees merge.

    Map, List        their items are entries, which record their location
    UnquotedValue    a number, true, false or null; or see `disputed`
    str              a string
    bytes            YAML's !!binary

Aliases share subtrees, so only `Layers` changes a tree, and only its own copy.

Plain dicts and numbers would not do. A message must name the file and the line of an entry, and the
version 1.10 must be stored as it was written, and not as 1.1.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvnode.client.recipes.nested_data import YAML_WORDS

_WORDS = YAML_WORDS | {"": "null"}
_INT_DIGITS_MAX = 399
_DECIMAL = re.compile(r"(?:\+|(-))?(?=\.?[0-9])(0|[1-9][0-9]*|)(\.[0-9]*)?([eE][-+]?[0-9]+)?")
_DISPUTED = re.compile(
    r"yes|no|on|off|[-+]?(\.inf|\.nan|0b[01_]+|0o[0-7_]+|0x[0-9a-f_]+"
    r"|[0-9][0-9_]*(:[0-5]?[0-9])*(\.[0-9_]*(e[-+]?[0-9]+)?)?)",
    re.IGNORECASE,
)
_OTHER_BASE = re.compile(r"0x[0-9a-fA-F]{1,256}|0o[0-7]{1,256}")


class DocumentError(Exception):
    """Ends the reading of a file. Its arguments are a line and a reason."""


class UnquotedValue(NamedTuple):
    """A value without quotes: as it was written, and in JSON."""

    text: str
    json: str


class Entry(NamedTuple):
    """An item of a map or a list. `file` numbers the files of the source."""

    name: str
    file: int
    line: int
    column: int
    value: Any


@dataclass(slots=True)
class Map:
    """Entries by name."""

    entries: dict[str, Entry] = field(default_factory=dict)
    is_document: bool = False


class List(Map):
    """Its entries are named 0, 1, and so on."""

    __slots__ = ()


def unquoted(text: str) -> UnquotedValue | str:
    """Types a value as YAML 1.2 does. But 0123 stays a string, because parsers disagree on it."""
    if text in _WORDS:
        return UnquotedValue(text, _WORDS[text])
    if number := _DECIMAL.fullmatch(text):
        sign, whole, fraction, exponent = number.groups("")
        if fraction == ".":
            fraction = ".0"
        return UnquotedValue(text, sign + (whole or "0") + fraction + exponent)
    if _OTHER_BASE.fullmatch(text):
        return UnquotedValue(text, str(int(text, 0)))
    return disputed(text) if _DISPUTED.fullmatch(text) else text


def disputed(text: str) -> UnquotedValue:
    """Returns a value on whose type parsers disagree, such as off, 0644 or .inf.

    YAML 1.1 reads off as false and 0644 as 420. YAML 1.2 reads them as a string and as 644. So the
    value stays text, in a form that `loses_type` can find for a warning.
    """
    return UnquotedValue(text, json.dumps(text))


def loses_type(tree: Any) -> bool:
    """Returns whether a tree has a disputed or a binary value. In JSON, both are strings."""
    if isinstance(tree, Map):
        return any(loses_type(entry.value) for entry in tree.entries.values())
    return tree.json.startswith('"') if isinstance(tree, UnquotedValue) else isinstance(tree, bytes)


def is_null(tree: Any) -> bool:
    """Returns whether a tree is null in any spelling, or left empty."""
    return isinstance(tree, UnquotedValue) and tree.json == "null"


def plain(tree: Any, of_literal: Callable[[str], Any]) -> Any:
    """Converts a tree to dicts and lists. `of_literal` converts the JSON of each literal."""
    if not isinstance(tree, Map):
        return of_literal(tree.json) if isinstance(tree, UnquotedValue) else tree
    items = {name: plain(entry.value, of_literal) for name, entry in tree.entries.items()}
    return list(items.values()) if isinstance(tree, List) else items


def parse_literal(text: str) -> Any:
    """Returns the Python value of a literal's JSON. Python refuses very long integers."""

    def parse_int(digits: str) -> int | float:
        return int(digits) if len(digits) <= _INT_DIGITS_MAX else float(digits)

    return json.loads(text, parse_int=parse_int)


def below(names: list[str], entry: Entry) -> Any:
    """Returns a tree that has the value of `entry` at the path `names`."""
    tree = entry.value
    for name in reversed(names):
        tree = Map({name: entry._replace(name=name, value=tree)})
    return tree


@dataclass(slots=True)
class Removals:
    """The nulls of all patches, as a tree of names. A set of paths would repeat each deep path."""

    file: int = -1
    """The number of the last file that had a null here, or -1."""
    children: dict[str, Removals] = field(default_factory=dict)

    def child(self, name: str) -> Removals:
        """Returns the node for a name, and adds it if it is missing."""
        return self.children.setdefault(name, Removals())

    def last_file(self, names: Iterable[str]) -> int:
        """Returns the number of the last file that removed this path or a part above it, or -1."""
        node, last = self, -1
        for name in names:
            if name not in node.children:
                break
            node = node.children[name]
            last = max(last, node.file)
        return last


class Layers:
    """Merges trees: maps merge, and anything else replaces what is beneath it.

    With `as_patch`, a document that lands on earlier data is a JSON Merge Patch (RFC 7396): each
    null outside a list removes its name. In any other document, null is an ordinary value.
    """

    def __init__(self) -> None:
        self.root = Map()
        self.replaced: list[tuple[Entry, Entry]] = []
        """Each entry that is no longer in `root`, with the one that took its place."""
        self.removals = Removals()
        self.has_removals = False  # `removals` also has a node for each map without a null

    def add(self, layer: Map, as_patch: bool = False) -> None:
        """Puts a layer on top of the earlier ones. It is a document, or the folders above one."""
        is_patch = as_patch and self._has_data_beneath(layer)
        self._merge(self.root, layer, self.removals if is_patch else None)

    def _has_data_beneath(self, layer: Map) -> bool:
        """Returns whether an earlier layer has set or removed the place of this one's document."""
        if layer.is_document:
            return self.root.is_document or bool(self.root.entries)
        names = []
        beneath: Any = self.root
        while not layer.is_document:  # a folder has only the entry that leads to the document
            [entry] = layer.entries.values()
            names.append(entry.name)
            old = beneath.entries.get(entry.name) if type(beneath) is Map else None
            layer, beneath = entry.value, old.value if old else None
        return beneath is not None or self.removals.last_file(names) >= 0

    def _merge(self, into: Map, layer: Map, removals: Removals | None) -> None:
        """`removals` is the node for `into` if the layer is a patch, and otherwise None."""
        into.is_document |= layer.is_document
        for name, entry in layer.entries.items():
            old = into.entries.get(name)
            both_are_maps = old is not None and type(old.value) is Map and type(entry.value) is Map
            if old and not both_are_maps:
                self.replaced.append((old, entry))
            if type(entry.value) is Map:
                if old is None or type(old.value) is not Map:
                    old = into.entries[name] = entry._replace(value=Map())
                self._merge(old.value, entry.value, removals and removals.child(name))
            elif removals and is_null(entry.value):
                into.entries.pop(name, None)
                removals.child(name).file = entry.file
                self.has_removals = True
            else:
                into.entries[name] = entry
