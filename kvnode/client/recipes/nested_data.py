"""Turns keys into nested data: db/port with the value 5432 becomes {"db": {"port": 5432}}.

This reverses `kvnode import`, which turns a YAML or JSON file into keys. A value is only bytes,
so its type comes from the key's metadata (key_types), or else is guessed. A guess gives it a type
only if an import of the result would write the same bytes again. So 5432 becomes a number, but the
version 1.10 stays text: as a number, it would come back as 1.1. YAML_WORDS are the exception,
because a program would take the text "False" for true.

The list hosts: [a, b] can be stored in three forms:

    json        one key, hosts, with the value ["a","b"]
    numbered    the keys hosts/0 and hosts/1
    padded      the same, with leading zeros in a longer list: hosts/00 to hosts/10

An *exact* import leaves nothing to guess. Each value is JSON, and each name is escaped as in JSON
Pointer (RFC 6901): {"a/b": "1"} is the key a~1b with the value "1", including the quotes.
An ordinary put may later add a value that is not JSON. Exact readers take that as text.

A *fault* is the reason why a key can't be represented in a tree, such as db/port if db has a value
too. This module must work without the optional packages, so it uses no YAML parser.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain, cycle, repeat
from typing import Any, Protocol

from kvnode.base.text.log_text import log_text
from kvnode.base.text.long_lists import first_lines
from kvnode.client.recipes import key_types
from kvnode.client.recipes.key_types import (
    KeyType,
    has_exponent,
    json_number,
    key_type,
    spelling_of,
)

LIST_FORMS = "json", "numbered", "padded"
YAML_WORDS = {
    spelling: word
    for word in ("true", "false", "null")
    for spelling in (word, word.title(), word.upper())
} | {"~": "null"}
"""The JSON for each of YAML 1.2's spellings. An empty value is null in YAML, but text here."""
_DEPTH_MAX = 100
_EXACT_DEPTH_MAX = 150  # of a value; an import reads no deeper YAML
_BRACKETS_DEEP_MAX = 40  # with the depth of its key, a value stays within what an import reads
_PLAIN_NUMBER = re.compile(r"(?!-0\Z)-?(0|[1-9][0-9]*)(\.0|\.[0-9]*[1-9])?")
"""Other spellings would not survive a parser: 1.10 becomes 1.1, and 010 becomes 8."""
_JSON_START = re.compile(rb'\s*(["\[{0-9-]|true|false|null)')  # faster than a failed parse
_ITEM_NAME = re.compile("[0-9]{1,18}")
_DIGITS_MAX = 15  # Helm and JavaScript read every number as a double

Pairs = Iterable[tuple[bytes, bytes]]
"""Keys with their values, sorted by key."""


class Entry(Protocol):
    """A key with its value and its metadata."""

    key: bytes
    value: bytes
    metadata: bytes


class NestingError(ValueError):
    """A tree of names can't hold some keys. Its arguments are a line for each of the first."""


def item_names(count: int, lists: str | None) -> list[str]:
    """Returns the names of a list's items in keys. Padded numbers sort as the items do."""
    width = len(str(count - 1)) if lists == "padded" else 0
    return [str(number).zfill(width) for number in range(count)]


def is_numbered(names: Collection[str], lists: str | None) -> bool:
    """Returns whether a folder with these names counts as a list."""
    if lists not in ("numbered", "padded") or not names or not all(map(str.isdigit, names)):
        return False
    return set(names) == set(item_names(len(names), lists))


def escape_name(name: bytes) -> bytes:
    """Returns a name as an exact import writes it."""
    return name.replace(b"~", b"~0").replace(b"/", b"~1")


def unescape_name(name: bytes) -> bytes:
    """Reverses `escape_name`."""
    return name.replace(b"~1", b"/").replace(b"~0", b"~")


def is_json(value: bytes) -> bool:
    """Returns whether a value is JSON that an exact import can have written."""
    if not _JSON_START.match(value):
        return False
    try:
        tree = json.loads(value.decode(), parse_int=_NumberText, parse_float=_NumberText)
        _compact_json(tree, _EXACT_DEPTH_MAX).encode()  # refuses NaN, and half of a surrogate pair
    except ValueError, RecursionError:
        return False
    return True


def as_text(prefix: bytes, entry: Entry, exact: bool) -> tuple[bytes, bytes]:
    """Returns a key below `prefix` and its value, without an exact import's escapes and quotes.

    exact: take every key for that of an exact import, and not only if its metadata says so.
    """
    key, value = entry.key, entry.value
    if not (exact or (entry.metadata and key_type(entry.metadata).kind == key_types.EXACT)):
        return key, value
    if value.lstrip().startswith(b'"') and is_json(value):
        value = json.loads(value).encode()
    return prefix + b"/".join(names_of(prefix, entry, exact)[0]), value


def names_of(prefix: bytes, entry: Entry, exact: bool) -> tuple[list[bytes], str]:
    """Returns the names on the way to a key below `prefix`, and their letters of key_types.

    The letters are "" if the key has no metadata.
    """
    parts = entry.key[len(prefix) :].split(b"/")
    if not entry.metadata:
        return [*map(unescape_name, parts)] if exact else parts, ""
    default = key_types.ESCAPED if exact else key_types.NAME
    levels = key_type(entry.metadata).levels[: len(parts)].ljust(len(parts), default)[::-1]
    names: list[bytes] = []
    letters = ""
    for part, level in zip(parts, levels, strict=True):
        if level == key_types.CONTINUED and names:
            names[-1] += b"/" + part
        else:
            names.append(unescape_name(part) if level == key_types.ESCAPED else part)
            letters += level
    return names, letters


def looks_exact(entries: Iterable[Entry]) -> bool:
    """Returns whether the keys seem to come from an exact import, and need `exact` to be read.

    At least half of the values must be JSON, which allows for ordinary puts after the import. That
    alone says little, because port = 5432 is the same after either import. So there must also be a
    text in quotes, or an escaped name. `entries` is read twice.
    """
    if not any(entry.value.startswith(b'"') or entry.key.count(b"~") for entry in entries):
        return False  # the usual case needs no parser
    has_sign = False
    json_count = text_count = 0
    for key, value in ((entry.key, entry.value) for entry in entries if not entry.metadata):
        if is_json(value):
            json_count += 1
            has_sign |= value.startswith(b'"') or unescape_name(key) != key
        else:
            text_count += 1
    return has_sign and json_count >= text_count


def word_value(text: str) -> Any:
    """Returns True, False or None for one of YAML_WORDS."""
    return json.loads(YAML_WORDS[text])


def nest(
    entries: Iterable[Entry],
    prefix: bytes,
    lists: str,
    exact: bool,
    number: Callable[[str], Any] | None = None,
    word: Callable[[str], Any] = word_value,
    unquoted: Callable[[str], Any] | None = None,
) -> dict[str, Any]:
    """Returns the tree of keys that are sorted. Errors: NestingError.

    lists, exact: how an import has stored the keys that have no metadata.
    number: converts each number in JSON. By default it becomes an int or a float.
    word: converts the YAML_WORDS of keys without metadata, if they are not JSON, such as False.
    unquoted: converts the names and values that had no quotes in YAML, such as no and 1.10. By
        default, a name is text, and a value has its type in YAML 1.2.
    """
    values = _Values(lists, exact, number, word, unquoted)

    def value_of(entry: Entry) -> Any:
        name = entry.key.removeprefix(prefix)
        if exact and not entry.metadata and re.search(rb"~(?![01])", name):
            raise ValueError("an exact name has ~0 in place of ~")
        # Only an exact import reads such a name back.
        is_empty = not name or (prefix and name.startswith(b"/"))
        if is_empty and not exact and key_type(entry.metadata).kind != key_types.EXACT:
            raise ValueError("the name after the prefix is empty")
        return values.convert(entry)

    root = build_tree(entries, prefix, partial(names_of, exact=exact), value_of, unquoted)
    return {name: _with_lists(item, lists) for name, item in root.items()}


def build_tree(
    entries: Iterable[Entry],
    prefix: bytes,
    path_of: Callable[[bytes, Entry], tuple[list[bytes], str]],
    value_of: Callable[[Entry], Any],
    unquoted: Callable[[str], Any] | None = None,
) -> dict[str, Any]:
    """Returns nested folders. A function's ValueError is a fault. Errors: NestingError."""
    root = _Folder()
    faults = []
    for entry in entries:
        try:
            names, letters = path_of(prefix, entry)
            if len(names) > _DEPTH_MAX + 1:
                raise ValueError(f"it is nested deeper than {_DEPTH_MAX}")
            _insert(root, prefix, names, letters, value_of(entry), unquoted)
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


def _insert(
    folder: _Folder,
    prefix: bytes,
    names: list[bytes],
    letters: str,
    value: Any,
    unquoted: Callable[[str], Any] | None,
) -> None:
    """Errors: ValueError with the fault."""
    last = len(names) - 1
    for depth, part in enumerate(names):
        name = part.decode()
        if letters:
            folder.has_items |= letters[depth] == key_types.ITEM
            if unquoted and letters[depth] == key_types.UNQUOTED_NAME and _has_type(name):
                name = unquoted(name)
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


class _Values:
    """Converts stored values. The arguments are those of `nest`."""

    def __init__(
        self,
        lists: str,
        exact: bool,
        number: Callable[[str], Any] | None,
        word: Callable[[str], Any],
        unquoted: Callable[[str], Any] | None,
    ) -> None:
        self._has_json_lists = lists == "json"
        self._default = KeyType(key_types.EXACT if exact else key_types.GUESS)
        self._decode = json.JSONDecoder(parse_int=number, parse_float=number).decode
        self._word = word
        self._unquoted = unquoted

    def convert(self, entry: Entry) -> Any:
        """Errors: UnicodeDecodeError."""
        kind, _, runs = key_type(entry.metadata) if entry.metadata else self._default
        if kind == key_types.BINARY:
            return entry.value
        text = entry.value.decode()
        if kind == key_types.GUESS:
            if is_literal(text) or (self._has_json_lists and is_list(text)):
                return self._decode(text)
            return self._word(text) if text in YAML_WORDS else text
        if kind in (key_types.JSON, key_types.EXACT):
            return self._without_quotes(self._decode(text), runs) if is_json(entry.value) else text
        spelling = spelling_of(text)
        if kind == key_types.TEXT or spelling.kind != kind:
            return text
        if self._unquoted:
            return self._unquoted(text)
        if not spelling.in_yaml_1_2:
            return text
        is_number = kind == key_types.NUMBER
        return self._decode(json_number(text) if is_number else YAML_WORDS.get(text, "null"))

    def _without_quotes(self, tree: Any, runs: tuple[int, ...]) -> Any:
        """Applies RUNS, unless a later put has changed the number of the parts that it counts."""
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


python_value = _Values("json", False, None, word_value, None).convert
"""Returns what `nest` makes of a key's value by default. Errors: ValueError."""


def is_literal(text: str) -> bool:
    """Returns whether a reader takes a value without metadata for JSON, apart from a list."""
    if _PLAIN_NUMBER.fullmatch(text):
        return len(text.lstrip("-").replace(".", "")) <= _DIGITS_MAX
    return text in ("true", "false", "null", "{}")


class _NumberText(str):
    """A number in JSON, as it was written."""


def is_list(text: str) -> bool:
    """Returns whether this is a list in exactly the JSON that an import writes."""
    if text.startswith("["):
        with suppress(ValueError, RecursionError):
            items = json.loads(text, parse_int=_NumberText, parse_float=_NumberText)
            return _compact_json(items, _BRACKETS_DEEP_MAX) == text
    return False


def _compact_json(tree: Any, levels: int) -> str:
    """Unlike `json.dumps`, it keeps the spelling of numbers. Errors: ValueError."""
    if isinstance(tree, _NumberText):
        return tree
    if not isinstance(tree, dict | list):
        return json.dumps(tree, ensure_ascii=False, allow_nan=False)
    if not levels:
        raise ValueError("the value is nested too deeply")
    if isinstance(tree, list):
        return "[" + ",".join(_compact_json(item, levels - 1) for item in tree) + "]"
    entries = (":".join(_compact_json(part, levels - 1) for part in pair) for pair in tree.items())
    return "{" + ",".join(entries) + "}"


def _with_lists(tree: Any, lists: str) -> Any:
    """Turns each folder into a list if its names are the numbers of items, or else into a dict."""
    if not isinstance(tree, _Folder):
        return tree
    if is_numbered(tree, lists) or (tree.has_items and all(map(_ITEM_NAME.fullmatch, tree))):
        return [_with_lists(tree[number], lists) for number in sorted(tree, key=int)]
    return {name: _with_lists(item, lists) for name, item in tree.items()}
