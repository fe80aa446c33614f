"""Lists leases and locks. Each public method answers one request of the page.

A store has no list of locks. But a client that wants the lock NAME attaches the key NAME/LEASE to
its lease (client/recipes/lock.py), so the leases lead to the locks. An election looks the same.

A store refuses to list the leases, or a lease's keys, if the user may not read one of those keys.
The keys that the user may read then lead to their leases. A response's `incomplete` has the reasons
why it may lack something.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import cached_property, partial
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
from kvnode.client.client import Client
from kvnode.client.results import KeyValue
from kvnode.console.access import Access, Json
from kvnode.pipeline.store_reader import StoreReader

_KEYS_PER_LEASE = 5
_VALUE_BYTES = 100


class _Lease(NamedTuple):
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
        """Returns a page of all leases with their first keys, or one lease with more keys."""
        if id and not re.fullmatch(r"-?[0-7]?[0-9a-fA-F]{1,15}", id):
            raise CallerError("a lease ID is a 64-bit number in hex")
        reader = _LeaseReader(self._client, self._access)
        ids = [int(id, 16)] if id else reader.ids()
        keys_max = CONSOLE_LEASES_MAX if id else _KEYS_PER_LEASE
        end = skip + CONSOLE_PAGE_ENTRIES
        leases = [_describe_lease(lease, keys_max) for lease in reader.read(ids[skip:end])]
        return {
            "count": len(ids),
            "next": end if end < len(ids) else None,
            "leases": leases,
            "incomplete": reader.incomplete,
        }

    def locks(self) -> Json:
        """Returns the locks. The first of a lock's `queue` holds it, and the others wait."""
        reader = _LeaseReader(self._client, self._access)
        ids = reader.ids()
        folders = {
            key[: key.rindex(b"/") + 1]
            for lease in reader.read(ids[:CONSOLE_LEASES_MAX])
            for key in lease.keys
            if key.endswith(b"/%x" % lease.id)
        }
        incomplete = reader.incomplete
        if len(ids) > CONSOLE_LEASES_MAX:
            incomplete.append(
                f"Only {CONSOLE_LEASES_MAX:,} of the {len(ids):,} leases were searched for locks. "
                "To see another lock, open its name as a folder."
            )
        locks = []
        for folder in sorted(folders):
            name = name_of(folder[:-1])
            if not self._access.covers(folder):
                incomplete.append(f"{self._access.name} may not read who holds the lock {name}.")
                continue
            response = self._client.range(
                folder,
                prefix=True,
                sort_target="CREATE",
                sort_order="ASCEND",
                limit=CONSOLE_PAGE_ENTRIES,
            )
            if response.kvs:
                queue = [*map(_describe_lock_key, response.kvs)]
                locks.append({"name": name, "count": response.count, "queue": queue})
        return {"locks": locks, "incomplete": incomplete}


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

    def read(self, ids: list[int]) -> Iterator[_Lease]:
        """Leaves out the leases that have ended."""
        for id in ids:
            lease = unless_denied(partial(self._client.time_to_live, id, keys=True))
            is_denied = lease is None
            if lease is None:
                lease = self._client.time_to_live(id)
            if lease.granted_ttl:
                keys = self._readable_keys.get(id, []) if is_denied else lease.keys
                yield _Lease(id, lease.ttl, lease.granted_ttl, keys, is_denied)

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


def _describe_lease(lease: _Lease, keys_max: int) -> Json:
    return {
        "id": f"{lease.id:x}",
        "ttl": lease.ttl,
        "granted": lease.granted_ttl,
        "count": len(lease.keys),
        "has_unreadable_keys": lease.has_unreadable_keys,
        "keys": [*map(name_of, sorted(lease.keys)[:keys_max])],
    }


def _describe_lock_key(stored: KeyValue) -> Json:
    return {
        "path": name_of(stored.key),
        "lease": f"{stored.lease:x}" if stored.lease else None,
        "created": stored.create_revision,
        "value": name_of(stored.value[:_VALUE_BYTES]),
    }
