"""Reads and writes Java's .properties. In Spring's files, a line `#---` starts another document."""

import io
import re
from collections.abc import Iterable, Iterator
from itertools import chain, dropwhile
from operator import not_

import javaproperties

from kvnode.client.recipes.key_codec import Codec, Entry
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.formats.reading import PADDING, FormatError, line_at, without_padding
from kvnode.pipeline.formats.tree import MAP, UNTYPED, Input, Node, Parsed
from kvnode.pipeline.keys import printable

_SPRING_PROFILE = re.compile(r"(?m)^[ \t\ufeff]*+spring\.(config\.activate\.|profiles[ \t]*[=:])")
_SPRING_SEPARATOR = re.compile(r"[#!]---[ \t\f]*+")
_SPACES = " \t\f"
_SETTING = re.compile(
    r"[ \t\f]*+(?P<name>(?:[^\\=: \t\f]++|\\.)*+)[ \t\f]*+[=:]?[ \t\f]*+(?P<value>.*)"
)
"""The library's parser decodes the escapes too, after which they look like padding."""
_OTHER_FORMAT = re.compile(
    r"""(?mx) \A\s*+ (?P<JSON>\{) | \A\s*+ (?P<XML> <(?!<) )
    | ^[ \t\ufeff]*+ (?P<INI> \[ [^\]=\n]++ \] [ \t]*+ (?:[#;].*)? $ )
    | ^\ufeff*+ (?P<conflict> <{7}\  )
    | ^(?P<YAML> [\w.-]++ : \ *+ \n (?:\ ++\w | \ *+-\ ) )"""
)
"""Any text is valid as properties, so the parser would turn all of these into keys."""

_Line = tuple[int, str]
"""The number and the text of a line."""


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
    lines = _logical_lines(text)
    is_spring = "spring." in text and _SPRING_PROFILE.search(text)
    for first_line, settings in _spring_documents(lines) if is_spring else [(1, lines)]:
        entries: dict[str, Node] = {}
        for line, logical in settings:
            try:
                if setting := _setting_in(logical):
                    name, value = setting
                    parsed.put(entries, name, Node(UNTYPED, value, source.file, line))
            except javaproperties.InvalidUEscapeError, UnicodeEncodeError:
                reason = "invalid \\u escape; write a backslash as \\\\"
                parsed.invalid.append(FormatError(line, reason, logical))
        if entries or is_spring:  # an empty document has a number too
            parsed.roots.append(Node(MAP, entries, source.file, first_line))
    return parsed


def _logical_lines(text: str) -> Iterator[_Line]:
    """Yields all lines, and joins those that are continued."""
    parts: list[str] = []
    for number, line in enumerate(chain(io.StringIO(text), [""]), 1):
        line = line.removesuffix("\n")
        if parts:
            line = line.lstrip(_SPACES)
        else:
            line = line.lstrip("\ufeff")  # as after `cat a.properties b.properties`
        if _ends_with_escape(line) and (parts or not _comment_sign(line)):
            parts.append(line[:-1])
        else:
            yield number - len(parts), "".join([*parts, line])
            parts = []


def _ends_with_escape(text: str) -> bool:
    """Returns whether a text ends with a backslash that is not escaped itself."""
    return (len(text) - len(text.rstrip("\\"))) % 2 == 1


def _comment_sign(line: str) -> str:
    """Returns the # or ! with which a comment starts, or "" for another line."""
    sign = line.lstrip(_SPACES)[:1]
    return sign if sign in "#!" else ""


def _spring_documents(lines: Iterable[_Line]) -> list[tuple[int, list[_Line]]]:
    """Returns the first line and the settings of each document, as Spring Boot splits them.

    `#---` is a part of a comment, such as a banner, if a comment with the same sign is directly
    above it, or if any comment follows before the next setting.
    """
    documents: list[tuple[int, list[_Line]]] = [(1, [])]
    sign_above = ""
    for number, line in lines:
        sign = _comment_sign(line)
        if sign != sign_above and _SPRING_SEPARATOR.fullmatch(line):
            documents.append((number, []))
            continue
        sign_above = sign
        if sign:
            while len(documents) > 1 and not documents[-1][1]:
                documents.pop()
        elif line.strip(_SPACES):
            documents[-1][1].append((number, line))
    return documents


def _setting_in(line: str) -> tuple[str, str] | None:
    """Returns the name and the value of a logical line. An escape keeps padding at a value's end.

    Errors: InvalidUEscapeError, UnicodeEncodeError.
    """
    if _comment_sign(line) or not line.strip(_SPACES):
        return None
    written = _SETTING.fullmatch(line)
    assert written  # each part is optional
    name = javaproperties.unescape(written["name"])
    name.encode()  # refuses half of a surrogate pair
    value = without_padding(written["value"])
    if _ends_with_escape(value):
        value = written["value"].lstrip(PADDING)[: len(value) + 1]
    return name, javaproperties.unescape(value)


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
            line = javaproperties.join_key_value(name.decode(), value.decode())
        except UnicodeDecodeError:
            raise PipelineError(
                f"the key {printable(key)} or its value is not UTF-8; --exclude it"
            ) from None
        if line.endswith(" ") and not _ends_with_escape(line[:-1]):
            line = line[:-1] + "\\ "  # or an import would take it for padding
        lines.append(line)
    return "".join(f"{line}\n" for line in lines).encode()
