"""Recovers from a permanent loss of quorum, by making one survivor the only member.

Consensus uses this for --force-new-cluster. `kvnode recover` also uses it to inspect the
directories of stopped members.

The survivors cannot know which writes were lost: an entry was acknowledged once a majority had it,
and that majority may be gone. The chosen survivor keeps its whole log, and all of it counts as
committed, including entries that were never acknowledged.

Invariants:
  1. No entry of the log is replaced. One entry is appended and synced.
  2. The other members are removed. If they return, they are notified and exit (net/peer_sockets).
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from kvnode._core.raft.configuration import (
    Change,
    ChangeType,
    Configuration,
    ConfigurationChange,
    Transition,
    decode_configuration,
    encode_change,
    encode_configuration,
)
from kvnode._core.raft.types import ENTRY_CONFIGURATION
from kvnode.base.errors import CallerError
from kvnode.base.ids import MemberID
from kvnode.server.data_directory import lock, log_folder, refuse_etcd_dir
from kvnode.server.identity import replace_json
from kvnode.server.process import Layout
from kvnode.storage.log.log import Log
from kvnode.storage.real_disk import RealDisk
from kvnode.storage.store import flushed_index


def is_sole_member(wal: Log, member: int) -> bool:
    """Returns whether the member is already the only one."""
    stored, alone = wal.state.configuration, Configuration((MemberID(member),))
    return bool(stored) and decode_configuration(stored) == alone


def become_sole_member(wal: Log, member: int) -> int:
    """Appends an entry that removes all other members, and returns its index.

    Durability: synced on return. Errors: those of the log.
    """
    alone = Configuration((MemberID(member),))
    index, term = wal.last_index + 1, wal.state.term + 1
    add = Change(ChangeType.ADD_VOTER, MemberID(member))
    change = ConfigurationChange((add,), Transition.REPLACE)
    wal.append([(index, term, ENTRY_CONFIGURATION, encode_change(change))])
    wal.save_configuration(encode_configuration(alone), index)
    wal.save_hard_state(term, 0, index)
    wal.submit(here=True)
    wal.completed()
    return index


class Survivor(NamedTuple):
    """The identity of a stopped member, and the state of its log."""

    path: str
    name: str
    member: int
    cluster: int
    last_term: int
    last_index: int
    commit: int
    voters: tuple[int, ...]


def read_survivor(path: str) -> Survivor:
    """Reads a stopped member's directory. Errors: KvnodeError if it can't be used."""
    layout = Layout(os.path.abspath(path), "")
    refuse_etcd_dir(path)
    try:
        raw = json.loads(Path(layout.identity).read_text())
        identity = str(raw["name"]), int(raw["member"], 16), int(raw["cluster"], 16)
        if raw.get("fenced"):
            raise CallerError(f"it is fenced: {raw['fenced']}")
        fd = os.open(layout.lock, os.O_RDWR | os.O_CREAT, 0o600)
        os.close(lock(fd, f"{layout.data} is in use by a running node: stop it first"))
        wal = _open(layout)
    except (OSError, KeyError, ValueError) as error:
        raise CallerError(f"it is not a member's data directory ({error})") from None
    with closing(wal):
        last_term = wal.term(wal.last_index) or wal.state.snapshot_term
        voters = decode_configuration(wal.state.configuration).all_voters()
        return Survivor(path, *identity, last_term, wal.last_index, wal.state.commit, voters)


def _open(layout: Layout) -> Log:
    known = flushed_index(layout.state)
    return Log.open(RealDisk(), log_folder(layout), known_durable_index=known)


def recover(best: Survivor, others: Iterable[Survivor]) -> int:
    """Fences the others, then makes `best` the only member. Returns the index of that entry.

    Fencing comes first, so that an interruption can't leave two clusters that both start.
    """
    fence = (f"the cluster was recovered from member {best.member:x} ({best.name}): remove this "
             "directory, and add the member again")
    for other in others:
        path = Layout(os.path.abspath(other.path), "").identity
        replace_json(path, json.loads(Path(path).read_text()) | {"fenced": fence})
    with closing(_open(Layout(os.path.abspath(best.path), ""))) as wal:
        return become_sole_member(wal, best.member)
