"""Lists what has expired in a backup archive, but is not removed yet.

Files are removed a day after they expire, so that a wrong --keep or clock can still be corrected.
A marker records when that day began, and survives a restart:

    expired/NAME-TIME    no contents: the snapshot or timeline NAME expired at TIME, in milliseconds

A timeline's NAME includes its end (`Timeline.name_and_end`), so a later write voids the marker.
"""

import re
from typing import NamedTuple

from kvnode.backup.files.storage import Storage

_FOLDER = "expired"
_FILE = re.compile("(.+)-([0-9]{1,19})")


class ExpiryMarker(NamedTuple):
    """The snapshot or timeline of this `name` has been expired since `time_ms`."""

    name: str
    time_ms: int

    @property
    def path(self) -> str:
        return f"{_FOLDER}/{self.name}-{self.time_ms}"


def list_expiries(storage: Storage) -> list[ExpiryMarker]:
    matches = map(_FILE.fullmatch, storage.listing(_FOLDER).files)
    return sorted(ExpiryMarker(match[1], int(match[2])) for match in matches if match)


def expired_names(storage: Storage) -> set[str]:
    return {expiry.name for expiry in list_expiries(storage)}
