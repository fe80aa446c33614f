"""Reads a Python mapping so that it changes only the names that the program has changed.

A program may take `Mirror.nested()`, change one name, and publish the result. Python's data has
lost much on the way: that a list was numbered, that 1.10 had a final zero, that `no` had no quotes.
The store still knows all that. So the data gets the layout of the stored keys, unless the program
names one, and a key stays as it is if Python reads it as the program's value. It then keeps its
lease too, because `nested` also returns the keys of running services.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate, chain
from typing import Any

from msgspec import structs

from kvnode.client.messages import prefix_range
from kvnode.client.recipes.key_codec import TOP, Codec, Entry, Path, escape_name
from kvnode.client.recipes.key_types import EXACT, GUESS, ITEM, TEXT, KeyType, key_type
from kvnode.client.recipes.nested_data import PYTHON_TYPES
from kvnode.client.recipes.spellings import is_json
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.source.kinds import is_nested, read_source
from kvnode.pipeline.source.options import ReadOptions
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import AnyReader
from kvnode.pipeline.warning_lines import WarningLines

_KEEPS_LEASE = "unchanged, so it keeps its lease, and is deleted when that expires"


def read_mapping(
    data: Mapping[Any, Any], exclusions: Exclusions, options: ReadOptions, reader: AnyReader
) -> SourceContents:
    """Like `read_source`, for data that is to be published. Errors: also those of `reader`."""
    codec = options.layout.codec  # it reads keys as `nested` does with the same arguments
    if is_nested(data, codec.exact):
        options = _with_stored_layout(options, _keys_of_tree(data, codec.prefix, reader))
    elif all(isinstance(name, str) for name in data):
        options = _with_stored_layout(options, _escaped_keys(data, codec.prefix, reader))
    else:  # it can't come from `nested`
        return read_source(data, exclusions, options)
    contents = read_source(data, exclusions, options)
    choose = _choose_value if is_nested(data, options.layout.codec.exact) else _choose_text
    records, leased = Spool(list[Record]), WarningLines()
    for page in contents.records.pages():
        found = reader.find([record.key for record in page])
        chosen = []
        for new in page:
            stored = found.get(new.key)
            record = choose(stored, new, codec) if stored else new
            if stored and stored.lease and _is_same(stored, record):
                leased.add(printable(record.key), _KEEPS_LEASE)  # a write would remove the lease
            else:
                chosen.append(record)
        records.extend(chosen)
    leased_count = contents.records.item_count - records.item_count
    notes = [*contents.notes, *leased.lines()]
    return replace(contents, records=records, leased=leased_count, notes=notes)


def _is_same(stored: Entry, new: Entry) -> bool:
    return stored.value == new.value and stored.metadata == new.metadata


def _keys_of_tree(data: Mapping[Any, Any], prefix: bytes, reader: AnyReader) -> Iterator[Entry]:
    """Yields the stored keys that hold a part of nested data, in whichever layout."""
    keys, lists = set(), set()
    with suppress(RecursionError):  # the reading of the data reports that
        for codec in Codec(prefix), Codec(prefix, exact=True):
            for path, value in _walk(codec, TOP, data):
                keys.add(codec.key(path))
                if isinstance(value, list | tuple):
                    lists.add(codec.key(path) + b"/")
    items = dict(map(prefix_range, lists))
    pages = reader.pages_around(sorted(keys - {b""}), items, skips_denied=True)
    for stored in chain.from_iterable(pages):
        folders = accumulate(part + b"/" for part in stored.key.split(b"/")[:-1])
        if stored.key in keys or not lists.isdisjoint(folders):
            yield stored


def _walk(codec: Codec, path: Path, data: Mapping[Any, Any]) -> Iterator[tuple[Path, object]]:
    for name, value in data.items():
        own = codec.child(path, str(name).encode(errors="replace"))
        yield own, value
        if isinstance(value, Mapping):
            yield from _walk(codec, own, value)


def _escaped_keys(names: Iterable[str], prefix: bytes, reader: AnyReader) -> Iterable[Entry]:
    """Returns the stored keys that an exact import has given to names such as a/b."""
    encoded = (name.encode(errors="replace") for name in names if "/" in name or "~" in name)
    keys = {prefix + escape_name(name) for name in encoded}
    pages = reader.pages_around(sorted(keys), skips_denied=True)
    return (stored for stored in chain.from_iterable(pages) if stored.key in keys)


def _with_stored_layout(options: ReadOptions, entries: Iterable[Entry]) -> ReadOptions:
    """Completes the options that the program has left open, as the stored keys suggest."""
    codec, shape = options.layout.codec, options.shape
    exact_count = other_count = 0
    item_names: set[bytes] = set()
    single_maps: set[bytes] = set()
    single_lists: set[bytes] = set()
    for stored in entries:
        if key_type(stored.metadata).kind == EXACT:
            exact_count += 1
        else:
            other_count += 1
        path = codec.path_of(stored.key, stored.metadata)
        item_names.update(name for name, role in zip(*path, strict=True) if role == ITEM)
        value = _python_value(stored, codec) if stored.value[:1] in b"[{" else None
        if value and isinstance(value, dict | list):
            (single_maps if isinstance(value, dict) else single_lists).add(stored.key)

    single_values = single_maps if shape.json_depth is None else set()
    if item_names and shape.lists is None:
        is_padded = any(name.startswith(b"0") and name != b"0" for name in item_names)
        shape = structs.replace(shape, lists="padded" if is_padded else "numbered")
        single_values |= single_lists
    if exact_count > other_count:  # ordinary puts may have added some keys
        shape = structs.replace(shape, exact=True)
    return replace(options, shape=shape, single_values=frozenset(single_values))


def _choose_value(stored: Entry, new: Record, codec: Codec) -> Record:
    """Returns the record for a value of nested data."""
    if _is_same(stored, new):
        return new
    # A program that asks for exact keys gets them, even in place of others that read alike.
    is_exact = key_type(stored.metadata).kind == EXACT if stored.metadata else is_json(stored.value)
    if (codec.exact and not is_exact) or _as_python_sees(stored, codec) != _as_python_sees(
        new, codec
    ):
        return new
    return structs.replace(new, value=stored.value, metadata=stored.metadata)


def _choose_text(stored: Entry, new: Record, codec: Codec) -> Record:
    """Returns the record for a value of a flat mapping. A text stays a text."""
    if _is_same(stored, new):
        return new
    old = _python_value(stored, codec)
    if new.value == (old.encode() if isinstance(old, str) else old):
        return structs.replace(new, value=stored.value, metadata=stored.metadata)
    kind, levels, _ = key_type(stored.metadata)
    if not isinstance(old, str | bytes):
        kind = GUESS
    elif kind == EXACT and not new.value.startswith(b'"'):
        kind = TEXT  # a flat mapping is written unchanged, so its text gets no quotes
    elif kind == GUESS and not isinstance(_python_value(new, codec), str | ValueError):
        kind = TEXT  # the old text needed no metadata, but 80 does
    return structs.replace(new, metadata=KeyType(kind, levels).encode())


def _as_python_sees(entry: Entry, codec: Codec) -> object:
    """The value is in its `repr`, because for ==, True is 1 and 1 is 1.0."""
    names, roles = codec.steps(codec.path_of(entry.key, entry.metadata))
    return names, [role == ITEM for role in roles], repr(_python_value(entry, codec))


def _python_value(entry: Entry, codec: Codec) -> object:
    """Returns the value that `nested` gives, or the error if it gives none."""
    try:
        return PYTHON_TYPES.value(codec.decode(entry)[1])
    except ValueError as error:
        return error
