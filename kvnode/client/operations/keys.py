"""The client's methods that read and write keys."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, SupportsInt

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError, is_too_large
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.times import When
from kvnode.base.versions import FORMAT_METADATA
from kvnode.base.wire import protos
from kvnode.client import messages
from kvnode.client.arguments import public
from kvnode.client.messages import Condition, Data, Operation, RangeGuard, as_bytes, key_range
from kvnode.client.operations.sender import RequestSender
from kvnode.client.operations.single_write import Guard, PutFields, SingleWrite
from kvnode.client.operations.split_batch import on_shared_loop, write_pairs
from kvnode.client.reads.revision_lookup import times_unknown
from kvnode.client.reads.store_identity import format_in_force
from kvnode.client.results import (
    BatchResult,
    CompactResult,
    CountResult,
    DeleteResult,
    Event,
    KeyValue,
    PutResult,
    RangePart,
    RangeResult,
    TxnBatchResult,
    TxnResult,
)


def _decode_range(revision: When, response: bytes, count_only: bool = False) -> RangeResult:
    """Decodes a RangeResponse.

    etcd does not support point-in-time reads, and would silently return the current keys. Only
    kvnode sets `revision_at`, so a response without it is an error if `revision` is a time.
    """
    result = (CountResult if count_only else RangeResult).decode(response)
    if not (isinstance(revision, int) or result.revision_at):
        raise times_unknown()
    return result


@public
class KeyOperations(RequestSender):
    """etcd's KV service, and kvnode's batches and history."""

    async def put(
        self,
        key: Data,
        value: Data = b"",
        *,
        ttl: int | None = None,
        message: str = "",
        lease: SupportsInt = 0,
        prev_kv: bool = False,
        ignore_value: bool = False,
        ignore_lease: bool = False,
        guard: Guard | None = None,
        timeout: float | None = None,
    ) -> PutResult:
        """Writes a key.

        Durability: when this returns, the write is on disk on a quorum, and later reads see it.

        ttl: the key is deleted after this many seconds, unless it is written again. It gets its own
            lease, which is not renewed. By default, the shortest lease lasts 2 seconds.
        message: the reason for the change, stored as revision metadata (at most 1,024 bytes). Needs
            kvnode. With `prev_kv`, `guard` or an `ignore_` option, it needs read permission too.
        """
        put = PutFields(
            as_bytes(key), as_bytes(value), int(lease), prev_kv, ignore_value, ignore_lease
        )
        write = self._single_write(guard, timeout)
        if ttl is None:
            return await write.put(put, message)
        return await write.put_with_ttl(put, message, ttl)

    async def get(
        self,
        key: Data,
        *,
        revision: When = 0,
        serializable: bool = False,
        stamps: bool = False,
        metadata: bool = False,
        timeout: float | None = None,
    ) -> KeyValue | None:
        """Reads a key, now or at `revision`. Returns None if the key doesn't exist."""
        body = messages.range_request(
            key, revision=revision, serializable=serializable, stamps=stamps, metadata=metadata
        )
        kvs = _decode_range(revision, await self._call(Kind.RANGE, body, timeout)).kvs
        return kvs[0] if kvs else None

    async def range(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        limit: int = 0,
        revision: When = 0,
        sort_order: str = "NONE",
        sort_target: str = "KEY",
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        min_mod_revision: When = 0,
        max_mod_revision: When = 0,
        min_create_revision: When = 0,
        max_create_revision: When = 0,
        stamps: bool = False,
        metadata: bool = False,
        timeout: float | None = None,
    ) -> RangeResult:
        """Reads a key or a range.

        sort_order: ASCEND or DESCEND. NONE also sorts in ascending order.
        sort_target: KEY, VERSION, CREATE, MODIFY or VALUE.
        count_only: True returns only the number of keys. With one of the filters below, the client
            has to read the keys' names to count them.
        min_mod_revision: leaves out keys that were last changed before this revision or time.
        max_mod_revision: leaves out keys that were changed after it, unless it is 0.
        min_create_revision: leaves out keys that were created before it.
        max_create_revision: leaves out keys that were created after it, unless it is 0.
        """
        key, range_end = key_range(key, range_end, prefix)
        filters = min_mod_revision, max_mod_revision, min_create_revision, max_create_revision
        # A server's count ignores the filters.
        counts_here = count_only and any(bound != 0 for bound in filters)
        body = messages.range_request(
            key,
            range_end,
            limit=0 if counts_here else limit,
            revision=revision,
            sort_order=sort_order,
            sort_target=sort_target,
            serializable=serializable,
            keys_only=keys_only or counts_here,
            count_only=count_only and not counts_here,
            stamps=stamps,
            metadata=metadata,
            min_mod_revision=await self._first_revision(min_mod_revision, timeout),
            max_mod_revision=await self._last_revision(max_mod_revision, timeout),
            min_create_revision=await self._first_revision(min_create_revision, timeout),
            max_create_revision=await self._last_revision(max_create_revision, timeout),
        )
        result = _decode_range(revision, await self._call(Kind.RANGE, body, timeout), count_only)
        if counts_here:
            result.count, result.kvs = len(result.kvs), []
        return result

    async def range_stream(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        limit: int = 0,
        revision: When = 0,
        serializable: bool = False,
        keys_only: bool = False,
        stamps: bool = False,
        metadata: bool = False,
    ) -> AsyncIterator[RangeResult]:
        """Reads a large range in parts, sorted by key. Needs kvnode, or etcd 3.7 or newer.

        Errors: RequestError if the server refuses. UnavailableError if no member responds within
        the client's timeout. ConnectionLost if the stream breaks; the parts already received are
        valid.
        """
        key, range_end = key_range(key, range_end, prefix)
        body = messages.range_request(
            key,
            range_end,
            limit=limit,
            revision=await self._last_revision(revision, timeout=None),
            serializable=serializable,
            keys_only=keys_only,
            stamps=stamps,
            metadata=metadata,
        )
        async for part in self._stream(Kind.RANGE_STREAM, body):
            yield RangePart.decode(part).range

    async def revision_at(self, time: When, *, timeout: float | None = None) -> int:
        """Returns the last revision at or before a time. Needs kvnode.

        Methods that read at a revision, or start from one, also accept a time directly.

        time: a timezone-aware datetime, a timedelta (that long ago), or text such as "2h" and
            "2027-01-05T12:00Z". An int is a revision, and is returned as it is.

        Errors: RequestError if the time is before the oldest retained revision, if a clock that was
        set back has made it ambiguous, or on etcd. UnavailableError if no member responds in time.
        """
        return await self._last_revision(time, timeout)

    async def delete(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        message: str = "",
        prev_kv: bool = False,
        guard: Guard | None = None,
        timeout: float | None = None,
    ) -> DeleteResult:
        """Deletes a key or a range. The result is true if a key was deleted.

        message: the reason for the change, stored as revision metadata (at most 1,024 bytes). Needs
            kvnode and read permission. Above 100,000 keys or 32 MiB, it raises CallerError.
        """
        key, range_end = key_range(key, range_end, prefix)
        return await self._single_write(guard, timeout).delete(key, range_end, prev_kv, message)

    async def txn(
        self,
        *conditions: Condition,
        then: Sequence[Operation] = (),
        otherwise: Sequence[Operation] = (),
        guard: Guard | None = None,
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically executes `then` if all conditions hold, else `otherwise` (compare-and-swap).

            client.txn(version("a") == 0, then=[put("a", "1")], otherwise=[get("a")])

        Build the conditions and operations with the functions in `kvnode`, such as those above.
        The result is true if all conditions held.
        """
        body = messages.txn_request(conditions, then, otherwise)
        return await self._single_write(guard, timeout).txn(body)

    async def compact(
        self, revision: When, *, physical: bool = False, timeout: float | None = None
    ) -> CompactResult:
        """Compacts the MVCC history, which discards old revisions.

        revision: the oldest revision or time that stays readable.
        physical: True waits until garbage collection has freed the space. The client's timeout does
            not apply to that wait.
        """
        body = protos.CompactionRequest.encode(
            revision=await self._last_revision(revision, timeout), physical=physical
        )
        call = self._long_call if physical else self._call
        return CompactResult.decode(await call(Kind.COMPACT, body, timeout))

    async def put_batch(
        self,
        pairs: Mapping[Any, Any] | Iterable[tuple[Data, Data]],
        *,
        one_revision: bool = False,
        timeout: float | None = None,
        progress: Progress = no_progress,
    ) -> BatchResult:
        """Writes any number of keys, in bounded memory. Needs a tcp:// endpoint.

        Each put gets its own revision. Refused puts are listed in `refused`, by their positions in
        the input, and the rest are applied. A repeated key ends with its last value.

        Up to 245,000 pairs and 16 MiB are one request and one Raft log entry, unless the node has
        too little memory for that. Longer input is split, and several requests are in flight. Its
        revisions need not follow the order of the input, and other writes may lie between them.

        pairs: a mapping of keys to values, or any iterable of (key, value). Both are bytes or str.
        one_revision: write all keys in one revision, or none of them. The keys must be unique, and
            at most 100,000 and 32 MiB. This also works on kvnode's http:// and https:// endpoints.
        timeout: how many seconds each request may take, with retries. It does not limit the whole
            call, or the reading of `pairs`. None uses the client's timeout.
        progress: called with "writing", the number of pairs done, and their total or None. After a
            success, the last call has the total twice.

        Errors: PartialBatchError if split input stops partway, whatever the cause, or if `progress`
        raises after a write. It says which pairs are stored and which are unknown. For split input,
        so does a note on a KeyboardInterrupt. For one request, UncertainError if it may have been
        executed, and AppliedError if it was, but its response is lost. After any other error,
        nothing was changed: RequestError if the server refuses, UnavailableError if no member
        responds in time, TypeError or ValueError for a bad argument. A pair of a wrong type, or
        above the node's --max-request-bytes, stops the call, and the error names its position.
        """
        send = partial(self._call, timeout=timeout)
        return await write_pairs(pairs, one_revision, progress, send, on_shared_loop(self._link))

    async def txn_batch(
        self, txns: Iterable[bytes], *, timeout: float | None = None
    ) -> TxnBatchResult:
        """Executes many transactions, each in its own revision. Needs a tcp:// endpoint.

        txns: encoded TxnRequests, as `kvnode.client.messages.txn_request` returns them.
        """
        body = messages.batch(txns)
        return TxnBatchResult.decode(await self._call(Kind.TXN_BATCH, body, timeout))

    async def publish(
        self,
        puts: Mapping[Any, Any],
        deletes: Iterable[Data] = (),
        *,
        compared_at: int = 0,
        guards: Iterable[RangeGuard] = (),
        excluded: Iterable[Sequence[Data]] = (),
        leases: Mapping[Any, SupportsInt] | None = None,
        metadata: Mapping[Any, Any] | None = None,
        message: str = "",
        timeout: float | None = None,
    ) -> BatchResult:
        """Atomically writes up to 100,000 changes or 32 MiB in one revision. Needs kvnode.

        `kvnode.pipeline` computes the arguments from a source, and also works on etcd.

        puts: the keys to write and their values, as bytes or str.
        deletes: the keys to delete.
        compared_at: the revision at which the caller read the keys. If one has changed since, or a
            guard fails, the request is refused with the code CONFLICT. 0 writes unconditionally.
        guards: further keys that must not have changed, as `kvnode.client.messages.RangeGuard`.
        excluded: patterns of keys that guards ignore, each like `"/app/*.lock".split("*")`.
        leases: maps keys of `puts` to the lease, or lease ID, to attach them to.
        metadata: maps keys of `puts` to their new metadata, at most 256 bytes each. b"" clears it,
            and the other keys keep theirs. If the store can't keep metadata (`supports_metadata`),
            a request that sets any is refused with the code NEEDS_UPGRADE.
        message: the reason for the change, stored as revision metadata. If the store is
            full, deletes succeed without it.
        """
        body = messages.publish_request(
            puts, deletes, compared_at, guards, excluded, leases, message, metadata
        )
        # An older server would ignore the field, and write the values without their metadata.
        if (
            metadata
            and any(metadata.values())
            and not await self.supports_metadata(timeout=timeout)
        ):
            raise RequestError(Code.NEEDS_UPGRADE)
        try:
            return BatchResult.decode(await self._call(Kind.PUBLISH, body, timeout))
        except RequestError as error:
            if is_too_large(error) and len(puts) > 1:
                error.args = (
                    f"{error}; `kvnode.pipeline.plan(client, pairs).apply(atomic=False)` writes "
                    "any number of keys, in several revisions",
                )
            raise

    async def supports_metadata(self, *, timeout: float | None = None) -> bool:
        """Returns whether the store can keep the `metadata` of `publish`.

        etcd can't, and neither can a cluster before `kvnode upgrade finish` to data format 4.
        """
        timeout = self._timeout if timeout is None else timeout
        return await format_in_force(self._link, timeout) >= FORMAT_METADATA

    async def past_events(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        start_revision: When = 1,
        stamps: bool = False,
        metadata: bool = False,
    ) -> AsyncIterator[list[Event]]:
        """Yields the stored changes of a key or a range up to now, in lists of whole revisions.

        Unlike a watch, it ends. Needs kvnode, or etcd 3.5.13 or newer.

        start_revision: the revision or time to start from, inclusive.

        Errors: CompactedError if that revision has been compacted. RequestError if the server
        refuses. UnavailableError if no member responds in time.
        """
        from kvnode.client.reads.past_events import replay

        key, range_end = key_range(key, range_end, prefix)
        start = await self._first_revision(start_revision or 1, timeout=None)
        async for events in replay(
            self._link, key, range_end, start, stamps, metadata, self._timeout
        ):
            yield events

    def _single_write(self, guard: Guard | None, timeout: float | None) -> SingleWrite:
        return SingleWrite(self._link, self._timeout if timeout is None else timeout, guard)
