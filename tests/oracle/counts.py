"""Reference for _core/mvcc/counts.pyx: decodes TREE_BLOCKS, and recounts it from a history."""

import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvnode._core.bytes.crc32c import crc32c

BOUND_BYTES = 510
Position = tuple[int, int]


class Block(NamedTuple):
    lower: bytes
    upper: bytes
    live: int
    entries: int

    def holds(self, key: bytes) -> bool:
        return self.lower <= key and (not self.upper or key < self.upper)


class Change(NamedTuple):
    at: Position
    key: bytes
    live: int
    entries: int


@dataclass
class Counts:
    blocks: list[Block] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    since: int = 0
    folded: Position = (0, 0)


def sealed(key: bytes, body: bytes) -> bytes:
    return struct.pack("<I", crc32c(key + body)) + body


def decode(items: Iterable[tuple[bytes, bytes]]) -> Counts:
    counts = Counts()
    for name, value in items:
        body = value[4:]
        assert value == sealed(name, body)
        if name[0] <= 1:
            counts.blocks.append(Block(body[16:], name[1:], *struct.unpack_from("<qq", body)))
        elif name[0] == 2:
            counts.since, main, sub = struct.unpack("<QQQ", body)
            counts.folded = main, sub
        else:
            while body:
                main, sub, size, live, entries = struct.unpack_from("<QIHbb", body)
                counts.changes.append(Change((main, sub), body[16 : 16 + size], live, entries))
                body = body[16 + size :]
            assert name == struct.pack(">BQI", 3, *counts.changes[-1].at)
    return counts


def check(
    counts: Counts, history: dict[bytes, list[tuple[Position, bool]]], indexed: set[bytes]
) -> None:
    """Checks invariants 1 to 3. `history` tells of each version of each key whether it is live."""
    blocks = counts.blocks or [Block(b"", b"", 0, 0)]
    assert [block.lower for block in blocks] + [b""] == [b""] + [block.upper for block in blocks]
    for block in blocks:
        unfolded = [c for c in counts.changes if c.at > counts.folded and block.holds(c.key)]
        keys = [key for key in indexed if block.holds(key)]
        assert block.entries + sum(c.entries for c in unfolded) == len(keys)
        assert block.live + sum(c.live for c in unfolded) == sum(history[k][-1][1] for k in keys)
    changes = sorted(
        (at, key[:BOUND_BYTES], 1 if live else -1)
        for key, versions in history.items()
        for (at, live), (_, before) in zip(versions, [((0, 0), False), *versions], strict=False)
        if live != before and at[0] > counts.since
    )
    assert [c[:3] for c in counts.changes if c.at[0] > counts.since] == changes
