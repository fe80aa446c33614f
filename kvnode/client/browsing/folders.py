"""Lists one level of a folder.

With the keys /a/x, /a/b/1 and /a/b/2, the folder /a/ has two *folder entries*: the subfolder /a/b/
with two keys, and the key /a/x.

Invariant: an entry costs at most about one read, however many keys it holds. No value is read.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from kvnode.client.browsing.readable_keys import KeySpan
from kvnode.client.messages import prefix_end
from kvnode.client.results import KeyValue, RangeResult

_KEYS_PER_READ = 200
"""A read costs about as much as this many keys. Smaller subfolders are read, and not skipped."""


class FolderEntry(NamedTuple):
    """A key of a folder, or a subfolder. For a subfolder, `stored` is None."""

    key: bytes
    stored: KeyValue | None
    keys: int


def folder_entries(
    read: Callable[..., RangeResult],
    folder: bytes,
    spans: list[KeySpan],
    page_keys: int,
    subfolders: Iterable[bytes] = (),
) -> Iterator[FolderEntry]:
    """Yields the entries of a folder in order. `folder` is empty or ends with a slash.

    read: `Client.range` at a fixed revision. Its errors are passed on.
    spans: the parts of the folder to look at, in order.
    page_keys: the most keys in one read.
    subfolders: those that are listed even without keys, in order.
    """
    parts = (part for span in spans for part in _parts(read, folder, span, page_keys))
    empty = (FolderEntry(subfolder, stored=None, keys=0) for subfolder in subfolders)
    return _join(merge(parts, empty, key=attrgetter("key")))


def _parts(
    read: Callable[..., RangeResult], folder: bytes, span: KeySpan, page_keys: int
) -> Iterator[FolderEntry]:
    """Yields the entries of a folder within a span, in parts. It skips over large subfolders.

    Each response counts the keys up to the end of the span. So the difference between two
    responses is the number of keys that were skipped.
    """
    page = read(*span, limit=page_keys, keys_only=True)
    are_small = False
    while entries := list(_entries_of(folder, page.kvs)):
        yield from entries
        last = entries[-1]
        unread = page.count - len(page.kvs)
        start = last.key + b"\0" if last.stored else prefix_end(last.key)
        if not unread or not span.ends_after(start):
            yield last._replace(keys=unread)
            return
        # Read few keys while most of them belong to large subfolders.
        limit = page_keys if are_small else min(2 * len(entries), page_keys)
        page = read(start, span.end, limit=limit, keys_only=True)
        skipped = unread - page.count
        are_small = last.keys + skipped <= _KEYS_PER_READ
        yield last._replace(keys=skipped)


def _entries_of(folder: bytes, kvs: list[KeyValue]) -> Iterator[FolderEntry]:
    at = 0
    while at < len(kvs):
        key = kvs[at].key
        slash = key.find(b"/", len(folder))
        if slash < 0:
            entry = FolderEntry(key, kvs[at], keys=1)
        else:
            subfolder = key[: slash + 1]
            end = bisect_left(kvs, prefix_end(subfolder), at, key=attrgetter("key"))
            entry = FolderEntry(subfolder, stored=None, keys=end - at)
        yield entry
        at += entry.keys


def _join(parts: Iterator[FolderEntry]) -> Iterator[FolderEntry]:
    """Adds up the neighbouring parts of each subfolder."""
    for _, group in groupby(parts, lambda part: part.key):
        first, *others = group
        yield first._replace(keys=first.keys + sum(part.keys for part in others))
