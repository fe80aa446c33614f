"""One call of `put`, `delete` or `txn`. A TTL or a commit message takes several requests.

Only a Publish, kvnode's request for an atomic set of changes, can carry a commit message. A Publish
names single keys and returns no old values. So a write with a message first reads what it needs,
and starts again if the Publish finds that those keys have changed.

A `Guard` is a lock that must be held during the write. A `RangeGuard` is a condition of a Publish:
a range still has a given number of keys, and none has changed after the revision `compared_at`.

Invariants:
  1. At most one request changes keys. So an error of any other means that nothing was changed.
  2. All requests share the call's timeout.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Protocol, cast

from kvnode._core.codec.messages import encode_put
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import AppliedError, CallerError, KvnodeError, LockLostError, RequestError
from kvnode.base.limits import MIB, PUBLISH_BYTES_MAX, PUBLISH_CHANGES_MAX
from kvnode.base.wire import protos
from kvnode.client import messages
from kvnode.client.links.link import Link, conditions_held
from kvnode.client.messages import RangeGuard
from kvnode.client.operations.leases import grant_new_lease
from kvnode.client.results import DeleteResult, Header, PutResult, RangeResult, TxnResult

ATTEMPTS = 6
_WITHOUT = "leave out the message"
_AS_OPERATION = {
    Kind.PUT: messages.op_put,
    Kind.DELETE_RANGE: messages.op_delete_range,
    Kind.TXN: messages.op_txn,
}


class Guard(Protocol):
    """A lock, or the leadership in an election."""

    @property
    def name(self) -> bytes: ...

    @property
    def key(self) -> bytes: ...

    @property
    def revision(self) -> int: ...

    @property
    def condition(self) -> bytes: ...


class _HeldLock(NamedTuple):
    """A guard as it was when the call began. Another thread may acquire the same object later."""

    name: bytes
    key: bytes
    revision: int
    condition: bytes


class PutFields(NamedTuple):
    """The fields of a PutRequest."""

    key: bytes
    value: bytes
    lease: int
    prev_kv: bool
    ignore_value: bool
    ignore_lease: bool


class SingleWrite:
    """Sends the requests of one call. Errors: those of `Link.call`, and LockLostError."""

    def __init__(self, link: Link, timeout: float | None, guard: Guard | None) -> None:
        self._link = link
        self._deadline = None if timeout is None else link.loop.time() + timeout
        self._lock = None
        if guard is not None:
            self._lock = _HeldLock(guard.name, guard.key, guard.revision, guard.condition)

    async def put(self, put: PutFields, message: str) -> PutResult:
        """Writes a key."""
        if message:
            return await _until_unchanged(partial(self._publish_put, put, message))
        return cast(PutResult, await self._execute(Kind.PUT, encode_put(*put)))

    async def put_with_ttl(self, put: PutFields, message: str, ttl: int) -> PutResult:
        """Writes a key with a new lease of `ttl` seconds. Errors: also ValueError."""
        if ttl < 1:
            raise ValueError(f"ttl must be 1 second or more, not {ttl}")
        if put.lease or put.ignore_lease:
            raise ValueError("ttl gives the key a new lease, so it excludes lease and ignore_lease")
        lease = await grant_new_lease(self._link, ttl, self._seconds_left(), "nothing was written")
        try:
            return await self.put(put._replace(lease=lease.id), message)
        except CallerError:  # after any other error, the key may depend on the lease
            with suppress(KvnodeError):
                await self._request(
                    Kind.LEASE_REVOKE, protos.LeaseRevokeRequest.encode(ID=lease.id)
                )
            raise

    async def delete(
        self, key: bytes, range_end: bytes, prev_kv: bool, message: str
    ) -> DeleteResult:
        """Deletes a key or a range."""
        if message:
            attempt = partial(self._publish_delete, key, range_end, prev_kv, message)
            return await _until_unchanged(attempt)
        body = messages.delete_range_request(key, range_end, prev_kv=prev_kv)
        return cast(DeleteResult, await self._execute(Kind.DELETE_RANGE, body))

    async def txn(self, body: bytes) -> TxnResult:
        """Executes an encoded TxnRequest."""
        return cast(TxnResult, await self._execute(Kind.TXN, body))

    def _seconds_left(self) -> float | None:
        return None if self._deadline is None else max(0, self._deadline - self._link.loop.time())

    def _request(self, kind: Kind, body: bytes) -> Awaitable[Any]:
        return self._link.request(kind, body, self._seconds_left())

    async def _execute(self, kind: Kind, body: bytes) -> Any:
        """Returns the result of a request, which is executed only while the lock is held."""
        if self._lock is None:
            return await self._request(kind, body)
        guarded = messages.txn_request([self._lock.condition], [_AS_OPERATION[kind](body)])
        try:
            response: TxnResult = await self._request(Kind.TXN, guarded)
        except AppliedError as applied:  # its `succeeded` is about the guard, not the operation
            if conditions_held(applied):
                raise AppliedError(applied.revision) from None
            raise LockLostError(self._lock.name) from None
        if not response.succeeded:
            raise LockLostError(self._lock.name)
        result = response.responses[0]
        result.header = response.header
        return result

    # --- with a message ---------------------------------------------------------------------------

    async def _publish_put(self, put: PutFields, message: str) -> PutResult:
        key, value, lease, prev_kv, ignore_value, ignore_lease = put
        if ignore_value and value:
            raise RequestError(Code.VALUE_PROVIDED)
        if ignore_lease and lease:
            raise RequestError(Code.LEASE_PROVIDED)
        stored = None
        compared_at = 0
        guards = []
        if prev_kv or ignore_value or ignore_lease or self._lock:
            current = await self._read(key)
            compared_at = current.revision
            guards = [RangeGuard(key, b"", current.count)]
            if current.kvs:
                stored = current.kvs[0]
                value = stored.value if ignore_value else value
                lease = stored.lease if ignore_lease else lease
            elif ignore_value or ignore_lease:
                raise RequestError(Code.KEY_NOT_FOUND)
        header = await self._publish({key: value}, [], compared_at, guards, message, lease)
        return PutResult(header=header, prev_kv=stored if prev_kv else None)

    async def _publish_delete(
        self, key: bytes, range_end: bytes, prev_kv: bool, message: str
    ) -> DeleteResult:
        """A leased key that is created between the read and the write stays: guards ignore it."""
        # With keys_only, etcd 3.7 would hide the leases.
        current = await self._read(key, range_end)
        size = sum(len(stored.key) + len(stored.value) for stored in current)
        if current.more or size > PUBLISH_BYTES_MAX:
            raise CallerError(
                f"nothing was deleted, because at most {PUBLISH_CHANGES_MAX:,} keys and "
                f"{PUBLISH_BYTES_MAX // MIB} MiB can share a message: {_WITHOUT}"
            )
        header = current.header
        if current:
            unleased = len([stored for stored in current if not stored.lease])
            guards = [RangeGuard(key, range_end, unleased)] if range_end else []
            keys = [stored.key for stored in current]
            header = await self._publish({}, keys, current.revision, guards, message)
        return DeleteResult(
            header=header, deleted=current.count, prev_kvs=current.kvs if prev_kv else []
        )

    async def _read(self, key: bytes, range_end: bytes = b"") -> RangeResult:
        """Reads keys, and checks that the lock was still held at that revision."""
        body = messages.range_request(key, range_end, limit=PUBLISH_CHANGES_MAX)
        current: RangeResult = await self._request(Kind.RANGE, body)
        if self._lock:
            holders = await self._request(Kind.RANGE, messages.range_request(self._lock.key))
            if not any(holder.create_revision == self._lock.revision for holder in holders):
                raise LockLostError(self._lock.name)
        return current

    async def _publish(
        self,
        puts: Mapping[bytes, bytes],
        deletes: Sequence[bytes],
        compared_at: int,
        guards: Sequence[RangeGuard],
        message: str,
        lease: int = 0,
    ) -> Header:
        if self._lock:
            guards = [*guards, RangeGuard(self._lock.key, b"", key_count=1)]
        leases = dict.fromkeys(puts, lease)
        body = messages.publish_request(puts, deletes, compared_at, guards, (), leases, message)
        return cast(Header, (await self._request(Kind.PUBLISH, body)).header)


async def _until_unchanged[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeats a read and its Publish after a conflict."""
    for _ in range(ATTEMPTS):
        try:
            return await attempt()
        except RequestError as error:
            if error.code == Code.UNKNOWN_KIND:
                raise RequestError(
                    error.code, f"this server is not kvnode, so {_WITHOUT}"
                ) from None
            if error.code != Code.CONFLICT:
                raise
    raise RequestError(
        Code.CONFLICT,
        f"nothing was written, because someone else changed the keys during each of {ATTEMPTS} "
        f"attempts; try again, or {_WITHOUT}",
    )
