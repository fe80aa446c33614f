"""The metadata files that decide whether a data directory may start.

A member records the latest start of each other member, so that it recognizes a stale copy of that
member's directory. A directory also records its own format, and whether the cluster has fenced it
off.
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from kvnode.base.errors import DiskError
from kvnode.net.peers.sender_check import WAS_REMOVED
from kvnode.server.bootstrap.data_directory import record_format, recorded_format
from kvnode.server.bootstrap.identity import fence_off
from kvnode.server.process import NodeLayout
from kvnode.storage.disk.files import read_numbers, write_checked
from kvnode.storage.disk.worker import Worker

log = logging.getLogger("consensus")


class StartFiles:
    """Stores the other members' starts, this directory's format, and whether it is fenced off.

    A failed write is only logged. The member table has the starts too, and peers refuse again.
    The simulator replaces this class.
    """

    def __init__(self, layout: NodeLayout) -> None:
        self.layout = layout
        self.path = Path(layout.member, "known-starts")
        self.thread: Worker[None] | None = None

    def load(self) -> dict[int, int]:
        """Return the last known member incarnations, or nothing if the file is corrupt."""
        numbers = read_numbers(self.path)
        return dict(zip(numbers[::2], numbers[1::2], strict=False))

    def save(self, known: Mapping[int, int]) -> None:
        """Store these incarnations in the background, so that no heartbeat waits for the disk."""
        text = "\n".join(f"{member} {incarnation}" for member, incarnation in known.items())
        self.thread = self.thread or Worker("starts")
        self.thread.submit(partial(_try_write, write_checked, self.path, text))

    def fence_off(self, why: str) -> None:
        """Make all later starts of this directory fail. Blocking. Durability: on return."""
        _try_write(partial(fence_off, stale_copy=why != WAS_REMOVED), self.layout, why)

    def format(self) -> int:
        """Return the newest format of which this directory may hold data."""
        return recorded_format(self.layout)

    def set_format(self, format: int) -> None:
        """Set what `format` returns, unless the disk fails. Blocking. Durability: on return."""
        _try_write(record_format, self.layout, format)

    def close(self) -> None:
        """Wait for the writes in the background."""
        if self.thread is not None:
            self.thread.close()


def _try_write(write: Callable[..., None], *arguments: object) -> None:
    try:
        write(*arguments)
    except (DiskError, OSError) as error:
        log.error(f"can't write to the data directory ({error}): check its disk")
