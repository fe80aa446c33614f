"""Parses YAML, JSON and TOML into trees, each with its format's library.

A parser returns an entry without a name for each document that is not empty. It reports a name that
is given twice to `out`, and raises DocumentError for everything else.

A file may come from an untrusted pull request. Each library has inputs that take it far more time
or memory than their size suggests, so those are refused first.
"""

from __future__ import annotations

import base64
import codecs
import json
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import date, time
from pathlib import Path
from typing import Any

import msgspec
import yaml

from kvnode.pipeline.errors import NAN_ADVICE, PipelineError
from kvnode.pipeline.formats.detection import is_dotnet_settings
from kvnode.pipeline.formats.tree import (
    DocumentError,
    Entry,
    List,
    Map,
    disputed,
    is_null,
    unquoted,
)
from kvnode.pipeline.source.collector import Collector

# A string. Group 1 is the colon that makes it a name: in {"a": "b"}, it matches `"a":` and `"b"`.
_JSON_STRING = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"\s*(:?)')
# The next two patterns also match whole strings, such as "a \" b", so that the search skips them.
_SKIPPED_STRING = r'"(?:[^"\\]|\\.)*+"?'
# Group 1 is a comment: in `"http://a" // b`, it is only `// b`. An unclosed comment matches without
# the group, so it stays for the parser to report.
_JSON_COMMENT = re.compile(_SKIPPED_STRING + r"|(//[^\r\n]*|/\*.*?\*/)|/\*.*", re.DOTALL)
# Group 1 is a comma before a closing bracket: the second one in `[1, 2,]`. The comma in `[,]`
# follows no item, so it matches without the group and stays an error.
_TRAILING_COMMA = re.compile(_SKIPPED_STRING + r"|[\[{]\s*+,|(,)(?=\s*+[\]}])")
# Group 1 is a name in a line: `a` and `"b c"` in `[a."b c"]`, or `x` and `y` in `x = {y = 1}`. It
# may also match inside a value, which at worst gives an entry the wrong line number.
_TOML_NAME = re.compile(r"""(?:^|[\[.{,])\s*("[^"]*"|'[^']*'|[\w-]+)\s*(?=[=.\]])""")
# A dotted name with at least 50 dots, such as `a.a.a.` and so on.
_TOML_DEEP_NAME = re.compile(
    r"""(?:^|[\[{,])(?:[ \t]*+(?:"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+'|[\w-]++)[ \t]*+\.){50}""", re.M
)
"""The parser's time and memory grow with the square of a dotted name's length.

A file of 100 kB takes 110 MB if its names have 99 dots. tomli's own limit is 1,000.
"""
_YAML_TAG = "tag:yaml.org,2002:"
# A directive that abbreviates tags, such as `%TAG !e! tag:example.com,2000:`.
_TAG_DIRECTIVE = re.compile(rb"%TAG[ \t]+![\w!-]*[ \t]+[!-~]*")
# A byte order mark before a line's content. libyaml skips it, but counts it as a column.
_INDENTING_BOM = re.compile(rb"\n%s[ \t]*+[^#\r\n]" % codecs.BOM_UTF8)
_DIRECTIVES_MAX = 100
_DIRECTIVE_BYTES_MAX = 200
_NODE_BYTES = 64  # what an alias is charged for each node, besides its text
_DEPTH_MAX = 150
_NAN = disputed("NaN")
_NAME_IS_NO_TEXT = "a name must be text; for {{...}}, import the rendered file, or add quotes"
_TOO_DEEP = "the document is nested too deeply"


def parse(data: bytes, format: str, out: Collector, any_tags: bool = False) -> list[Entry]:
    """Parses a file. With `any_tags`, YAML may have a program's own tags, such as !Ref."""
    try:
        if format == "yaml":
            roots = _YamlParser(data, out, any_tags).documents()
        else:
            parse_text = _parse_json if format == "json" else _parse_toml
            tree = parse_text(data.decode(), out)
            roots = [Entry("", out.file, line=1, column=0, value=tree)]
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise DocumentError(line, "not UTF-8 text: save the file as UTF-8") from None
    for root in roots:
        if isinstance(root.value, Map):
            root.value.is_document = True
    return roots


def read_settings(path: str, format: str) -> Map:
    """Reads a file that holds one map, such as a schema. Errors: PipelineError, OSError."""
    out = Collector(b"", offers_override=False)
    out.begin(path)
    data = Path(path).read_bytes().removeprefix(codecs.BOM_UTF8)
    with out.parsing(data):
        trees = [root.value for root in parse(data, format, out)] or [Map()]
        if len(trees) > 1 or type(trees[0]) is not Map:
            raise DocumentError(1, "expected one map")
    if out.contents.problems:
        raise PipelineError(str(out.contents.problems[0]))
    return trees[0]


def _map(entries: Iterable[Entry], out: Collector) -> Map:
    """With `override`, a repeated name replaces a value, but never a section."""
    tree = Map()
    # In `s: 1`, `s: {p: 1}`, `s: {q: 2}`, the last error must name the section that would be lost.
    repeats: dict[str, Entry] = {}
    for entry in entries:
        if not entry.name.isprintable():
            out.warn_of_invisible(entry.line, entry.name)
        earlier = tree.entries.get(entry.name)
        if earlier and (not out.override or out.is_section(earlier.value)):
            out.reject_duplicate(f"the name {entry.name}", repeats.get(entry.name, earlier), entry)
            if out.is_section(entry.value):
                repeats[entry.name] = entry
        else:
            tree.entries[entry.name] = entry
    return tree


def _list(items: Iterable[tuple[int, Any]], out: Collector) -> List:
    """Makes a list from the line and the tree of each item."""
    entries = {
        str(number): Entry(str(number), out.file, line, column=0, value=tree)
        for number, (line, tree) in enumerate(items)
    }
    return List(entries)


# --- JSON -----------------------------------------------------------------------------------------


def _parse_json(text: str, out: Collector) -> Any:
    def build(value: Any, line: int, path: tuple[str | int, ...]) -> Any:
        # An object arrives as a tuple of pairs, because a dict would hide a repeated name.
        if type(value) is tuple:
            return _map([entry(name, *next(places), item, path) for name, item in value], out)
        if isinstance(value, list):
            items = [(line, build(item, line, (*path, at))) for at, item in enumerate(value)]
            return _list(items, out)
        if value == _NAN:
            where = "/".join(map(str, path))
            raise DocumentError(line, f"not JSON: the value at /{where} is NaN; {NAN_ADVICE}")
        return unquoted(json.dumps(value)) if isinstance(value, bool | None) else value

    def entry(name: str, line: int, column: int, item: Any, path: tuple[str | int, ...]) -> Entry:
        return Entry(name, out.file, line, column, build(item, line, (*path, name)))

    if is_dotnet_settings(out.file_names[out.file]):
        text = _TRAILING_COMMA.sub(_blanked, _JSON_COMMENT.sub(_blanked, text))
    try:
        parsed = json.loads(
            text,
            object_pairs_hook=tuple,
            parse_int=unquoted,
            parse_float=unquoted,
            parse_constant=disputed,
        )
    except json.JSONDecodeError as error:
        reason = error.msg
        if text.startswith(("//", "/*"), error.pos):
            reason = "a comment must be closed, and only .NET's appsettings*.json may have one"
        raise DocumentError(error.lineno, f"not JSON: {reason}") from None
    places = _json_locations(text)
    return build(parsed, line=1, path=())


def _blanked(match: re.Match[str]) -> str:
    """Replaces a comment or a comma by spaces, so that all lines and columns stay."""
    return re.sub(r"[^\n]", " ", match[0]) if match[1] else match[0]


def _json_locations(text: str) -> Iterator[tuple[int, int]]:
    """Yields the line and column of each name in valid JSON. The parser does not report them."""
    line = 1
    last_newline = -1
    previous = 0
    for start in (string.start() for string in _JSON_STRING.finditer(text) if string[1]):
        line += text.count("\n", previous, start)
        last_newline = max(last_newline, text.rfind("\n", previous, start))
        previous = start
        yield line, start - last_newline


# --- TOML -----------------------------------------------------------------------------------------


def _parse_toml(text: str, out: Collector) -> Any:
    """Integers and dates lose their spelling, and floats their underscores."""
    import tomli  # here, so that the other formats don't pay for loading it

    def build(value: Any, line: int) -> Any:
        if isinstance(value, dict):
            return _map([entry(name, line, item) for name, item in value.items()], out)
        if isinstance(value, list):
            return _list([(line, build(item, line)) for item in value], out)
        if isinstance(value, date | time):
            return msgspec.to_builtins(value)
        return unquoted(json.dumps(value)) if isinstance(value, int) else value

    def entry(name: str, table_line: int, item: Any) -> Entry:
        """The parser reports no lines. So this searches for the name, from its table's line on."""
        lines = lines_of[name]
        index = bisect_left(lines, table_line)
        line = lines[index] if index < len(lines) else table_line
        return Entry(name, out.file, line, column=0, value=build(item, line))

    def parse_float(text: str) -> Any:
        return disputed(text) if text.endswith(("inf", "nan")) else unquoted(text.replace("_", ""))

    if deep := _TOML_DEEP_NAME.search(text):
        raise DocumentError(text.count("\n", 0, deep.start()) + 1, _TOO_DEEP)
    lines_of = defaultdict(list)
    for number, content in enumerate(text.split("\n"), 1):
        for name in _TOML_NAME.findall(content):
            lines_of[name.strip("\"'")].append(number)
    try:
        return build(tomli.loads(text, parse_float=parse_float), line=1)
    except ValueError as error:
        at = re.search(r"\(at line (\d+)", str(error))
        line = int(at[1]) if at else text.rstrip().count("\n") + 1
        raise DocumentError(line, f"not TOML: {error}") from None


# --- YAML -----------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Anchor:
    """The node that an anchor names. `tree` is None until the node has ended."""

    tree: Any = None
    expanded_bytes: int = 0


class _YamlParser:
    """Builds trees from libyaml's events.

    PyYAML's composer refuses an anchor that is defined again, and its compiled one crashes on deep
    nesting.
    """

    def __init__(self, data: bytes, out: Collector, any_tags: bool) -> None:
        self._data = data
        self._out = out
        self._any_tags = any_tags
        self._anchors: dict[str, _Anchor] = {}
        self._bytes = 0  # of all nodes so far, with aliases expanded

    def documents(self) -> list[Entry]:
        roots = []
        if bom := _INDENTING_BOM.search(self._data):
            self._out.warn(
                self._data.count(b"\n", 0, bom.end()) + 1,
                "this line starts with a byte order mark (U+FEFF), which counts as indentation, "
                "so its name may land in the section above; remove that character",
            )
        try:
            self._next = _event_reader(self._data)
            while not isinstance(event := self._next(), yaml.StreamEndEvent):
                if isinstance(event, yaml.DocumentStartEvent):
                    self._anchors.clear()
                    event = self._next()
                    tree = self._build(event, depth=0)
                    if not is_null(tree):
                        line = _line_of(event)
                        roots.append(Entry("", self._out.file, line, column=0, value=tree))
        except yaml.reader.ReaderError as error:
            line = self._data.count(b"\n", 0, error.position) + 1
            raise DocumentError(line, f"not YAML: {error.reason}") from None
        except yaml.MarkedYAMLError as error:
            reason = ", ".join(filter(None, (error.context, error.problem)))
            line = error.problem_mark.line + 1 if error.problem_mark else 1
            raise DocumentError(line, f"not YAML: {reason}") from None
        return roots

    def _build(self, event: Any, depth: int) -> Any:
        line = _line_of(event)
        start = self._bytes
        if isinstance(event, yaml.AliasEvent):
            return self._alias(event.anchor or "", line)
        if depth > _DEPTH_MAX:
            raise DocumentError(line, _TOO_DEEP)
        is_standard = event.tag in (None, "!") or event.tag.startswith(_YAML_TAG)
        if not (is_standard or self._any_tags):
            raise DocumentError(line, "unknown tag; put a value that starts with ! in quotes")
        if event.anchor:
            anchor = _Anchor()
            self._anchors[event.anchor] = anchor  # a child with the same anchor replaces it
        self._bytes += _NODE_BYTES
        if isinstance(event, yaml.ScalarEvent):
            self._bytes += len(event.value)
            tree = _scalar(event)
        elif isinstance(event, yaml.SequenceStartEvent):
            items = [(_line_of(item), self._build(item, depth + 1)) for item in self._items()]
            tree = _list(items, self._out)
        else:
            tree = self._build_map(depth + 1)
        if event.anchor:
            anchor.tree = tree
            anchor.expanded_bytes = self._bytes - start
        return tree

    def _items(self) -> Iterator[Any]:
        while not isinstance(event := self._next(), yaml.CollectionEndEvent):
            yield event

    def _alias(self, anchor: str, line: int) -> Any:
        if anchor not in self._anchors:
            # The message leaves out the name, which may be a password that lacks its quotes.
            raise DocumentError(line, "undefined alias; put a value that starts with * in quotes")
        target = self._anchors[anchor]
        if target.tree is None:
            raise DocumentError(line, "an alias contains itself")
        self._bytes += target.expanded_bytes
        self._out.charge(target.expanded_bytes, line)
        return target.tree

    def _build_map(self, depth: int) -> Map:
        own: list[Entry] = []
        merged: dict[str, Entry] = {}
        for event in self._items():
            line = _line_of(event)
            name = self._build(event, depth)
            if isinstance(name, Map | bytes):
                raise DocumentError(line, _NAME_IS_NO_TEXT)
            tree = self._build(self._next(), depth)
            # Only a bare << merges. In quotes or through an alias, it is an ordinary name.
            is_merge = name == "<<" and isinstance(event, yaml.ScalarEvent) and not event.style
            if not is_merge:
                name = name if isinstance(name, str) else name.text
                own.append(Entry(name, self._out.file, line, event.start_mark.column + 1, tree))
                continue
            bases = [item.value for item in tree.entries.values()] if type(tree) is List else [tree]
            for base in bases:
                if type(base) is not Map:
                    raise DocumentError(line, "`<<` needs a map or a list of maps as its value")
                for entry in base.entries.values():
                    merged.setdefault(entry.name, entry)
        return Map(merged | _map(own, self._out).entries)


def _event_reader(data: bytes) -> Callable[[], Any]:
    """Returns a function that returns the next event, and None after the last. Errors: YAMLError.

    It limits the %TAG directives. libyaml compares each with all others, and copies its prefix for
    each use. So many or long ones would take quadratic time.
    """
    directives = _TAG_DIRECTIVE.findall(data.replace(b"\0", b""))  # it also reads UTF-16
    longest = max(map(len, directives), default=0)
    if len(set(directives)) > _DIRECTIVES_MAX or longest > _DIRECTIVE_BYTES_MAX:
        raise yaml.MarkedYAMLError(problem="the %TAG directives are too many or too long")
    return yaml.CSafeLoader(data).get_event


def _line_of(event: Any) -> int:
    line_from_zero: int = event.start_mark.line
    return line_from_zero + 1


def _scalar(event: Any) -> Any:
    tag = (event.tag or "").removeprefix(_YAML_TAG)
    if tag == "binary":
        try:
            return base64.b64decode("".join(event.value.split()), validate=True)
        except ValueError:
            raise DocumentError(_line_of(event), "a !!binary value must be base64") from None
    is_typed = tag in ("int", "float", "bool", "null") if tag else not event.style
    return unquoted(event.value) if is_typed else event.value
