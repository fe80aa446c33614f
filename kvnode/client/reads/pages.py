"""Reads a range of any size in pages of bounded size."""

from collections.abc import Callable, Iterator

from kvnode.base.codes import Grpc
from kvnode.base.errors import RequestError, is_too_large
from kvnode.base.limits import PAGE_BYTES, PAGE_KEYS_MAX
from kvnode.client.results import KeyValue, RangeResult

_FIRST_LIMIT = 32


class Pager:
    """A Range's limit counts keys, so the pager adapts it to the most recent value sizes.

    `read(start, end, limit=N)` makes one Range. Its errors are passed on.
    """

    def __init__(self, read: Callable[..., RangeResult], keys_max: int = PAGE_KEYS_MAX) -> None:
        self._read = read
        self._keys_max = keys_max
        self._limit = _FIRST_LIMIT

    def pages(self, start: bytes, end: bytes) -> Iterator[list[KeyValue]]:
        """Yields all keys in [start, end), in at least one page."""
        while True:
            page = self.first_page(start, end)
            yield page.kvs
            if not page.more:
                return
            start = page.kvs[-1].key + b"\0"

    def first_page(self, start: bytes, end: bytes) -> RangeResult:
        limit = self._limit
        try:
            page = self._read(start, end, limit=limit)
        except RequestError as error:
            if limit == 1 or not (is_too_large(error) or error.grpc == Grpc.RESOURCE_EXHAUSTED):
                raise
            self._limit = min(limit // 2, _FIRST_LIMIT)
            return self.first_page(start, end)
        if page.more:
            size = sum([len(stored.key) + len(stored.value) for stored in page.kvs])
            size += sum([len(stored.stamp.message) for stored in page.kvs if stored.stamp])
            # Aim at PAGE_BYTES, but at most double, because later values may be much larger.
            self._limit = min(limit * PAGE_BYTES // size + 1, 2 * limit, self._keys_max)
        return page
