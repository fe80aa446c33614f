"""Makes records of rows and trees: it adds the prefix, checks sizes, and resolves duplicates."""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.pipeline.formats.reading import Allowance, FormatError, Row
from kvnode.pipeline.formats.tree import Node
from kvnode.pipeline.keys import key_below, printable
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import ReadOptions
from kvnode.pipeline.source.problems import Problems
from kvnode.pipeline.source.records.flatten import Flattened
from kvnode.pipeline.source.records.sorter import RecordSorter
from kvnode.pipeline.spool import Spool, key_of
from kvnode.pipeline.warning_lines import WarningLines

REMOVE_OR_OVERRIDE = "remove one, or let the later one win with --override"
JOIN_LISTS = "lists are never joined, so move all items into one of them"
_TOO_LARGE = (
    "key and value have {} bytes; at most {} are allowed "
    "(--max-record-bytes, and the node's --max-request-bytes)"
)
_BATCH_BYTES = 64 << 10


class RecordBuilder:
    """Sorts the valid records, and reports the others.

    tables, settings: the numbers of the files of each kind.
    lists: each numbered list, by its key.
    overridden: the numbers of each earlier and later file, if the later one replaced a value.
    """

    def __init__(self, options: ReadOptions, problems: Problems, allowance: Allowance) -> None:
        self._options = options
        self._problems = problems
        self._allowance = allowance
        self.warnings = WarningLines()
        self._sorter = RecordSorter(options.progress, self._choose)
        self.count = 0
        self.leased = 0
        self.tables: set[int] = set()
        self.settings: set[int] = set()
        self.lists: dict[bytes, Node] = {}
        self.overridden: set[tuple[int, int]] = set()

    def add_rows(
        self, file: int, rows: Iterable[Row | FormatError], is_table: bool = False
    ) -> None:
        """Errors: FormatError."""
        if is_table:
            self.tables.add(file)
        prefix = self._options.prefix
        batch: list[Record] = []
        size = 0
        for row in rows:
            if isinstance(row, FormatError):
                self._problems.add(file, row)
                self._allowance.charge(0, row.line)  # for the problem
                continue
            key = row.name
            if row.naming == "leased":
                self.leased += 1
                continue
            if row.naming == "suffix":
                key = prefix + key
            elif key and (row.naming == "name" or not key.startswith(prefix)):
                key = key_below(prefix, key)
            batch.append(record := Record(key, row.value, file, row.line, row.column, row.metadata))
            if row.warning:
                self.warnings.add(self._problems.place(record), row.warning)
            size += len(key) + len(row.value)
            if size > _BATCH_BYTES:
                self._add_batch(batch, size * is_table)
                batch, size = [], 0
        self._add_batch(batch, size * is_table)

    def add_tree(self, flattened: Flattened) -> None:
        """Adds what `flatten` has returned."""
        for node, reason in flattened.invalid:
            self._problems.add_at(node, reason)
        repeated = []  # the items of two lists must not end up in one folder
        for key, node in flattened.lists:
            earlier = self.lists.get(key)
            if earlier and earlier.value and node.value:
                self._problems.add_duplicate(
                    f"the list {printable(key)}", earlier, node, JOIN_LISTS
                )
                repeated.append(key + b"/")
            elif node.value or not earlier:
                self.lists[key] = node
        records, skipped = flattened.records, tuple(repeated)
        self.add([r for r in records if not r.key.startswith(skipped)] if skipped else records)

    def add(self, records: list[Record]) -> None:
        """Adds records that have their whole keys."""
        limit = self._options.record_bytes_max
        sizes = [len(record.key) + len(record.value) for record in records]
        if max(sizes, default=0) > limit or not all(map(key_of, records)):
            valid = []
            for record, size in zip(records, sizes, strict=True):
                if record.key and size <= limit:
                    valid.append(record)
                else:
                    reason = _TOO_LARGE.format(size, limit) if record.key else "the key is empty"
                    self._problems.add_at(record, reason)
            records = valid
        self.count += len(records)
        self._sorter.add(records, sum(sizes))

    def finish(self) -> Spool[Record]:
        """Returns the sorted records, and starts again without any."""
        sorter, self._sorter = self._sorter, RecordSorter(self._options.progress, self._choose)
        return sorter.finish()

    def _add_batch(self, records: list[Record], expanded_bytes: int) -> None:
        """Each row of a table repeats the template and the header, so it counts as expansion."""
        self.add(records)
        self._allowance.charge(expanded_bytes, records[-1].line if records else 0)

    def _choose(self, earlier: Record, later: Record) -> Record:
        if self._options.override:
            # Settings are merged first, and get their records after all other files. So the
            # numbers of the files tell which value is later, and the order of arrival does not.
            if earlier.value != later.value:
                self.overridden.add((min(earlier.file, later.file), max(earlier.file, later.file)))
            return later if later.file >= earlier.file else earlier
        advice = REMOVE_OR_OVERRIDE
        if later.file in self.tables:
            advice = f"add a field to --key-template, {advice}"
        elif later.file in self.settings and earlier.value[:1] == later.value[:1] == b"[":
            advice = JOIN_LISTS
        self._problems.add_duplicate(f"the key {printable(later.key)}", earlier, later, advice)
        return earlier
