"""A list of pages that moves to a temporary file when it grows.

An import may have more records than fit into memory. A page is a short list of them, which is
encoded and decoded in one call.
"""

import errno
import os
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from operator import attrgetter
from tempfile import SpooledTemporaryFile
from typing import Any

import msgspec

from kvnode.base.files.folders import temporary_folder
from kvnode.base.limits import PIPELINE_PAGE_BYTES, PIPELINE_SPOOL_BYTES

key_of = attrgetter("key")
_ARRAY_32 = b"\xdd"  # starts an array of MessagePack, and is followed by its length
_NO_ROOM = errno.ENOSPC, errno.EDQUOT, errno.EFBIG


class TemporaryFile(SpooledTemporaryFile[bytes]):
    """A file that stays in memory while it is small, or if no folder is writable.

    It has no name and mode 0600, so secrets stay private and kill -9 leaves nothing behind.
    If its folder is full, `write` raises an OSError that names the folder and the remedy.
    """

    def __init__(self) -> None:
        self._folder = temporary_folder("/tmp", "/var/tmp", ".")
        memory_bytes_max = PIPELINE_SPOOL_BYTES if self._folder else 0  # 0 is no limit
        super().__init__(memory_bytes_max, dir=self._folder)

    def write(self, data: Any) -> int:
        try:
            size = super().write(data)
            self.flush()  # or a later seek would meet the error
        except OSError as error:
            if error.errno not in _NO_ROOM:
                raise
            with suppress(OSError):  # closing tries to write the buffer again
                self.close()
            reason = (
                f"the folder for temporary files has no room for this data ({error.strerror}); "
                "free some space, or set TMPDIR to a folder with more"
            )
            raise OSError(error.errno, reason, self._folder) from None
        return size


class Spool[T]:
    """Items in order, stored in pages of bounded size. It can be read many times."""

    def __init__(self, page_type: type[list[T]]) -> None:
        self.item_count = 0
        self._pages: list[tuple[int, int]] = []  # offset and size
        self._decode = msgspec.msgpack.Decoder(page_type).decode
        self._file = TemporaryFile()
        self._page_items = 1000  # follows the sizes that were seen last
        weakref.finalize(self, self._file.close)

    def extend(self, items: list[T]) -> None:
        """Appends items."""
        start = 0
        while start < len(items):
            rest = len(items) - start
            # A short remainder joins the last page, because each page later costs a request.
            size = rest if rest < 1.5 * self._page_items else self._page_items
            page = items[start : start + size]
            data = msgspec.msgpack.encode(page)
            self._page_items = max(1, len(page) * PIPELINE_PAGE_BYTES // len(data))
            # A page that is too large is encoded again, with the smaller count from above.
            if len(data) <= 2 * PIPELINE_PAGE_BYTES or len(page) == 1:
                self._append_page(data, len(page))
                start += len(page)

    def append_encoded(self, items: bytes, count: int) -> None:
        """Appends one page, from the concatenated MessagePack of `count` items."""
        self._append_page(_ARRAY_32 + count.to_bytes(4) + items, count)

    def _append_page(self, data: bytes, count: int) -> None:
        self._pages.append((self._file.seek(0, os.SEEK_END), len(data)))
        self._file.write(data)
        self.item_count += count

    def fill(self, items: Iterable[T], size_of: Callable[[T], int]) -> None:
        """Appends items that may not fit into memory together. `size_of` counts an item's bytes."""
        batch, size = [], 0
        for item in items:
            batch.append(item)
            size += size_of(item)
            if size >= PIPELINE_PAGE_BYTES:
                self.extend(batch)
                batch, size = [], 0
        self.extend(batch)

    def pages(self, which: slice = slice(None)) -> Iterator[list[T]]:
        """Yields the pages. No page is empty."""
        for offset, size in self._pages[which]:
            self._file.seek(offset)
            yield self._decode(self._file.read(size))

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self.pages())
