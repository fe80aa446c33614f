"""The snapshot files that a member sends and receives.

Role: all disk access of server/consensus/catch_up. The simulator has an in-memory replacement.
"""

import shutil
from dataclasses import dataclass
from pathlib import Path

from kvnode.base.errors import CorruptionError
from kvnode.base.files.file_types import exists
from kvnode.storage.disk.reserve_file import ReserveFile
from kvnode.storage.layout import has_snapshot
from kvnode.storage.snapshot.file_format import SnapshotID
from kvnode.storage.snapshot.receive import IncomingThread, remove_obsolete
from kvnode.storage.snapshot.send import FOLDER, OutgoingFile, remove_outgoing


@dataclass
class SnapshotFolder:
    """The snapshots in the state folder `root`."""

    root: Path
    cluster: int

    def clean_up(self, applied: int) -> int:
        """Removes obsolete snapshots at startup. `applied` is the database's applied index.

        Returns the index of a snapshot that is still being received, or 0.
        """
        shutil.rmtree(self.root / FOLDER, ignore_errors=True)
        return remove_obsolete(self.root, applied) if exists(self.root) else 0

    def outgoing(self, name: SnapshotID) -> OutgoingFile:
        """Opens a file that the applier has written. Errors: OSError."""
        return OutgoingFile(self.root, name)

    def remove_outgoing(self, file: int) -> None:
        """Deletes what the applier has written of a file that will not be sent."""
        remove_outgoing(self.root, file)

    def incoming(self) -> IncomingThread:
        """Starts the thread that stores received chunks."""
        return IncomingThread(self.root, self.cluster)

    def room_bytes(self) -> int:
        """Returns the size of the largest snapshot that could be received."""
        return ReserveFile(self.root.parent).copy_bytes_max()

    def is_ready(self, index: int, term: int) -> bool:
        """Returns whether this snapshot was received and can be installed."""
        try:
            return has_snapshot(self.root, index, term)
        except CorruptionError:
            return False
