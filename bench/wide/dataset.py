"""The keys of the wide comparison. A seed varies their sizes, so no code is tuned to one."""

import random
import string
from collections.abc import Callable, Iterator

Fill = Callable[[], Iterator[tuple[bytes, bytes]]]
PAGE = b"/page/"
LIST = b"/list/"
TREE = b"/tree/"
FOLDER_KEYS = 10
VARIATION = 0.1


class Dataset:
    """`keys` is about the size of the tree. The list has a fifth of that."""

    def __init__(self, seed: int, keys: int) -> None:
        self._random = random.Random(seed)
        self.page_keys = self._about(100)
        self.list_keys = self._about(keys // 5)
        self.folders = self._about(keys // FOLDER_KEYS)
        self.tree_keys = self.folders * FOLDER_KEYS
        self.txn_puts = self._about(100)
        self.lease_keys = self._about(1000)
        self.watches = self._about(100)
        self.value = self._text(self._about(256))
        self.large_value = self._text(self._about(1_000_000))
        self._setting = self._text(self._about(32))

    def _about(self, size: int) -> int:
        return max(1, round(size * self._random.uniform(1 - VARIATION, 1 + VARIATION)))

    def _text(self, size: int) -> bytes:
        return "".join(self._random.choices(string.ascii_letters, k=size)).encode()

    def lists(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields a short and a long list. The values are in another order than their keys."""
        for prefix, count in ((PAGE, self.page_keys), (LIST, self.list_keys)):
            for number in range(count):
                yield numbered(prefix, number), b"%08x" % (number * 0x9E3779B1 % 2**32) + self.value

    def tree(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields many small folders with short values, as configuration has them."""
        for folder in range(self.folders):
            for key in range(FOLDER_KEYS):
                yield b"%sservice%06d/setting%d" % (TREE, folder, key), self._setting


def numbered(prefix: bytes, number: int) -> bytes:
    return b"%s%08d" % (prefix, number)
