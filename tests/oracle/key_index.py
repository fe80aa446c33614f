"""Reference implementation of _core/mvcc/key_index.pyx, as a dict of lists.

`History` is also the multi-version store that tests/oracle/ranges.py reads from.
"""

import re
import struct
from dataclasses import dataclass, field
from typing import NamedTuple

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.trees import TREE_KEYS, TREE_TAILS

STRIDE = 64
CHECKED = b"\xff"
"""It precedes an entry or a link that has a checksum."""


@dataclass(frozen=True)
class Version:
    """One version of a key; value None is a tombstone."""

    main: int
    sub: int
    value: bytes | None
    create: int
    version: int
    lease: int
    depth: int
    prev: tuple[int, int]

    @property
    def entry(self) -> tuple[int, int, int, int, int, bool, int]:
        """This version in the form that key_index.get returns."""
        return (
            self.main,
            self.sub,
            self.create,
            self.version,
            self.lease,
            self.value is None,
            self.depth,
        )


@dataclass
class History:
    """Every version of every key, oldest first.

    `freed` holds the keys whose last tombstone was freed.
    """

    keys: dict[bytes, list[Version]] = field(default_factory=dict)
    freed: set[bytes] = field(default_factory=set)
    revision: int = 1
    compacted: int = 0

    def write(
        self, main: int, sub: int, key: bytes, value: bytes | None, lease: int = 0
    ) -> Version | None:
        """Puts a key, or deletes it if `value` is None. Deleting a missing key returns None."""
        versions = self.keys.setdefault(key, [])
        old = versions[-1] if versions and key not in self.freed else None
        live = old is not None and old.value is not None
        if value is None and not live:
            if not versions:
                del self.keys[key]
            return None
        new = Version(
            main,
            sub,
            value,
            create=0 if value is None else old.create if live and old else main,
            version=0 if value is None else old.version + 1 if live and old else 1,
            lease=0 if value is None else lease,
            depth=(old.depth + 1) % STRIDE if old else 1,
            prev=(old.main, old.sub) if old else (0, 0),
        )
        versions.append(new)
        self.freed.discard(key)
        self.revision = main
        return new

    def free(self, compacted: int) -> None:
        """Applies the observable effects of garbage collection up to `compacted`."""
        for key, versions in self.keys.items():
            if versions[-1].value is None and versions[-1].main < compacted:
                self.freed.add(key)

    def at(self, key: bytes, revision: int) -> Version | None:
        """Returns the live version that is visible at `revision`, or None."""
        seen = [v for v in self.keys.get(key, []) if v.main <= revision]
        return seen[-1] if seen and seen[-1].value is not None else None

    def scan(self, start: bytes, end: bytes) -> list[bytes]:
        """Returns the keys of the range in byte order, including deleted ones."""
        if not end:
            return [start] if start in self.keys else []
        return sorted(k for k in self.keys if k >= start and (end == b"\0" or k < end))


class Entry(NamedTuple):
    """An IndexEntry, with its fields in the order in which a bucket stores them."""

    main: int
    create: int
    version: int
    lease: int
    sub: int
    deleted: int
    depth: int
    size_code: int


def entry_of(v: Version) -> Entry:
    size_code = 0 if v.value is None or len(v.value) >= 65535 else len(v.value) + 1
    return Entry(v.main, v.create, v.version, v.lease, v.sub, v.value is None, v.depth, size_code)


def encode(e: Entry) -> bytes:
    """Returns the entry as the index stores it."""
    numbers = [e.main, e.sub]
    numbers += [] if e.deleted else [(e.main - e.create) % 2**64, e.version, e.size_code]
    numbers += [e.lease] if e.lease else []
    out = [e.depth | e.deleted << 6 | bool(e.lease) << 7]
    for number in numbers:
        while number >= 0x80:
            out.append(number & 0x7F | 0x80)
            number >>= 7
        out.append(number)
    return bytes(out)


def decode(value: bytes) -> Entry:
    """Reverses `encode`."""
    value = value.removeprefix(CHECKED)
    numbers = [
        sum((byte & 0x7F) << 7 * i for i, byte in enumerate(varint))
        for varint in re.findall(rb"[\x80-\xff]*[\x00-\x7f]", value[1:])
    ]
    lease = numbers.pop() if value[0] & 0x80 else 0
    deleted = value[0] >> 6 & 1
    main, sub, age, version, size_code = [*numbers, numbers[0], 0, 0] if deleted else numbers
    return Entry(main, (main - age) % 2**64, version, lease, sub, deleted, value[0] & 63, size_code)


class Stored(NamedTuple):
    """An entry, and the bytes of its key that the index has. A `cut` key goes on after them."""

    start: bytes
    cut: bool
    entry: Entry

    def fits(self, key: bytes) -> bool:
        return key.startswith(self.start) and (len(key) > len(self.start)) == self.cut


def stored_entries(txn: ReadTxn) -> list[Stored]:
    """Reads the whole index in order. Checks the links, and that they reach every node."""
    nodes: dict[bytes, list[tuple[bytes, bytes]]] = {b"": list(txn.items(TREE_KEYS))}
    for name, value in txn.items(TREE_TAILS):
        nodes.setdefault(name[:16], []).append((name, value))

    def read(node: bytes, level: int, above: bytes) -> list[Stored]:
        found = []
        for name, stored in nodes.pop(node):
            value = stored.removeprefix(CHECKED)
            assert name[510:] in (b"", b"\0")
            start = above + name[len(node) : 510]
            if value[0] == 0xC0:
                below = read(value[1:13] + struct.pack(">I", level + 1), level + 1, start)
                assert value[13:] == struct.pack("<QI", len(below), crc32c(value[:21]))
                found += below
            else:
                found.append(Stored(start, len(name) == 511, decode(value)))
        return found

    entries = read(b"", 0, b"")
    assert not nodes, "no link leads to a node"
    return entries


def check_stored(txn: ReadTxn, history: History) -> None:
    """Checks that the index has exactly the latest versions of the history's keys."""
    keys = sorted(set(history.keys) - history.freed)
    for key, stored in zip(keys, stored_entries(txn), strict=True):
        assert stored.fits(key) and stored.entry == entry_of(history.keys[key][-1])


def hash64(key: bytes) -> int:
    mask = (1 << 64) - 1
    h = 0xCBF29CE484222325
    for c in key:
        h = (h ^ c) * 0x100000001B3 & mask
    h = (h ^ h >> 33) * 0xFF51AFD7ED558CCD & mask
    h = (h ^ h >> 33) * 0xC4CEB9FE1A85EC53 & mask
    return h ^ h >> 33
