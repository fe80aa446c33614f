"""Compares the way in which a source writes its names with the way in which they are stored.

Without a prune, the keys that the source lacks stay. So a setting must fit in among them, however
its file spells it.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator

from msgspec.structs import replace

from kvnode.client.messages import prefix_range
from kvnode.client.recipes.key_codec import Codec, Path
from kvnode.client.recipes.key_types import CONTINUED, key_type
from kvnode.client.results import KeyValue
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.outline import Outline, is_path
from kvnode.pipeline.source.setting_names import letters_of, readings_of, setting_of
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import AnyReader, StoreReader


def other_spellings(
    outline: Outline, prefix: bytes, reader: AnyReader
) -> Iterator[tuple[KeyValue, bytes]]:
    """Yields each stored key such as db.host, with the setting db/host that the source has instead.

    The keys have no values. Errors: those of `reader`.
    """
    keys = outline.leaves - outline.removed - outline.paths
    lists = {start[:-1] for start, length in outline.lists.items() if length}
    settings = defaultdict(set)  # by their letters
    for key in keys | lists:
        setting = setting_of(key[len(prefix) :])
        settings[letters_of(setting)].add(setting)
    codec = Codec(prefix)
    for stored in _keys_with_letters(sorted(settings), prefix, reader):
        name = setting_of(stored.key[len(prefix) :])
        alike = settings.get(letters_of(name), ())
        if not alike or name in alike or name.startswith(b"/"):
            continue
        if not is_path(codec.path_of(stored.key, stored.metadata)):
            for setting in sorted(alike):
                if set(readings_of(setting)) & set(readings_of(name)):
                    yield stored, prefix + setting


def _keys_with_letters(wanted: list[bytes], prefix: bytes, reader: AnyReader) -> Iterator[KeyValue]:
    """Yields at least the readable keys whose letters are among the sorted `wanted`.

    The prefix may also hold a large table. So after each page, it skips the keys that start as the
    last one does, if nothing that is wanted starts with those letters.
    """

    def may_start(name: bytes) -> bool:
        letters = letters_of(name.partition(b"[")[0])
        index = bisect_left(wanted, letters)
        return index < len(wanted) and wanted[index].startswith(letters)

    reader = StoreReader(reader.client, reader.revision, keys_only=True)
    start, end = prefix_range(prefix)
    while page := next(reader.pages_around([], {start: end}, skips_denied=True), None):
        yield from page
        last = page[-1].key
        starts = (last[:size] for size in range(len(prefix) + 1, len(last) + 1))
        useless = next((each for each in starts if not may_start(each[len(prefix) :])), None)
        start = max(last + b"\0", prefix_range(useless)[1] if useless else b"")


def with_stored_levels(
    records: Spool[Record], outline: Outline, prefix: bytes, reader: AnyReader
) -> Spool[Record]:
    """Returns the records, in which a name with slashes has the levels of its stored keys.

    After `db: {host: a}`, the fix `db/host: b` thus leaves host inside the map db.
    Errors: those of `reader`.
    """
    codec = Codec(prefix)
    roles: dict[tuple[bytes, ...], str] = {}  # by the parts up to the end of such a name
    for page in records.pages():
        paths = {
            record.key: codec.path_of(record.key, record.metadata)
            for record in page
            if CONTINUED.encode() in record.metadata
        }
        for key, stored in reader.find([*paths]).items():
            stored_roles = codec.path_of(key, stored.metadata).roles
            for parts in _names_with_slashes(paths[key]):
                if _can_be_nested(parts, outline, codec):
                    roles.setdefault(parts, stored_roles[: len(parts)])

    def leveled(record: Record) -> Record:
        path = codec.path_of(record.key, record.metadata)
        known = [roles[parts] for parts in _names_with_slashes(path) if parts in roles]
        if not known:
            return record
        levels = (known[-1] + path.roles[len(known[-1]) :])[::-1]
        return replace(record, metadata=key_type(record.metadata)._replace(levels=levels).encode())

    if not roles:
        return records
    changed = Spool(list[Record])
    for page in records.pages():
        changed.extend([leveled(record) if record.metadata else record for record in page])
    return changed


def _names_with_slashes(path: Path) -> Iterator[tuple[bytes, ...]]:
    """Yields the parts up to the end of each such name, from the outermost."""
    for end, role in enumerate(path.roles, 1):
        if role == CONTINUED and path.roles[end : end + 1] != CONTINUED:
            yield path.parts[:end]


def _can_be_nested(parts: tuple[bytes, ...], outline: Outline, codec: Codec) -> bool:
    """A URL has an empty part, and the name api/users may stand beside a value for api."""
    parents = (codec.key(Path(parts[:end])) for end in range(1, len(parts)))
    return all(parts) and not any(map(outline.has_value, parents))
