"""Warns of two keys that a program takes for one setting.

`db.port: 1` becomes the key db.port, and `db: {port: 2}` becomes db/port. They are two keys, so
neither overrides the other. But both are the variable DB_PORT, and both are the same property for
Spring.

Only the files of settings, such as YAML, are checked. JSONL and dumps may hold millions of keys
that are no settings at all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from kvnode.pipeline.errors import place
from kvnode.pipeline.keys import printable
from kvnode.pipeline.source.collector import Collector, Record, SourceContents
from kvnode.pipeline.warning_lines import WarningLines
from kvnode.sidecar.variables import variable_name

_TO_DOTS = bytes.maketrans(b"/[", b"..")

_Pair = tuple[Record, Record]
_Records = Callable[[], Iterator[Record]]


def collision_warnings(out: Collector) -> list[str]:
    """Returns the warnings for what a collector has finished."""
    warnings = WarningLines()
    for pair, effect in _collisions(out.contents.settings, out.prefix):
        earlier, later = sorted(pair, key=lambda record: (record.file, record.line))
        origin = f"from {place(out.file_names[earlier.file], earlier.line)}"
        text = f"{printable(later.key)} {_text(earlier, origin, effect)}"
        warnings.add(place(out.file_names[later.file], later.line), text, kind="collision")
    return warnings.lines()


def stored_collision_warnings(
    contents: SourceContents, prefix: bytes, stored_keys: Iterable[bytes]
) -> list[str]:
    """Returns the warnings for the source's keys that collide with other keys of the store."""
    others = set(stored_keys).difference(record.key for record in contents.records)
    if not others:
        return []

    def records() -> Iterator[Record]:
        yield from contents.settings()
        yield from (Record(key, b"", file=-1, line=0, column=0) for key in sorted(others))

    warnings = WarningLines()
    for (new, stored), effect in _collisions(records, prefix):
        if new.key not in others and stored.key in others:
            text = f"it {_text(stored, 'in the store', effect)}"
            warnings.add(printable(new.key), text, kind="collision")
    return warnings.lines()


def _collisions(records: _Records, prefix: bytes) -> Iterator[tuple[_Pair, str]]:
    """Yields each pair in the order of `records`, and its effect."""
    for pair in _pairs(records, prefix, variable_name):
        yield pair, "`kvnode exec` refuses two keys for one variable"
    for first, second in _pairs(records, prefix, _spring_name):
        if variable_name(first.key) != variable_name(second.key):
            yield (first, second), "a program such as Spring reads only one of them"


def _spring_name(name: bytes) -> bytes:
    """For Spring, pool/max-size is pool.maxSize, and hosts/0 is hosts[0]."""
    return name.translate(_TO_DOTS, b"-_]").lower()


def _pairs(records: _Records, prefix: bytes, name_of: Callable[[bytes], bytes]) -> Iterator[_Pair]:
    """Yields the pairs of records that get the same name.

    To save memory, it reads the records twice. The first pass counts the hashes of the names. The
    second keeps only the records whose hash is repeated, and compares their real names.
    """

    def named() -> Iterator[tuple[bytes, Record]]:
        return ((name_of(record.key.removeprefix(prefix)), record) for record in records())

    counts = Counter(hash(name) for name, _ in named())
    if len(counts) == counts.total():
        return
    first: dict[bytes, Record] = {}
    for name, record in named():
        if name in first:
            yield first[name], record
        elif counts[hash(name)] > 1:
            first[name] = record


def _text(record: Record, where: str, effect: str) -> str:
    return (
        f"collides with {printable(record.key)} {where}: neither overrides "
        f"the other, and {effect}; if they are one setting, write both in the same way"
    )
