"""Checks the metadata files of a member, and decides whether others can replace its database.

Each metadata file has a checksum. A corrupt database can be replaced by a leader's snapshot, but a
member that is the only voter would wait for that forever.

docs/internals/safeguards.md says what happens if each file is corrupt.
"""

import logging
from collections.abc import Iterator
from pathlib import Path

from kvnode._core.shared.counters import OTHERS, SharedCounters
from kvnode.base.errors import REPLACE_MEMBER, SALVAGE, CorruptionError, DiskError
from kvnode.base.integer_types import MemberID
from kvnode.raft.configuration import decode_configuration
from kvnode.server.bootstrap.identity import read_identity_file
from kvnode.server.process import NodeLayout
from kvnode.storage.disk.files import read_checked, read_numbers, remove_durably
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.layout import CURRENT, RECEIVED, restore_current
from kvnode.storage.quarantine import QUARANTINE_FILE
from kvnode.storage.wal.recover import index_before_log, scan_log

log = logging.getLogger("supervisor")

_RELEARNED = "known-starts", "format"  # the member table has their contents too
_CHECKED = (
    *_RELEARNED,
    "refused-member",
    "refused-by-record",
    "directory-id",
    f"state/{CURRENT}",
    f"state/{QUARANTINE_FILE}",
    f"state/*/{RECEIVED}",
)


def small_file_findings(layout: NodeLayout) -> Iterator[str]:
    """Yields a sentence for each metadata file that is corrupt. Changes nothing."""
    try:
        read_identity_file(layout)
    except FileNotFoundError:
        yield f"{layout.identity} is missing: {REPLACE_MEMBER}"
    except CorruptionError as error:
        yield str(error)
    for pattern in _CHECKED:
        for path in Path(layout.member).glob(pattern):
            try:
                read_checked(path)
            except CorruptionError:
                yield f"{path} has a wrong checksum"


def repair_small_files(layout: NodeLayout) -> None:
    """Repairs or removes the corrupt files that need not stop a start. Errors: DiskError."""
    restore_current(Path(layout.state))
    for path in (Path(layout.member, name) for name in _RELEARNED):
        try:
            read_checked(path)
        except CorruptionError:
            log.error(f"{path} is corrupt, and is discarded: check the disk")
            remove_durably(path)


def has_other_voters(layout: NodeLayout, counters: SharedCounters, member: int) -> bool:
    """Returns whether another member could lead, and send a snapshot.

    Blocking: it may read the whole WAL, because consensus opens that only after the database.
    """
    if counters.get(OTHERS):
        return True
    return voters_in_log(layout) not in (None, (member,))


def with_fitting_remedy(layout: NodeLayout, text: str) -> str:
    """Returns an error's text, with SALVAGE in place of REPLACE_MEMBER if this is a single node.

    The code that finds corruption does not know the cluster. Blocking: it may read the whole WAL.
    """
    if REPLACE_MEMBER in text and _is_single_node(layout):
        return text.replace(REPLACE_MEMBER, SALVAGE)
    return text


def _is_single_node(layout: NodeLayout) -> bool:
    """Decides by the files that can still be read. Without evidence, it returns False."""
    voters = voters_in_log(layout)
    try:
        knows_others = bool(read_numbers(Path(layout.member, "known-starts")))
    except OSError:
        knows_others = True
    try:
        identity = read_identity_file(layout)
    except DiskError, OSError:
        return len(voters or ()) == 1 and not knows_others
    if voters is None:
        return len(identity["founders"]) == 1 and not identity["joined"] and not knows_others
    return voters == (int(identity["member"], 16),)


def voters_in_log(layout: NodeLayout) -> tuple[MemberID, ...] | None:
    """Returns the voters, or None if the WAL can't be read. A joining member knows of none yet.

    Blocking: it reads the whole WAL.
    """
    disk = RealDisk()
    try:
        scan = scan_log(disk, layout.wal, index_before_log(disk, layout.wal))
    except DiskError, OSError:
        return None
    scan.close(disk)
    return decode_configuration(scan.state.configuration).voters
