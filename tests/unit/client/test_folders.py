"""Listing a folder gives the right entries, with few reads and few keys in them."""

import random
from bisect import bisect_left
from types import SimpleNamespace

import pytest

from kvnode.client.browsing.folders import folder_entries
from kvnode.client.browsing.readable_keys import KeySpan

PAGE_KEYS = 1000


def pages_read(sizes: list[int]) -> list[int]:
    """Lists subfolders of these sizes, and returns each read's number of keys. Size 0 is a key."""

    def read(start: bytes, end: bytes, limit: int, keys_only: bool) -> SimpleNamespace:
        first, last = bisect_left(keys, start), bisect_left(keys, end)
        kvs = [SimpleNamespace(key=key) for key in keys[first : min(last, first + limit)]]
        pages.append(len(kvs))
        return SimpleNamespace(kvs=kvs, count=last - first)

    pages: list[int] = []
    wanted = {b"/%05d%s" % (n, b"/" * bool(size)): size or 1 for n, size in enumerate(sizes)}
    keys = [
        name + b"%05d" % n if name.endswith(b"/") else name
        for name, size in wanted.items()
        for n in range(size)
    ]
    entries = folder_entries(read, b"/", [KeySpan(b"/", b"0")], PAGE_KEYS)
    assert [(entry.key, entry.keys) for entry in entries] == list(wanted.items())
    return pages


@pytest.mark.parametrize("first", [10, 5000])
def test_small_subfolders_share_a_read(first: int) -> None:
    assert len(pages_read([first] + [10] * 1000)) <= 15


def test_large_subfolders_are_skipped() -> None:
    assert sum(pages_read([3000] * 20)) <= PAGE_KEYS + 2 * 20


@pytest.mark.parametrize("seed", range(5))
def test_mixed_entries_take_at_most_a_read_each(seed: int) -> None:
    sizes = random.Random(seed).choices([0, 1, 7, 200, 201, PAGE_KEYS, 1500], k=40)
    assert len(pages_read(sizes)) <= len(sizes)
