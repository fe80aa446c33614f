"""Lists folders, searches, and reads keys. Each public method answers one request of the page.

A folder's entries are its keys and subfolders. Only the spans of keys that the user may read are
listed (`access`).

Invariants:
  1. A page of a folder costs about one read per folder entry, however many keys the entries hold.
  2. Reading needs no quorum. Without one, a folder or a key is marked `stale`.
"""

from functools import partial
from itertools import groupby, islice

from kvnode.base import limits
from kvnode.base.text.key_names import Key, key_of, name_of
from kvnode.client.browsing.folders import FolderEntry, folder_entries
from kvnode.client.browsing.readable_keys import KeySpan
from kvnode.client.client import Client
from kvnode.client.messages import prefix_range
from kvnode.client.results import KeyValue, RangeResult, Stamp
from kvnode.console import text_checks
from kvnode.console.access import Access, Json, maybe_unchanged
from kvnode.console.leases import lease_name
from kvnode.console.value_types import maybe_type_name
from kvnode.pipeline import stamp_text
from kvnode.pipeline.store_reader import StoreReader

FIRST = Key(b"")
_PREVIEW_BYTES = 200
_PREVIEWS_PER_READ = 10


class KeyBrowser:
    """`since` makes a method return a short response if nothing has changed after that revision."""

    def __init__(self, client: Client, access: Access) -> None:
        self._client = client
        self._access = access

    def folder(self, path: Key, start: Key = FIRST, values: bool = False, since: int = 0) -> Json:
        """Returns a page of a folder's entries from `start` on, and the number of all its keys."""
        stale = not self._access.probe_quorum()
        spans = self._access.spans(path)
        unchanged = None if stale else maybe_unchanged(self._client, spans, since)
        if unchanged:
            return unchanged
        count, revision = self._count(spans)
        read = partial(self._client.range, revision=revision, serializable=True, stamps=True)
        # One more entry starts the next page, and the key after it shows that it is complete.
        page_keys = limits.CONSOLE_PAGE_ENTRIES + 2
        # An empty folder has no entry, but a user with only that one needs a way to its history.
        granted = [name for name in self._access.granted_subfolders(path) if name >= start]
        all_entries = folder_entries(
            read, path, self._access.spans(path, start), page_keys, granted
        )
        entries = list(islice(all_entries, limits.CONSOLE_PAGE_ENTRIES + 1))
        page = entries[: limits.CONSOLE_PAGE_ENTRIES]
        rest = entries[limits.CONSOLE_PAGE_ENTRIES :]
        previews = self._previews(page, revision) if values else {}
        return {
            "revision": revision,
            "count": count,
            "readable": bool(spans),
            "stale": stale,
            "incomplete": self._access.why_incomplete(path),
            "writable": self._access.writable(KeySpan(*prefix_range(path))),
            "next": name_of(rest[0].key) if rest else None,
            "entries": [_describe_entry(entry, previews) for entry in page],
        }

    def key(self, path: Key, revision: int = 0, since: int = 0) -> Json:
        """Returns a key with its value, now or at a revision. `key` is None if it is absent."""
        stale = not self._access.probe_quorum()
        span = KeySpan.of_key(path)
        unchanged = None if stale else maybe_unchanged(self._client, [span], since)
        if unchanged:
            return unchanged
        response = self._client.range(
            path, revision=revision, serializable=True, stamps=True, metadata=True
        )
        return {
            "revision": response.revision,
            "stale": stale,
            "writable": self._access.writable(span),
            "key": with_value(response),
        }

    def types(self, paths: str, old: int, new: int) -> Json:
        """Returns the types of some keys at two revisions. `paths` has a name on each line."""
        keys: list[bytes] = sorted(map(key_of, paths.splitlines()))

        def types_at(revision: int) -> Json:
            found = StoreReader(self._client, revision).find(keys)
            return {name_of(key): _type_of(stored) for key, stored in found.items()}

        return {"old": types_at(old), "new": types_at(new)}

    def search(self, prefix: Key, text: str, values: bool = False, start: Key = FIRST) -> Json:
        """Scans a bounded part of a prefix for keys, or values, that contain a text in any case.

        The page shows keys with escapes, and values without. So only a key also matches the bytes
        that the text's escapes stand for.

        The page continues at `next`, so it cancels a scan by asking no further. `remaining` is the
        number of keys from `start` on, and `scanned` of them were looked at.
        """
        self._access.probe_quorum()  # this brings the member up to date, if there is a quorum
        spans = self._access.spans(prefix, start)
        remaining, revision = self._count(spans)
        reader = StoreReader(
            self._client, revision, keys_only=not values, serializable=True, stamps=True
        )
        matches: list[Json] = []
        scanned = 0
        size = 0
        has_text = text_checks.matcher(text.encode())
        has_name = text_checks.matcher(key_of(text))
        next_name = None
        keys = (kv for span in spans for page in reader.pages(*span) for kv in page)
        for stored in keys:
            has_read_enough = (
                scanned == limits.CONSOLE_SCAN_KEYS or size > limits.CONSOLE_SCAN_BYTES
            )
            if has_read_enough or len(matches) == limits.CONSOLE_PAGE_ENTRIES:
                next_name = name_of(stored.key)
                break
            scanned += 1
            size += len(stored.value)
            if has_name(stored.key) or has_text(stored.key) or has_text(stored.value):
                matches.append(_describe(stored) | (_preview(stored) if values else {}))
        return {
            "matches": matches,
            "scanned": scanned,
            "remaining": remaining,
            "next": next_name,
            "incomplete": self._access.why_incomplete(prefix),
        }

    def _count(self, spans: list[KeySpan]) -> tuple[int, int]:
        """Returns the number of keys in the spans, and the revision at which they were counted."""
        count = revision = 0
        for span in spans:
            response = self._client.range(
                *span, revision=revision, count_only=True, serializable=True
            )
            count += response.count
            revision = revision or response.revision
        return count, revision

    def _previews(self, page: list[FolderEntry], revision: int) -> dict[bytes, Json]:
        """Returns the start of each key's value. It stops early if the values are large."""
        previews: dict[bytes, Json] = {}
        reader = StoreReader(self._client, revision, serializable=True)
        for is_key, neighbours in groupby(page, lambda entry: entry.stored is not None):
            if not is_key:
                continue
            while keys := [kv.key for kv in islice(neighbours, _PREVIEWS_PER_READ)]:
                read_bytes = sum(preview["size"] for preview in previews.values())
                if read_bytes > limits.CONSOLE_PREVIEW_BYTES:
                    return previews
                previews |= {key: _preview(kv) for key, kv in reader.find(keys).items()}
        return previews


def describe_stamp(stamp: Stamp | None) -> Json | None:
    """Returns the time and the author as the commands print them, and the message in lines."""
    if stamp is None:
        return None
    return {
        "time": stamp_text.time_text(stamp),
        "author": stamp_text.author_text(stamp),
        "message": "\n".join(stamp_text.message_lines(stamp)),
    }


def _describe(stored: KeyValue) -> Json:
    return {
        "path": name_of(stored.key),
        "version": stored.version,
        "stamp": describe_stamp(stored.stamp),
        "created": stored.create_revision,
        "modified": stored.mod_revision,
    }


def _describe_entry(entry: FolderEntry, previews: dict[bytes, Json]) -> Json:
    if entry.stored is None:
        return {"path": name_of(entry.key), "count": entry.keys}
    return _describe(entry.stored) | previews.get(entry.key, {})


def _preview(stored: KeyValue) -> Json:
    return {
        "preview": stored.value[:_PREVIEW_BYTES],
        "size": len(stored.value),
        "type": _type_of(stored),
    }


def _type_of(stored: KeyValue) -> str | None:
    return maybe_type_name(stored.value, stored.metadata)


def with_value(response: RangeResult) -> Json | None:
    """Describes the one key of a response, if there is one."""
    if not response.kvs:
        return None
    (stored,) = response.kvs
    return {
        **_describe(stored),
        "value": stored.value,
        "metadata": stored.metadata,
        "exact_message": stored.stamp.message if stored.stamp else None,  # without escapes
        "type": _type_of(stored),
        "lease": lease_name(stored.lease) if stored.lease else None,
    }
