"""The lessor decides when leases expire and when their remaining time is checkpointed.

It runs in the leader's consensus process. Only a revoke in the Raft log ends a lease, so the lessor
just returns batches to propose. Its inputs are stored leases, lease events in apply order
(`_core/lease/leases`), keep-alives, gateway heartbeats, and the monotonic time in microseconds. The
table of leases is `_core/lease/lease_clock`.

Keep-alives are not in the log, so a new leader starts each lease again with its full TTL. With
frequent elections, a long lease would never expire. A lease checkpoint prevents that: it writes the
remaining time into the log, and the next leader starts from there. A checkpoint of 0 restores the
full TTL.

A lease must not expire because its keep-alives could not arrive. So TTLs run in lease time, which
stands still during a clock pause. Such a pause has one of two causes:

  - This process was stalled (SIGSTOP, a frozen machine). A process that stalls again and again is
    only slow, and reads keep-alives in between. So after STALLS_MAX stalls in a row, each counts as
    STALL_US of lease time, and leases still expire.
  - A gateway that carries keep-alives sent no heartbeat. After HEARTBEAT_AGE_US_MAX that gateway is
    ignored, because its clients have moved or gone.

A grace period follows each pause, so that keep-alives waiting in sockets are read before anything
expires. It is as long as the pause, but at most GRACE_US, and does not count as lease time either.
For example, a stall of 5 s delays every expiry by 6 s.

Invariants:
  1. A revoke is proposed only when the lease's TTL has passed in lease time since its grant, its
     last keep-alive, or its loading. So it is never early in monotonic time.
  2. Requests are answered and leases expire only after the table is `loaded`, and only in the term
     for which it was loaded.
  3. A batch of revokes is proposed when the one before it has been applied, so other writes
     alternate with them. While expiry is behind, grants enlarge the next batch (state/backlog), so
     they can't outrun it. A revoke is repeated within a term only if its proposal was refused, or
     if it was applied without effect, as under a CORRUPT alarm. Revokes and checkpoints name the
     grants that the table had, so they don't affect a later lease with the same id.
  4. The log never holds a shorter remaining time than a later response promised. If a lease has
     one, its keep-alives are answered only after a checkpoint of 0 was applied.
  5. A batch of several revokes deletes a bounded number of keys, as counted when it is proposed.

The caller confirms leadership and sends the responses. The gateway enforces the minimum TTL.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from kvnode._core.codec.envelope import build_batch
from kvnode._core.codec.messages import encode_checkpoints, encode_lease
from kvnode._core.lease.lease_clock import LeaseClock
from kvnode._core.lease.leases import count_attached
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.codes import Kind
from kvnode.base.connections.authors import EXPIRY
from kvnode.base.wire import protos
from kvnode.state.backlog import WorkBacklog

CHECKPOINT_SECONDS = 300  # etcd's interval: longer leases are checkpointed this often
BATCH_LEASES = 500  # with one key each, they take 7 ms to apply
BATCH_KEYS = 1000
BATCH_KEYS_PENDING = 20_000  # while expiry has a backlog: 8 MB, which fits the lowest memory limit
BATCH_US_MAX = 1_000_000  # the longest wait for a batch, which the CORRUPT alarm may refuse
CHECKPOINTS_MAX = 1000  # in one proposal, as etcd
FINAL_CHECKPOINTS_MAX = 100_000  # in one proposal at shutdown
STALL_US = 500_000  # a longer gap between two calls of `tick` is a stall
STALLS_MAX = 10  # this many stalls in a row are paused in full
STALLS_RESET_US = 2_000_000  # this long without a stall resets their count
HEARTBEAT_TIMEOUT_US = 1_000_000  # lease time pauses while a gateway's heartbeat is older
HEARTBEAT_AGE_US_MAX = 60_000_000  # a gateway whose heartbeat is this old is ignored
GRACE_US = 1_000_000  # the longest grace period


class LeaseProposal(NamedTuple):
    """A batch to propose. Pass it to `not_proposed` if the proposal is refused, and to
    `on_applied` once its events have arrived."""

    batch: bytes
    ids: list[int]
    expires: bool
    checkpoints: Sequence[tuple[int, int]] = ()  # (id, remaining seconds)
    granted_before: int = 0  # it is only for the leases that were granted before this log index


@dataclass
class _RevokeBatch:
    """The latest batch of revokes, and what has been revoked since it was proposed."""

    count: int = 0
    is_full: bool = False  # more leases may be due
    proposed_at: int = 0
    revoked: int = 0

    @property
    def is_applied(self) -> bool:
        return self.revoked >= self.count


def count_fitting(txn: ReadTxn, leases: list[int], keys_max: int) -> int:
    """Returns how many of the first `leases` have at most `keys_max` keys together."""
    keys_left = keys_max
    for count, lease in enumerate(leases):
        keys_left -= count_attached(txn, lease, count_max=keys_left + 1)
        if keys_left < 0:
            return count
    return len(leases)


class Lessor:
    """Tracks the leases during one term of leadership.

    `fitting(leases, keys_max)` runs `count_fitting` on the current database.
    """

    def __init__(
        self, fitting: Callable[[list[int], int], int], checkpoint_seconds: int = CHECKPOINT_SECONDS
    ) -> None:
        self._count_fitting = fitting
        self.clock = LeaseClock(checkpoint_seconds)
        self.index = 0  # the table includes the events up to this log index
        self.loaded = False
        self.expired = 0  # counts the revokes that were proposed
        self._paused_us = 0  # the sum of all clock pauses
        self._paused_until = 0  # the end of the latest one
        self._ticked_at: int | None = None
        self._grace_until = 0  # the end of the grace period, in monotonic time
        self._stalls = 0  # in a row
        self._stall_ended_at = 0  # the end of the last of them
        self._no_heartbeat_since: int | None = None  # None unless a heartbeat is overdue
        self._batch = _RevokeBatch()
        self._backlog = WorkBacklog()
        self._queued_events: list[bytes] = []
        self._applied: list[int] = []  # leases whose revoke was applied since the last batch

    # --- time

    def time(self, now: int) -> int:
        """Converts monotonic time to lease time."""
        return now - self._paused_us

    def _catch_up(self, now: int) -> int:
        """Excludes a stall that `tick` has not seen yet, and returns the lease time.

        After a stall, input is handled before the next tick. A lease that is granted then would
        count from the end of the stall, and that tick would add the whole stall to it.
        """
        if self._ticked_at is not None and now - self._ticked_at > STALL_US:
            self.tick(now)
        return self.time(now)

    def tick(self, now: int, heartbeats: Iterable[int] = ()) -> None:
        """Detects clock pauses. Call it before `take_work`, with the last heartbeat of each gateway
        that carries keep-alives."""
        if self._ticked_at is None:
            self._ticked_at = self._paused_until = now  # no lease has used any time before
        gap_start, self._ticked_at = self._ticked_at, now
        gap_us = now - gap_start
        if gap_us > STALL_US:
            # This process was stalled, so it has read no keep-alives since the last tick.
            if gap_start >= self._stall_ended_at + STALLS_RESET_US:
                self._stalls = 0
            self._stalls += 1
            self._stall_ended_at = now
            if self._stalls <= STALLS_MAX:
                self._pause(gap_start, now)
                return
            # This process stalls so often that full pauses would keep leases from ever expiring. So
            # the last STALL_US of the gap are treated like the time between two ordinary ticks.
            self._exclude(gap_start, now - STALL_US)
            gap_start = now - STALL_US
        # The oldest heartbeat decides, because any gateway may hold a keep-alive.
        heartbeat_age_us = max(
            (now - at for at in heartbeats if now - at < HEARTBEAT_AGE_US_MAX), default=0
        )
        if heartbeat_age_us > HEARTBEAT_TIMEOUT_US:
            if self._no_heartbeat_since is None:
                # The pause starts at the last heartbeat, because keep-alives may have been stuck
                # since then. So lease time goes back here.
                self._no_heartbeat_since = now - heartbeat_age_us
            self._pause(self._no_heartbeat_since, now)
            return
        self._no_heartbeat_since = None
        # Nothing is paused now, but the grace period of an earlier pause may still be running.
        if gap_start < self._grace_until:
            self._exclude(gap_start, min(now, self._grace_until))

    def _pause(self, start: int, now: int) -> None:
        """Takes the time since `start` out of lease time, and extends the grace period."""
        self._exclude(start, now)
        self._grace_until = max(self._grace_until, now + min(now - start, GRACE_US))

    def _exclude(self, start: int, end: int) -> None:
        """Takes a period out of lease time, except for what has been taken out already.

        Pauses overlap. If the whole machine freezes for 30 s, this process has stalled for that
        long, and the gateways have been silent for the same 30 s.
        """
        self._paused_us += max(0, end - max(start, self._paused_until))
        self._paused_until = max(end, self._paused_until)

    # --- the table

    def reset(self) -> None:
        """Forgets all leases when leadership changes."""
        self.clock.clear()
        self.loaded = False
        self.index = 0
        self._batch = _RevokeBatch()
        self._backlog.clear()
        self._queued_events.clear()
        self._applied.clear()

    def load(self, txn: ReadTxn, start: bytes, count_max: int, now: int) -> bytes | None:
        """Loads a part of the stored leases. Returns the key to continue at, or None if done."""
        return self.clock.load(txn, start, count_max, self._catch_up(now))

    def load_done(self, index: int, now: int) -> None:
        """Marks the table as loaded at applied index `index`, and applies the queued events."""
        self.index = index
        self.loaded = True
        rows = self._queued_events
        self._queued_events = []
        for part in rows:
            self.on_events(part, now)

    def queue_events(self, rows: bytes) -> None:
        """Queues events that arrive while the table is being loaded."""
        self._queued_events.append(rows)

    def on_events(self, rows: bytes, now: int) -> None:
        """Applies the lease events in `rows`."""
        granted, revoked = self.clock.on_events(rows, self.index, self._catch_up(now))
        self._batch.revoked += revoked
        if self._batch.is_full:
            self._backlog.charge(granted)

    def expect(self, work: LeaseProposal) -> None:
        """Marks the leases of an unapplied proposal again, after `on_events`.

        The events are from earlier in the log, and may have overwritten its marks. For example, one
        clears an older checkpoint. A grant in an older format has no index, so this proposal
        affects it even if it only reuses the id.
        """
        if work.expires:
            self.clock.expect_revokes(work.ids, work.granted_before)
        else:
            self.clock.expect_checkpoints(work.checkpoints, work.granted_before)

    # --- requests

    def renew(self, ids: bytes, now: int, count: bool = True) -> tuple[bytes, bool]:
        """See LeaseClock.renew."""
        return self.clock.renew(ids, self._catch_up(now), count)

    def times(self, ids: bytes, now: int) -> bytes:
        """See LeaseClock.times."""
        return self.clock.times(ids, self._catch_up(now))

    def take_clearing_checkpoint(self, ids: bytes) -> LeaseProposal | None:
        """Returns the checkpoint to propose before these keep-alives are answered, if any."""
        leases = self.clock.take_clears(ids)
        return self._checkpoint_work([(lease, 0) for lease in leases]) if leases else None

    # --- proposals

    @property
    def is_behind(self) -> bool:
        """Whether `take_work` should be called without waiting for the next tick."""
        return self._batch.is_full and self._batch.is_applied

    def rest_us(self, now: int) -> int:
        """Returns how long to wait before `take_work`, once the lessor `is_behind`.

        It is as long as the batch took, so that slower members keep up. Grants cancel it.
        """
        return 0 if self._backlog.is_due else self.time(now) - self._batch.proposed_at

    def take_work(self, now: int) -> list[LeaseProposal]:
        """Returns the revokes and checkpoints that are due."""
        due_work: list[LeaseProposal] = []
        if not self.loaded or now < self._grace_until or self._no_heartbeat_since is not None:
            return due_work
        time = self.time(now)
        if ended := self._take_due(time):
            self.expired += len(ended)
            due_work.append(self._revoke_work(ended))
        points = self.clock.take_checkpoints(time, CHECKPOINTS_MAX)
        if points:
            due_work.append(self._checkpoint_work(points))
        return due_work

    def _take_due(self, time: int) -> list[int]:
        """Returns the leases of the next batch of revokes, if it may be proposed now."""
        last = self._batch
        # Wait for the last batch (invariant 3), but not forever: its revokes may have no effect.
        if not last.is_applied and time < last.proposed_at + BATCH_US_MAX:
            return []
        count_max = BATCH_LEASES + self._backlog.pending_work
        keys_max = BATCH_KEYS_PENDING if self._backlog.is_due else BATCH_KEYS
        self._backlog.clear()
        self.expired -= self.clock.retry_revokes(self._applied)  # those that are still there
        self._applied.clear()
        due = self.clock.take_expired(time, count_max)
        count = len(due)
        if count > 1:
            # Bound the keys (invariant 5). A lease with more keys gets a batch of its own.
            count = max(1, self._count_fitting(due, keys_max))
        self.clock.retry_revokes(due[count:])
        is_full = count < len(due) or count == count_max
        self._batch = _RevokeBatch(count, is_full, proposed_at=time)
        return due[:count]

    def final_checkpoints(self, now: int) -> list[LeaseProposal]:
        """Returns checkpoints for all leases that have used some time.

        Call it at shutdown, after a `tick`, and answer no keep-alive afterwards.
        """
        points = self.clock.all_checkpoints(self.time(now)) if self.loaded else []
        return [
            self._checkpoint_work(points[first : first + FINAL_CHECKPOINTS_MAX])
            for first in range(0, len(points), FINAL_CHECKPOINTS_MAX)
        ]

    def _revoke_work(self, leases: list[int]) -> LeaseProposal:
        index = self.clock.granted_before
        grants = protos.LeaseRevokeRequest.encode(granted_before=index)
        requests = [(int(Kind.LEASE_REVOKE), encode_lease(lease) + grants) for lease in leases]
        batch = build_batch([{"requests": requests, "author": EXPIRY}])
        return LeaseProposal(batch, leases, expires=True, granted_before=index)

    def _checkpoint_work(self, points: list[tuple[int, int]]) -> LeaseProposal:
        index = self.clock.granted_before
        grants = protos.LeaseCheckpointRequest.encode(granted_before=index)
        body = encode_checkpoints(points) + grants
        batch = build_batch([{"requests": [(int(Kind.LEASE_CHECKPOINT), body)]}])
        leases = [lease for lease, _ in points]
        return LeaseProposal(batch, leases, expires=False, checkpoints=points, granted_before=index)

    def on_applied(self, work: LeaseProposal) -> None:
        """Makes those revokes due again that had no effect."""
        if work.expires:
            self._applied += work.ids

    def not_proposed(self, work: LeaseProposal) -> None:
        """Makes the work due again after its proposal was refused."""
        if work.expires:
            self.clock.retry_revokes(work.ids)
            self.expired -= len(work.ids)
            self._batch = _RevokeBatch()
        else:
            self.clock.retry_clears(work.ids)
