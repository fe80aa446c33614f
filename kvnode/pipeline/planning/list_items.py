"""Says which stored keys belong to the numbered lists of a source.

If [ann, bob, eve] becomes [ann, bob], readers would still find eve in admins/2. So a list owns each
key that has a number after the list's name, such as admins/2 and admins/0/role. An import deletes
those that the source lacks, also without a prune. admins/note is no item, and stays.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable

_NUMBER = re.compile(rb"(?<![^/])[0-9]+(?![^/])")  # a whole name between slashes


class ListItems:
    """The items of the lists with these keys, and the keys below them: `key in items`."""

    def __init__(self, lists: Iterable[bytes] = ()) -> None:
        self.lists = sorted(lists)
        self._keys = set(self.lists)
        self._folders = {key + b"/" if key else b"" for key in self.lists}
        # The ranges of each list's own key and of its items, unless they are inside another's.
        # The colon follows the digits.
        ranges = [(key, key + b"\0") for key in self.lists if key]
        ranges += [(folder + b"0", folder + b":") for folder in self._folders]
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        for start, end in sorted(ranges, key=lambda pair: (pair[0], pair[1].endswith(b"\0"))):
            if not self._ends or self._ends[-1] <= start:
                self._starts.append(start)
                self._ends.append(end)

    def __bool__(self) -> bool:
        """Whether there is a list."""
        return bool(self.lists)

    def __contains__(self, key: bytes) -> bool:
        return any(key[: number.start()] in self._folders for number in _NUMBER.finditer(key))

    def owns(self, key: bytes, value: bytes) -> bool:
        """Returns whether a stored key is an item, or the [] that --exact stores for a list."""
        return key in self or (value == b"[]" and key in self._keys)

    def ranges(self, start: bytes, end: bytes | None) -> dict[bytes, bytes]:
        """Returns disjoint ranges that hold all items in [start, end): each one's end by its start.

        An `end` of None is open.
        """
        first = bisect_right(self._ends, start)
        last = len(self._starts) if end is None else bisect_left(self._starts, end)
        return {
            max(start, range_start): min(end or range_end, range_end)
            for range_start, range_end in zip(
                self._starts[first:last], self._ends[first:last], strict=True
            )
        }
