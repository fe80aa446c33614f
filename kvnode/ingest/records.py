"""The data that the readers (jsonl, manifests) pass to the importer (run), and its limits.

A *position* numbers the items of a job from 0, through all sources in order. An item is an object
of a manifest or a line of JSONL, even a blank or bad one. Checkpoints record positions, so reading
a source again must give every item the same position.

Invariants:
  1. A chunk covers all of [start, end). Positions without a record are blank or rejected.
  2. A chunk's records are in source order. A key may occur more than once.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field

from kvnode.base.errors import CallerError
from kvnode.base.limits import KEY_BYTES_MAX, REQUEST_BYTES_DEFAULT

_EXCERPT_CHARS_MAX = 64 << 10


class IngestError(CallerError):
    """The import cannot continue. `status` is the command's exit status."""

    def __init__(self, text: str, status: int = 1) -> None:
        self.status = status
        super().__init__(text)


@dataclass(eq=False)
class BadRecord(IngestError):
    """An item that cannot be stored. `line` counts from 1, and `record` is the item's text."""

    source: str
    line: int
    reason: str
    record: str
    position: int = -1

    def __post_init__(self) -> None:
        super().__init__(f"{self.source}:{self.line}: {self.reason}", status=3)


@dataclass(slots=True)
class Limits:
    """The size limit of a record, and the prefix that is added to its key."""

    value_bytes_max: int = REQUEST_BYTES_DEFAULT
    prefix: bytes = b""

    def fault(self, key: bytes, value: bytes) -> str:
        """Returns why a record cannot be stored, or "" if it can. `key` includes the prefix."""
        if len(key) <= len(self.prefix):
            return "the key is empty"
        if len(key) > KEY_BYTES_MAX:
            return f"the key has {len(key)} bytes; at most {KEY_BYTES_MAX} are allowed"
        if len(key) + len(value) > self.value_bytes_max:
            return (
                f"key and value have {len(key) + len(value)} bytes; at most "
                f"{self.value_bytes_max} are allowed (--max-record-bytes, and the node's "
                f"--max-request-bytes)"
            )
        return ""


@dataclass(slots=True)
class Chunk:
    """The records at the positions [start, end) of one source.

    `positions` has the position of each record. `line` is the line number of position `start`.
    """

    source: str
    start: int
    end: int
    keys: list[bytes] = field(default_factory=list)
    values: list[bytes] = field(default_factory=list)
    positions: Sequence[int] = ()
    line: int = 1
    bad: list[BadRecord] = field(default_factory=list)

    def cut(self, start: int, end: int) -> Chunk:
        """Returns the part [start, end), which must lie within this chunk."""
        if (start, end) == (self.start, self.end):
            return self
        part = slice(bisect_left(self.positions, start), bisect_left(self.positions, end))
        # A bad record that stopped the reader is at position `self.end`. The last part keeps it.
        bad_end = end + 1 if end == self.end else end
        return Chunk(
            self.source, start, end, self.keys[part], self.values[part], self.positions[part],
            self.line + start - self.start,
            [one for one in self.bad if start <= one.position < bad_end],
        )  # fmt: skip

    def bad_record(self, position: int, reason: str, text: str) -> BadRecord:
        """Returns the error for the item at `position`."""
        return BadRecord(self.source, self.line + position - self.start, reason, text, position)


def excerpt(data: bytes) -> str:
    """Returns an item's text for the rejects file, cut off after 64 Ki characters."""
    text = data[: 4 * _EXCERPT_CHARS_MAX].decode("utf-8", "replace").strip()
    return text if len(text) <= _EXCERPT_CHARS_MAX else text[:_EXCERPT_CHARS_MAX] + "..."
