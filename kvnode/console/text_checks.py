"""What the server knows about text: how a search matches it, and whether it is JSON or YAML."""

import re
from collections.abc import Callable
from typing import Literal
from unicodedata import normalize

import msgspec

from kvnode.pipeline.source.parsing.settings import parse_alone

_PROBLEMS_MAX = 5
_MANY_MARKS = re.compile(r"((?:[^\w\0-\x7f]|[\uff9e\uff9f]){30})(?:[^\w\0-\x7f]|[\uff9e\uff9f])++")
"""The time to normalize a run of accents grows with the square of its length."""


def matcher(text: bytes) -> Callable[[bytes], bool]:
    """Returns a test for bytes that contain `text`, in any case and in any of Unicode's forms."""
    lower = text.lower()
    folded = _folded(text)
    return lambda data: lower in data.lower() or folded in _folded(data)


def _folded(data: bytes) -> str:
    text = data.decode(errors="surrogateescape")
    if text.isascii():
        return text.lower()
    text = normalize("NFKC", normalize("NFKC", _MANY_MARKS.sub(r"\1", text)).casefold())
    return text.replace("i\u0307", "i").replace("\u0131", "i")  # Turkish has two more i


def problems(value: bytes, format: Literal["json", "yaml"]) -> list[str]:
    """Returns the first faults of a value. It uses the parsers of `kvnode validate`."""
    found = parse_alone(value, format, "value", syntax_only=True).invalid
    messages = [f"Line {fault.line}: {fault.reason}" for fault in found[:_PROBLEMS_MAX]]
    if format == "json" and not messages:
        try:
            msgspec.json.decode(value, type=msgspec.Raw)  # that parser accepts NaN and Infinity
        except msgspec.DecodeError as error:
            return [str(error)]
    return messages
