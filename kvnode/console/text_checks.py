"""What the server knows about text: how a search matches it, and whether it is JSON or YAML."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Literal
from unicodedata import normalize

import msgspec

from kvnode.pipeline.formats.documents import parse
from kvnode.pipeline.formats.tree import Entry
from kvnode.pipeline.source.collector import Collector, Record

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


class _ProblemCollector(Collector):
    def reject_duplicate(self, what: str, earlier: Record | Entry, later: Record | Entry) -> None:
        self.reject(later.line, f"{what} is given twice, and programs may take either value")


def problems(value: bytes, format: Literal["json", "yaml"]) -> list[str]:
    """Returns the first faults of a value. It uses the parsers of `kvnode validate`."""
    out = _ProblemCollector(b"")
    out.begin("value")
    with out.parsing(value):
        parse(value, format, out, any_tags=True)
    messages = [
        f"Line {problem.line}: {problem.reason}"
        for problem in out.contents.problems[:_PROBLEMS_MAX]
    ]
    if format == "json" and not messages:
        try:
            msgspec.json.decode(value, type=msgspec.Raw)  # that parser accepts NaN and Infinity
        except msgspec.DecodeError as error:
            return [str(error)]
    return messages
