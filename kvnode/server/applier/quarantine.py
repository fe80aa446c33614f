"""The applier of a member in quarantine. It only waits for another member's snapshot.

Role: runs instead of `Applier` while the quarantine file says that the database is corrupt
(storage/quarantine). It opens no database and applies nothing. Its HELLO reports the quarantine, so
consensus requests a snapshot from the leader (server/consensus/safeguards/integrity) and sends
INSTALL once it has arrived. The snapshot replaces the corrupt database, this process exits, and the
supervisor starts a normal applier.
Owns: `member/state`.

Invariants:
  1. The corrupt database is never opened, because reading it could crash the process.
  2. The snapshot is not older than what this member has served, so the revision never decreases.
  3. The shared counter QUARANTINE stays set until another database is current, even if a process
     dies before the quarantine file is durable.
"""

import itertools
import logging
import os
import signal
import sys
import time
from dataclasses import astuple
from typing import NoReturn

from kvnode._core.shared.counters import (
    APPLIED,
    CORRUPTION,
    GENERATION,
    QUARANTINE,
)
from kvnode.base.codes import Code
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.system.clock import random_u64
from kvnode.net.frames import (
    QUARANTINED,
    Defrag,
    Defragged,
    Frame,
    Install,
    Members,
    ProcessHello,
    ProcessRole,
)
from kvnode.server.applier.applier_io import ApplierIO
from kvnode.server.applier.consensus_link import ConsensusLink
from kvnode.server.loop import Loop
from kvnode.server.process import EXIT_AGAIN
from kvnode.storage.quarantine import QuarantineFile

log = logging.getLogger("applier")

RETRY_SECONDS = 0.2
_CONSEQUENCE = "it serves no requests until another member's snapshot has replaced its database"


def enter(io: ApplierIO, why: str, members: bytes = b"") -> NoReturn:
    """Writes the quarantine file and exits, so that the next applier starts in quarantine.

    Blocking: until the quarantine file is durable or a signal arrives. Without the quarantine file,
    the next applier would serve the corrupt database.
    """
    io.counters.set(QUARANTINE, 1)
    applied = io.counters.get(APPLIED)
    for attempt in itertools.count():
        try:
            io.write_quarantine(applied, why, members)
            break
        except (DiskError, OSError) as error:
            if attempt == 0:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the loop no longer handles it
                log.error(f"the quarantine file can't be written, retrying: {error}")
            time.sleep(RETRY_SECONDS)
    fields = {"why": why, "applied": applied}
    log.error(f"this member's data is corrupt: {_CONSEQUENCE}", extra={"fields": fields})
    sys.exit(EXIT_AGAIN)


def resume_or_end(io: ApplierIO) -> QuarantineFile | None:
    """Returns the quarantine file if this applier must start in quarantine.

    After a repair, clears the shared counters so that the gateways open the new database.
    """
    quarantine_file = io.read_quarantine()
    counters = io.counters
    if quarantine_file is None and counters.get(QUARANTINE):
        # A repair makes another database file current. If it is still the same, the quarantine file
        # is missing because it was never written (invariant 3).
        if counters.get(GENERATION) == io.current_generation():
            enter(io, "a process found damage but could not write the quarantine file")
        counters.set(CORRUPTION, 0)
        counters.set(QUARANTINE, 0)
    return quarantine_file


class QuarantinedApplier:
    """An applier that applies nothing."""

    def __init__(self, loop: Loop, io: ApplierIO, quarantine_file: QuarantineFile) -> None:
        fields = {"why": quarantine_file.why, "applied": quarantine_file.applied}
        log.error(f"this member is in quarantine: {_CONSEQUENCE}", extra={"fields": fields})
        self.io = io
        self.quarantine_file = quarantine_file
        self.stop = loop.stop
        self.writer_lock = io.prepare_repair(quarantine_file)
        counters = io.counters
        counters.set(QUARANTINE, 1)
        counters.set(GENERATION, quarantine_file.generation)
        counters.set(APPLIED, max(counters.get(APPLIED), quarantine_file.applied))
        self.server = io.listen()
        loop.add_source(self.server, self.on_gateways)
        self.consensus = ConsensusLink(loop, io.connect, self.on_connect, self.on_consensus)

    def blocked_seconds(self) -> float:
        """Returns 0, because this applier waits for no flush."""
        return 0.0

    def on_connect(self) -> None:
        """Reports the quarantine and the last known member table to consensus."""
        hello = ProcessHello(
            ProcessRole.APPLIER,
            os.getpid(),
            random_u64(),
            self.quarantine_file.applied,
            flags=QUARANTINED,
        )
        self.consensus.send(Frame.HELLO, hello.encode())
        if self.quarantine_file.members:
            members = Members(self.quarantine_file.applied, self.quarantine_file.members)
            self.consensus.send(Frame.MEMBERS, members.encode())

    def on_consensus(self, kind: int, payload: bytes) -> None:
        """On INSTALL, replaces the database and exits. If that fails, the quarantine continues."""
        if kind != Frame.INSTALL:
            return
        index, term = astuple(Install.decode(payload))
        assert index >= self.quarantine_file.applied, "the snapshot is older than the served state"
        try:
            fields = {"index": index, "term": term, "instead-of": self.quarantine_file.applied}
            fields["generation"] = self.io.repair(index, term)
            log.info("replaced the corrupt database with a snapshot", extra={"fields": fields})
        except CorruptionError as error:
            log.error(str(error))
        sys.exit(EXIT_AGAIN)

    def on_gateways(self) -> None:
        """Refuses defragmentation requests."""
        for peer, kind, payload in self.server.receive():
            if kind == Frame.DEFRAG:
                outcome = Defragged(Defrag.decode(payload).token, Code.QUARANTINED)
                self.server.send(peer, Frame.DEFRAGGED, outcome.encode())
