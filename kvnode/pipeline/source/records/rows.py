"""Turns the rows of a stream into records, a batch at a time."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import repeat

from kvnode.client.recipes.key_codec import key_below
from kvnode.pipeline.errors import Problem
from kvnode.pipeline.formats.reading import Allowance, FormatError, Row, RowBlock
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.options import ReadOptions
from kvnode.pipeline.source.problems import PROBLEM_BYTES, SourceFile

_BATCH_BYTES = 64 << 10
_SLASH = ord("/")


@dataclass
class Batch:
    """Some records of one file, and what was found between them.

    leased: the number of rows that were left out because they have a lease.
    notes: the place and the text of each remark for the summary.
    """

    records: list[Record] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)
    leased: int = 0
    notes: list[tuple[str, str]] = field(default_factory=list)


def batches_of(
    rows: Iterable[Row | RowBlock | FormatError],
    file: SourceFile,
    options: ReadOptions,
    allowance: Allowance,
) -> Iterator[Batch]:
    """Reads the rows while it is iterated. If they can't be read to the end, that is a problem."""
    prefix, number = options.prefix, file.number
    batch, size = Batch(), 0

    def charge_table() -> None:
        """Each row of a table repeats the template and the header, so it counts as expansion."""
        if file.is_table and batch.records:
            allowance.charge(size, batch.records[-1].line)

    try:
        for row in rows:
            if isinstance(row, FormatError):
                batch.problems.append(file.problem(row, keeps_text=options.skip_invalid))
                allowance.charge(PROBLEM_BYTES, row.line)
                continue
            if isinstance(row, RowBlock):
                keys = [
                    key_below(prefix, name) if name[0] == _SLASH else prefix + name
                    for name in row.names
                ]
                batch.records += map(Record, keys, row.values, repeat(number), row.lines, repeat(0))
                size += sum(map(len, keys)) + sum(map(len, row.values))
            elif row.naming == "leased":
                batch.leased += 1
            else:
                key = row.name
                if row.naming == "suffix":
                    key = prefix + key
                elif key and (row.naming == "name" or not key.startswith(prefix)):
                    key = key_below(prefix, key)
                record = Record(key, row.value, number, row.line, row.column, row.metadata)
                batch.records.append(record)
                if row.note:
                    batch.notes.append((file.place(record), row.note))
                size += len(key) + len(row.value)
            if size > _BATCH_BYTES:
                charge_table()
                yield batch
                batch, size = Batch(), 0
        charge_table()
    except FormatError as error:
        batch.problems.append(file.fatal(error))
    yield batch
