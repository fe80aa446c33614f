"""Truncates lists of errors for people. A source with a million bad rows has a million errors."""

from collections.abc import Iterable
from itertools import islice

LINES_MAX = 20


def first_lines(items: Iterable[object]) -> list[str]:
    """Returns the text of the first LINES_MAX items, and then "... and 5 more" for any others."""
    remaining = iter(items)
    lines = [str(item) for item in islice(remaining, LINES_MAX)]
    more = sum(1 for _ in remaining)
    return [*lines, f"... and {more:,} more"] if more else lines
