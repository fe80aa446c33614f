"""Reads INI files. A section is a map, and all values are text.

Dialects differ, so little is interpreted: a value loses the quotes around it, but %(name)s and
backslashes stay, and [DEFAULT] is a section like any other. An ambiguous line is refused.
"""

from __future__ import annotations

import configparser
import io
import re
from collections.abc import Iterator

from kvnode.pipeline.formats.reading import FormatError
from kvnode.pipeline.formats.tree import MAP, UNTYPED, Input, Node, Parsed

_TOP = "\0"  # stands for the names before the first section; no text has this character
_QUOTED = re.compile(r"""(["'])(?:(?!\1).)*+\1""")
_AMBIGUOUS = {
    # A colour such as #fff is no comment.
    re.compile(
        r"""(?x) .[ \t]*+ (?: ; | (["']) (?:(?!\1).)*+ \1 [;\#] )
        | (?! .[ \t]*+ \#[0-9a-fA-F]{3,8}$ ) .*? [ \t][;\#]"""
    ): "this line may end with a comment; move that, or put the value in quotes",
    re.compile(
        r"(?s).*?\n(?:\[[^\n\]]+\]|[^\n=:]*+(?:(?<![<>!~])=(?!=)|:(?!//)))"
    ): "the next name or section is indented, so it would continue this value; align it",
    re.compile(
        r":[\w.:-]++ *="
    ): "both : and = could end this name; write a [section], or a space after the colon",
}
"""The reason to refuse each form of what follows a name."""


class _Parser(configparser.RawConfigParser):
    """Puts its line before each name, which also keeps repeated names apart."""

    SECTCRE = re.compile(r"\[(?P<header>.+?)\]\s*(?:[;#].*)?$")
    # Any line matches, because listing invalid ones takes quadratic time. A value keeps its =.
    OPTCRE = re.compile(r"(?P<option>.[^=:]*)(?P<vi>)(?P<value>.*)")

    def __init__(self) -> None:
        super().__init__(default_section="\n", interpolation=None)
        self.line = 0
        self.section_lines: list[int] = []

    def optionxform(self, optionstr: str) -> str:
        return f"{self.line} {optionstr}"

    def lines(self, text: str) -> Iterator[str]:
        yield f"[{_TOP}]"
        for self.line, content in enumerate(io.StringIO(text, newline=None), 1):
            if len(self) - 1 > len(self.section_lines):  # the previous line has begun a section
                self.section_lines.append(self.line - 1)
            yield content.lstrip("\ufeff")
        self.section_lines.append(self.line)


def parse(source: Input) -> Parsed:
    """Errors: FormatError."""
    parser = _Parser()
    try:
        parser.read_file(parser.lines(source.text))
    except configparser.DuplicateSectionError as error:
        reason = f"the section {error.section} is given twice; merge them, or remove one"
        raise FormatError(parser.line, reason) from None
    parsed = Parsed()
    top: dict[str, Node] = {}
    for section, section_line in zip(parser.sections(), parser.section_lines, strict=False):
        entries = top if section == _TOP else {}
        for numbered_name, rest in parser.items(section):
            line, _, name = numbered_name.partition(" ")
            if rest[:1] not in ("=", ":") or name[0] in "=:[":
                raise FormatError(int(line), "not INI: expected [SECTION] or NAME = VALUE")
            value = rest[1:].lstrip(" \t")
            is_quoted = _QUOTED.fullmatch(value)
            reasons = (reason for form, reason in _AMBIGUOUS.items() if form.match(rest))
            if not (is_quoted or source.syntax_only) and (reason := next(reasons, "")):
                parsed.invalid.append(FormatError(int(line), reason, f"{name} = {value}"))
            else:
                value = value[1:-1] if is_quoted else value
                parsed.put(entries, name, Node(UNTYPED, value, source.file, int(line)))
        if section != _TOP:
            parsed.put(top, section.strip(" \t"), Node(MAP, entries, source.file, section_line))
    if top:
        parsed.roots.append(Node(MAP, top, source.file, line=1))
    return parsed
