"""Turns keys into nested data: db/port with the value 5432 becomes {"db": {"port": 5432}}.

This reverses `kvnode import`. `key_codec` reads each key, and this module builds the tree.

Some keys don't fit into a tree. For example, db/port conflicts with db if that has a value too. One
NestingError reports such keys.
"""

import json
import re
from collections.abc import Callable, Iterable
from itertools import chain, cycle, repeat
from typing import Any

from kvnode.base.text.log_text import log_text
from kvnode.base.text.long_lists import first_lines
from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_codec import Codec, Entry, Steps, Value
from kvnode.client.recipes.spellings import YAML_WORDS, has_exponent, json_number, spelling_of

_DEPTH_MAX = 100
_ITEM_NAME = re.compile("[0-9]{1,18}")


class NestingError(ValueError):
    """A tree of names can't hold some keys. Its arguments are a line for each of the first."""


class Converter:
    """Makes Python's objects of decoded values.

    number: converts each number in JSON. By default it becomes an int or a float.
    unquoted: converts the names and values that had no quotes in YAML, such as no and 1.10. By
        default, a name is text, and a value has its type in YAML 1.2.
    """

    def __init__(
        self,
        number: Callable[[str], Any] | None = None,
        unquoted: Callable[[str], Any] | None = None,
    ) -> None:
        self._decode = json.JSONDecoder(parse_int=number, parse_float=number).decode
        self._integer = number or int
        self._unquoted = unquoted

    def unquoted_name(self, name: str) -> Any:
        """Converts a name that had no quotes in YAML."""
        return self._unquoted(name) if self._unquoted and _has_type(name) else name

    def value(self, value: Value) -> Any:
        """Converts a value. Errors: UnicodeDecodeError."""
        if value.kind == key_types.BINARY:
            return value.data
        text = value.data.decode()
        if value.kind == key_types.TEXT:
            return text
        if value.kind == key_types.JSON:
            if text.isdigit():  # far faster than the parser
                return self._integer(text)
            return self._without_quotes(self._decode(text), value.runs)
        if self._unquoted:
            return self._unquoted(text)
        if not spelling_of(text).in_yaml_1_2:
            return text
        is_number = value.kind == key_types.NUMBER
        return self._decode(json_number(text) if is_number else YAML_WORDS.get(text, "null"))

    def _without_quotes(self, tree: Any, runs: tuple[int, ...]) -> Any:
        """Applies RUNS. 0.10 wrote no checksum, so the number of parts must match too."""
        unquoted = self._unquoted
        if not (runs and unquoted):
            return tree
        are_unquoted = chain.from_iterable(map(repeat, cycle((False, True)), runs))
        count = 0

        def convert(item: Any) -> Any:
            nonlocal count
            if type(item) is dict:
                return {convert(name): convert(value) for name, value in item.items()}
            if type(item) is list:
                return [*map(convert, item)]
            if not isinstance(item, str):
                return item
            if not (_has_type if type(item) is str else has_exponent)(item):  # text, or a `number`
                return item
            count += 1
            return unquoted(item) if next(are_unquoted, False) else item

        converted = convert(tree)
        return converted if count == sum(runs) else tree


PYTHON_TYPES = Converter()


def nest(
    entries: Iterable[Entry], codec: Codec, converter: Converter = PYTHON_TYPES
) -> dict[str, Any]:
    """Returns the tree of keys that are sorted. Errors: NestingError."""

    def read(entry: Entry) -> tuple[Steps, Any]:
        path, value = codec.decode(entry)
        return codec.steps(path), converter.value(value)

    root = build_tree(entries, codec.prefix, read, converter)
    return {name: _with_lists(item, codec) for name, item in root.items()}


def build_tree(
    entries: Iterable[Entry],
    prefix: bytes,
    read: Callable[[Entry], tuple[Steps, Any]],
    converter: Converter = PYTHON_TYPES,
) -> dict[str, Any]:
    """Returns nested folders. Errors: NestingError, also for a ValueError of `read`."""
    root = _Folder()
    faults = []
    for entry in entries:
        try:
            steps, value = read(entry)
            if len(steps[0]) > _DEPTH_MAX + 1:
                raise ValueError(f"it is nested deeper than {_DEPTH_MAX}")
            _insert(root, prefix, steps, value, converter)
        except ValueError as error:
            fault = "the key or its value is not UTF-8" if type(error) is not ValueError else error
            faults.append(f"the key {log_text(entry.key)}: {fault}")
    if faults:
        raise NestingError(*first_lines(faults))
    return root


class _Folder(dict[str, Any]):
    """A map whose entries are keys. Unlike a map inside a value, it may stand for a list."""

    has_items = False
    """Whether the metadata of a key says that it is a list."""


def _insert(folder: _Folder, prefix: bytes, steps: Steps, value: Any, converter: Converter) -> None:
    """Errors: ValueError with the reason."""
    names, roles = steps
    last = len(names) - 1
    has_special_roles = roles.strip(key_types.NAME)
    for depth, written in enumerate(names):
        name = written.decode()
        if has_special_roles:
            folder.has_items |= roles[depth] == key_types.ITEM
            if roles[depth] == key_types.UNQUOTED_NAME:
                name = converter.unquoted_name(name)
        if name not in folder:
            folder[name] = value if depth == last else _Folder()
        elif depth == last or type(folder[name]) is not _Folder:
            path = log_text(prefix + b"/".join(names[: depth + 1]))
            if depth == last and type(folder[name]) is not _Folder:
                raise ValueError(f"another key has the name {path} too")
            raise ValueError(f"{path} has a value, so it cannot also be a folder")
        folder = folder[name]


def _has_type(text: str) -> bool:
    return spelling_of(text).kind != key_types.TEXT


def _with_lists(tree: Any, codec: Codec) -> Any:
    """Turns each folder into a list if its names are the numbers of items, or else into a dict."""
    if not isinstance(tree, _Folder):
        return tree
    if codec.is_numbered(tree) or (tree.has_items and all(map(_ITEM_NAME.fullmatch, tree))):
        return [_with_lists(tree[number], codec) for number in sorted(tree, key=int)]
    return {
        name: _with_lists(item, codec) if type(item) is _Folder else item  # it saves most calls
        for name, item in tree.items()
    }
