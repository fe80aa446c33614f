"""Writes any number of pairs for `put_batch`, in bounded memory.

The input is encoded in parts, each a PutBatch of its own. Parts that fit one request are joined.
Longer input is sent part by part, with several requests in flight.

`write_pairs` runs in the caller's thread, because that is where the caller's iterator and progress
function belong: a cursor of SQLite works in no other. Only the requests run on the client's loop.

Invariants:
  1. Two requests in flight share no key, because one could overtake the other.
  2. A part counts as unknown from before it is sent until its outcome is certain. So no error or
     interrupt can hide it.
  3. No request is sent after one is known to have failed.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sized
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

from kvnode._core.codec.messages import decode_fields, encode_put_batch
from kvnode.base import limits
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import (
    CallerError,
    PartialBatchError,
    RequestError,
    UnavailableError,
    UncertainBatchError,
    reason_of,
)
from kvnode.base.progress import Progress
from kvnode.client.concurrency.futures import OnLoop
from kvnode.client.links.link import CreditExceeded, Link
from kvnode.client.messages import WrongTypeError, as_bytes, wrong_type
from kvnode.client.results import BatchResult, Refusal

Send = Callable[[Kind, bytes], Awaitable[bytes]]
"""Sends one request. It must be called on the client's loop."""

_NOT_ATOMIC = (
    f"one revision holds at most {limits.PUBLISH_CHANGES_MAX:,} keys and "
    f"{limits.PUBLISH_BYTES_MAX // limits.MIB} MiB; without one_revision, there is no limit"
)


@dataclass(frozen=True)
class _Part:
    """Neighbouring pairs of the input, and the request that writes them."""

    positions: range
    keys: list[bytes]
    body: bytes


async def write_pairs(
    pairs: Iterable[Any], one_revision: bool, progress: Progress, send: Send, on_loop: OnLoop
) -> BatchResult:
    """Implements `put_batch`, whose docstring is the contract. It suspends only in `on_loop`."""
    total = len(pairs) if isinstance(pairs, Sized) else None
    progress("writing", 0, total)
    parts = _encode_parts(pairs)
    first_parts, is_whole_input = _read_one_request(parts, one_revision)
    if is_whole_input:
        whole = _join(first_parts)
        kind = Kind.PUBLISH if one_revision else Kind.PUT_BATCH
        try:
            result: BatchResult = await on_loop(partial(_write_part, send, kind, whole))
        except CreditExceeded:  # a node with little memory takes only smaller requests
            if one_revision or len(first_parts) == 1:
                raise
        else:
            _report_end(progress, whole.positions, result)
            return result
    if one_revision:
        raise RequestError(Code.REQUEST_TOO_LARGE, _NOT_ATOMIC)
    return await _SplitBatch(send, on_loop, progress, total).write(chain(first_parts, parts))


def on_shared_loop(link: Link) -> OnLoop:
    """Returns `on_loop` for a caller that runs on the client's loop itself.

    The caller's iterator and progress function block that loop, and with it the requests in flight.
    So the time between two calls of `on_loop` does not count toward their timeouts.
    """
    blocked_since = link.loop.time()

    async def on_loop(work: Callable[[], Awaitable[Any]]) -> Any:
        nonlocal blocked_since
        link.extend_deadlines(Kind.PUT_BATCH, link.loop.time() - blocked_since)
        try:
            return await work()
        finally:
            blocked_since = link.loop.time()

    return on_loop


def _report_end(progress: Progress, positions: range, result: BatchResult) -> None:
    """Calls `progress` after a single request. Its failure must not hide what is stored."""
    try:
        progress("writing", len(positions), len(positions))
    except Exception as error:
        reason = reason_of(error) or type(error).__name__
        raise _outcome(reason, [(positions, result)], unknown=[]) from error


def _encode_parts(pairs: Iterable[Any]) -> Iterator[_Part]:
    """Yields at least one part. Errors: TypeError, ValueError, and those of the iterator."""
    keys: list[bytes] = []
    values: list[bytes] = []
    start = size = 0

    def finished_part() -> _Part:
        return _Part(range(start, start + len(keys)), keys, encode_put_batch(keys, values))

    for position, pair in enumerate(pairs):
        try:
            if not isinstance(pair, (tuple, list)) or len(pair) != 2:
                raise wrong_type("a (key, value) pair", pair)
            key, value = as_bytes(pair[0]), as_bytes(pair[1])
        except WrongTypeError as error:
            raise TypeError(f"{_item_at(position)} that {error}") from None
        except UnicodeEncodeError as error:
            raise ValueError(f"{_item_at(position)} that is not Unicode: {error.reason}") from None
        if size >= limits.BATCH_PART_BYTES or len(keys) == limits.BATCH_PART_PUTS:
            yield finished_part()
            keys, values, start, size = [], [], position, 0
        keys.append(key)
        values.append(value)
        size += len(key) + len(value)
    yield finished_part()


def _item_at(position: int) -> str:
    return f"put_batch() argument 'pairs' has an item at position {position:,}"


def _read_one_request(parts: Iterator[_Part], one_revision: bool) -> tuple[list[_Part], bool]:
    """Reads parts until they exceed one request. Returns them, and whether they are all."""
    puts_max, bytes_max = limits.BATCH_PUTS_MAX, limits.BATCH_BYTES_MAX
    if one_revision:
        puts_max, bytes_max = limits.PUBLISH_CHANGES_MAX, limits.PUBLISH_MESSAGE_BYTES_MAX
    first_parts, size = [], 0
    for part in parts:
        first_parts.append(part)
        size += len(part.body)
        if part.positions.stop > puts_max or size > bytes_max:
            return first_parts, False
    return first_parts, True


def _join(parts: list[_Part]) -> _Part:
    """Protobuf messages can be concatenated. The keys are left out: no other request is sent."""
    return _Part(range(parts[-1].positions.stop), [], b"".join(part.body for part in parts))


async def _write_part(send: Send, kind: Kind, part: _Part) -> BatchResult:
    """Returns a result whose refusals have their positions in the whole input."""
    try:
        result = BatchResult.decode(await send(kind, part.body))
    except RequestError as error:
        if error.code == Code.REQUEST_TOO_LARGE and part.positions:
            # The node refuses the whole request for one such put, and does not say for which.
            sizes = [len(put) for _, put in decode_fields(part.body) if isinstance(put, bytes)]
            position = part.positions[sizes.index(max(sizes))]
            error.args = (
                f"{error}; its largest pair is at position {position:,}, and takes "
                f"{max(sizes):,} bytes",
            )
        raise
    for refusal in result.refused:
        refusal.index += part.positions.start
    return result


class _SplitBatch:
    """Sends parts, and keeps account of their outcomes."""

    def __init__(self, send: Send, on_loop: OnLoop, progress: Progress, total: int | None) -> None:
        self._send = send
        self._on_loop = on_loop
        self._progress = progress
        self._total = total
        self._in_flight: deque[tuple[_Part, asyncio.Task[BatchResult]]] = deque()
        self._unknown: list[range] = []
        self._executed: list[tuple[range, BatchResult]] = []

    async def write(self, parts: Iterator[_Part]) -> BatchResult:
        """Errors: as for `put_batch`."""
        try:
            await self._write(parts)
        except Exception as error:
            while self._in_flight:
                with suppress(Exception):  # the first error is the cause
                    await self._finish_oldest()
            if not (self._executed or self._unknown):
                raise
            reason = reason_of(error) or type(error).__name__
            raise _outcome(reason, self._executed, self._unknown) from error
        except BaseException as interrupt:
            interrupt.add_note(str(_outcome("it was interrupted", self._executed, self._unknown)))
            await self._on_loop(self._cancel)
            raise
        results = [result for _, result in self._executed]
        first_revisions = [result.first_revision for result in results if result.applied]
        return BatchResult(
            header=max(results, key=lambda result: result.revision).header,
            refused=self._refused(),
            first_revision=min(first_revisions, default=0),
            last_revision=max(result.last_revision for result in results),
            applied=sum(result.applied for result in results),
        )

    async def _write(self, parts: Iterator[_Part]) -> None:
        for part in parts:
            keys = set(part.keys)
            while self._must_wait(keys):
                self._progress("writing", await self._finish_oldest(), self._total)
            self._unknown.append(part.positions)
            await self._on_loop(partial(self._start, part))
        self._total = part.positions.stop
        while self._in_flight:
            self._progress("writing", await self._finish_oldest(), self._total)

    def _must_wait(self, keys: set[bytes]) -> bool:
        """Returns whether a request must be finished before a part with these keys is sent."""
        return len(self._in_flight) == limits.BATCH_REQUESTS_MAX or any(
            task.done() or not keys.isdisjoint(part.keys) for part, task in self._in_flight
        )

    async def _finish_oldest(self) -> int:
        """Records a request's outcome, or raises its error. Returns the position after it."""
        part, task = self._in_flight.popleft()
        try:
            result = await self._on_loop(lambda: task)
        except (CallerError, UnavailableError) as error:
            # Another error says nothing about the request: the client may just have been closed.
            if task.done() and not task.cancelled() and task.exception() is error:
                self._unknown.remove(part.positions)
            raise
        self._executed.append((part.positions, result))
        self._unknown.remove(part.positions)
        return part.positions.stop

    async def _start(self, part: _Part) -> None:
        task = asyncio.create_task(_write_part(self._send, Kind.PUT_BATCH, part))
        self._in_flight.append((part, task))
        await asyncio.sleep(0)  # the request starts before an AsyncClient encodes the next part

    async def _cancel(self) -> None:
        for _, task in self._in_flight:
            task.cancel()

    def _refused(self) -> list[Refusal]:
        return [refusal for _, result in self._executed for refusal in result.refused]


def _outcome(
    reason: str, executed: list[tuple[range, BatchResult]], unknown: list[range]
) -> PartialBatchError:
    stored = []
    for positions, result in executed:
        start = positions.start
        for end in [*(refusal.index for refusal in result.refused), positions.stop]:
            stored.append(range(start, end))
            start = end + 1
    kind = UncertainBatchError if unknown else PartialBatchError
    return kind(reason, _merged(stored), _merged(unknown))


def _merged(ranges: list[range]) -> list[range]:
    """Joins the neighbours among ascending ranges, and leaves out the empty ones."""
    merged: list[range] = []
    for positions in filter(None, ranges):
        if merged and merged[-1].stop == positions.start:
            positions = range(merged.pop().start, positions.stop)
        merged.append(positions)
    return merged
