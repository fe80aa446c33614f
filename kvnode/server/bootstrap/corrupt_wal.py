"""The local steps by which a member with a corrupt WAL replaces itself (--auto-join).

The WAL holds the member's vote and the entries that it has acknowledged. A member that can't read
them must never vote under its ID again. So it has that ID removed, and joins with a new one
(server/bootstrap/auto_join). The others commit the removal without it, which shows that their
leader has every committed entry.

Invariants:
  1. No file changes before the member's own cluster has committed the removal.
  2. Storing the new identity is the commit point. Its list of starts stays empty until the old WAL
     is deleted. So after a crash, the next start knows that it must finish the deletion.
  3. The old database is quarantined, so it stays until a verified snapshot has replaced it.
  4. A missing WAL is not a corrupt one, because its disk may only be unmounted.
"""

import errno
from contextlib import closing, suppress
from pathlib import Path

from kvnode._core.wal.wal_records import ADVICE
from kvnode.base import failpoint
from kvnode.base.errors import CorruptionError, DiskError, KvnodeError
from kvnode.base.system.system_calls import memfd_create
from kvnode.base.trees import TREE_META
from kvnode.net.members import Member
from kvnode.server.bootstrap.identity import Identity
from kvnode.server.forked import ForkedProcess
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.disk.files import remove_durably
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.layout import NO_GENERATION, current_generation, folder_of
from kvnode.storage.quarantine import read_quarantine, write_exact_quarantine
from kvnode.storage.reader_tables import ReaderTableLinks
from kvnode.storage.store import flushed_index, open_database
from kvnode.storage.wal.recover import index_before_log, log_owner, scan_log
from kvnode.storage.wal.state import SUFFIX, parse_name


def find_corruption(layout: NodeLayout, identity: Identity) -> str:
    """Returns what is corrupt in this member's own WAL, or "". Blocking: reads the whole WAL.

    Other problems, such as someone else's files, are left for the normal start to report.
    """
    disk = RealDisk()
    names = [path.name for path in Path(layout.wal).glob(f"*{SUFFIX}")]
    if not names or not all(parse_name(layout.wal, name) for name in names):
        return ""
    try:
        with suppress(CorruptionError):
            if log_owner(disk, layout.wal) != (identity.cluster, identity.member):
                return ""
        scan_log(disk, layout.wal, _known_durable_index(disk, layout)).close(disk)
    except CorruptionError as error:
        return str(error).removesuffix(f"; {ADVICE}")  # That advice is for a manual repair.
    except (DiskError, OSError) as error:
        cause = error.__cause__ or error
        if isinstance(cause, OSError) and cause.errno == errno.EIO:
            return f"{layout.wal}: {cause.strerror}"
    return ""


def _known_durable_index(disk: RealDisk, layout: NodeLayout) -> int:
    """Returns an index that the WAL must reach. A corrupt database does not count against it."""
    before_wal = index_before_log(disk, layout.wal)
    with suppress(DiskError, OSError):
        if quarantine := read_quarantine(layout.state):
            return max(quarantine.applied, before_wal)
        return flushed_index(layout.state) or before_wal
    return before_wal


def last_known_members(layout: NodeLayout, identity: Identity) -> MemberTable:
    """Returns the member table as of the last flush, or else the members in the identity.

    Blocking: a child process reads the database, because a corrupt page can crash its reader.
    """
    folder = folder_of(Path(layout.state), current_generation(layout.state) or NO_GENERATION)
    links = ReaderTableLinks(layout.run, layout.tables)  # They leave lock.mdb unchanged.
    with open(memfd_create("kvnode-members"), "r+b", buffering=0) as result:

        def read_table() -> None:
            with suppress(KvnodeError, OSError):
                database, _ = open_database(layout.state, run=layout.run)
                with closing(database), database.begin_read() as txn:
                    result.write(txn.get(TREE_META, b"members") or b"")

        links.link(folder, fresh=True)
        ForkedProcess(read_table, release=lambda: None).wait()
        links.unlink(folder)
        result.seek(0)
        if encoded := result.read():
            return MemberTable.decode(encoded)
    return MemberTable.of(Member(*initial_member) for initial_member in identity.initial_members)


def discard_wal(layout: NodeLayout) -> None:
    """Deletes the removed member's WAL, and quarantines its database. Durability: on return."""
    # The new member has applied nothing, so any snapshot is recent enough.
    write_exact_quarantine(layout.state, 0, "this member has replaced one whose WAL was corrupt")
    remove_durably(Path(layout.member, "known-starts"))  # It shows that there has been a WAL.
    for path in list(Path(layout.wal).iterdir()):
        if parse_name(layout.wal, path.name):
            remove_durably(path)
            failpoint.hit("wal-discarded")
