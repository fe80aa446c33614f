"""Compares a prefix with its own past, and names the keys that a rollback skips for a lease.

A key with a lease belongs to a running program, such as the holder of a lock. Restored without that
program, it would stay for ever.
"""

from kvnode.base.progress import Progress
from kvnode.client.results import KeyValue
from kvnode.pipeline.planning.comparison import Comparison, Target
from kvnode.pipeline.planning.conflicts import NAMED_KEYS_MAX
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import AnyReader


class Rollback(Comparison):
    """The target's `spared` keys are those that had a lease at the revision to return to."""

    _keys_per_remark = NAMED_KEYS_MAX

    def __init__(
        self, records: Spool[Record], target: Target, reader: AnyReader, progress: Progress
    ) -> None:
        self._absent = {key for key in target.spared if key not in target.exclusions}
        super().__init__(records, target, reader, progress)
        for key in sorted(self._absent):
            self._remark(key, "had a lease at that revision, so it is not restored")

    def _on_kept(self, stored: KeyValue) -> None:
        if stored.key in self._absent:
            self._absent.remove(stored.key)
            self._remark(stored.key, "had a lease at that revision, so it is left as it is")
        elif stored.key not in self._target.exclusions:
            self._remark(stored.key, "has a lease, so it is not deleted")
