"""Parses CSV as spreadsheets export it: RFC 4180, with one of several delimiters.

The header is the row that names the columns. Above it there may be empty rows, and *titles*,
which fill only their first cell.
"""

import csv
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from io import StringIO
from itertools import islice, pairwise
from math import inf
from typing import NamedTuple

from kvnode.base.limits import REQUEST_BYTES_CEILING
from kvnode.pipeline.formats.reading import PADDING, FormatError

_PADDING_AND_JOINERS = PADDING + "\u200c\u200d\ufe0e\ufe0f"
_DELIMITERS = "\t;|,"  # in a tie the comma is last, because names contain it most often
_DELIMITER_LINE = re.compile(r'"?sep=([\t !#-~])"?[,;\t]*(?=[\r\n])', re.IGNORECASE)  # Excel's
_TITLES_MAX = 100


class Header(NamedTuple):
    """The header of a table, and how its rows are written."""

    line: int
    names: list[str]
    delimiter: str
    is_spaced: bool = False
    """Whether a space follows each delimiter."""


def find_header(start: str, fields: Collection[str] = ()) -> Header:
    """Finds the header in the start of a table. It should have `fields`, but may lack them.

    Unless a line such as `sep=;` names the delimiter, it is the one with which the header has all
    `fields`, or else the most columns. The data is no evidence, because it may have decimal commas.
    Errors: FormatError, only if there are `fields`.
    """
    delimiters = _DELIMITERS
    if declared := _DELIMITER_LINE.match(start):
        delimiters, start = declared[1], start[declared.end() :]

    def has_fields(cells: list[str]) -> bool:
        return all(column_of(field, cells) is not None for field in fields)

    def candidate(delimiter: str) -> Header:
        found: list[Header] = []  # the rows with one cell
        wide = []
        with suppress(FormatError):
            for line, row in islice(
                parse_rows(StringIO(start, newline=""), delimiter), _TITLES_MAX
            ):
                if not is_blank(row[1:]):
                    wide.append(Header(line, row, delimiter))
                    break
                if not is_blank(row):
                    found.append(Header(line, row, delimiter))
        # In a table of one column, rows look like titles. So its header follows at most one title,
        # or an empty row. And a field's name is a title only directly above a wider header.
        narrow = found[:2] + [b for a, b in pairwise(found[1:]) if b.line > a.line + 1]
        if fields and wide and found[1:] and all(has_fields(h[0].names) for h in (found, wide)):
            reason = f"this looks like a header, and so does line {found[0].line}; remove one"
            raise FormatError(wide[0].line, reason)
        found = wide + narrow
        usable = (header for header in found if has_fields(header.names))
        return next(usable, found[0] if found else Header(2 if declared else 1, [], delimiter))

    def rank(header: Header) -> tuple[bool, int, int]:
        # In `a;b, c`, the comma is a part of a name.
        unspaced = sum(not name.startswith(" ") for name in header.names[1:])
        return has_fields(header.names), unspaced, len(header.names)

    headers = [*map(candidate, delimiters)]
    # With a wrong delimiter, any row looks like a title. So one column can't follow a wider row.
    last = min((header.line for header in headers if header.names[1:]), default=inf)
    headers = [header for header in headers if header.names[1:] or header.line <= last]
    line, cells, delimiter, _ = max(headers, key=rank)
    others = [cell for cell in cells[1:] if cell]
    is_spaced = bool(others) and all(cell.startswith(" ") for cell in others)
    return Header(line, [*map(name_in, cells)], delimiter, is_spaced)


def column_of(field: str, cells: list[str]) -> int | None:
    """Returns the column with this name, or else the only one that has it in another case."""
    names, field = [*map(name_in, cells)], field.strip(PADDING)
    if field in names:
        return names.index(field)
    similar = [column for column, name in enumerate(names) if name.casefold() == field.casefold()]
    return similar[0] if len(similar) == 1 else None


def name_in(cell: str) -> str:
    """Returns the name in a cell. After a space, the parser takes its quotes for text."""
    name = cell.strip(PADDING)
    return name[1:-1] if name[:1] == name[-1:] == '"' else name


def key_in(cell: str) -> str:
    """Returns a cell without PADDING, and without the joiners that no script or emoji needs."""
    bare = cell.strip(_PADDING_AND_JOINERS)
    is_alphabetic = bare[-1:] < "\u0590"  # Latin, Greek, Cyrillic or Armenian
    return bare if is_alphabetic else cell.lstrip(_PADDING_AND_JOINERS).rstrip(PADDING)


def is_blank(cells: list[str]) -> bool:
    """Returns whether cells have nothing visible."""
    return not "".join(cells).strip(PADDING)


def parse_rows(
    lines: Iterable[str], delimiter: str, is_spaced: bool = False, first_line: int = 1
) -> Iterator[tuple[int, list[str]]]:
    """Yields each row that is not empty from `first_line` on, with the line where it starts.

    Errors: FormatError for wrong quotes, after which it is unknown where the next row starts.
    """
    # The default of 128 KiB is less than a value may have. The limit is global, so restoring it
    # could break another thread's import.
    csv.field_size_limit(max(csv.field_size_limit(), REQUEST_BYTES_CEILING))
    lines = islice(lines, first_line - 1, None)
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=is_spaced, strict=True)
    line = first_line
    try:
        for row in reader:
            if any(row):
                yield line, row
            line = reader.line_num + first_line
    except csv.Error as error:
        cause = "there is text after a closing quote" if "expected after" in str(error) else error
        raise FormatError(
            line,
            f"not CSV: {cause}; a field that starts with a quote must end with one, "
            'and a quote inside it is written ""',
        ) from None


def encode_row(row: list[str], delimiter: str) -> str:
    """Returns a row as CSV."""
    text = StringIO()
    csv.writer(text, delimiter=delimiter).writerow(row)
    return text.getvalue()
