"""Snapshots in etcd's format for clients: made in threads beside the gateway's loop.

Role: each export reads one state of the map, in a thread of low priority that holds the GIL only to
hand over a piece. The loop takes pieces as its client reads them.
Caller: server/gateway/member.

Invariants:
  1. An export holds PIECES_MAX pieces at most, however slow its client is.
  2. A map is closed only after its exports have ended: they end at once, with UNAVAILABLE.
  3. A client that takes nothing for HTTP_STALL_SECONDS is refused: what it reads holds back the
     reuse of the map's pages.
"""

from __future__ import annotations

import hashlib
import logging
import os
import threading
from collections.abc import Callable, Iterable
from queue import Empty, Queue

from kvnode._core.etcdfile.exporter import Exporter
from kvnode.api.node import Piece
from kvnode.base.codes import Code
from kvnode.base.errors import CorruptionError, KvnodeError
from kvnode.base.limits import HTTP_STALL_SECONDS, KIB
from kvnode.etcdfile.buckets import small_buckets
from kvnode.net.members import Member
from kvnode.server.gateway.mapview import MapView
from kvnode.server.gateway.turns import Turns

log = logging.getLogger("gateway")

PIECE_BYTES = 256 * KIB
PIECES_MAX = 8
NICE = 10
EXPORTS_MAX = 4


class Export:
    """One snapshot on its way. `news`: called on the loop when `take` may have something."""

    def __init__(
        self, view: MapView, founders: Iterable[Member], turns: Turns, news: Callable[[], None]
    ) -> None:
        self.turns = turns
        self.news = news
        self.pieces: Queue[Piece] = Queue(PIECES_MAX)
        assert view.store is not None
        self.txn = view.begin_read()
        self.exporter = Exporter(self.txn, small_buckets(self.txn, founders), view.store.release)
        self.ended = False
        self.taken_at = turns.loop.time()
        self.thread = threading.Thread(target=self._run, name="export", daemon=True)
        self.thread.start()

    def take(self) -> Piece | None:
        """The next piece; None: there is none yet. After one with a code or without bytes nothing
        comes."""
        try:
            piece = self.pieces.get_nowait()
        except Empty:
            return None
        self.taken_at = self.turns.loop.time()
        self.ended = piece.code != Code.OK or not piece.data
        return piece

    def cancel(self) -> None:
        """Nobody wants it any more: its thread ends soon."""
        self.exporter.stop()
        while self.take() is not None:
            pass

    def stop(self, code: Code = Code.UNAVAILABLE) -> None:
        """Ends it; who still takes hears `code`. Blocking: until its thread has noticed."""
        self.cancel()
        while self.thread.is_alive():
            self.thread.join(0.001)
            self.cancel()
        self.ended = False
        self.pieces.put(Piece(code))

    # --- the thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        # On Linux this is the thread's own, not the process'.
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICE)
        try:
            self._make()
        except KvnodeError as error:
            log.error("a snapshot ended", extra={"fields": {"error": str(error)}})
            damaged = isinstance(error, CorruptionError)
            self._give(Piece(Code.CORRUPT if damaged else Code.UNAVAILABLE))
        finally:
            self.txn.end()

    def _make(self) -> None:
        left = self.exporter.plan()
        digest = hashlib.sha256()
        while piece := self.exporter.read(PIECE_BYTES):
            digest.update(piece)
            left -= len(piece)
            self._give(Piece(Code.OK, piece, left))
        if left:
            return      # it was stopped
        self._give(Piece(Code.OK, digest.digest()))
        self._give(Piece(Code.OK))

    def _give(self, piece: Piece) -> None:
        self.pieces.put(piece)
        self.turns.loop.call_soon_threadsafe(self._told)

    def _told(self) -> None:
        if not self.ended:
            self.news()
            self.turns.soon()


class Exports:
    """Those of one gateway."""

    def __init__(self, view: MapView, turns: Turns) -> None:
        self.view = view
        self.turns = turns
        self.running: list[Export] = []
        view.before_close.append(self.stop_all)

    def begin(self, founders: Iterable[Member], news: Callable[[], None]) -> Export | None:
        """Of the state as of now; None: too many run, or there is no map."""
        self.running = [export for export in self.running if export.thread.is_alive()]
        if len(self.running) >= EXPORTS_MAX or self.view.store is None:
            return None
        export = Export(self.view, founders, self.turns, news)
        self.running.append(export)
        self.turns.loop.call_later(HTTP_STALL_SECONDS, self.watch, export)
        return export

    def watch(self, export: Export) -> None:
        """Ends one whose client reads nothing."""
        if not export.thread.is_alive():
            return
        rest = export.taken_at + HTTP_STALL_SECONDS - self.turns.loop.time()
        if rest > 0:
            self.turns.loop.call_later(rest, self.watch, export)
        else:
            export.stop(Code.TIMEOUT)
            export.news()

    def stop_all(self) -> None:
        """The map is about to be closed."""
        running, self.running = self.running, []
        for export in running:
            if export.thread.is_alive():
                export.stop()
                self.turns.loop.call_soon(export.news)
