"""Reads TOML. Integers and dates lose their spelling, and floats their underscores."""

import re
from bisect import bisect_left
from collections import defaultdict
from functools import cache
from typing import Any

import msgspec
import tomli

from kvnode.pipeline.formats import tree
from kvnode.pipeline.formats.reading import FormatError, line_at, name_cause
from kvnode.pipeline.formats.tree import LIST, MAP, NUMBER, STRING, Input, Node, Parsed

_DOTS_MAX = 49  # the parser's time and memory grow with the square of a dotted name's length
_DOTTED_TABLES_MAX = 200_000  # each takes about 1.5 kB, and may be written in two bytes
_PART = r"""[ \t]*+(?:"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+'|[\w-]++)[ \t]*+"""
_NAME_START = r"(?m)(?:^|[\[{,])"
# Group 1 is a name in a line: `a` and `"b c"` in `[a."b c"]`, or `x` and `y` in `x = {y = 1}`. It
# may also match inside a value, which at worst gives an entry the wrong line number.
_NAME = re.compile(r"""(?:^|[\[.{,])\s*("[^"]*"|'[^']*'|[\w-]+)\s*(?=[=.\]])""")


def parse(source: Input) -> Parsed:
    """Errors: FormatError, RecursionError."""
    text, file = source.text.replace("\r\n", "\n"), source.file  # as tomli counts positions
    _check_size(text)
    names = [("", 0)]  # each name, with the number of its table's name

    def build(value: Any, number: int) -> Node:
        if type(value) is str:
            return Node(STRING, value, file, 0, number)
        if type(value) is dict:
            entries = {}
            for name, item in value.items():
                names.append((name, number))
                entries[name] = build(item, len(names) - 1)
            return Node(MAP, entries, file, 0, number)
        if type(value) is list:
            return Node(LIST, [build(item, number) for item in value], file, 0, number)
        if isinstance(value, int):
            kind = NUMBER if type(value) is int else tree.BOOLEAN
            return Node(kind, str(value).lower(), file, 0, number)
        if type(value) is bytes:
            kind = tree.AMBIGUOUS if value.endswith((b"inf", b"nan")) else NUMBER
            return Node(kind, value.decode().replace("_", ""), file, 0, number)
        return Node(STRING, msgspec.to_builtins(value), file, 0, number)

    try:
        root = build(tomli.loads(text, parse_float=str.encode), 0)
    except ValueError as error:
        position = getattr(error, "pos", len(text.rstrip()))
        found = text[position : position + 1]
        reason = (
            "a line ends with CR; use LF" if found == "\r" else name_cause(found.strip("#"), error)
        )
        raise FormatError(line_at(text.rstrip(), position), f"not TOML: {reason}") from None
    lines = cache(lambda: _lines_of(names, text))
    return Parsed([root], locate=lambda number: (lines()[number], 0))


def _check_size(text: str) -> None:
    has_dots = re.search(rf"\.(?:[^.\n]*+\.){{{_DOTS_MAX}}}", text)  # a much faster search
    if deep := has_dots and re.search(rf"{_NAME_START}(?:{_PART}\.){{{_DOTS_MAX + 1}}}", text):
        raise FormatError(line_at(text, deep.start()), tree.TOO_DEEP)
    if text.count(".") > _DOTTED_TABLES_MAX:
        tables = set(re.findall(rf"{_NAME_START}((?:{_PART}\.)++){_PART}[=\]]", text))
        if sum(table.count(".") for table in tables) > _DOTTED_TABLES_MAX:
            reason = f"its dotted names make more than {_DOTTED_TABLES_MAX:,} tables; split it"
            raise FormatError(0, reason)
    if text.count(",") + text.count("=") > tree.VALUES_MAX:
        bare = re.sub(r""""(?:[^"\\\n]++|\\.)*+"?|'[^'\n]*+'?|#.*""", "", text)
        if bare.count(",") + bare.count("=") > tree.VALUES_MAX:
            raise FormatError(0, tree.TOO_MANY_VALUES)


def _lines_of(names: list[tuple[str, int]], text: str) -> list[int]:
    """The parser reports no lines. So this searches for each name, from its table's line on."""
    candidates = defaultdict(list)
    for line, content in enumerate(text.split("\n"), 1):
        for name in _NAME.findall(content):
            candidates[name.strip("\"'")].append(line)
    lines = [1]
    for name, table in names[1:]:
        index = bisect_left(candidates[name], lines[table])
        lines.append(candidates[name][index] if index < len(candidates[name]) else lines[table])
    return lines
