"""Reads a store at one revision, in pages of bounded size.

The store is a cluster, or a partial restore (`Excerpt`): the keys of one prefix, loaded from a
backup archive.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import chain
from typing import Final

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.limits import PAGE_KEYS_MAX
from kvnode.base.text.times import When
from kvnode.client.client import Client
from kvnode.client.reads.pages import Pager
from kvnode.client.results import KeyValue, RangeResult
from kvnode.pipeline.errors import CompactedReadError, OptionError, PipelineError, check_when
from kvnode.pipeline.recorded_past import Excerpt, RecordedPast

_ATTEMPTS = 10


def find_revision(client: Client | Excerpt, name: str, when: When) -> int:
    """Converts the argument `name` to a revision. A time gives the revision that was current then.

    Errors: TypeError, PipelineError, and those of `Client.revision_at`.
    """
    when = check_when(name, when)
    if isinstance(when, int):
        return when
    assert isinstance(client, Client)  # an `Excerpt` has found its revision already
    return client.revision_at(when)


def open_reader(
    store: Client | RecordedPast, prefix: bytes, when: When, keys_only: bool = False
) -> AnyReader:
    """Returns a reader of a prefix at a revision or time, or at the newest one if `when` is 0."""
    if isinstance(store, RecordedPast):
        excerpt = store.excerpt(prefix, check_when("revision", when))
        return StoreReader(excerpt, excerpt.revision, keys_only)
    return StoreReader(store, when, keys_only)


def despite_compactions[T](read: Callable[[], T], revision: When = 0) -> T:
    """Calls `read`, which starts at the newest revision, until no compaction interrupts it.

    revision: if `read` starts at this one instead, another attempt can't help.

    Errors: PipelineError after ten attempts, and those of `read`.
    """
    if revision:
        return read()
    for _ in range(_ATTEMPTS):
        with suppress(CompactedReadError):
            return read()
    raise PipelineError(
        f"the store was compacted during each of {_ATTEMPTS} attempts to read it; "
        "try again, or keep more history"
    )


class StoreReader[Store: Client | Excerpt]:
    """All its reads see `revision`, which may be a time. If it is 0, the first read sets it.

    After the first read, threads may share it.
    """

    def __init__(
        self,
        client: Store,
        revision: When = 0,
        keys_only: bool = False,
        serializable: bool = False,
        stamps: bool = False,
        page_keys_max: int = PAGE_KEYS_MAX,
    ) -> None:
        if not isinstance(client, Client | Excerpt):
            raise TypeError(f"expected a client from kvnode.connect, not {type(client).__name__}")
        revision = find_revision(client, "revision", revision)
        if revision < 0:
            raise OptionError(f"there is no revision {revision}: revisions start at 1")
        self.revision = revision
        self.cluster_id = 0  # set by the first read
        self.client: Final[Store] = client
        self._keys_only = keys_only
        self._serializable = serializable
        self._stamps = stamps
        self._pager = Pager(self._read, page_keys_max)

    def forget_revision(self) -> None:
        """Makes the next read see the newest revision."""
        self.revision = 0

    def pages(self, start: bytes, end: bytes) -> Iterator[list[KeyValue]]:
        """Yields all keys in [start, end), in at least one page."""
        return self._pager.pages(start, end)

    def prefetched_pages(self, start: bytes, end: bytes) -> Iterator[list[KeyValue]]:
        """Like `pages`, but reads the next page while the caller works on the current one."""
        pages = self.pages(start, end)
        page = next(pages, None)
        pool = ThreadPoolExecutor(1)
        try:
            while page is not None:
                try:
                    following = pool.submit(lambda: next(pages, None))
                except RuntimeError:  # a pool accepts no work in an `atexit` hook
                    break
                yield page
                page = following.result()
        finally:
            pool.shutdown(wait=False)  # Ctrl-C must not wait for a server that doesn't answer
        if page is not None:
            yield page
            yield from pages

    def pages_around(
        self, keys: list[bytes], ranges: Mapping[bytes, bytes] = {}, skips_denied: bool = False
    ) -> Iterator[list[KeyValue]]:
        """Yields pages that contain those of the sorted `keys` that exist, and all of `ranges`.

        ranges: the end of each range by its start. Two must be disjoint, or one inside the other.
        skips_denied: leave out each key and each range that the user may not read.

        A page is a whole range, so it may also contain other keys. Those need not be readable.
        """
        starts = keys
        if ranges:
            starts, end = [], b""
            for key in sorted(chain(keys, ranges)):
                if key >= end:  # the previous range doesn't include it
                    starts.append(key)
                    end = ranges.get(key, key)
        return self._pages_from(starts, ranges, skips_denied)

    def _pages_from(
        self, starts: list[bytes], ends: Mapping[bytes, bytes], skips_denied: bool
    ) -> Iterator[list[KeyValue]]:
        """Each of the sorted `starts` is a single key, unless it is in `ends`."""
        while starts:
            end = ends.get(starts[-1], starts[-1] + b"\0" if len(starts) > 1 else b"")
            try:
                page = self._pager.first_page(starts[0], end)
            except RequestError as error:
                is_denied = error.code == Code.PERMISSION_DENIED
                if is_denied and len(starts) == 1 and skips_denied:
                    return
                if not is_denied or len(starts) == 1:
                    raise
                # A forbidden key may lie between ours. Halve the range until it is left out.
                yield from self._pages_from(starts[: len(starts) // 2], ends, skips_denied)
                starts = starts[len(starts) // 2 :]
                continue
            yield page.kvs
            if not page.more:
                return
            unread = page.kvs[-1].key + b"\0"
            done = bisect_left(starts, unread)
            if unread < ends.get(starts[done - 1], b""):  # the page has ended inside a range
                yield from self.pages(unread, ends[starts[done - 1]])
            starts = starts[done:]

    def find(self, keys: list[bytes]) -> dict[bytes, KeyValue]:
        """Returns those of the sorted `keys` that exist."""
        wanted = set(keys)
        return {
            stored.key: stored
            for page in self.pages_around(keys)
            for stored in page
            if stored.key in wanted
        }

    def _read(self, start: bytes, end: bytes, limit: int) -> RangeResult:
        try:
            page = self.client.range(
                start,
                end,
                limit=limit,
                revision=self.revision,
                keys_only=self._keys_only,
                serializable=self._serializable,
                stamps=self._stamps,
                metadata=True,
            )
        except RequestError as error:
            if error.code == Code.COMPACTED:
                raise CompactedReadError(
                    f"revision {self.revision} has been compacted, so it can no longer be read; "
                    "use a later one, or read it from a backup archive with --archive"
                ) from error
            if error.code == Code.FUTURE_REV:
                raise PipelineError(
                    f"revision {self.revision} does not exist yet; "
                    "`kvnode history` lists the revisions"
                ) from error
            raise
        self.revision = self.revision or page.revision
        self.cluster_id = page.header.cluster_id
        return page


AnyReader = StoreReader[Client | Excerpt]
"""A reader of a cluster or of a backup archive."""
