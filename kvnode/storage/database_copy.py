"""Asks for a compacting copy of the current database, and waits for it.

LMDB's file never shrinks, but a *compacting copy* has only the pages in use. It becomes a
defragmented database, or a snapshot for another member.

Role: the applier's side of a copy. The supervisor starts one copier (server/copier) for each
connection to its socket.

A connection carries two packets. The applier sends `CopyRequest` with two descriptors: the empty
file to fill, and a shared lock on the generation's use.lock. The copier answers with `CopyOutcome`.

Invariants:
  1. The copy is one committed transaction of LMDB, at least as new as the request. Only the copy
     itself says which one.
  2. The copier stops when the connection closes, so it does not outlive the applier for long.
  3. The copier writes only through the descriptor. If it is late to stop, it can't touch a newer
     file with the same name.
  4. The generation stays locked from the request until the copier has exited. So its file is not
     truncated, and its reader table is not given to another generation.
"""

import os
import socket
from contextlib import ExitStack
from io import FileIO
from pathlib import Path

from kvnode._core.shared import metrics
from kvnode.base.errors import DiskError
from kvnode.base.files.atomic_file import private
from kvnode.net.frame_payload import Payload
from kvnode.storage.disk.files import lock_file
from kvnode.storage.layout import DATA, USE_LOCK
from kvnode.storage.reader_tables import database_link
from kvnode.storage.store import WritableDatabase

PACKET_BYTES_MAX = 16384


class CopyRequest(Payload, layout="QBB*"):
    """What to copy, and how fast."""

    rate: int  # bytes per second; 0 for no limit
    nice: int  # added to the copier's niceness
    writes_back: int  # whether to write the copy to the disk while it grows
    source: bytes  # the link to the database (storage/reader_tables), or else its folder


class CopyOutcome(Payload, layout="I*"):
    """The CRC32C of a complete copy, or why there is none."""

    crc: int = 0
    failure: bytes = b""


class DatabaseCopy:
    """Starts a copy of `database` into the empty `folder`. `copiers` is the supervisor's socket.

    Errors: OSError.
    """

    def __init__(
        self,
        copiers: str,
        database: WritableDatabase,
        folder: Path,
        rate: int,
        nice: int,
        writes_back: bool,
    ) -> None:
        source = (
            database_link(database.tables.run, database.folder)
            if database.tables
            else database.folder
        )
        request = CopyRequest(rate, nice, writes_back, os.fsencode(source))
        with ExitStack() as on_error, lock_file(database.folder / USE_LOCK, exclusive=False) as use:
            self.file = on_error.enter_context(FileIO(folder / DATA, "x", opener=private))
            self._link = on_error.enter_context(
                socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            )
            self._link.setblocking(False)  # a stalled supervisor must not stall the applier
            self._link.connect(copiers)
            socket.send_fds(self._link, [request.encode()], [self.file.fileno(), use.fileno()])
            self._link.setblocking(True)
            on_error.pop_all()

    def wait(self) -> int:
        """Returns the copy's CRC32C. Blocking. Durability: none. Errors: DiskError."""
        try:
            packet = self._link.recv(PACKET_BYTES_MAX)
        except ConnectionResetError:
            packet = b""
        if not packet:
            raise DiskError("the copier ended before the copy was complete")
        outcome = CopyOutcome.decode(packet)
        if outcome.failure:
            metrics.FAILED_READS.add()
            raise DiskError(outcome.failure.decode(errors="replace"))
        return outcome.crc

    def stop(self) -> None:
        """Tells the copier to stop, and interrupts `wait` in another thread. It never blocks."""
        if not self.file.closed:
            self._link.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Closes the connection and the file. No thread may be using them."""
        self._link.close()
        self.file.close()
