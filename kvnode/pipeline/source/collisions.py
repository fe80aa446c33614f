"""Warns of two keys that a program treats as one setting.

`db.port: 1` becomes the key db.port, and `db: {port: 2}` becomes db/port. They are two keys, so
neither overrides the other. But both are the variable DB_PORT.

Only the files of settings, such as YAML, are checked. JSONL and dumps may hold millions of keys
that are no settings at all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from kvnode.pipeline.errors import place
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.collector import Collector, Record
from kvnode.pipeline.warning_lines import WarningLines
from kvnode.sidecar.variables import variable_name


def collision_warnings(out: Collector) -> list[str]:
    """Returns the warnings for what a collector has finished."""
    warnings = WarningLines()
    for pair in _collisions(out):
        earlier, later = sorted(pair, key=lambda record: (record.file, record.line))
        warnings.add(
            place(out.file_names[later.file], later.line),
            f"{printable(later.key)} collides with {printable(earlier.key)} from "
            f"{place(out.file_names[earlier.file], earlier.line)}: neither overrides the other, "
            "and `kvnode exec` refuses two keys for one variable; if they are one setting, "
            "write both in the same way",
            kind="collision",
        )
    return warnings.lines()


def _collisions(out: Collector) -> Iterator[tuple[Record, Record]]:
    """Yields the pairs of settings that get the same variable.

    To save memory, it reads the records twice. The first pass counts the hashes of the names. The
    second keeps only the records whose hash is repeated, and compares their real names.
    """

    def named() -> Iterator[tuple[bytes, Record]]:
        for record in out.contents.settings():
            yield variable_name(record.key.removeprefix(out.prefix)), record

    counts = Counter(hash(name) for name, _ in named())
    if len(counts) == counts.total():
        return
    first: dict[bytes, Record] = {}
    for name, record in named():
        if name in first:
            yield first[name], record
        elif counts[hash(name)] > 1:
            first[name] = record
