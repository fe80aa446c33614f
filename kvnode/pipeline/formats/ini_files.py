"""Reads INI files. A section is a map, and all values are text.

INI has no standard. PHP, git, MySQL, Go's ini package and Python's configparser disagree on quotes,
backslashes, comments and indented lines. A value is accepted if it has one plausible reading, and
is refused otherwise. %(name)s is text, and [DEFAULT] is a section like any other.
"""

import io
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from kvnode.pipeline.formats.reading import FormatError, without_padding
from kvnode.pipeline.formats.tree import MAP, UNTYPED, Input, Node, Parsed

_SECTION = re.compile(r"\[(?P<name>.+?)\]\s*+(?:[;#].*)?")
_ENTRY = re.compile(r"(?P<name>[^=:\[][^=:]*+)(?P<separator>[=:])(?P<value>.*)", re.DOTALL)
_TRIPLE_QUOTES = '"""', "'''"
_QUOTED = re.compile(
    r"""(?: (?P<triple> "{3} | '{3} ) (?P<raw> .*? ) (?P=triple)
        | " (?P<escaped> (?: [^"\\]++ | \\["\\] )*+ ) "
        | (?P<quote> ["'] ) (?P<plain> (?: (?!(?P=quote)) . )*+ ) (?P=quote)
    ) \s*+ (?P<comment> [;\#] .* )?""",
    re.VERBOSE | re.DOTALL,
)
# The first two forms are skipped: words in quotes, and a colour such as #fff.
_COMMENT = re.compile(
    r"""(?<!\S) (?: "[^"]*+" | '[^']*+' )
    | \A \s*+ \#[0-9a-fA-F]{3,8} (?= \s*+\Z | \s++[;\#] )
    | (?P<comment> \A; | (?<=\s) [;\#] )""",
    re.VERBOSE,
)
_OPENING_QUOTE = re.compile(r'(?<!\S)"')
_WINDOWS_FOLDER = re.compile(
    r"""(?: .*; )?  # the last of several
    (?: (?: [A-Za-z]: | \.\.? | %\w+% | \\(?=\\[^\\]) )  # after a root, names may have spaces
        (?: \\ (?: (?!\s-\S) [^\\/:;*?"<>|] )++ (?<![\s,&]) )*+
      | [\w.-]*+ (?: \\ [\w.-]++ )++
    ) \\""",
    re.VERBOSE,
)
# A command's options and braces are no part of a name, as in `check --level=2 {args:all}`.
_LIKE_ENTRY = re.compile(r"(?!-)(?:[^=:{( ]++| (?!-))++(?:(?<![<>!~])=(?!=)|:(?!//))")
_SECTION_OF_PYTHON_TOOL = re.compile(
    r"""(?: tox | testenv | flake8 ) (?: :.* )? | (?: tool: )? pytest
    | options\. (?: entry_points | extras_require | (?: exclude_ )? package_data | data_files )""",
    re.VERBOSE,
)
_FILES_OF_PYTHON_TOOLS = "tox.ini", "pytest.ini", "setup.cfg", ".flake8"
"""tox, pytest, flake8 and setuptools continue a value by indentation, and only by that."""

_NOT_INI = "not INI: expected [SECTION] or NAME = VALUE; for a name without a value, write NAME ="
_TWO_SEPARATORS = "both : and = could end this name; write a [section], or a space after the colon"
_MAYBE_COMMENT = (
    "this line may end with a comment; if ` ;` and ` #` start comments in this file, add "
    "--inline-comments, or else put the value in quotes"
)
_INDENTED = (
    "the next name or section is indented, so it would continue this value; align it, or if it is "
    'a part of the value, put all of that between """ and """'
)
_UNCLEAR_QUOTES = (
    "programs disagree on the quotes or backslashes in this value; put the text that is meant "
    'between """ and """, where nothing is an escape'
)
_OPEN_QUOTE = (
    "a quote is not closed in this line, and only some programs read on in the next; put the text "
    'that is meant between """ and """'
)
_FINAL_BACKSLASH = (
    "this value ends a line with a backslash, and only some programs read on in the next; join the "
    "lines, or put the value in quotes to keep the backslash"
)


class _AmbiguousError(Exception):
    """A value has several readings. The lines after it are not affected."""


@dataclass(slots=True)
class _Statement:
    """A section's header, or a name with its value.

    text: its first line. Triple quotes may make that several.
    indented: the lines that continue it, including blank ones.
    is_followed: whether the line directly after it could be a part of its value.
    """

    line: int
    text: str
    indented: list[str] = field(default_factory=list)
    is_followed: bool = False


def parse(source: Input) -> Parsed:
    """Errors: FormatError."""
    parsed = Parsed()
    is_python_file = os.path.basename(source.path) in _FILES_OF_PYTHON_TOOLS
    values = _ValueReader(source, is_python_file)
    top: dict[str, Node] = {}
    sections: dict[str, Node] = {}
    entries = top
    for statement in _statements(source.text):
        line = statement.line
        if header := _SECTION.fullmatch(statement.text):
            name, entries = header["name"].strip(" \t"), {}
            if name in sections:
                reason = f"the section {name} is given twice; merge them, or remove one"
                raise FormatError(line, reason)
            sections[name] = Node(MAP, entries, source.file, line)
            is_for_python = is_python_file or bool(_SECTION_OF_PYTHON_TOOL.fullmatch(name))
            values = _ValueReader(source, is_for_python)
        elif entry := _ENTRY.fullmatch(statement.text):
            try:
                value = values.read(entry["separator"], entry["value"], statement)
            except _AmbiguousError as error:
                text = "\n".join([statement.text, *statement.indented])
                parsed.invalid.append(FormatError(line, str(error), text))
            else:
                parsed.put(entries, entry["name"].rstrip(), Node(UNTYPED, value, source.file, line))
        else:
            raise FormatError(line, _NOT_INI)
    for name, section in sections.items():
        if section.value:  # many files list their sections with only comments, as a template
            parsed.put(top, name, section)
    if top:
        parsed.roots.append(Node(MAP, top, source.file, line=1))
    return parsed


def _statements(text: str) -> Iterator[_Statement]:
    """Groups lines as configparser does, and keeps those in triple quotes together."""
    lines = enumerate(io.StringIO(text, newline=None), 1)
    entry: _Statement | None = None
    entry_indent = entry_end = 0
    for number, line in lines:
        line = line.lstrip("\ufeff")  # as after `cat a.ini b.ini`
        content, indent = line.strip(), len(line) - len(line.lstrip())
        is_comment, is_header = content.startswith(("#", ";")), _SECTION.fullmatch(content)
        if entry and content and not is_comment and indent > entry_indent:
            entry.indented.append(content)
            entry_end = number
            continue
        if entry and number == entry_end + 1:
            entry.is_followed = bool(content) and not is_header
        if entry and not content:
            entry.indented.append("")
        if is_comment or not content:
            continue
        if entry:
            yield entry
        if is_header:
            entry = None
            yield _Statement(number, content)
        else:
            whole = _through_triple_quotes(line.lstrip(), number, lines)
            entry = _Statement(number, whole)
            entry_indent, entry_end = indent, number + whole.count("\n")
    if entry:
        yield entry


def _through_triple_quotes(first: str, number: int, lines: Iterator[tuple[int, str]]) -> str:
    """Returns a line, and the next `lines` if it opens triple quotes. Errors: FormatError."""
    entry = _ENTRY.fullmatch(first)
    value = without_padding(entry["value"]) if entry else ""
    quotes = value[:3]
    if quotes not in _TRIPLE_QUOTES or quotes in value[3:]:
        return first.rstrip()
    parts = [first]
    for _, line in lines:
        parts.append(line)
        if quotes in line:
            return "".join(parts).rstrip()
    raise FormatError(number, f"these triple quotes are never closed; end the value with {quotes}")


class _ValueReader:
    """Reads the values of one section. With `is_for_python`, it follows configparser."""

    def __init__(self, source: Input, is_for_python: bool) -> None:
        self._source = source
        self._is_for_python = is_for_python

    def read(self, separator: str, written: str, statement: _Statement) -> str:
        """`written` follows the separator. Errors: _AmbiguousError, FormatError."""
        if self._source.syntax_only:
            return written
        if separator == ":" and re.match(r"[\w.:-]++ *+=", written):
            raise _AmbiguousError(_TWO_SEPARATORS)
        if not self._is_for_python:
            _check_indented(statement.indented, separator)
        quoted = _QUOTED.fullmatch(without_padding(written))
        if quoted and not any(statement.indented):
            if quoted["comment"] and not self._source.inline_comments:
                raise _AmbiguousError(_MAYBE_COMMENT)
            return _inside_quotes(quoted)
        if self._source.inline_comments:
            lines = [_before_comment(written), *map(_before_comment, statement.indented)]
        elif _before_comment(written) != written:
            raise _AmbiguousError(_MAYBE_COMMENT)
        else:
            lines = [written, *statement.indented]
        value = "\n".join(map(without_padding, lines)).rstrip("\n")
        if not self._is_for_python:
            _check_backslashes(value, statement)
        _check_quotes(value, statement.line)
        return value


def _inside_quotes(quoted: re.Match[str]) -> str:
    """Errors: _AmbiguousError."""
    escaped = quoted["escaped"]
    if escaped is None:
        return quoted["plain"] if quoted["raw"] is None else quoted["raw"]
    # An escaped quote shows that the file has escapes. Without one, "\\host" may be a share.
    if "\\" in escaped and '"' not in escaped:
        raise _AmbiguousError(_UNCLEAR_QUOTES)
    return "\\".join(part.replace('\\"', '"') for part in escaped.split("\\\\"))


def _before_comment(text: str) -> str:
    starts = (match.start() for match in _COMMENT.finditer(text) if match["comment"])
    return text[: next(starts, len(text))]


def _check_indented(lines: list[str], separator: str) -> None:
    """Refuses a line that is probably indented by mistake. Errors: _AmbiguousError."""
    for line in lines:
        name = _LIKE_ENTRY.match(line)
        # Among names that end with =, host:80 is an item of a list.
        is_entry = name and (name[0][-1] in ("=", separator) or line[name.end() :][:1] in " \t")
        if is_entry or _SECTION.fullmatch(line):
            raise _AmbiguousError(_INDENTED)


def _check_backslashes(value: str, statement: _Statement) -> None:
    """For git and systemd, a final backslash joins two lines. Errors: FormatError."""
    first, *others = value.split("\n")
    # A value that starts in the line after its name is configparser's, which keeps backslashes.
    followed = [first, *others][: None if statement.is_followed else -1] if first else []
    if any(line.endswith("\\") and not _WINDOWS_FOLDER.fullmatch(line) for line in followed):
        raise FormatError(statement.line, _FINAL_BACKSLASH)


def _check_quotes(value: str, line: int) -> None:
    """Accepts quotes around some of the words, as in a command: `"C:\\My App\\a.exe" /quiet`.

    Errors: _AmbiguousError, FormatError.
    """
    if value.startswith(('"', "'", "`")):
        quote, first_line = value[0], value.partition("\n")[0]
        if first_line.replace("\\" + quote, "").count(quote) % 2:
            raise FormatError(line, _OPEN_QUOTE)
        if value.endswith(quote):
            raise _AmbiguousError(_UNCLEAR_QUOTES)
    elif value.count('"') % 2 and _OPENING_QUOTE.search(value):
        raise FormatError(line, _OPEN_QUOTE)
