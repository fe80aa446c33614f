"""Flattens YAML, JSON and TOML: `db: {port: 5432}` becomes the key db/port with the value 5432.

A value is the text that its author wrote, so 0123, off and 1.10 stay as they are. A list is one
value, in compact JSON. An empty map is the value {}.

Each format's library parses the text into a tree of these types, which `_flatten` walks:

    _Map   a map, with the place of each name       str    a string
    list   a list                                   Raw    a number, true, false or null, as written
    None   a value that is left empty in YAML       bytes  YAML's !!binary
"""

from __future__ import annotations

import base64
import json
import re
import tomllib
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import date, time
from typing import Any, NamedTuple

import msgspec
import yaml
from msgspec import Raw

from kvnode.pipeline.collector import Collector
from kvnode.pipeline.keys import printable

_JSON_LITERAL = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_JSON_STRING = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"\s*(:?)')
_TOML_NAME = re.compile(r"""(?:^|[\[.{,])\s*("[^"]*"|'[^']*'|[\w-]+)\s*(?=[=.\]])""")
_YAML_TAG = "tag:yaml.org,2002:"
# Aliases may expand a YAML file to this many times its size, plus a fixed number of bytes.
_EXPANSION_FACTOR, _EXPANSION_BYTES, _NODE_BYTES = 100, 2 << 20, 16


class _Entry(NamedTuple):
    name: str
    line: int
    column: int
    value: Any


class _Map(NamedTuple):
    entries: list[_Entry]


class _DocumentError(Exception):
    """Its arguments are a line and a reason."""


def _flatten(tree: Any, folder: bytes, line: int, out: Collector) -> None:
    """Adds a whole document. Its keys go below `folder`, which is empty or ends with a slash."""
    if isinstance(tree, _Map):
        for entry in tree.entries:
            _add_entry(entry, folder, out)
    elif isinstance(tree, list) and folder:
        _add_entry(_Entry("", line, 0, tree), folder[:-1], out)
    elif tree is not None:
        out.reject(line, "expected a map of names and values; "
                   "--format files stores a whole file as one value")


def _add_entry(entry: _Entry, folder: bytes, out: Collector) -> None:
    try:
        name, value = folder + entry.name.encode(), entry.value
        if isinstance(value, _Map) and value.entries:
            _flatten(value, name + b"/", entry.line, out)
            return
        if isinstance(value, _Map | list):
            value = msgspec.json.encode(_without_places(value, out.override))
        value = value.encode() if isinstance(value, str) else bytes(value or b"")
        out.add(name, value, entry.line, entry.column)
    except UnicodeEncodeError:
        out.reject(entry.line, "a \\u escape is not a valid character")
    except _DocumentError as error:
        out.reject(*error.args)


def _without_places(tree: Any, override: bool) -> Any:
    """Converts a tree for the JSON encoder."""
    if isinstance(tree, list):
        return [_without_places(item, override) for item in tree]
    if not isinstance(tree, _Map):
        return tree
    entries: dict[str, _Entry] = {}
    for entry in tree.entries:
        if entry.name in entries and not override:
            raise _DocumentError(entry.line, f"{printable(entry.name.encode())} is given twice, "
                                 f"here and in line {entries[entry.name].line}; remove one")
        entries[entry.name] = entry
    return {name: _without_places(entry.value, override) for name, entry in entries.items()}


def _unquoted(text: str) -> Raw | str:
    """Returns the tree for a value without quotes. In a list, it gets them if JSON needs them."""
    return Raw(text.encode()) if _JSON_LITERAL.fullmatch(text) else text


@contextmanager
def _reporting(data: bytes, out: Collector) -> Iterator[None]:
    """Reports an error that ends the reading of a file."""
    try:
        yield
    except _DocumentError as error:
        out.reject(*error.args)
    except UnicodeDecodeError as error:
        out.reject(data.count(b"\n", 0, error.start) + 1, "not UTF-8 text: save the file as UTF-8")
    except RecursionError:
        out.reject(1, "the document is nested too deeply, or an alias contains itself")


# --- JSON -----------------------------------------------------------------------------------------


def read_json(data: bytes, folder: bytes, out: Collector) -> None:
    """Reads a JSON document into keys below `folder`."""
    with _reporting(data, out):
        text = data.decode()
        try:
            parsed = json.loads(text, object_pairs_hook=tuple, parse_int=_unquoted,
                                parse_float=_unquoted, parse_constant=_unquoted)
        except json.JSONDecodeError as error:
            raise _DocumentError(error.lineno, f"not JSON: {error.msg}") from None
        _flatten(_json_tree(parsed, _json_places(text)), folder, 1, out)


def _json_tree(value: Any, places: Iterator[tuple[int, int]]) -> Any:
    if isinstance(value, tuple):
        return _Map([_Entry(name, *next(places), _json_tree(item, places)) for name, item in value])
    if isinstance(value, list):
        return [_json_tree(item, places) for item in value]
    return value if isinstance(value, str | Raw) else _unquoted(json.dumps(value))


def _json_places(text: str) -> Iterator[tuple[int, int]]:
    """Yields the line and column of each name in valid JSON. The parser does not report them."""
    line, last_newline, previous = 1, -1, 0
    for start in (string.start() for string in _JSON_STRING.finditer(text) if string[1]):
        line += text.count("\n", previous, start)
        last_newline = max(last_newline, text.rfind("\n", previous, start))
        previous = start
        yield line, start - last_newline


# --- TOML -----------------------------------------------------------------------------------------


def read_toml(data: bytes, folder: bytes, out: Collector) -> None:
    """Reads a TOML document into keys below `folder`. Integers and dates lose their spelling."""
    with _reporting(data, out):
        text = data.decode()
        try:
            parsed = tomllib.loads(text, parse_float=_unquoted)
        except ValueError as error:
            at = re.search(r"\(at line (\d+)", str(error))
            line = int(at[1]) if at else text.rstrip().count("\n") + 1
            raise _DocumentError(line, f"not TOML: {error}") from None
        lines_of = defaultdict(list)
        for line, content in enumerate(text.split("\n"), 1):
            for name in _TOML_NAME.findall(content):
                lines_of[name.strip("\"'")].append(line)
        _flatten(_toml_tree(parsed, 1, lines_of), folder, 1, out)


def _toml_tree(value: Any, line: int, lines_of: dict[str, list[int]]) -> Any:
    """The parser reports no lines. A name gets the first line that has it, from its table's on."""
    if isinstance(value, dict):
        entries = []
        for name, item in value.items():
            lines = lines_of[name]
            at = lines[bisect_left(lines, line)] if lines and lines[-1] >= line else line
            entries.append(_Entry(name, at, 0, _toml_tree(item, at, lines_of)))
        return _Map(entries)
    if isinstance(value, list):
        return [_toml_tree(item, line, lines_of) for item in value]
    if isinstance(value, date | time):
        return msgspec.to_builtins(value)
    return _unquoted(json.dumps(value)) if isinstance(value, int) else value


# --- YAML -----------------------------------------------------------------------------------------


class _YamlLoader(yaml.composer.Composer, yaml.CSafeLoader):  # type: ignore[misc]
    """libyaml's parser with the Python composer. The compiled one crashes on deep nesting."""

    def __init__(self, stream: bytes) -> None:
        yaml.CSafeLoader.__init__(self, stream)
        yaml.composer.Composer.__init__(self)


def read_yaml(data: bytes, folder: bytes, out: Collector) -> None:
    """Reads a YAML document into keys below `folder`. Further documents need --override."""
    builder = _YamlTreeBuilder(_EXPANSION_FACTOR * len(data) + _EXPANSION_BYTES)
    first_line = 0
    with _reporting(data, out):
        for node in _yaml_documents(data):
            tree, line = builder.build(node), node.start_mark.line + 1
            if tree is None:
                continue
            if first_line and not out.override:
                out.reject(line, f"another document follows the one in line {first_line}; merge "
                           "them with --override, or store the whole file with --format files")
            else:
                _flatten(tree, folder, line, out)
                first_line = line


def _yaml_documents(data: bytes) -> Iterator[yaml.Node]:
    try:
        yield from yaml.compose_all(data, _YamlLoader)
    except yaml.reader.ReaderError as error:
        line = data.count(b"\n", 0, error.position) + 1
        raise _DocumentError(line, f"not YAML: {error.reason}") from None
    except yaml.MarkedYAMLError as error:
        # The name of an alias or anchor is left out: it may be a password that lacks its quotes.
        reason = ", ".join(filter(None, (error.context, error.problem)))
        reason = re.sub(r"(alias|anchor) '.*'", r"\1", reason)
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise _DocumentError(line, f"not YAML: {reason}") from None


class _YamlTreeBuilder:
    """Expands aliases and merges, up to a total size."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_left = bytes_max

    def build(self, node: yaml.Node) -> Any:
        line = node.start_mark.line + 1
        self._bytes_left -= _NODE_BYTES + len(node.value)
        if self._bytes_left < 0:
            raise _DocumentError(line, "aliases make the document too large")
        if not node.tag.startswith(_YAML_TAG):
            raise _DocumentError(line, "unknown tag; put a value that starts with ! in quotes")
        if isinstance(node, yaml.MappingNode):
            return self._build_map(node)
        if not isinstance(node, yaml.ScalarNode):
            return [self.build(item) for item in node.value]
        if node.tag == _YAML_TAG + "binary":
            try:
                return base64.b64decode("".join(node.value.split()), validate=True)
            except ValueError:
                raise _DocumentError(line, "a !!binary value must be base64") from None
        if node.style or node.tag == _YAML_TAG + "str":
            return node.value
        return _unquoted(node.value) if node.value else None

    def _build_map(self, node: yaml.MappingNode) -> _Map:
        own: list[_Entry] = []
        merged: dict[str, _Entry] = {}
        for name, value in node.value:
            line, tree = name.start_mark.line + 1, self.build(value)
            if not isinstance(name, yaml.ScalarNode):
                raise _DocumentError(line, "a name must be text; put {{...}} in quotes")
            self._bytes_left -= len(name.value)
            if name.tag != _YAML_TAG + "merge":
                own.append(_Entry(name.value, line, name.start_mark.column + 1, tree))
                continue
            for other in tree if isinstance(tree, list) else [tree]:
                if not isinstance(other, _Map):
                    raise _DocumentError(line, "`<<` needs a map or a list of maps as its value")
                for entry in other.entries:
                    merged.setdefault(entry.name, entry)
        for entry in own:
            merged.pop(entry.name, None)
        return _Map([*merged.values(), *own])
