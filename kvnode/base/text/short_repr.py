"""Shortens the `repr` of results, because a notebook prints it in full.

Unlike reprlib, this says how much is left out, and limits a list by the length of its text. So
nested lists don't multiply the size.
"""

from collections.abc import Iterable

STRING_LENGTH_MAX = 200
"""The number of bytes or characters that are shown of a key, a value or a text."""
LIST_CHARACTERS = 1000
"""A list or a dict ends with the item that brings its text to this length."""


def short_repr(value: object) -> str:
    """Like `repr`, but shows only the start of a long string, list, dict or tuple."""
    if isinstance(value, bytes | str) and len(value) > STRING_LENGTH_MAX:
        unit = "bytes" if isinstance(value, bytes) else "characters"
        return f"{value[:STRING_LENGTH_MAX]!r}... ({len(value):,} {unit})"
    if isinstance(value, list):
        return "[" + _first_items(map(short_repr, value), len(value)) + "]"
    if isinstance(value, dict):
        pairs = (f"{short_repr(key)}: {short_repr(item)}" for key, item in value.items())
        return "{" + _first_items(pairs, len(value)) + "}"
    if type(value) is tuple:
        return "(" + _first_items(map(short_repr, value), len(value)) + ")"
    return repr(value)


def fields_repr(result: object, names: Iterable[str]) -> str:
    """Returns CLASS(NAME=VALUE, ...) for the attributes with these names."""
    fields = ", ".join(f"{name}={short_repr(getattr(result, name))}" for name in names)
    return f"{type(result).__name__}({fields})"


def _first_items(texts: Iterable[str], count: int) -> str:
    joined = ""
    for index, text in enumerate(texts):
        joined += f", {text}" if index else text
        if len(joined) >= LIST_CHARACTERS and (omitted := count - index - 1):
            return f"{joined}, ... and {omitted:,} more"
    return joined
