"""Startup of the consensus process: wait for the applier, then open the WAL.

The applier's first frame, HELLO, has the index that the database has applied. If the WAL ends
before that index, it has lost durable entries. Without the index, that loss could look like a write
that a crash has interrupted. Frames that arrive before HELLO are queued and passed to `Consensus`
in order.

A QUARANTINED applier has a corrupt database, so the index that it reports may be too low.
"""

import logging
import random
from collections.abc import Callable
from pathlib import Path

from kvnode._core.shared.counters import SharedCounters
from kvnode._core.storage.layered_store import LayeredStore
from kvnode.base.errors import REPLACE_MEMBER, CorruptionError
from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.base.limits import MIB
from kvnode.base.system.clock import random_u64, wall_us
from kvnode.net.frames import QUARANTINED, Frame, ProcessHello, ProcessRole
from kvnode.net.link import Endpoint, LinkMessage
from kvnode.net.peers.peer_endpoints import PeerEndpoints
from kvnode.net.peers.peer_sockets import PeerSockets
from kvnode.raft.config import RaftConfig
from kvnode.raft.configuration import (
    Configuration,
    decode_configuration,
    encode_configuration,
)
from kvnode.raft.errors import LogCompactedError
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Entry, HardState
from kvnode.server.bootstrap.start_files import StartFiles
from kvnode.server.consensus.initial_members import first_table
from kvnode.server.loop import Loop
from kvnode.server.offline.quorum_recovery import become_sole_member, is_sole_member
from kvnode.server.process import ProcessContext
from kvnode.storage.disk.disk_space import DiskSpace
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.snapshot.folder import SnapshotFolder
from kvnode.storage.store import open_for_read
from kvnode.storage.wal.disk import Disk
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.recover import index_before_log
from kvnode.storage.wal.state import LogState

log = logging.getLogger("consensus")

READ_RETRY_MS = 500  # as in etcd; all reads of a gateway wait behind a lost read index


class RaftLogStorage:
    """Adapts `Log` to Raft's `LogStorage`."""

    def __init__(self, wal: Log) -> None:
        self._wal = wal

    @property
    def first_index(self) -> Index:
        return Index(self._wal.first_index)

    @property
    def last_index(self) -> Index:
        return Index(self._wal.last_index)

    def term(self, index: Index) -> Term:
        term = self._wal.term(index)
        if term is None:
            raise LogCompactedError(f"entry {index} is no longer in the log")
        return Term(term)

    def entries(self, lo: Index, hi: Index, max_bytes: int) -> list[Entry]:
        if lo < self._wal.first_index:
            raise LogCompactedError(f"entry {lo} is no longer in the log")
        return [Entry._make(entry) for entry in self._wal.entries(lo, hi, max_bytes)]


class ConsensusIO:
    """The disks, sockets, clock and randomness that consensus uses. The simulator replaces them."""

    def __init__(self, context: ProcessContext) -> None:
        self.context = context
        self.counters = SharedCounters(context.layout.counters)
        self.disk: Disk = RealDisk()  # of the WAL
        self.random = random.Random(random_u64())
        self.wall_us = wall_us

    def space(self) -> DiskSpace:
        """Return the monitor of free space on the WAL's disk."""
        return DiskSpace(self.context.layout.wal)

    def snapshots(self) -> SnapshotFolder:
        """Return the folder for snapshots that are sent or received."""
        return SnapshotFolder(Path(self.context.layout.state), self.context.cluster)

    def start_files(self) -> StartFiles:
        """Return the files that record other members' starts, and whether we are fenced off."""
        return StartFiles(self.context.layout)

    def read_database(self) -> LayeredStore:
        """Open the current database read-only."""
        layout = self.context.layout
        quota_bytes = self.context.config.quota_backend_bytes
        return open_for_read(layout.state, layout.memtables, quota_bytes, layout.run)[0]

    def peers(self) -> PeerSockets:
        """Create the sockets to other members, and bind the peer port."""
        context = self.context
        return PeerSockets(
            context.cluster,
            context.member,
            context.incarnation,
            context.config.listen_peer_urls,
            PeerEndpoints(context.layout.run),
        )


def wait_for_applier(
    loop: Loop, server: Endpoint, on_connected: Callable[[ProcessHello, list[LinkMessage]], None]
) -> None:
    """Call `on_connected(the applier's HELLO, all frames received so far)` once, from the loop."""
    waiting: list[LinkMessage] = []

    def receive() -> None:
        waiting.extend(server.receive())
        for message in waiting:
            if message.kind == Frame.HELLO:
                hello = ProcessHello.decode(message.payload)
                if hello.role == ProcessRole.APPLIER:
                    loop.remove(server.fileno())
                    on_connected(hello, waiting)
                    return

    loop.add_source(server, receive)


def open_log(context: ProcessContext, hello: ProcessHello, io: ConsensusIO) -> Log:
    """Open or create the WAL. Raises CorruptionError if it does not reach the applied index."""
    path = context.layout.wal
    applied = hello.applied_index
    disk = io.disk
    segment_bytes = io.space().segment_bytes(context.config.wal_segment_bytes)
    if Log.exists(disk, path):
        if hello.flags & QUARANTINED:  # The corruption may hide how far the database had come.
            applied = max(applied, index_before_log(disk, path))
        wal = Log.open(
            disk,
            path,
            known_durable_index=applied,
            cluster_id=context.cluster,
            member_id=context.member,
            segment_bytes=segment_bytes,
        )
    elif applied or io.start_files().load():
        # A member that has applied an entry, or recorded another's start, has had a WAL. With a new
        # one, it would forget its votes and the entries that it has acknowledged.
        raise CorruptionError(
            f"this member has run before, but there is no WAL: mount its disk, or {REPLACE_MEMBER}",
            path,
        )
    else:
        # A joining member gets its first configuration from the leader.
        voters = (
            () if context.joined else tuple(MemberID(row.id) for row in context.initial_members)
        )
        configuration = encode_configuration(Configuration(voters))
        state = LogState(context.cluster, context.member, configuration=configuration)
        wal = Log.create(disk, path, state, segment_bytes=segment_bytes)
    if context.config.force_new_cluster:
        _force_new_cluster(wal, context.member)
    return wal


def _force_new_cluster(wal: Log, member: int) -> None:
    if is_sole_member(wal, member):  # A forgotten flag must not drop the history at each start.
        log.warning(
            "--force-new-cluster changes nothing, because this member is already the only one. "
            "If its directory is a restored copy, stop it and run `kvnode recover --force`, which "
            "raises the revision and renews the store ID"
        )
    else:
        index = become_sole_member(wal, member)
        log.warning(
            "--force-new-cluster: this member is now the only one",
            extra={"fields": {"index": index}},
        )


def make_node(context: ProcessContext, wal: Log, hello: ProcessHello, io: ConsensusIO) -> RaftNode:
    """Create the Raft node from the WAL and the applier's `hello`."""
    config = context.config
    state = wal.state
    # A snapshot's record may be durable although the applier has not installed it yet.
    applied = max(hello.applied_index, state.snapshot_index)
    if hello.flags & QUARANTINED:
        applied = max(applied, wal.first_index - 1)
    read_retry_ms = min(READ_RETRY_MS, config.election_timeout)
    raft_config = RaftConfig(
        id=MemberID(context.member),
        random=io.random,
        storage=RaftLogStorage(wal),
        configuration=decode_configuration(state.configuration),
        bootstrap_context=first_table(context, io.random),
        configuration_index=Index(state.configuration_index),
        hard_state=HardState(Term(state.term), MemberID(state.vote), Index(state.commit)),
        snapshot_index=Index(state.snapshot_index),
        snapshot_term=Term(state.snapshot_term),
        applied=Index(applied),
        election_ticks=config.election_timeout // config.heartbeat_interval,
        read_retry_ticks=max(1, read_retry_ms // config.heartbeat_interval),
        pre_vote=config.pre_vote,
        tail_bytes_max=config.buffers.queue,
        window_bytes_max=max(MIB, config.buffers.queue // 4),
    )
    return RaftNode(raft_config)
