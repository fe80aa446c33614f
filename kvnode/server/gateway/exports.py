"""Produces snapshots in etcd's format for clients. Caller: server/gateway/member.

Each export reads one state of the map in a low-priority thread, which holds the GIL only to hand
over a chunk. The loop takes chunks as fast as the client reads them.

Invariants:
  1. An export buffers at most CHUNKS_MAX chunks, however slow its client is.
  2. Before the map is closed or resized, all exports are stopped with UNAVAILABLE.
  3. An export whose client reads nothing for HTTP_STALL_SECONDS is stopped, because its transaction
     keeps the map's pages from being reused.
"""

from __future__ import annotations

import hashlib
import logging
import threading
from collections.abc import Callable, Iterable
from queue import Empty, Queue

from kvnode._core.etcdfile.exporter import Exporter
from kvnode.api.node import Chunk
from kvnode.base.codes import Code
from kvnode.base.errors import CorruptionError, KvnodeError
from kvnode.base.limits import HTTP_STALL_SECONDS, KIB
from kvnode.etcdfile.buckets import small_buckets
from kvnode.net.members import Member
from kvnode.server.gateway.mapview import MapView
from kvnode.server.gateway.turns import Turns, lower_thread_priority

log = logging.getLogger("gateway")

CHUNK_BYTES = 256 * KIB
CHUNKS_MAX = 8
EXPORTS_MAX = 4


class Export:
    """A running export. `on_chunk` is called on the loop when `take` may have a chunk."""

    def __init__(
        self, view: MapView, founders: Iterable[Member], turns: Turns, on_chunk: Callable[[], None]
    ) -> None:
        assert view.store is not None
        self.turns = turns
        self.on_chunk = on_chunk
        self.chunks: Queue[Chunk] = Queue(CHUNKS_MAX)
        self.txn = view.begin_read()
        buckets = small_buckets(self.txn, founders)
        self.exporter = Exporter(self.txn, buckets, view.store.base.release)
        self.taken_at = turns.loop.time()
        self.thread = threading.Thread(target=self._run, name="export", daemon=True)
        self.thread.start()
        self._check_stalled()

    def take(self) -> Chunk | None:
        """Return the next chunk, or None if it is not ready. An empty chunk is the last."""
        try:
            chunk = self.chunks.get_nowait()
        except Empty:
            return None
        self.taken_at = self.turns.loop.time()
        return chunk

    def cancel(self) -> None:
        """Discard the export. Its thread exits soon."""
        self.exporter.stop()
        while self.take() is not None:
            pass

    def stop(self, code: Code) -> None:
        """Fail the export with `code`, unless it is complete. Blocking: until the thread exits."""
        if not self.thread.is_alive():
            return
        while self.thread.is_alive():
            self.cancel()
            self.thread.join(0.001)
        self.cancel()
        self._put(Chunk(code))

    def _check_stalled(self) -> None:
        remaining = self.taken_at + HTTP_STALL_SECONDS - self.turns.loop.time()
        if remaining <= 0:
            self.stop(Code.TIMEOUT)
        elif self.thread.is_alive():
            self.turns.loop.call_later(remaining, self._check_stalled)

    def _run(self) -> None:
        lower_thread_priority()
        try:
            remaining = self.exporter.plan()
            digest = hashlib.sha256()
            while data := self.exporter.read(CHUNK_BYTES):
                digest.update(data)
                remaining -= len(data)
                self._put(Chunk(Code.OK, data, remaining))
            if not remaining:       # otherwise the export was stopped
                self._put(Chunk(Code.OK, digest.digest()))
                self._put(Chunk(Code.OK))
        except KvnodeError as error:
            log.error("a snapshot failed", extra={"fields": {"error": str(error)}})
            damaged = isinstance(error, CorruptionError)
            self._put(Chunk(Code.CORRUPT if damaged else Code.UNAVAILABLE))
        finally:
            self.txn.end()

    def _put(self, chunk: Chunk) -> None:
        self.chunks.put(chunk)
        self.turns.loop.call_soon_threadsafe(self._notify)

    def _notify(self) -> None:
        self.on_chunk()
        self.turns.soon()
