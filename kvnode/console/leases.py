"""Lists leases and locks. Each public method answers one request of the page.

A store has no list of locks. But a client that wants the lock NAME attaches the key NAME/LEASE to
its lease (client/recipes/lock.py), so the leases lead to the locks. An election looks the same.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import islice

from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, RequestError
from kvnode.base.limits import (
    CONSOLE_LEASES_MAX,
    CONSOLE_PAGE_ENTRIES,
    CONSOLE_SCAN_BYTES,
    CONSOLE_SCAN_KEYS,
)
from kvnode.base.text.key_names import name_of
from kvnode.client.client import Client
from kvnode.client.results import KeyValue, TimeToLiveResult
from kvnode.console.access import Json, ReadAccess
from kvnode.pipeline.store_reader import StoreReader

_KEYS_PER_LEASE = 5
_VALUE_BYTES = 100


class LeaseRoutes:
    """Lease IDs travel as hex, because JavaScript's numbers have only 53 bits."""

    def __init__(self, client: Client, access: ReadAccess) -> None:
        self._client = client
        self._access = access

    def leases(self, id: str = "", skip: int = 0) -> Json:
        """Returns a page of all leases with their first keys, or one lease with more keys."""
        if id and not re.fullmatch(r"-?[0-7]?[0-9a-fA-F]{1,15}", id):
            raise CallerError("a lease ID is a 64-bit number in hex")
        ids = [int(id, 16)] if id else self._ids()
        keys_max = CONSOLE_LEASES_MAX if id else _KEYS_PER_LEASE
        end = skip + CONSOLE_PAGE_ENTRIES
        return {
            "count": len(ids),
            "next": end if end < len(ids) else None,
            "leases": [_describe_lease(lease, keys_max) for lease in self._read(ids[skip:end])],
        }

    def locks(self) -> Json:
        """Returns the locks. The first of a lock's `queue` holds it, and the others wait.

        `unchecked` leases were not searched for locks, because there are too many.
        """
        ids = self._ids()
        folders = {
            key[: key.rindex(b"/") + 1]
            for lease in self._read(ids[:CONSOLE_LEASES_MAX])
            for key in lease.keys
            if key.endswith(b"/%x" % lease.id)
        }
        locks = []
        for folder in sorted(folders):
            response = self._client.range(
                folder,
                prefix=True,
                sort_target="CREATE",
                sort_order="ASCEND",
                limit=CONSOLE_PAGE_ENTRIES,
            )
            if response.kvs:
                queue = [*map(_describe_lock_key, response.kvs)]
                locks.append(
                    {"name": name_of(folder[:-1]), "count": response.count, "queue": queue}
                )
        return {"locks": locks, "unchecked": max(0, len(ids) - CONSOLE_LEASES_MAX)}

    def _ids(self) -> list[int]:
        """Returns sorted IDs, because the store's order changes with every renewal."""
        try:
            return sorted(lease.id for lease in self._client.leases().leases)
        except RequestError as error:
            if error.code != Code.PERMISSION_DENIED:
                raise
        # The store refuses the list if any lease has a key that the user may not read.
        return sorted(self._ids_of_readable_keys())

    def _ids_of_readable_keys(self) -> set[int]:
        """Returns the leases of the user's first keys. It reads as much as one step of a search."""
        reader = StoreReader(self._client)
        ids = set()
        size = 0
        keys = (
            kv for span in self._access.spans(b"") for page in reader.pages(*span) for kv in page
        )
        for stored in islice(keys, CONSOLE_SCAN_KEYS):
            ids.add(stored.lease)
            size += len(stored.value)
            if size > CONSOLE_SCAN_BYTES:
                break
        return ids - {0}

    def _read(self, ids: list[int]) -> Iterator[TimeToLiveResult]:
        """Leaves out a lease that has expired, or that has a key which the user may not read."""
        for id in ids:
            try:
                lease = self._client.time_to_live(id, keys=True)
            except RequestError as error:
                if error.code != Code.PERMISSION_DENIED:
                    raise
            else:
                if lease.granted_ttl:
                    yield lease


def _describe_lease(lease: TimeToLiveResult, keys_max: int) -> Json:
    return {
        "id": f"{lease.id:x}",
        "ttl": lease.ttl,
        "granted": lease.granted_ttl,
        "count": len(lease.keys),
        "keys": [*map(name_of, sorted(lease.keys)[:keys_max])],
    }


def _describe_lock_key(stored: KeyValue) -> Json:
    return {
        "path": name_of(stored.key),
        "lease": f"{stored.lease:x}" if stored.lease else None,
        "created": stored.create_revision,
        "value": name_of(stored.value[:_VALUE_BYTES]),
    }
