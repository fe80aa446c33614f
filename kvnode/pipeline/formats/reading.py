"""What all readers share: their rows and errors, the limit on expansion, and the ends of values."""

from dataclasses import dataclass, field
from typing import Literal

from msgspec import Struct

from kvnode.pipeline.errors import NAN_ADVICE

PADDING = (
    " \t\r\n\xa0\xad\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009\u200a\u200b"
    "\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u202f\u205f\u2060\u2066\u2067\u2068\u2069\u3000\ufeff"
)
"""The spaces and invisible marks that pasting leaves at the ends of a text."""
EXPANSION_FACTOR = 100
_EXPANSION_BYTES = 8 << 20
_TOO_LARGE = (
    "long names, aliases, references or many errors make the source too large: "
    f"over {EXPANSION_FACTOR} times its size"
)


@dataclass(eq=False)
class FormatError(Exception):
    """A mistake in a file. A reader raises it if it can't continue, and otherwise returns it.

    line: from 1, or 0 for the whole file.
    reason: it shows no value, because that may be secret.
    text: the invalid row, for the list of skipped records.
    unreadable: the file is not what it should be, or its format is unknown.
    """

    line: int
    reason: str
    text: str = field(default="", repr=False)
    unreadable: bool = False


class Row(Struct, gc=False):
    """A name with its value, from a format that is read as a stream.

    naming: a "name" is relative, unless it starts with a slash. A "suffix" is always relative. A
        "key" is a whole key of another store, and so is a "leased" one.
    note: a remark for the summary.
    """

    name: bytes
    value: bytes
    line: int
    column: int = 0
    naming: Literal["name", "suffix", "key", "leased"] = "name"
    note: str = ""
    metadata: bytes = b""


class RowBlock(Struct):
    """Neighbouring rows of a table, as columns. No name is empty."""

    names: list[bytes]
    values: list[bytes]
    lines: range


class Allowance:
    """Limits how far a source may expand: to a multiple of its size, plus a fixed number of bytes.

    A YAML alias repeats a whole subtree, and a map's name is repeated in each key below it: a name
    of 100 kB over 10,000 entries makes 1 GB.
    """

    def __init__(self, input_bytes: int = 0) -> None:
        self._input_bytes = input_bytes
        self._used = {"records": 0, "gzip": 0}  # a gzip file's bytes later become records too
        self._refusal = _TOO_LARGE

    def add_input(self, size: int, refusal: str = _TOO_LARGE) -> None:
        """Allows for this many more bytes of the source.

        refusal: the error's cause and remedy, if the source grows too large with this file.
        """
        self._input_bytes += size
        self._refusal = refusal

    @property
    def bytes_max(self) -> int:
        """How far the source that was read so far may expand."""
        return _EXPANSION_BYTES + EXPANSION_FACTOR * self._input_bytes

    def owe(self, size: int) -> None:
        """Counts bytes, and leaves the error to the next `charge`."""
        self._used["records"] += size

    def charge(self, size: int, line: int = 0, account: str = "records") -> None:
        """Counts bytes that a file has only once, or only compressed. Errors: FormatError."""
        self._used[account] += size
        limit = self.bytes_max
        if self._used[account] > limit:
            self._used[account] = limit  # the next file starts with only its own share
            raise FormatError(line, self._refusal)


def without_padding(text: str) -> str:
    """Returns the value of an unquoted setting. Its author can't see PADDING at its ends."""
    return text.strip(PADDING)


def line_at(text: str, position: int | None = None) -> int:
    """Returns the number of the line that has a position, or the end. Lines may end with CR."""
    return text.count("\n" if "\n" in text else "\r", 0, position) + 1


def name_cause(rest: str, default: object) -> str:
    """Explains a syntax error by the text where it is found. The libraries name no character."""
    if not rest[:1].isascii():
        return f"U+{ord(rest[0]):04X} is outside a string; use plain quotes and spaces"
    if rest.startswith(("NaN", "Infinity")):
        return f"a value is {'NaN' if rest[0] == 'N' else 'infinite'}; {NAN_ADVICE}"
    if rest.startswith(("//", "/*", "#")):
        return "JSON has no comments, so remove this one"
    return str(default)
