"""Reads the stored events of a range up to now, through a watch that ends.

Only a progress notification can tell that no further event is stored, so the watch asks for them.
"""

from collections.abc import AsyncIterator
from contextlib import suppress

from kvnode.base.codes import Kind
from kvnode.client.links.link import Link
from kvnode.client.messages import range_request
from kvnode.client.reads.watch import AsyncWatch, WatchStream
from kvnode.client.results import Event

_QUIET_SECONDS = 0.05


async def replay(
    link: Link,
    key: bytes,
    range_end: bytes,
    start_revision: int,
    stamps: bool,
    metadata: bool,
    timeout: float | None,
) -> AsyncIterator[list[Event]]:
    """Yields events in whole revisions, up to the revision that is current when it starts.

    stamps: adds the time, author and message of each change.
    metadata: adds each key's metadata.
    """
    probe = range_request(key, count_only=True)
    last = (await link.request(Kind.RANGE, probe, timeout)).revision
    # A progress notification names no watch. On a shared stream, it might answer a request from
    # before this watch existed.
    stream = WatchStream(link, timeout, shared=False)
    watch = AsyncWatch(stream, key, range_end, start_revision, stamps=stamps, metadata=metadata)
    async with watch:
        while watch.revision < last:
            events = await _take(watch, stream, probe)
            events = [event for event in events if event.kv.mod_revision <= last]
            if events:
                yield events


async def _take(watch: AsyncWatch, stream: WatchStream, probe: bytes) -> list[Event]:
    """Returns the next events. If none arrive soon, it asks for progress and returns none."""
    with suppress(TimeoutError):
        return await watch.take(_QUIET_SECONDS)
    if watch.connected:
        # A large revision is arriving. It may fill the memory that the node allows this client, and
        # the node would then refuse further requests.
        if watch._partial:
            return []
        stream.request_progress()
    # A watch would wait for ever if the cluster is down. This read fails instead.
    await stream.link.request(Kind.RANGE, probe, stream.timeout)
    return []
