"""Reads a JSON document. .NET's appsettings*.json may have comments and trailing commas."""

import json
import os
import re
from collections.abc import Iterator
from functools import cache
from typing import Any

from kvnode.pipeline.errors import NAN_ADVICE
from kvnode.pipeline.formats import tree
from kvnode.pipeline.formats.reading import FormatError, line_at, name_cause
from kvnode.pipeline.formats.tree import LIST, MAP, NUMBER, STRING, Input, Node, Parsed

# Each pattern also matches whole strings, such as "a \" b", so that the search skips them.
_STRING = r'"(?:[^"\\]++|\\.)*+"?'
# Group 1 is the colon that makes a string a name.
_NAME = _STRING + r"\s*(:?)"
# Group 1 is a comment. An unclosed one matches without the group, and stays an error.
_COMMENT = _STRING + r"|(//[^\r\n]*|/\*(?s:.*?)\*/)|/\*(?s:.*)"
# Group 1 is the second comma in `[1, 2,]`. The one in `[,]` follows no item, and stays an error.
_TRAILING_COMMA = _STRING + r"|[\[{]\s*+,|(,)(?=\s*+[\]}])"
_SURROGATE = re.compile(r"[\ud800-\udfff]")  # half of a pair
_WORDS: dict[object, tuple[tree.Kind, str]] = {
    True: (tree.BOOLEAN, "true"),
    False: (tree.BOOLEAN, "false"),
    None: (tree.NULL, "null"),
    float("inf"): (tree.AMBIGUOUS, "Infinity"),
    -float("inf"): (tree.AMBIGUOUS, "-Infinity"),
}
# An object arrives as a tuple of pairs, because a dict would hide a repeated name. A number arrives
# as bytes, which keep its digits.
_decode = json.JSONDecoder(
    object_pairs_hook=tuple, parse_int=str.encode, parse_float=str.encode
).decode


def parse(source: Input) -> Parsed:
    """Errors: FormatError, RecursionError."""
    text, file = source.text, source.file
    if "appsettings" in os.path.basename(source.path).lower():
        text = re.sub(_TRAILING_COMMA, _blanked, re.sub(_COMMENT, _blanked, text))
    if (
        text.count(",") >= tree.VALUES_MAX
        and re.sub(_STRING, "", text).count(",") >= tree.VALUES_MAX
    ):
        raise FormatError(0, tree.TOO_MANY_VALUES)
    try:
        data = _decode(text)
    except json.JSONDecodeError as error:
        raise FormatError(*_explain(text, error)) from None
    names = (string.start() for string in re.finditer(_NAME, text) if string[1])
    places = cache(lambda: [(1, 0), *places_of(text, names)])
    parsed = Parsed(locate=lambda number: places()[number])
    names_seen = 0

    def build(value: Any, number: int, path: tuple[object, ...]) -> Node:
        nonlocal names_seen
        if type(value) is tuple:
            entries: dict[str, Node] = {}
            for name, item in value:
                names_seen += 1
                if not (name.isascii() or source.syntax_only) and _SURROGATE.search(name):
                    raise FormatError(places()[names_seen][0], tree.INVALID_ESCAPE)
                # The two most common kinds save a call each.
                if type(item) is str:
                    node = Node(STRING, item, file, 0, names_seen)
                elif type(item) is bytes:
                    node = Node(NUMBER, item.decode(), file, 0, names_seen)
                else:
                    node = build(item, names_seen, (*path, name))
                if name in entries:
                    parsed.put(entries, name, node)
                entries[name] = node
            return Node(MAP, entries, file, 0, number)
        if type(value) is list:
            items = [build(item, number, (*path, index)) for index, item in enumerate(value)]
            return Node(LIST, items, file, 0, number)
        if type(value) is str:
            return Node(STRING, value, file, 0, number)
        if type(value) is bytes:
            return Node(NUMBER, value.decode(), file, 0, number)
        if value not in _WORDS:
            reason = f"not JSON: the value at /{'/'.join(map(str, path))} is NaN; {NAN_ADVICE}"
            raise FormatError(places()[number][0], reason)
        return Node(*_WORDS[value], file, 0, number)

    parsed.roots.append(build(data, 0, ()))
    return parsed


def _explain(text: str, error: json.JSONDecodeError) -> tuple[int, str]:
    """Returns the line and the cause of a syntax error."""
    rest = text[error.pos :]
    before = text[: error.pos + rest.startswith(",")].rstrip()  # the error points at the comma
    if re.match(r",\s*[\]}]", text[len(before) - 1 :]):
        return line_at(text, len(before)), "not JSON: trailing comma; remove it"
    reason = name_cause(rest, error.msg if text.strip() else "the file is empty")
    if rest.startswith(("//", "/*")):
        reason += ". Only .NET's appsettings*.json may have them, and there they must be closed"
    return error.lineno, f"not JSON: {reason}"


def _blanked(match: re.Match[str]) -> str:
    """Replaces a comment or a comma by spaces, so that all lines and columns stay."""
    return re.sub(r"[^\n]", " ", match[0]) if match[1] else match[0]


def places_of(text: str, positions: Iterator[int]) -> Iterator[tuple[int, int]]:
    """Yields the line and the column of each position. They must be in ascending order."""
    line, last_newline, previous = 1, -1, 0
    for position in positions:
        line += text.count("\n", previous, position)
        last_newline = max(last_newline, text.rfind("\n", previous, position))
        previous = position
        yield line, position - last_newline
