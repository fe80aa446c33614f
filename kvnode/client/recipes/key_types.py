"""The metadata in which an import records the type of a value, and its place in the document.

The store has only text, so `enabled: no` and `enabled: "no"` both become the value no. A put keeps
the metadata, and should act like an edit inside the file's quotes or brackets. So each quoted
string, list and map is recorded as such. A value without quotes has no metadata if a reader guesses
its type correctly, as for 5432 or true. Metadata is ASCII, and never holds a value:

    t1 KIND LEVELS [":" RUNS [CHECKSUM]]

KIND is one letter. It holds only while the value is valid for it, and the value is text otherwise.
So a later put can't turn into markup.

    -  guess the type     b  a boolean, such as no or True      j  JSON
    t  text               n  a number, such as 1.10 or 0644     x  JSON from an exact import
    y  binary             z  null, such as ~ or nothing         u  any other value without quotes

LEVELS has a letter for each part of the key between slashes, from the last part backward. So it
holds for any prefix. The parts that it doesn't reach are names.

    .  a name             /  it continues the previous part     e  a name with ~0 or ~1 as escapes
    i  a list's item      u  a name without quotes, such as 80

LEVELS ends with a dot only for a name at the top that started with a slash, which its key lacks:
below the prefix /p/, the name /api is the key /p/api. Readers of 0.9 take it for a plain name.

RUNS is for a value in JSON, which has only a string for the no in `[no]`. Take the value's strings
that would have a type without quotes, in their order. RUNS counts how many in a row had quotes,
then how many had none, and so on in turn. A number with an exponent counts too, as one without
quotes if it came from YAML.

RUNS holds only for the value that CHECKSUM matches. Readers of 0.10 know no CHECKSUM, and need the
sum of RUNS, so it is written as further runs of length 0. Each of the last eight octal digits of
the value's CRC-32 is a comma, a zero, and that many more zeros: 2, 0, 1 is ,000,0,00. It is cut off
at the limit on metadata, and matches if it is the start of the value's own. 0.10 wrote none.

For example, `a.io/scrape: no` in the second item of the list jobs is the key jobs/1/a.io/scrape,
with the metadata t1b/.i
"""

import re
import zlib
from collections.abc import Iterable
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

from kvnode.base.limits import METADATA_BYTES_MAX

GUESS, TEXT, BINARY, BOOLEAN, NUMBER, NULL, UNQUOTED, JSON, EXACT = "-tybnzujx"
NAME, CONTINUED, ESCAPED, ITEM, UNQUOTED_NAME = "./eiu"
ROOTED = "r"
"""In decoded LEVELS, this stands for the final dot."""
_FORMAT = re.compile(
    rb"""t1 (?P<kind> [-tybnzujx] ) (?P<levels> [./eiu]* )
    (?: : (?P<runs> [0-9]{1,9} (?:,[1-9][0-9]{0,8})*+ ) (?P<checksum> (?:,0{1,9})*+ ) )?""",
    re.VERBOSE,
)
_CHECKSUM_DIGITS = 8


class KeyType(NamedTuple):
    """Decoded metadata. The defaults stand for a key without any."""

    kind: str = GUESS
    levels: str = ""
    runs: tuple[int, ...] = ()

    def encode(self) -> bytes:
        """Returns the metadata, or b"" if none is needed."""
        levels = self.levels.rstrip(NAME).replace(ROOTED, NAME)
        if self.kind == GUESS and not levels:
            return b""
        runs = f":{','.join(map(str, self.runs))}" if self.runs else ""
        return f"t1{self.kind}{levels}{runs}".encode()

    @property
    def needs_metadata(self) -> bool:
        """Whether a reader needs the metadata, even if it repeats the import's flags."""
        has_plain_names = not self.levels.strip(NAME + ESCAPED + ITEM)
        return self.kind not in (GUESS, EXACT) or not has_plain_names or bool(self.runs)


@lru_cache(maxsize=1024)
def key_type(metadata: bytes) -> KeyType:
    """Decodes a key's metadata. That of another program counts as none."""
    if not (match := _FORMAT.fullmatch(metadata)):
        return KeyType()
    runs = tuple(map(int, match["runs"].split(b","))) if match["runs"] else ()
    levels = match["levels"].decode()
    if levels.endswith(NAME):
        levels = levels[:-1] + ROOTED
    return KeyType(match["kind"].decode(), levels, runs)


def with_checksum(metadata: bytes, value: bytes) -> bytes:
    """Appends CHECKSUM to metadata that ends with RUNS."""
    room = max(0, METADATA_BYTES_MAX - len(metadata))
    return metadata + _checksum(value)[:room].removesuffix(b",")


def runs_for(metadata: bytes, value: bytes) -> tuple[int, ...]:
    """Returns RUNS, or () if they were recorded for another value."""
    match = _FORMAT.fullmatch(metadata)
    if match and match["runs"] and _checksum(value).startswith(match["checksum"]):
        return key_type(metadata).runs
    return ()


def _checksum(value: bytes) -> bytes:
    digits = f"{zlib.crc32(value):0{_CHECKSUM_DIGITS}o}"[-_CHECKSUM_DIGITS:]
    return b"".join(b",0" + b"0" * int(digit) for digit in digits)


def runs_of(are_unquoted: Iterable[bool]) -> tuple[int, ...]:
    """Returns RUNS for the strings of a value. It is empty if all had quotes."""
    runs = [len([*run]) for _, run in groupby([False, *are_unquoted])]
    return (runs[0] - 1, *runs[1:]) if runs[1:] else ()
