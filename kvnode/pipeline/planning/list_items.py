"""Tells the items of a stored list from other keys that have a number in their names.

If [ann, bob, eve] becomes [ann, bob], then admins/2 must go. But users/1001 may be a table's row,
and pages/404 a map's entry. A number is an item's if the key's metadata says so. Without metadata,
the stored numbers must count up to it from 0, without a gap.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import count
from typing import NamedTuple

from kvnode.client.recipes.key_types import ITEM, NAME, key_type
from kvnode.pipeline.source.outline import Outline

_NUMBER = re.compile(rb"(?<=/)[0-9]{1,18}(?![^/])|(?<=\[)[0-9]{1,9}(?=\])")
_PADDING = re.compile(rb"(?<=/)0+(?=[0-9]+(?![^/]))")


class Item(NamedTuple):
    """A stored item. It is the key admins/2, or is above the key admins/2/name.

    start: what precedes its digits, such as admins/ or origins[.
    length: that of the source's list, or None if the source has a map or nothing there.
    is_recorded: whether the metadata or Spring's brackets say that it is an item.
    """

    start: bytes
    digits: bytes
    length: int | None
    is_recorded: bool

    @property
    def is_past_the_end(self) -> bool:
        """Whether the source's list still has items, but ends before this one."""
        return 0 < (self.length or 0) <= int(self.digits)


class StoredLists:
    """The lists among some stored keys. Those must include all items of the lists in `outline`."""

    def __init__(self, outline: Outline, keys: Iterable[bytes]) -> None:
        self._outline = outline
        numbers = defaultdict(set)
        for key in keys:
            for number in _NUMBER.finditer(key):
                numbers[key[: number.start()]].add(int(number[0]))
        self._first_gaps = {
            start: next(number for number in count() if number not in found)
            for start, found in numbers.items()
        }

    def items(self, key: bytes, metadata: bytes) -> Iterator[Item]:
        """Yields the items that one of the keys is, or is below, from the outermost."""
        levels = key_type(metadata).levels
        for number in _NUMBER.finditer(key):
            start = key[: number.start()]
            is_index = start.endswith(b"[")
            role = NAME if is_index else levels[key.count(b"/", number.end()) :][:1] or NAME
            if role == ITEM or (role == NAME and int(number[0]) < self._first_gaps[start]):
                yield Item(
                    start, number[0], self._outline.list_length(start), is_index or role == ITEM
                )

    def fits(self, item: Item) -> bool:
        """Returns whether an item can stay in the source's list. l/0 can't stay beside l/00."""
        if not item.length:
            return item.length == 0
        is_padded = self._outline.list_form == "padded" and item.start.endswith(b"/")
        width = len(str(item.length - 1)) if is_padded else 0
        return item.digits == b"%0*d" % (width, int(item.digits))


def without_padding(key: bytes) -> bytes:
    """Returns l/7/name for l/07/name."""
    return _PADDING.sub(b"", key)
