"""Has today's code write a sample of each format, always from the same values.

record.py stores the samples of a release in written.json. test_releases.py compares them with
today's, because the release must still be able to read what a later version writes. So never change
the values here. For a new field or format, add a new sample.

stored.py covers the database and exported snapshots. The WAL's records, the file `flushed` and the
native protocol have golden bytes in tests/unit.
"""

import gzip
import io
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from kvnode._core.codec.changes import ChangeBuffer
from kvnode._core.codec.envelope import build_batch, merge
from kvnode._core.state.machine import Machine
from kvnode.backup.files import archive, changes, merged_files, records
from kvnode.backup.files.storage import Folder
from kvnode.base.codes import Kind
from kvnode.base.connections.authors import CERTIFICATE, grantor_of
from kvnode.base.trees import TREE_LEASE_OWNERS, TREE_LEASES, TREE_META, TREE_METADATA
from kvnode.base.versions import FORMAT_FIRST
from kvnode.base.wire import protos
from kvnode.net.frames import ENTRY
from kvnode.net.members import Member, StoreID, encode_members
from kvnode.net.peers.peer_frames import HashReport, PeerFrame, incarnation_after
from kvnode.net.peers.peer_header import PeerHeader
from kvnode.pipeline.planning import plan_file
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.raft import types as raft
from kvnode.raft.codec import encode_message
from kvnode.raft.configuration import (
    Change,
    ChangeType,
    Configuration,
    ConfigurationChange,
    encode_change,
)
from kvnode.server.bootstrap import identity
from kvnode.server.bootstrap.start_files import StartFiles
from kvnode.server.consensus.safeguards.alarms import alarm_batch
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.layout import generation_name
from kvnode.storage.quarantine import write_quarantine
from kvnode.storage.snapshot import file_format
from kvnode.storage.store import open_for_write
from kvnode.storage.wal import state as log_state
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Group, LeaseGrant, Poison, Publish, Put, Range, Txn
from tests.releases.stored import peer_payloads
from tests.support.in_memory.state_machine import encode_entry, run

RARE_KINDS = {Kind.AUTH_ENABLE, Kind.AUTH_DISABLE, Kind.AUTOMATIC_ALARM}
"""The recorded log lacks these kinds, so a sample has them."""
MEMBER = Member(
    id=2,
    name="b",
    peer_urls=("http://b:1", "http://b:2"),
    client_urls=("http://b:3",),
    learner=True,
    zmq_urls=("tcp://b:4",),
    promote=True,
    format=7,
    version="8.9",
    incarnation=incarnation_after(b"1st 2nd "),
)


class Sample(NamedTuple):
    name: str
    data: bytes
    format: int = FORMAT_FIRST  # the format in force, unless the data has a number of its own


def samples(scratch: Path, plan: Path) -> dict[str, dict[str, Any]]:
    """Returns each sample's format and bytes by its name. `plan` is a plan to write again."""
    found = [
        *_peer_frames(),
        *_member_changes(),
        *_rare_entries(),
        *_format_3_entries(),
        *_format_4_entries(),
        *_log_and_snapshot(),
        *_small_files(scratch / "data"),
        *_archive(scratch / "archive"),
        _plan(plan, scratch / "plan"),
    ]
    return {
        sample.name: {"format": sample.format, "bytes": _readable(sample.data)} for sample in found
    }


def _readable(data: bytes) -> str:
    is_text = data.isascii() and data.decode().replace("\n", "").isprintable()
    return data.decode() if is_text else data.hex(" ", -8)


def _peer_frames() -> Iterator[Sample]:
    header = bytearray(
        PeerHeader(PeerFrame.PING, cluster=1, sender=2, target=3, incarnation=4).encode(
            FORMAT_FIRST
        )
    )
    header[6] = FORMAT_FIRST  # the newest format that the sender reads, which will rise
    yield Sample("peer header", bytes(header))
    for payload in peer_payloads():
        values = [
            name.encode() if kind is bytes else number
            for number, (name, kind) in enumerate(payload.__annotations__.items(), 1)
        ]
        yield Sample(f"peer payload {payload.__name__}", payload(*values).encode())
    yield Sample(
        "peer payload Report", HashReport(quarantined=True, applied=2, hashes={3: 4}).encode()
    )
    yield Sample(
        "Raft message",
        encode_message(
            raft.Message(
                type=raft.APPEND,
                to=1,
                sender=2,
                term=3,
                index=4,
                log_term=5,
                commit=6,
                reject=True,
                hint=7,
                context=8,
                commit_term=9,
                entries=(raft.Entry(10, 11, raft.ENTRY_NORMAL, b"e"),),
                snapshot=raft.Snapshot(12, 13, Configuration((14,), learners=(15,)), 16),
            )
        ),
    )


def _member_changes() -> Iterator[Sample]:
    """Yields each kind of change, and the member table that it leads to."""

    def change(kind: ChangeType, member: int, *rows: Member, **more: Any) -> ConfigurationChange:
        return ConfigurationChange((Change(kind, member),), encode_members(rows, **more))

    table = MemberTable()
    for name, member_change in {
        "found": change(ChangeType.ADD_VOTER, 1, Member(1, "a", ("http://a:1",)), format=2),
        "add": change(ChangeType.ADD_LEARNER, 2, MEMBER, author=b"\1root"),
        "promote": change(ChangeType.PROMOTE, 2),
        "update": change(ChangeType.UPDATE, 2, MEMBER._replace(name="c")),
        "finish an upgrade": change(ChangeType.UPDATE, 1, format=3),
        "remove": change(ChangeType.REMOVE, 1),
        "recover": change(ChangeType.ADD_VOTER, 3)._replace(replace=True),
    }.items():
        table = table.apply(member_change)
        yield Sample(f"change: {name}", encode_change(member_change))
        yield Sample(f"member table after: {name}", table.encode())
    with_id = table._replace(store_id=StoreID(9, from_upgrade=True))
    yield Sample("member table with a store ID", with_id.encode(), format=3)


def _rare_entries() -> Iterator[Sample]:
    """Yields an entry with RARE_KINDS, and what it stores."""
    requests = [
        (Kind.USER_ADD, rpcpb.AuthUserAddRequest(name="root", options={"no_password": True})),
        (Kind.USER_GRANT_ROLE, rpcpb.AuthUserGrantRoleRequest(user="root", role="root")),
        (Kind.AUTH_ENABLE, rpcpb.AuthEnableRequest()),
        (Kind.AUTH_DISABLE, rpcpb.AuthDisableRequest()),
    ]
    entry = merge(
        [
            build_batch(
                [{"requests": [(kind, body.SerializeToString()) for kind, body in requests]}]
            ),
            alarm_batch(Kind.AUTOMATIC_ALARM, "NOSPACE", member=2, on=True),
            alarm_batch(Kind.AUTOMATIC_ALARM, "CORRUPT", member=3, on=True),
            alarm_batch(Kind.ALARM, "CORRUPT", member=4, on=True),
        ],
        1_800_000_000_000,
        FORMAT_FIRST,
    )
    yield Sample("entry", entry)
    store = MemStore()
    Machine(store, 1, 1).apply(ENTRY.pack(1, 1, raft.ENTRY_NORMAL, len(entry)) + entry)
    with store.begin_read() as txn:
        for name, value in txn.items(TREE_META):
            yield Sample(f"after the entry: {name.decode()}", value)


def _format_3_entries() -> Iterator[Sample]:
    """Yields the effects that the recorded log lacks: it has no certificate, and few keys."""
    store = MemStore()
    machine = Machine(store, 1, 1, work_max=10_000)
    author = grantor_of(CERTIFICATE + b"name", ("::1", 1))
    keys = [Put(b"k%d" % number, b"") for number in range(1000)]
    groups = [Group([LeaseGrant(7, 60)], author=author), Group([*keys])]
    machine.apply(encode_entry(1, 1, groups, format=3))
    yield Sample("author of a grant", author, format=3)
    with store.begin_read() as txn:
        rows = [key + value for key, value in txn.items(TREE_LEASE_OWNERS)]
    yield Sample("owner of that grant", b"".join(rows), format=3)
    for passes in 3, 4:
        request = Txn((), (*[Range(b"k", b"l")] * passes, Put(b"a", b"")), ())
        code, _ = run(machine, request, format=3)
        yield Sample(f"code after {passes} passes", b"%d" % code, format=3)


def _format_4_entries() -> Iterator[Sample]:
    store = MemStore()
    name = Poison(Kind.RECORD_BACKUP, protos.RecordBackupRequest.encode(name="name"))
    requests = [LeaseGrant(7, 60), Publish((Put(b"k", metadata=b"type"),)), Put(b"k"), name]
    Machine(store, 1, 1).apply(encode_entry(1, 1, [Group(requests)], format=4))
    with store.begin_read() as txn:
        for tree in (TREE_META, TREE_LEASES, TREE_METADATA):
            rows = [key + value for key, value in txn.items(tree)]
            yield Sample(f"tree {tree} after an entry of format 4", b"".join(rows), format=4)


def _log_and_snapshot() -> Iterator[Sample]:
    segment = log_state.Segment.in_folder("wal", number=1, first=2, salt=3)
    state = log_state.LogState(
        cluster_id=4,
        member_id=5,
        term=6,
        vote=7,
        commit=8,
        configuration=b"c",
        configuration_index=9,
        snapshot_index=10,
        snapshot_term=11,
        generation=generation_name(10, 11),
    )
    yield Sample("segment name", segment.path.encode(), log_state.VERSION)
    yield Sample("segment head", log_state.encode_head(segment, state, 12, 13), log_state.VERSION)
    yield Sample("snapshot record", log_state.encode_snapshot(1, b"c", 2, "3-4"), log_state.VERSION)
    yield Sample(
        "snapshot tail", file_format.SnapshotFooter(1, 2, 3, 4, 5, 6).encode(), file_format.VERSION
    )


def _small_files(data_dir: Path) -> Iterator[Sample]:
    layout = NodeLayout(str(data_dir), str(data_dir / "run"))
    Path(layout.state).mkdir(parents=True)
    with patch.object(identity, "__version__", "8.9"):
        identity.write_identity(
            layout,
            identity.Identity(
                name="a",
                member=10,
                cluster=11,
                joined=True,
                starts=b"1st 2nd ",
                initial_members=(identity.InitialMember(12, "b", ("http://b:1",)),),
            ),
        )
    with closing(layout.memtables), closing(StartFiles(layout)) as files:
        files.save({1: 2, 3: 4})
        files.set_format(7)
        files.fence_off("why")
    open_for_write(Path(layout.state)).close()
    write_quarantine(layout.state, 6, "why", b"table")
    yield Sample("identity.json", Path(layout.identity).read_bytes(), identity.FORMAT)
    for name in "known-starts", "format", "state/CURRENT", "state/QUARANTINE":
        yield Sample(name, Path(layout.member, name).read_bytes())


def _archive(folder: Path) -> Iterator[Sample]:
    """Leaves out compressed bytes and their checksums, which depend on the version of zstd."""
    folder.mkdir()
    with patch("secrets.token_hex", return_value="abcd"):
        backup = archive.Archive(Folder(str(folder))).add(
            io.BytesIO(),
            archive.Backup(
                taken=1,
                cluster="c",
                revision=3,
                compacted=2,
                keys=4,
                bytes=0,
                version="3.7.0",
                timeline="0001-c",
                auth_epoch=5,
                time_ms=6,
                latest_ms=7,
            ),
        )
    yield Sample("manifest", (folder / f"{backup.name}.json").read_bytes(), archive.FORMAT)

    buffer = ChangeBuffer(2, True)
    response = rpcpb.WatchResponse(
        events=[
            {
                "kv": {
                    "key": b"a",
                    "value": b"v",
                    "create_revision": 2,
                    "mod_revision": 2,
                    "version": 1,
                }
            },
            {"type": "DELETE", "kv": {"key": b"a", "mod_revision": 3}},
        ]
    )
    buffer.add(response.SerializeToString(), False, 4)
    assert buffer.closing is not None
    file = changes.ChangeFile("0001-c", 2, 3, 4, 5, buffer.closing[0])
    yield Sample(
        "change file", changes.encode_changes(file, buffer.take()[0], {6: 7}), changes.FORMAT
    )
    merged, data = merged_files.encode_merged(
        [(file._replace(name=f"{file.label()}.zst"), b"small")]
    )
    yield Sample("merged file", data, changes.FORMAT)
    yield Sample("merged file's name", merged.name.encode(), changes.FORMAT)
    for name, record in {
        "origin": records.Origin("L1-c", "0001-c", "d"),
        "retirement": records.Retirement("L1-c", 2, 3),
        "tie": records.SyncPoint("0001-c", 2, 3),
    }.items():
        yield Sample(f"archive record: {name}", record.path.encode(), archive.FORMAT)


def _plan(saved: Path, copy: Path) -> Sample:
    plan_file.write_plan(copy, *plan_file.read_plan(saved))
    return Sample("plan", gzip.decompress(copy.read_bytes()), plan_file.VERSION)
