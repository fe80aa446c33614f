"""Condenses warnings and notes to one line for each kind.

A dump or a prefix with leased keys can cause the same one hundreds of times. Printed one by one,
they would hide the others.
"""

from collections import Counter

from kvnode.pipeline.errors import one_line


class WarningLines:
    """Keeps the first `places_max` examples of each kind of warning, and counts the others."""

    def __init__(self, places_max: int = 1) -> None:
        self._places_max = places_max
        self._examples: dict[str, list[str]] = {}
        self._counts: Counter[str] = Counter()

    def add(self, where: str, text: str) -> None:
        """Counts a warning about a location or a key."""
        places = self._examples.setdefault(text, [])
        if len(places) < self._places_max:
            places.append(where)
        self._counts[text] += 1

    def lines(self) -> list[str]:
        """Returns lines such as "a.yml:2 and 53 more: TEXT"."""
        lines = []
        for text, places in self._examples.items():
            more = self._counts[text] - len(places)
            rest = f" and {more:,} more" if more else ""
            lines.append(f"{', '.join(places)}{rest}: {one_line(text)}")
        return lines
