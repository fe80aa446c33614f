"""Reads and writes Java's .properties. In Spring's files, a line `#---` starts another document."""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator
from itertools import chain, dropwhile
from operator import not_

import javaproperties

from kvnode.client.recipes.key_codec import Codec, Entry
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.formats.reading import FormatError, line_at
from kvnode.pipeline.formats.tree import MAP, UNTYPED, Input, Node, Parsed
from kvnode.pipeline.keys import printable

_SPRING_PROFILE = re.compile(r"(?m)^[ \t\ufeff]*+spring\.(config\.activate\.|profiles[ \t]*[=:])")
_SPRING_SEPARATOR = re.compile(r"(?m)^\ufeff*+[#!]---[ \t]*$")
_OTHER_FORMAT = re.compile(
    r"""(?mx) \A\s*+ (?P<JSON>\{) | \A\s*+ (?P<XML> <(?!<) )
    | ^[ \t\ufeff]*+ (?P<INI> \[ [^\]=\n]++ \] [ \t]*+ (?:[#;].*)? $ )
    | ^\ufeff*+ (?P<conflict> <{7}\  )
    | ^(?P<YAML> [\w.-]++ : \ *+ \n (?:\ ++\w | \ *+-\ ) )"""
)
"""Any text is valid as properties, so the parser would turn all of these into keys."""


def parse(source: Input) -> Parsed:
    """Errors: FormatError."""
    text = source.text.replace("\r\n", "\n").replace("\r", "\n")
    for other in _OTHER_FORMAT.finditer(text):
        start = other.start(other.lastgroup or 0)
        if other.lastgroup == "conflict":
            raise FormatError(line_at(text, start), "this is an unresolved merge conflict")
        if not source.syntax_only and not text.endswith("\\\n", 0, other.start()):
            raise FormatError(
                line_at(text, start),
                f"this looks like {other.lastgroup}, and properties have no sections or nesting; "
                "check the file's name or --format",
            )
    parsed = Parsed()
    first_line = 1
    is_spring = "spring." in text and _SPRING_PROFILE.search(text)
    for part in _SPRING_SEPARATOR.split(text) if is_spring else [text]:
        entries: dict[str, Node] = {}
        for line, logical in _logical_lines(part, first_line):
            try:
                element = next(javaproperties.parse(logical), None)
                if isinstance(element, javaproperties.KeyValue):
                    element.key.encode()  # refuses half of a surrogate pair
                    parsed.put(
                        entries, element.key, Node(UNTYPED, element.value, source.file, line)
                    )
            except javaproperties.InvalidUEscapeError, UnicodeEncodeError:
                reason = "invalid \\u escape; write a backslash as \\\\"
                parsed.invalid.append(FormatError(line, reason, logical))
        if entries or is_spring:  # an empty document has a number too
            parsed.roots.append(Node(MAP, entries, source.file, first_line))
        first_line += part.count("\n")
    return parsed


def _logical_lines(text: str, first: int) -> Iterator[tuple[int, str]]:
    """Joins continued lines, for which the parser needs quadratic time. Leaves out comments."""
    parts: list[str] = []
    for number, line in enumerate(chain(io.StringIO(text), [""]), first):
        if not parts:
            line = line.lstrip("\ufeff")  # as after `cat a.properties b.properties`
        line = line.removesuffix("\n").lstrip(" \t\f")
        if not parts and line[:1] in ("", "#", "!"):
            continue
        final_backslashes = len(line) - len(line.rstrip("\\"))
        if final_backslashes % 2:  # the last one is not escaped, so the line continues
            parts.append(line[:-1])
        else:
            yield number - len(parts), "".join([*parts, line])
            parts = []


def encode_properties(entries: Iterable[Entry], codec: Codec) -> bytes:
    """Encodes keys in ASCII. The key a/b becomes a.b, unless that slash is a part of a name.

    Errors: PipelineError.
    """
    keys: dict[bytes, bytes] = {}
    lines = []
    for entry in entries:
        key, (_, value) = entry.key, codec.as_text(entry)
        name = b".".join(dropwhile(not_, codec.names(codec.path_of(key, entry.metadata))))
        if not name:
            raise PipelineError(f"the key {printable(key)} has no name; --exclude it")
        first_key = keys.setdefault(name, key)
        if first_key != key:
            raise PipelineError(
                f"{printable(first_key)} and {printable(key)} would both be the "
                f"property {printable(name)}; --exclude one of them"
            )
        try:
            lines.append(javaproperties.join_key_value(name.decode(), value.decode()))
        except UnicodeDecodeError:
            raise PipelineError(
                f"the key {printable(key)} or its value is not UTF-8; --exclude it"
            ) from None
    return "".join(f"{line}\n" for line in lines).encode()
