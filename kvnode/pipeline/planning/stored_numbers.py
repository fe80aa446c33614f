"""Keeps the stored spelling of numbers that have passed through Python.

An exact import stores 1.10 and 1e3 as they were written. `Mirror.nested` returns them as floats,
which have no spelling, and at most 17 digits. Publishing that data again would write 1.1 and
1000.0, although the program has changed nothing. The commit hash 1234e567 would become Infinity.
"""

from __future__ import annotations

from msgspec.structs import replace

from kvnode.client.recipes.nested_data import is_json
from kvnode.pipeline.formats.tree import parse_literal
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import AnyReader


def with_stored_numbers(records: Spool[Record], reader: AnyReader) -> Spool[Record]:
    """Returns records in JSON, each with the stored value if Python reads both as the same data.

    Errors: those of `reader`.
    """
    result = Spool(list[Record])
    for page in records.pages():
        found = reader.find([record.key for record in page])
        for index, record in enumerate(page):
            stored = found.get(record.key)
            if stored is not None and _is_respelled(stored.value, record.value):
                page[index] = replace(record, value=stored.value)
        result.extend(page)
    return result


def _is_respelled(stored: bytes, new: bytes) -> bool:
    if stored == new or not is_json(stored):
        return False
    # For ==, true is 1 and 1 is 1.0.
    return repr(parse_literal(stored.decode())) == repr(parse_literal(new.decode()))
