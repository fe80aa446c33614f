"""Recovers from a permanent loss of quorum, by making one survivor the only member.

--force-new-cluster does that to the member that starts. `kvnode recover` first compares the
directories of several stopped members. It fences off all but the best, so that they never start
again.

The survivors cannot know which writes were lost: an entry was acknowledged once a majority had it,
and that majority may be gone. The chosen survivor keeps its whole WAL, and all of it counts as
committed, including entries that were never acknowledged.

Invariants:
  1. No entry of the WAL is replaced. One entry is appended and fsynced.
  2. The other members are removed. If they return, they are notified and exit
     (net/peers/peer_sockets).
  3. The same entry raises the revision and compacts up to it. So no revision gets a second
     meaning, and a watch that resumes fails instead of missing events.
  4. It also drops the store ID (state/members), so the survivor makes a new one when it leads.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from kvnode._core.mvcc.meta_values import applied_position
from kvnode.base.errors import CallerError
from kvnode.base.files.file_types import exists
from kvnode.base.files.safe_paths import closing_fd
from kvnode.base.integer_types import MemberID
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_META
from kvnode.net.peers.peer_frames import START_BYTES, Started, incarnation_after, with_start
from kvnode.raft.configuration import (
    Change,
    ChangeType,
    Configuration,
    ConfigurationChange,
    apply_change,
    decode_change,
    decode_configuration,
    encode_change,
    encode_configuration,
)
from kvnode.raft.errors import ConfigurationRefusedError
from kvnode.raft.types import ENTRY_CONFIGURATION, Entry
from kvnode.server.bootstrap.data_directory import lock_log, log_folder, refuse_etcd_dir
from kvnode.server.bootstrap.identity import fence_off, read_identity_file, write_identity_file
from kvnode.server.bootstrap.start_files import StartFiles
from kvnode.server.offline.stopped_member import stopped_member
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.layout import restore_current
from kvnode.storage.quarantine import QUARANTINE_FILE, read_quarantine
from kvnode.storage.store import flushed_index, open_database
from kvnode.storage.wal.log import Log

_USE_SNAPSHOT = (
    "if no other member survived, save its data with `kvnode snapshot save "
    "--data-dir`, and restore that"
)


def is_sole_member(wal: Log, member: int) -> bool:
    """Returns whether the member is already the only one."""
    stored = wal.state.configuration
    alone = Configuration((MemberID(member),))
    return bool(stored) and decode_configuration(stored) == alone


def become_sole_member(wal: Log, member: int) -> int:
    """Appends an entry that removes all other members, and returns its index.

    Durability: fsynced on return. Errors: those of the WAL.
    """
    alone = Configuration((MemberID(member),))
    index = wal.last_index + 1
    term = wal.state.term + 1
    add = Change(ChangeType.ADD_VOTER, MemberID(member))
    change = ConfigurationChange((add,), replace=True)
    wal.append([(index, term, ENTRY_CONFIGURATION, encode_change(change))])
    wal.save_configuration(encode_configuration(alone), index)
    wal.save_hard_state(term, vote=0, commit=index)
    wal.submit(here=True)
    wal.completed()
    return index


class Survivor(NamedTuple):
    """The identity of a stopped member, and the state of its WAL."""

    path: str
    name: str
    member: int
    cluster: int
    last_term: int
    last_index: int
    commit: int
    voters: tuple[int, ...]
    starts: bytes  # a random number for each start of this directory
    known_starts: dict[int, int]  # the latest start that it knows of each other member
    fenced: str
    """Why it was fenced off as a stale copy, if it was."""

    def is_stale_copy(self, others: Iterable[Survivor]) -> bool:
        """Returns whether it was fenced off as one, or lacks a start that one of the others knows.

        A stale copy (server/consensus/safeguards) may lack entries that the member has
        acknowledged.
        """
        if self.fenced:
            return True
        own = Started(incarnation_after(self.starts), record=False, starts=self.starts)
        return not all(
            own.includes(survivor.known_starts.get(self.member, 0)) for survivor in others
        )


@contextmanager
def stopped_log(path: str) -> Iterator[Log]:
    """Locks a stopped member's data directory, and yields its WAL. Errors: KvnodeError, OSError."""
    layout = NodeLayout(os.path.abspath(path))
    refuse_etcd_dir(path)
    if not exists(layout.identity):
        raise CallerError(f"{path} is not a member's data directory: {layout.identity} is missing")
    raw = read_identity_file(layout)  # Opening the WAL may repair it, so its format must be known.
    with stopped_member(layout), closing_fd(lock_log(layout)):
        restore_current(Path(layout.state))
        if quarantine_file := read_quarantine(layout.state):
            raise CallerError(
                f"{path} is in quarantine ({quarantine_file.why}): use another "
                f"member, or delete {layout.state}/{QUARANTINE_FILE} if you "
                "trust this one"
            )
        wal = Log.open(
            RealDisk(),
            log_folder(layout),
            known_durable_index=flushed_index(layout.state),
            cluster_id=int(raw["cluster"], 16),
            member_id=int(raw["member"], 16),
        )
        with closing(wal):
            yield wal


def entries_after(wal: Log, index: int) -> Iterator[Entry]:
    """Yields each entry after `index`. Errors: CorruptionError."""
    while index < wal.last_index:
        entries = wal.entries(index + 1, wal.last_index + 1, MIB)
        yield from map(Entry._make, entries)
        index += len(entries)


def _last_configuration(wal: Log) -> Configuration:
    """Returns the configuration that results if the whole WAL counts as committed."""
    configuration = decode_configuration(wal.state.configuration)
    after = max(wal.state.configuration_index, wal.first_index - 1)
    for _, _, kind, data in entries_after(wal, after):
        if kind == ENTRY_CONFIGURATION:
            with suppress(ConfigurationRefusedError):  # Initial members have the first change.
                configuration = apply_change(configuration, decode_change(data))
    return configuration


def read_survivor(path: str) -> Survivor:
    """Reads a stopped member's directory, which may be fenced off as a stale copy.

    Errors: KvnodeError if it can't be used.
    """
    try:
        with stopped_log(path) as wal:
            layout = NodeLayout(path)
            raw = read_identity_file(layout)
            member = int(raw["member"], 16)
            fenced = raw.get("fenced", "")
            if fenced and not raw["old_copy"]:
                raise CallerError(f"it is fenced off: {fenced}; {_USE_SNAPSHOT}")
            if member not in _last_configuration(wal).members():
                raise CallerError(
                    f"member {member:x} was removed from its cluster, or had not "
                    f"finished joining it; {_USE_SNAPSHOT}"
                )
            return Survivor(
                path=path,
                name=raw["name"],
                member=member,
                cluster=int(raw["cluster"], 16),
                last_term=wal.term(wal.last_index) or wal.state.snapshot_term,
                last_index=wal.last_index,
                commit=wal.state.commit,
                voters=decode_configuration(wal.state.configuration).voters,
                starts=bytes.fromhex(raw["starts"]),
                known_starts=StartFiles(layout).load(),
                fenced=fenced,
            )
    except OSError as error:
        raise CallerError(f"it can't be read ({error})") from None
    except (KeyError, ValueError) as error:
        raise CallerError(f"it is not a member's data directory ({error})") from None


def _adopt_published_starts(layout: NodeLayout, wal: Log, survivor: Survivor) -> None:
    """Adds the starts in the survivor's own member table to its identity, which may lack them.

    Otherwise that table would fence off the directory again.
    """
    database, _ = open_database(layout.state)
    with closing(database), database.begin_read() as txn:
        tables = [MemberTable.decode(txn.get(TREE_META, b"members") or b"")]
        applied, _ = applied_position(txn)
    for _, _, kind, data in entries_after(wal, max(applied, wal.first_index - 1)):
        if kind == ENTRY_CONFIGURATION:
            tables.append(tables[-1].apply(decode_change(data)))
    starts = survivor.starts
    for table in tables:
        row = table.members.get(survivor.member)
        if row and row.incarnation:
            starts = with_start(starts, row.incarnation)
    raw = read_identity_file(layout)
    write_identity_file(layout, raw | {"starts": starts.hex(" ", START_BYTES)})


def recover(best: Survivor, others: Iterable[Survivor]) -> int:
    """Fences off the others, then makes `best` the only member. Returns that entry's index.

    Fencing comes first, so that an interruption can't leave two clusters that both start.
    """
    why = (
        f"the cluster was recovered from member {best.member:x} ({best.name}): remove this "
        "directory, and add the member again"
    )
    layout = NodeLayout(os.path.abspath(best.path))
    with stopped_log(best.path) as wal:
        if best.fenced:
            _adopt_published_starts(layout, wal, best)
        for survivor in others:
            survivor_layout = NodeLayout(os.path.abspath(survivor.path))
            with stopped_member(survivor_layout):
                fence_off(survivor_layout, why)
        index = become_sole_member(wal, best.member)
        if best.fenced:  # Only now, because its votes can no longer harm the old cluster.
            fence_off(layout, why="")
        return index
