"""Keeps the stored spelling of numbers that have passed through Python.

An import stores 1.10 and 1e3 as they were written. `Mirror.nested` returns them as floats,
which have no spelling, and at most 17 digits. Publishing that data again would write 1.1 and
1000.0, although the program has changed nothing. The commit hash 1234e567 would become Infinity.
Likewise, it would lose the metadata that says that `no` had no quotes.
"""

from __future__ import annotations

from msgspec.structs import replace

from kvnode.client.recipes.key_codec import Codec, Entry
from kvnode.client.recipes.key_types import EXACT, GUESS, NAME, TEXT, UNQUOTED_NAME, key_type
from kvnode.client.recipes.nested_data import PYTHON_TYPES
from kvnode.client.recipes.spellings import is_json, is_list, is_literal
from kvnode.pipeline.formats.tree import parse_literal
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import AnyReader


def with_stored_numbers(records: Spool[Record], reader: AnyReader) -> Spool[Record]:
    """Returns the records, each with the stored value if Python reads both as the same data.

    Errors: those of `reader`.
    """
    result = Spool(list[Record])
    for page in records.pages():
        found = reader.find([record.key for record in page])
        for index, record in enumerate(page):
            stored = found.get(record.key)
            if stored is not None and _reads_alike(stored, record):
                page[index] = replace(record, value=stored.value, metadata=stored.metadata)
        result.extend(page)
    return result


def _reads_alike(stored: Entry, record: Record) -> bool:
    if not stored.metadata:
        return _is_json(record) and _is_respelled(stored.value, record.value)
    try:
        return _as_python_reads(stored) == _as_python_reads(record)
    except ValueError:  # it is not UTF-8
        return False


def _as_python_reads(entry: Entry) -> tuple[bool, str, str]:
    kind, levels, _ = key_type(entry.metadata)
    names = levels.replace(UNQUOTED_NAME, NAME).rstrip(NAME)
    return kind == EXACT, names, repr(PYTHON_TYPES.value(Codec(b"").decode(entry)[1]))


def _is_json(record: Record) -> bool:
    """The text "1.1" of a program is no number, so it replaces 1.10."""
    kind = key_type(record.metadata).kind
    if kind == GUESS:
        return is_literal(text := record.value.decode()) or is_list(text)
    return kind != TEXT and is_json(record.value)


def _is_respelled(stored: bytes, new: bytes) -> bool:
    if stored == new or not is_json(stored):
        return False
    # For ==, true is 1 and 1 is 1.0.
    return repr(parse_literal(stored.decode())) == repr(parse_literal(new.decode()))
