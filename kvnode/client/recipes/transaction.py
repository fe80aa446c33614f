"""`client.transaction(function)`: optimistic transactions written as Python code.

A transaction object is one attempt. All its reads see the revision of its first read. Its writes
are buffered until the commit: one etcd transaction that executes them if no key that was read has
changed. Otherwise the function runs again.
"""

from __future__ import annotations

from typing import SupportsInt

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import AppliedError, RequestError
from kvnode.client import conditions
from kvnode.client.arguments import public
from kvnode.client.links.link import Link, conditions_held
from kvnode.client.messages import Data, as_bytes, range_request, txn_request
from kvnode.client.resource import ClientPart
from kvnode.client.results import KeyValue


class Conflict(Exception):
    """A key that was read has changed, so the function must run again."""


@public
class AsyncTransaction(ClientPart):
    """The argument of a transaction function. It sees one revision, plus its own writes."""

    def __init__(self, link: Link, timeout: float | None) -> None:
        self.revision = 0
        """The revision that it reads at, or 0 before the first read."""
        self._link = link
        self._timeout = timeout
        self._read: dict[bytes, KeyValue | None] = {}
        self._written: dict[bytes, tuple[bytes | None, int]] = {}

    def _describe(self) -> str:
        return f"revision={self.revision}"

    async def get(self, key: Data) -> bytes | None:
        """Returns the key's value, or None if the key doesn't exist."""
        key = as_bytes(key)
        if key in self._written:
            value, _lease = self._written[key]
            return value
        if key not in self._read:
            request = range_request(key, revision=self.revision)
            try:
                response = await self._link.request(Kind.RANGE, request, self._timeout)
            except RequestError as error:
                if error.code is Code.COMPACTED:
                    raise Conflict from None
                raise
            self.revision = self.revision or response.revision
            self._read[key] = response.kvs[0] if response.kvs else None
        kv = self._read[key]
        return None if kv is None else kv.value

    def put(self, key: Data, value: Data, lease: SupportsInt = 0) -> None:
        """Writes a key when the transaction commits. Errors: TypeError for a bad argument."""
        self._written[as_bytes(key)] = as_bytes(value), int(lease)

    def delete(self, key: Data) -> None:
        """Deletes a key when the transaction commits. Errors: TypeError for a bad argument."""
        self._written[as_bytes(key)] = None, 0

    async def _commit(self) -> None:
        """Executes the writes. Errors: Conflict if a key that was read has changed."""
        if not self._written:
            return
        unchanged = [
            conditions.mod_revision(key) == (0 if kv is None else kv.mod_revision)
            for key, kv in self._read.items()
        ]
        writes = [
            conditions.delete(key) if value is None else conditions.put(key, value, lease=lease)
            for key, (value, lease) in self._written.items()
        ]
        body = txn_request(unchanged, writes)
        try:
            succeeded = (await self._link.request(Kind.TXN, body, self._timeout)).succeeded
        except AppliedError as applied:
            succeeded = conditions_held(applied)
        if not succeeded:
            raise Conflict
