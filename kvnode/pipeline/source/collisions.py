"""Warns of two keys that a program takes for one setting. Caller: kinds.

`server.port: 1` and `server: {port: 2}` are two keys, so neither overrides the other. Only the
files of settings are checked. JSONL and dumps hold any data, and in any amount.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain, islice

from kvnode.pipeline.errors import Problem, place
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.collector import Collector, Record
from kvnode.sidecar.variables import variable_name

_WARNINGS_MAX = 20
_TO_DOTS = bytes.maketrans(b"/[", b"..")


def collision_warnings(out: Collector) -> list[str]:
    """Returns the warnings for what a collector has finished."""
    if not out.settings_files:
        return []
    found = chain(_same_variables(out), _same_properties(out))
    warnings = list(islice(found, _WARNINGS_MAX))
    if more := sum(1 for _ in found):
        warnings.append(f"{more:,} more names collide")
    return warnings


def _same_variables(out: Collector) -> Iterator[str]:
    for one, other in _pairs(out, variable_name):
        yield _warning(out, one, other, "`kvnode exec` refuses two keys for one variable")


def _same_properties(out: Collector) -> Iterator[str]:
    for one, other in _pairs(out, _spring_name):
        if variable_name(one.key) != variable_name(other.key):
            yield _warning(out, one, other, "a program such as Spring reads only one of them")


def _spring_name(name: bytes) -> bytes:
    """For Spring, pool/max-size is pool.maxSize, and hosts/0 is hosts[0]."""
    return name.translate(_TO_DOTS, b"-_]").lower()


def _pairs(out: Collector, name_of: Callable[[bytes], bytes]) -> Iterator[tuple[Record, Record]]:
    """Yields the records that get the same name. Of all others, only a hash is kept in memory."""

    def named() -> Iterator[tuple[bytes, Record]]:
        for record in out.contents.records:
            if record.file in out.settings_files:
                yield name_of(record.key.removeprefix(out.prefix)), record

    counts = Counter(hash(name) for name, _ in named())
    if len(counts) == counts.total():
        return
    first: dict[bytes, Record] = {}
    for name, record in named():
        if name in first:
            yield first[name], record
        elif counts[hash(name)] > 1:
            first[name] = record


def _warning(out: Collector, one: Record, other: Record, effect: str) -> str:
    earlier, later = sorted((one, other), key=lambda record: (record.file, record.line))
    text = (
        f"{printable(later.key)} collides with {printable(earlier.key)} from "
        f"{place(out.file_names[earlier.file], earlier.line)}: neither overrides the other, and "
        f"{effect}; if they are one setting, write both in the same way"
    )
    return str(Problem(out.file_names[later.file], later.line, text))
