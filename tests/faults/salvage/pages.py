"""Finds the pages that each tree of an intact LMDB file uses, so that a test can aim at them."""

import struct
from collections.abc import Iterator

from tests.support.faults.flipped_bits import PAGE_BYTES
from tests.support.faults.lmdb_layout import OFFSET_BASE, PAGE_FLAGS_AT, PAGE_HEADER_BYTES, padded

# flags, the end of the entries' offsets, the first entry
PAGE_HEAD = struct.Struct(f"<{PAGE_FLAGS_AT}xHHH")
ENTRY_HEAD = struct.Struct("<IHH")  # the value's size or the child page, flags, the key's size
# the root of the list of trees, the transaction
META = struct.Struct(f"<{PAGE_HEADER_BYTES}x112xQ8xQ")
COUNT_OFFSET = PAGE_FLAGS_AT + 2
BRANCH, LEAF = 1, 2
HAS_OWN_PAGES = 1
ROOT_OFFSET = 40  # in the description of a tree


def _entries(data: bytes, page: int) -> Iterator[tuple[int, int, bytes, int]]:
    """Yields the size, the flags, the key and the value's offset of each entry."""
    _, end, _ = PAGE_HEAD.unpack_from(data, page)
    base = page + OFFSET_BASE
    for (offset,) in struct.iter_unpack("<H", data[page + PAGE_HEAD.size : base + end]):
        size, flags, key_bytes = ENTRY_HEAD.unpack_from(data, base + offset)
        key = base + offset + ENTRY_HEAD.size
        yield size, flags, data[key : key + key_bytes], key + padded(key_bytes)


def _page_named_at(data: bytes, offset: int) -> int:
    return int.from_bytes(data[offset : offset + 8], "little") * PAGE_BYTES


def _spans(data: bytes, page: int) -> Iterator[range]:
    if page >= len(data):  # The tree is empty.
        return
    kind, _, first = PAGE_HEAD.unpack_from(data, page)
    yield range(page + OFFSET_BASE + first, page + PAGE_BYTES)
    for size, flags, _, value in _entries(data, page):
        if kind & BRANCH:
            yield from _spans(data, size * PAGE_BYTES)
        elif flags & HAS_OWN_PAGES:
            start = _page_named_at(data, value)
            yield range(start, start + size)


def used_spans(data: bytes) -> dict[str, list[range]]:
    """Returns the offsets of the entries in each page of each tree. The root comes first."""
    metas = [META.unpack_from(data, page) for page in (0, PAGE_BYTES)]
    main = max(metas, key=lambda meta: meta[1])[0] * PAGE_BYTES
    roots = {
        name.rstrip(b"\0").decode(): _page_named_at(data, value + ROOT_OFFSET)
        for _, _, name, value in _entries(data, main)
    }
    spans = {name: list(_spans(data, root)) for name, root in roots.items()}
    return spans | {
        "list of trees": list(_spans(data, main)),
        "meta pages": [range(page, page + META.size) for page in (0, PAGE_BYTES)],
    }


def page_of(offset: int) -> slice:
    start = offset - offset % PAGE_BYTES
    return slice(start, start + PAGE_BYTES)


def is_other_version(page: bytes, other: bytes) -> bool:
    """Returns whether two different pages have the same number of entries, and a key in common."""
    head, other_head = PAGE_HEAD.unpack_from(page), PAGE_HEAD.unpack_from(other)
    if page == other or head[:2] != other_head[:2] or head[0] not in (BRANCH, LEAF):
        return False
    keys, other_keys = ({key for _, _, key, _ in _entries(data, 0)} for data in (page, other))
    return any(keys & other_keys)
