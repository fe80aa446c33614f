"""Reads INI files. A section is a map, and all values are text.

Dialects differ, so nothing is interpreted: quotes and %(name)s stay, and [DEFAULT] is a section
like any other. Where a dialect would read a line differently, the line is refused.
"""

from __future__ import annotations

import configparser
import io
import re
from collections.abc import Iterator

from kvnode.pipeline.formats.reading import FormatError, refuse_long_spaces
from kvnode.pipeline.formats.tree import MAP, STRING, Input, Node, Parsed

_TOP = "\0"  # stands for the names before the first section; no text has this character
_AMBIGUOUS = re.compile(
    r"""(?P<comment>\A(?!["'].*["']\Z).*?[ \t][;#]|\A;)|\A.+\n+[\w.-]+ *=(?!=)"""
)


class _Parser(configparser.RawConfigParser):
    """Puts its line before each name, which also keeps repeated names apart."""

    SECTCRE = re.compile(r"\[(?P<header>.+?)\]\s*(?:[;#].*)?$")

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
    refuse_long_spaces(source.text)
    parser = _Parser()
    try:
        parser.read_file(parser.lines(source.text))
    except configparser.DuplicateSectionError as error:
        reason = f"the section {error.section} is given twice; merge them, or remove one"
        raise FormatError(parser.line, reason) from None
    except configparser.ParsingError as error:
        reason = "not INI: expected [SECTION] or NAME = VALUE"
        raise FormatError(error.errors[0][0] - 1, reason) from None
    parsed = Parsed()
    top: dict[str, Node] = {}
    for section, section_line in zip(parser.sections(), parser.section_lines, strict=False):
        entries = top if section == _TOP else {}
        for numbered_name, value in parser.items(section):
            line, _, name = numbered_name.partition(" ")
            if not name:
                parsed.invalid.append(FormatError(int(line), "the name is empty"))
            elif not source.syntax_only and (match := _AMBIGUOUS.match(value)):
                reason = (
                    "some programs read the end of this line as a comment; give it its own line"
                    if match["comment"]
                    else "the next name is indented, so it would continue this value; align it"
                )
                parsed.invalid.append(FormatError(int(line), reason, f"{name} = {value}"))
            else:
                parsed.put(entries, name, Node(STRING, value, source.file, int(line)))
        if section != _TOP:
            parsed.put(top, section.strip(" \t"), Node(MAP, entries, source.file, section_line))
    if top:
        parsed.roots.append(Node(MAP, top, source.file, line=1))
    return parsed
