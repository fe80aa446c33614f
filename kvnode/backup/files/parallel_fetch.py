"""Fetches several files at once, because an object store takes long for each."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

AHEAD = 8


def fetch_ahead[Item, Fetched](
    fetch: Callable[[Item], Fetched], items: Iterable[Item]
) -> Iterator[Fetched]:
    """Like `map`, but works on up to AHEAD items at once.

    It begins with one, because the caller may want only the first.
    """
    with ThreadPoolExecutor(AHEAD) as pool:
        started: deque[Future[Fetched]] = deque()
        at_once = 1
        for item in items:
            started.append(pool.submit(fetch, item))
            if len(started) == at_once:
                yield started.popleft().result()
                at_once = min(at_once + 1, AHEAD)
        while started:
            yield started.popleft().result()
