"""Finds the fields in which two JSON values differ, such as the changed cell of a table's row.

A reviewer relies on the result, so only spacing and the spelling of escapes are ignored. Numbers
keep their digits, and an object whose fields have changed their order is shown in full.
"""

import json
import re
from collections.abc import Iterator
from itertools import islice, zip_longest
from typing import Any

from msgspec import UNSET, Raw
from msgspec.json import encode

from kvnode.pipeline.keys import common_length, printable

# These bound the work and the output, because a pull request chooses the values.
_PATH_BYTES_MAX = 100
_LINES_MAX = 2_000

_Part = tuple[bytes, Any, Any]
"""A step of a path, such as .price or [2], with its old and new value. A missing one is UNSET."""


def changed_fields(old: bytes, new: bytes) -> list[tuple[str, str]]:
    """Returns lines such as ("-", "price: 7.50") and ("+", "price: 8.10").

    It returns none if the values must be compared as text: if one is not a single line of JSON or
    repeats a name, if no field differs, or if too many do.
    """
    if b"\n" in old.strip() or b"\n" in new.strip():
        return []
    try:
        lines = list(islice(_lines(b"", _parts(_parse(old), _parse(new))), _LINES_MAX + 1))
    except ValueError, RecursionError:
        return []
    return lines if len(lines) <= _LINES_MAX else []


def _parse(value: bytes) -> Any:
    return json.loads(
        value.decode(),
        object_pairs_hook=_object,
        parse_int=Raw,
        parse_float=Raw,
        parse_constant=Raw,
    )


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a name is repeated")
    return fields


def _lines(parent: bytes, parts: list[_Part]) -> Iterator[tuple[str, str]]:
    for step, old, new in parts:
        old_text, new_text = (b"" if value is UNSET else encode(value) for value in (old, new))
        if old_text == new_text:
            continue
        path = (parent + step).removeprefix(b".")
        if len(path) < _PATH_BYTES_MAX and (inner_parts := _parts(old, new)):
            yield from _lines(path, inner_parts)
            continue
        for sign, text in ("-", old_text), ("+", new_text):
            if text:
                yield sign, printable(path + b": " + text)


def _parts(old: Any, new: Any) -> list[_Part]:
    """Pairs the items of two lists, or the fields of two objects. Other values have no parts."""
    if isinstance(old, list) and isinstance(new, list):
        return _items(old, new)
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return []
    if [name for name in old if name in new] != [name for name in new if name in old]:
        return []
    return [(_step(name), old.get(name, UNSET), new.get(name, UNSET)) for name in old | new]


def _items(old: list[Any], new: list[Any]) -> list[_Part]:
    """Pairs items by index, if the lengths are equal, or one run of items was added or removed."""
    if len(old) != len(new):
        old_texts, new_texts = [*map(encode, old)], [*map(encode, new)]
        end = common_length(old_texts[::-1], new_texts[::-1])
        if common_length(old_texts, new_texts) + end < min(len(old), len(new)):
            return []
        old, new = old[: len(old) - end], new[: len(new) - end]
    pairs = zip_longest(old, new, fillvalue=UNSET)
    return [(b"[%d]" % index, *pair) for index, pair in enumerate(pairs)]


def _step(name: str) -> bytes:
    return b"." + (name.encode() if re.fullmatch(r"[\w-]+", name) else encode(name))
