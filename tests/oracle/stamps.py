"""Reference implementation of _core/mvcc/stamps and revision_times. It never forgets or merges."""

from dataclasses import dataclass, field
from typing import NamedTuple

from kvnode.base.codes import Code
from kvnode.base.limits import AUTHORS_MAX
from tests.oracle.requests import num, raw

USER = 1


class Stamp(NamedTuple):
    time_ms: int = 0
    author: bytes = b""
    kind: int = 0
    message: bytes = b""

    def field(self) -> bytes:
        """Encodes KeyValue.stamp."""
        return raw(
            1000,
            num(1, self.time_ms) + raw(2, self.author) + num(3, self.kind) + raw(4, self.message),
        )


@dataclass
class Stamps:
    by_revision: dict[int, Stamp] = field(default_factory=dict)
    ordinals: dict[int, dict[bytes, int]] = field(default_factory=dict)  # by kind and name
    asked: Stamp = field(default_factory=Stamp)  # by the current request

    def add(self, revision: int, no_space: bool) -> tuple[Stamp, int]:
        """Stamps a new revision. Returns the stamp, and its author's number."""
        stamp = self.asked
        last = self.by_revision[next(reversed(self.by_revision))].time_ms if self.by_revision else 0
        if stamp.time_ms and last - 60_000 <= stamp.time_ms < last:
            stamp = stamp._replace(time_ms=last)
        known = self.ordinals.setdefault(stamp.kind, {})
        if no_space and stamp.kind != USER and stamp.author and stamp.author not in known:
            stamp = stamp._replace(author=b"other")
        if stamp.author and (stamp.kind == USER or len(known) < AUTHORS_MAX):
            known.setdefault(stamp.author, len(known) + 1)
        ordinal = known.get(stamp.author, 0)
        if stamp.author and not ordinal:
            stamp = stamp._replace(author=b"other")
        self.by_revision[revision] = stamp
        return stamp, stamp.kind << 24 | ordinal

    def revision_at(self, time_ms: int, compacted: int) -> tuple[Code, int]:
        runs: list[list[tuple[int, int]]] = []  # of (revision, time), in which no time falls
        for revision, stamp in self.by_revision.items():
            if not runs or not 0 < runs[-1][-1][1] <= stamp.time_ms:
                runs.append([])
            runs[-1].append((revision, stamp.time_ms))
        covering = [
            run
            for run in runs
            if run[-1][0] >= compacted
            and 0 < run[0][1] <= time_ms
            and (time_ms <= run[-1][1] or run is runs[-1])
        ]
        if len(covering) > 1:
            return Code.TIME_AMBIGUOUS, 0
        found = max((at for run in covering for at, time in run if time <= time_ms), default=0)
        return (Code.OK, found) if found >= max(compacted, 1) else (Code.TIME_TOO_OLD, 0)
