"""Sorts records by key. A source may be larger than the memory, so this is an external merge sort.

Records are sorted in *runs* of bounded size, which wait in a *spool*, a temporary file, until
`finish` merges them. Records that arrive in key order, as those of a store do, form one run, which
needs no merge.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode.base.limits import PIPELINE_RUN_BYTES
from kvnode.base.progress import Progress
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.spool import Spool, key_of, merge_runs

_RECORD_OVERHEAD_BYTES = 170  # of a record's Python objects


class RecordSorter:
    """choose: gets two records of one key in the order of their arrival, and returns one.

    added: the number of records so far.
    """

    def __init__(self, progress: Progress, choose: Callable[[Record, Record], Record]) -> None:
        self.added = 0
        self._progress = progress
        self._choose = choose
        self._run: list[Record] = []
        self._run_bytes = 0
        self._spool = Spool(list[Record])
        self._runs: list[slice] = []
        self._last_key = b""  # of the last run

    def add(self, records: list[Record], size: int) -> None:
        """Adds records whose keys and values have `size` bytes."""
        self.added += len(records)
        self._run += records
        self._run_bytes += size + _RECORD_OVERHEAD_BYTES * len(records)
        if self._run_bytes > PIPELINE_RUN_BYTES:
            self._end_run()

    def finish(self) -> Spool[Record]:
        """Returns the records in order, one for each key."""
        self._end_run()
        if len(self._runs) < 2:
            return self._spool
        records = Spool(list[Record])
        for batch in merge_runs([self._spool.pages(run) for run in self._runs]):
            records.extend(self._sorted_unique(batch))
            self._progress("sorting", records.item_count, self._spool.item_count)
        return records

    def _end_run(self) -> None:
        if records := self._sorted_unique(self._run):
            pages = self._spool.extend(records)
            if self._runs and records[0].key > self._last_key:  # it continues the last run
                pages = slice(self._runs.pop().start, pages.stop)
            self._runs.append(pages)
            self._last_key = records[-1].key
        self._run = []
        self._run_bytes = 0
        self._progress("reading", self._spool.item_count, None)

    def _sorted_unique(self, records: list[Record]) -> list[Record]:
        # Not sorted in place: records are visited and freed faster in the order of their creation.
        ordered = sorted(records, key=key_of)
        if len(set(map(key_of, records))) == len(records):
            return ordered
        unique = ordered[:1]
        for record in ordered[1:]:
            if record.key != unique[-1].key:
                unique.append(record)
            else:
                unique[-1] = self._choose(unique[-1], record)
        return unique
