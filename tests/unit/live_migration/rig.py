"""The directory of a migrator, as member 1 of three, and an etcd WAL that the test writes."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

from kvnode.base.fence import MANUAL_FENCE
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.live_migration import migrator, replica, waiting_node
from kvnode.live_migration.directory import (
    Evidence,
    MigrationDirectory,
    MigrationProgress,
    Setup,
    StageRecord,
)
from kvnode.live_migration.messages import Note, encode_message
from kvnode.live_migration.protocol import Fence, Lift, MemberStage, Stage, Vote
from kvnode.live_migration.status import add_evidence, read_status
from kvnode.net.members import Member
from kvnode.state.members import MemberTable
from tests.support.files.etcd_databases import database
from tests.support.files.etcd_wals import commit_record, entry_record, log_of, write_segment

ALARM = MANUAL_FENCE + 1
SNAPSHOT_INDEX, SNAPSHOT_REVISION = 5, 41


class Rig:
    """etcd runs until the stop command has created the file `stopped`."""

    def __init__(self, folder: Path, sender: Mock) -> None:
        self.sender = sender
        self.wal = folder / "etcd/member/wal"
        self.wal.mkdir(parents=True)
        db = folder / "etcd/member/snap/db"
        db.parent.mkdir()
        db.write_bytes(database())
        self.records = [(1, encode_fields([(1, 1), (2, 9)]))]
        self.index = SNAPSHOT_INDEX
        self.log()
        table = MemberTable.of(Member(i, f"n{i}", (f"http://n{i}:2380",)) for i in (1, 2, 3))
        self.setup = Setup(str(self.wal), 9, 1, table.encode().hex(), SNAPSHOT_INDEX, "origin")
        self.directory = MigrationDirectory(str(folder / "new"))
        with self.directory.lock(), closing(EtcdDatabaseFile(db)) as snapshot:
            replica.create_replica(self.directory, self.setup, snapshot, str(folder / "log"))
        for content in (StageRecord(), Evidence([]), MigrationProgress(SNAPSHOT_INDEX), self.setup):
            self.directory.write(content)
        self.directory.admit_node(db.stat())
        self.node = waiting_node.WaitingNode(Mock(), self.directory)
        self.stop_program = folder / "stop"
        self.stop_program.write_text(f"#!/bin/sh\n: > {folder}/stopped\n")
        self.stop_program.chmod(0o700)
        self.options = migrator.Options(
            source_data_dir=str(folder / "etcd"),
            source_wal_dir="",
            data_dir=str(folder / "new"),
            wal_dir="",
            snapshot="",
            stop_command=str(self.stop_program),
            quota_backend_bytes=0,
            compare_every=1,
        )

    def log(
        self, *requests: bytes | Fence | Lift | Note, commits: bool = True, kind: int = 0
    ) -> None:
        for request in requests:
            data = (
                request
                if isinstance(request, bytes)
                else encode_fields([(10, encode_message(request))])
            )
            self.index += 1
            self.records.append(entry_record(self.index, 2, data, kind))
        if commits:
            self.records.append(commit_record(self.index))
        write_segment(self.wal, log_of(*self.records))

    def run(self) -> tuple[str, str]:
        """Starts a migrator, and ends it without a flush. Returns its stage and the verdict."""
        with closing(migrator.Migrator(self.options, self.directory, Mock(), print)) as running:
            running.turn()
            running.turn()
        status = read_status(self.directory)
        return status.stage, status.verdict

    @property
    def sent(self) -> Note:
        return self.sender.send.call_args.args[0]

    def vote(self, alarm: int = ALARM) -> Vote:
        self.log(Fence(alarm))
        assert self.run() == ("ready", "undecided")
        self.log(*(replace(self.sent, member=member) for member in (1, 2, 3)))
        return self.sent

    def hear(self, member: int, stage: Stage, fence: int) -> None:
        add_evidence(
            self.directory, [self.setup.encode_evidence(MemberStage(member, stage, fence))]
        )
