"""Lists leases and locks. Each public method answers one request of the page.

A store has no list of locks. But a client that wants the lock NAME attaches the key NAME/LEASE to
its lease (client/recipes/lock.py), so the leases lead to the locks. An election looks the same.
Leases can't be read at a revision, so a lock that is taken while they are being read could be
missed. The events of that time add such locks.

A store refuses to list the leases, or a lease's keys, if the user may not read one of those keys.
The keys that the user may read then lead to their leases. A response's `incomplete` has the reasons
why it may lack something.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from itertools import chain
from typing import NamedTuple

from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, RequestError
from kvnode.base.limits import (
    CONSOLE_LEASES_MAX,
    CONSOLE_PAGE_ENTRIES,
    CONSOLE_SCAN_BYTES,
    CONSOLE_SCAN_KEYS,
)
from kvnode.base.text.key_names import name_of
from kvnode.base.text.sizes import format_size
from kvnode.client.browsing.readable_keys import KeySpan
from kvnode.client.client import Client
from kvnode.client.results import KeyValue
from kvnode.console.access import Access, Json
from kvnode.pipeline.store_reader import StoreReader

_KEYS_PER_LEASE = 5
_VALUE_BYTES = 100
_CONCURRENT_READS = 8
READ_ATTEMPTS = 3


class _Lease(NamedTuple):
    """`granted_ttl` is 0 if the lease has ended."""

    id: int
    ttl: int
    granted_ttl: int
    keys: list[bytes]
    has_unreadable_keys: bool


class LeaseRoutes:
    """Lease IDs travel as hex, because JavaScript's numbers have only 53 bits."""

    def __init__(self, client: Client, access: Access) -> None:
        self._client = client
        self._access = access

    def leases(self, id: str = "", skip: int = 0) -> Json:
        """Returns a page of all leases with their first keys, or one lease with a page of keys.

        A listed lease stays in the page if it ends before it is read. Its `granted` is then 0.
        """
        if id and not re.fullmatch(r"-?[0-7]?[0-9a-fA-F]{1,15}", id):
            raise CallerError("a lease ID is a 64-bit number in hex")
        reader = _LeaseReader(self._client, self._access)
        if id:
            keys = slice(skip, skip + CONSOLE_LEASES_MAX)
            alive = [lease for lease in reader.read([int(id, 16)]) if lease.granted_ttl]
            leases = [_describe_lease(lease, keys) for lease in alive]
            return {"leases": leases, "incomplete": reader.incomplete}
        ids = reader.ids()
        end = skip + CONSOLE_PAGE_ENTRIES
        keys = slice(0, _KEYS_PER_LEASE)
        leases = [_describe_lease(lease, keys) for lease in reader.read(ids[skip:end])]
        return {
            "count": len(ids),
            "next": end if end < len(ids) else None,
            "leases": leases,
            "incomplete": reader.incomplete,
        }

    def locks(self) -> Json:
        """Returns the locks at `revision`. The first of a lock's `queue` holds it. Others wait."""
        for _ in range(READ_ATTEMPTS):
            try:
                return self._read_locks()
            except RequestError as error:
                if error.code != Code.COMPACTED:
                    raise
        raise CallerError(
            "The history was compacted each time that the locks were read. The page keeps trying."
        )

    def _read_locks(self) -> Json:
        """Errors: the client's, such as COMPACTED if a compaction overtakes the reading."""
        spans = self._access.spans(b"")
        reader = _LeaseReader(self._client, self._access)
        began = self._revision(spans)
        ids = reader.ids()
        leases = reader.read(ids[:CONSOLE_LEASES_MAX])
        revision = self._revision(spans)
        # A key that exists at `revision` either was on its lease all the time, or has an event.
        leased_keys = chain(
            ((key, lease.id) for lease in leases for key in lease.keys),
            self._written_keys(spans, began + 1) if revision > began else (),
        )
        folders = {
            key[: key.rindex(b"/") + 1]
            for key, lease in leased_keys
            if lease and key.endswith(b"/%x" % lease)
        }
        incomplete = reader.incomplete or self._access.why_incomplete(b"")
        if len(ids) > CONSOLE_LEASES_MAX:
            incomplete.append(
                f"Only {CONSOLE_LEASES_MAX:,} of the {len(ids):,} leases were searched for locks. "
                "To see another lock, open its name as a folder."
            )
        readable = set(filter(self._access.covers, folders))
        incomplete += [
            f"{self._access.name} may not read who holds the lock {name_of(folder[:-1])}."
            for folder in sorted(folders - readable)
        ]
        with ThreadPoolExecutor(_CONCURRENT_READS) as pool:
            locks = pool.map(partial(self._lock, revision=revision), sorted(readable))
            held = [lock for lock in locks if lock["count"]]
        return {"revision": revision, "locks": held, "incomplete": incomplete}

    def _revision(self, spans: list[KeySpan]) -> int:
        """Returns the current revision, or 0 if the user may read no key."""
        return self._client.range(spans[0].start, count_only=True).revision if spans else 0

    def _written_keys(self, spans: list[KeySpan], first: int) -> Iterator[tuple[bytes, int]]:
        """Yields the keys that were written from the revision `first` on, each with its lease."""
        for span in spans:
            for events in self._client.past_events(*span, start_revision=first):
                yield from ((event.kv.key, event.kv.lease) for event in events)

    def _lock(self, folder: bytes, revision: int) -> Json:
        response = self._client.range(
            folder,
            prefix=True,
            revision=revision,
            sort_target="CREATE",
            sort_order="ASCEND",
            limit=CONSOLE_PAGE_ENTRIES,
        )
        return {
            "name": name_of(folder[:-1]),
            "path": name_of(folder),
            "count": response.count,
            "queue": [*map(_describe_lock_key, response.kvs)],
        }


class _LeaseReader:
    """Reads the leases for one request, and collects in `incomplete` what it could not read."""

    def __init__(self, client: Client, access: Access) -> None:
        self.incomplete: list[str] = []
        self._client = client
        self._access = access

    def ids(self) -> list[int]:
        """Returns sorted IDs, because the store's order changes with every renewal."""
        listed = unless_denied(self._client.leases)
        if listed is None:
            return sorted(self._readable_keys)
        return sorted(lease.id for lease in listed.leases)

    def read(self, ids: list[int]) -> list[_Lease]:
        with ThreadPoolExecutor(_CONCURRENT_READS) as pool:
            leases = list(pool.map(self._read_one, ids))
        return [
            lease._replace(keys=self._readable_keys.get(lease.id, []))
            if lease.has_unreadable_keys
            else lease
            for lease in leases
        ]

    def _read_one(self, id: int) -> _Lease:
        with_keys = unless_denied(partial(self._client.time_to_live, id, keys=True))
        lease = self._client.time_to_live(id) if with_keys is None else with_keys
        has_unreadable_keys = with_keys is None and lease.granted_ttl > 0
        return _Lease(id, lease.ttl, lease.granted_ttl, lease.keys, has_unreadable_keys)

    @cached_property
    def _readable_keys(self) -> dict[int, list[bytes]]:
        """The user's first keys, by lease. It reads as much as one step of a search."""
        self.incomplete.append(
            f"Keys that {self._access.name} may not read are left out. Their leases and locks may "
            "be missing too."
        )
        keys_by_lease = defaultdict(list)
        reader = StoreReader(self._client)  # with values, or etcd 3.7 would leave out the leases
        keys = (
            kv for span in self._access.spans(b"") for page in reader.pages(*span) for kv in page
        )
        size = 0
        for count, stored in enumerate(keys):
            if count == CONSOLE_SCAN_KEYS or size > CONSOLE_SCAN_BYTES:
                self.incomplete.append(
                    f"Of the other keys, only the first {count:,} ({format_size(size)}) were "
                    "searched. To see the lease of a later key, open that key."
                )
                break
            size += len(stored.value)
            if stored.lease:
                keys_by_lease[stored.lease].append(stored.key)
        return keys_by_lease


def unless_denied[T](request: Callable[[], T]) -> T | None:
    """Returns None if the user lacks the permission."""
    try:
        return request()
    except RequestError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
    return None


def lease_name(id: int) -> str:
    """Returns an ID as etcdctl prints it."""
    return f"{id:016x}"


def _describe_lease(lease: _Lease, keys: slice) -> Json:
    """`keys` selects the keys to list. `more` counts those after them."""
    return {
        "id": lease_name(lease.id),
        "ttl": lease.ttl,
        "granted": lease.granted_ttl,
        "count": len(lease.keys),
        "has_unreadable_keys": lease.has_unreadable_keys,
        "keys": [*map(name_of, sorted(lease.keys)[keys])],
        "more": len(lease.keys[keys.stop :]),
    }


def _describe_lock_key(stored: KeyValue) -> Json:
    return {
        "path": name_of(stored.key),
        "lease": lease_name(stored.lease) if stored.lease else None,
        "created": stored.create_revision,
        "value": name_of(stored.value[:_VALUE_BYTES]),
    }
