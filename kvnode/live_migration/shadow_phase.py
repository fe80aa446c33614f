"""Collects the findings of a live migration's shadow phase, and reports them to the operator.

The findings show how far the replica lags, whether it differs from etcd, and whether the data or a
request would meet a limit of kvnode. A failed precondition prevents the cutover, and a warning does
not. The findings are kept in a file, for a restart and for `kvnode migrate --status`.

Invariant: a difference is stored, and blocks the cutover even if later writes hide it. Overwriting
the key makes the stores equal again, but kvnode would still execute that kind of write differently.
"""

import time
from collections.abc import Callable

from kvnode.base.limits import QUOTA_BYTES_DEFAULT
from kvnode.base.text.sizes import format_size
from kvnode.live_migration.comparison import Comparison
from kvnode.live_migration.directory import MigrationDirectory, MigrationProgress
from kvnode.live_migration.migration_log import MigrationLog
from kvnode.live_migration.replica import Replica
from kvnode.state.quota import is_well_below_quota, reaches_quota

SAVE_SECONDS = 1.0
PRINT_SECONDS = 10.0
WARNINGS_MAX = 10


def position(progress: MigrationProgress) -> str:
    return f"Entry {progress.index}, revision {progress.revision}, lag {progress.lag_seconds:.1f} s"


def warnings(progress: MigrationProgress) -> list[str]:
    """Returns what may go wrong after a migration, although it is allowed."""
    texts = list(progress.limit_warnings)
    if not is_well_below_quota(progress.peak_bytes, progress.quota_bytes):
        texts.append(_small_quota(progress))
    if progress.comparison_error:
        texts.append(f"the last comparison could not be made: {progress.comparison_error}")
    return texts


def _small_quota(progress: MigrationProgress) -> str:
    return (
        f"the quota of {format_size(progress.quota_bytes)} is too small, because the data took up "
        f"to {format_size(progress.peak_bytes)} in kvnode. Give a larger --quota-backend-bytes to "
        "kvnode and to the migrator"
    )


def report(progress: MigrationProgress) -> list[str]:
    """Returns the lines that sum up the shadow phase."""
    if progress.difference:
        compared = (
            f"kvnode differs from etcd, which blocks the cutover: {progress.difference}. "
            "See docs/reference/live-migration.md#if-the-data-differs."
        )
    elif progress.comparisons:
        compared = (
            f"Keys, leases and users were equal in every comparison ({progress.comparisons} so "
            f"far), last at revision {progress.compared_revision}."
        )
    else:
        compared = "No comparison with etcd has succeeded yet."
    return [
        position(progress),
        compared,
        *(f"Warning: {text}." for text in warnings(progress)),
        "The shadow phase saw no reads or watches, because etcd's WAL has only writes.",
    ]


class ShadowPhase:
    """Keeps the file `progress` current. A `quota_bytes` of 0 means that of etcd."""

    def __init__(
        self,
        directory: MigrationDirectory,
        replica: Replica,
        quota_bytes: int,
        say: Callable[[str], None],
    ) -> None:
        self.last_comparison = Comparison(since=0)
        self._directory = directory
        self._replica = replica
        self._quota_bytes = quota_bytes
        self._say = say
        self._progress = directory.read(MigrationProgress)
        self._progress.quota_bytes = quota_bytes or self._progress.quota_bytes
        self._saved_at = self._printed_at = float("-inf")
        self._printed_index = 0
        # etcd's entries have no times, so the lag is measured with a goal. Suppose that the WAL
        # ends at entry 500 (`_goal`) at second 10 (`_goal_at`). Once the replica has applied 500,
        # it has all writes up to second 10 (`_current_at`), and the next goal is set. Until it
        # reaches that one, the lag is the time since second 10.
        self._current_at = self._goal_at = time.monotonic()
        self._goal = 0

    def blocker(self) -> str:
        """Returns why this replica must not replace etcd, or ""."""
        if self._progress.difference:
            return f"kvnode differs from etcd: {self._progress.difference}"
        if self._replica.machine.alarms:
            return "etcd has an alarm: see `kvnode alarm list`"
        if reaches_quota(self._replica.used_bytes(), self._progress.quota_bytes):
            return _small_quota(self._progress)
        return ""

    def on_warning(self, text: str) -> None:
        known = self._progress.limit_warnings
        if text not in known and len(known) < WARNINGS_MAX:
            known.append(text)
            self._say(f"Warning: {text}")
            self.save()

    def on_difference(self, text: str) -> None:
        """Stores a difference that needs no comparison, such as a write through etcd's v2 API."""
        if not self._progress.difference:
            self._progress.difference = text
            self.save()
            self._say(self.blocker())

    def on_comparison(self, comparison: Comparison) -> None:
        progress = self._progress
        progress.comparison_error = comparison.error
        if comparison.warning:
            self.on_warning(comparison.warning)
        if comparison.error:
            if comparison.error != self.last_comparison.error:
                self._say(f"Could not compare with etcd: {comparison.error}")
        else:
            progress.comparisons += 1
            progress.compared_revision = comparison.revision
            progress.difference = progress.difference or comparison.difference
            progress.quota_bytes = (
                self._quota_bytes or comparison.quota_bytes or QUOTA_BYTES_DEFAULT
            )
            self.save()
            result = comparison.difference or "keys, leases and users are equal"
            self._say(f"Compared at revision {comparison.revision}: {result}")
        self.last_comparison = comparison

    def on_turn(self, log: MigrationLog, read_at: float) -> None:
        """Updates the figures after a read of the WAL that began at the monotonic `read_at`."""
        index = self._replica.machine.applied_index
        if index >= self._goal:
            self._current_at = self._goal_at
            if log.tail.at_end:
                self._goal = log.awaited_index() or log.tail.index
                self._goal_at = read_at
        if read_at >= self._saved_at + SAVE_SECONDS:
            self.save()
            if read_at >= self._printed_at + PRINT_SECONDS and index != self._printed_index:
                self._printed_at = read_at
                self._printed_index = index
                self._say(position(self._progress))

    def save(self) -> None:
        progress = self._progress
        machine = self._replica.machine
        self._saved_at = time.monotonic()
        progress.index = machine.applied_index
        progress.fences = self._replica.fence_alarms
        progress.revision = machine.revision
        progress.lag_seconds = round(self._saved_at - self._current_at, 3)
        progress.written_at = time.time()
        progress.peak_bytes = max(progress.peak_bytes, self._replica.used_bytes())
        self._directory.write(progress)
