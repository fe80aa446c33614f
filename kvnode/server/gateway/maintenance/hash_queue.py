"""Computes Hash and HashKV, one step per turn.

A hash reads the whole history. In one piece, it would keep the gateway from serving anybody else.
So each turn computes one step, with a new read snapshot.

Between two steps, garbage collection (GC) may delete records that a compaction has made obsolete,
and that the hash still needs. So the gateway publishes the hash's lowest revision, and GC waits for
it, unless the quota runs short. If GC overtakes a hash, the hash restarts. After ATTEMPTS_MAX it
fails as compacted, because its caller may have no timeout.

Invariant: hashes run one at a time and use at most HASH_WORK per turn.

Any number of requests may wait, because each is charged to its connection, and is dropped when that
closes.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from kvnode._core.mvcc.hashkv import HistoryHash
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared import metrics
from kvnode._core.shared.counters import HASHING, gateway_slot
from kvnode._core.shared.work import work_done
from kvnode.base.codes import Code
from kvnode.base.system.clock import monotonic_us
from kvnode.server.gateway.context.callers import Caller
from kvnode.server.gateway.context.database_view import DatabaseView
from kvnode.server.gateway.context.turns import TurnScheduler

HASH_WORK = 5_000  # in units of 100 ns, so half of the millisecond that a step may take
ATTEMPTS_MAX = 10


class HashOfKeys(NamedTuple):
    """A CRC-32C of the visible history, and the revisions that it covers."""

    crc: int
    revision: int
    compact_revision: int
    """-1 if the store was never compacted."""
    current_revision: int


HashDone = Callable[[int, HashOfKeys | None], None]


class _QueuedHash(NamedTuple):
    revision: int
    whole: bool
    done: HashDone
    count_work: Callable[[int], None]
    added_us: int
    attempt: int = 1


class HashQueue:
    def __init__(self, view: DatabaseView, turns: TurnScheduler) -> None:
        self.view = view
        self.turns = turns
        self.queue: OrderedDict[Caller, _QueuedHash] = OrderedDict()
        self.wants_turn = False
        self.job: HistoryHash | None = None
        """The computation for the first request. It reads through `reader`."""
        self.reader: RangeReader | None = None

    def _publish_revision(self) -> None:
        slot = gateway_slot(HASHING, self.view.number)
        self.view.counters.set(slot, self.job.lowest if self.job else 0)

    def add(
        self,
        revision: int,
        whole: bool,
        caller: Caller,
        done: HashDone,
        count_work: Callable[[int], None],
    ) -> None:
        """Hash the keys at `revision` (0: the latest). `whole` includes the other trees."""
        self.queue[caller] = _QueuedHash(revision, whole, done, count_work, monotonic_us())
        caller.when_disconnected(lambda: self._cancel(caller))
        self.wants_turn = True
        self.turns.soon()

    def _cancel(self, caller: Caller) -> None:
        if caller is next(iter(self.queue), None):
            self.job = self.reader = None
            self._publish_revision()
        self.queue.pop(caller, None)
        self.wants_turn = bool(self.queue)

    def refuse_all(self, code: Code) -> None:
        """Fail all requests, including the one in progress."""
        self.job = self.reader = None
        self._publish_revision()
        queue, self.queue = self.queue, OrderedDict()
        self.wants_turn = False
        for request in queue.values():
            request.done(code, None)

    def turn(self) -> None:
        """Compute one step of the first request. The queue must not be empty."""
        caller, request = next(iter(self.queue.items()))
        revision, whole, done, count_work, added_us, attempt = request
        reader = self.view.snapshot()
        first_step = self.job is None
        if self.job is None or self.reader is not reader:  # a new generation has a new reader
            self.job = HistoryHash(reader, revision, whole)
            self.reader = reader
        job = self.job
        work_before = work_done()
        is_complete = job.step(HASH_WORK)
        count_work(work_done() - work_before)
        if is_complete:
            self.job = self.reader = None
            if job.code == Code.OK:
                histogram = metrics.HASH_TIME if whole else metrics.HASH_KV_TIME
                histogram.observe((monotonic_us() - added_us) * 1000)
            # In the first step, the revision was compacted from the start, so a retry can't help.
            was_overtaken = job.code == Code.COMPACTED and not first_step
            if was_overtaken and attempt < ATTEMPTS_MAX:
                self.queue[caller] = request._replace(attempt=attempt + 1)
            else:
                self.queue.popitem(last=False)
                self.wants_turn = bool(self.queue)
                revisions = job.revision, job.compact_revision, job.current_revision
                done(job.code, HashOfKeys(job.crc, *revisions) if job.code == Code.OK else None)
        self._publish_revision()
        if self.queue:
            self.turns.soon()

    def check(self) -> None:
        """Assert the invariants. For tests."""
        assert self.wants_turn == bool(self.queue), "wants_turn disagrees with the queue of hashes"
        assert self.queue or self.job is None, "a hash is running without a request"
        assert (self.job is None) == (self.reader is None)
