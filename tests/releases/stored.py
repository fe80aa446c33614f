"""Reads what a release has left in tests/data/VERSION, and compares today's code with it.

Callers: record.py writes these files once, and test_releases.py checks them from then on.

    files.tar.xz   data/            the directory of a node that was killed
                   member-snapshot  its database, as it would be sent to another member
                   backup/          from `kvnode backup`
                   archive/         from `kvnode backup --follow`, encrypted to archive.key
                   saved.plan       from `kvnode diff --save`
    written.json   a sample of each format: see written.py
    numbers.txt    the numbers of the protocols: see `numbers`
    expected.json  the results of `replay` and `export`, and conversations: see `play`
"""

import hashlib
import tarfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from kvnode._core.state.machine import Machine
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import TREE_NAMES
from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode, State
from kvnode.etcd_snapshot.bolt_reader import BoltReader
from kvnode.net import frames
from kvnode.net.frame_payload import Payload
from kvnode.net.members import MemberOp
from kvnode.net.peers import peer_frames
from kvnode.proto import POOL, auth_pb2, kv_pb2, kvnodepb_pb2, rpc_pb2
from kvnode.raft import types as raft
from kvnode.raft.configuration import ChangeType
from kvnode.server.consensus.leases.routing import ANSWER_FRAMES
from kvnode.server.offline.quorum_recovery import entries_after, stopped_log
from kvnode.server.offline.replay import apply_entries
from kvnode.server.offline.snapshot import save_stopped
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.snapshot.file_format import FOOTER_BYTES, SnapshotID, decode_footer
from kvnode.storage.snapshot.receive import IncomingFolder
from kvnode.storage.store import open_database
from tests.oracle.envelope import parse_batch
from tests.support.clients.binding import Binding
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports

Step = dict[str, Any]

VOLATILE = frozenset(
    {
        *(
            f"etcdserverpb.ResponseHeader.{name}"
            for name in ("cluster_id", "member_id", "raft_term")
        ),
        *(
            f"kvnodepb.HelloOk.{name}"
            for name in (
                "server_version",
                "cluster_id",
                "member_id",
                "leader",
                "token",
                "credit_bytes",
            )
        ),
        "etcdserverpb.AuthenticateResponse.token",
        "etcdserverpb.LeaseTimeToLiveResponse.TTL",
        "kvnodepb.Member.clientURLs",
        "kvnodepb.Member.zmqURLs",
        "kvnodepb.MemberVersion.version",
        "kvnodepb.MemberVersion.newest_format",
        "kvnodepb.RevisionAtResponse.now_ms",
    }
)
"""These fields depend on the version, the machine, the moment, or a restore."""
PASSWORD = "secret"
PLAN_PREFIX = "planned/"
AFTER_PLAN = {"new": b"added", "0": b"changed", **dict.fromkeys("12345678", b"v")}
"""The keys below PLAN_PREFIX once saved.plan is published."""
RECORDED_BLOCK_ENTRIES = 2048
"""The size of a block of key counts is not part of the format, but it decides the tree's bytes."""
SHOWN_BYTES_MAX = 60
SHOWN_ITEMS_MAX = 30


def node_on(data_dir: Path, *flags: str, **env: str) -> Node:
    """Returns a node for a stored directory. It needs none of the ports that it had then."""
    (port,) = free_ports(1)
    return Node(
        data_dir, f"--listen-peer-urls=http://127.0.0.1:{port}", "--bcrypt-cost=4", *flags, env=env
    )


def checksum_of(folder: Path) -> str:
    """Returns the SHA-256 of the names and the contents of a release's files."""
    lines = [
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
        for path in sorted(folder.glob("[!.]*"))
    ]
    return hashlib.sha256("".join(lines).encode()).hexdigest()


def pack(folder: Path, tarball: Path) -> None:
    """Packs what is in `folder`, without the names of its owner."""

    def without_owner(item: tarfile.TarInfo) -> tarfile.TarInfo:
        item.uid, item.gid, item.uname, item.gname = 0, 0, "", ""
        return item

    with tarfile.open(tarball, "w:xz") as packed:
        for path in sorted(folder.iterdir()):
            packed.add(path, path.name, filter=without_owner)


def receive_member_snapshot(file: Path, state: Path) -> SnapshotID:
    """Puts it into a member's folder `state`, as a transfer from the leader does."""
    data = file.read_bytes()
    footer = decode_footer(data[-FOOTER_BYTES:])
    name = SnapshotID(footer.index, footer.term, footer.file, len(data))
    incoming = IncomingFolder(state, footer.cluster, name)
    incoming.open()
    incoming.write(0, data)
    incoming.finish()
    return name


def peer_payloads() -> list[type[Payload]]:
    """Returns the payloads that travel between members."""
    own = [
        payload
        for payload in Payload.__subclasses__()
        if payload.__module__ == peer_frames.__name__
    ]
    forwarded = frames.ChangeMember, frames.MemberChanged, frames.LeaseQuery, frames.LeaseAnswer
    return [*own, *forwarded, frames.LoadQuery, frames.LoadAnswer]


def numbers() -> Iterator[str]:
    """Yields a line for each number that clients or other members rely on."""
    for enum in (
        Opcode,
        State,
        Kind,
        peer_frames.PeerFrame,
        peer_frames.ChunkState,
        MemberOp,
        ChangeType,
    ):
        yield from (
            f"{enum.__name__}.{name} = {constant:d}" for name, constant in enum.__members__.items()
        )
    yield from (f"Code.{code.name} = {code:d}, gRPC status {code.status[0]:d}" for code in Code)
    for pair in ANSWER_FRAMES.items():  # followers forward these to the leader
        yield ", ".join(
            f"Frame.{constant.name} = {constant:d}" for constant in map(frames.Frame, pair)
        )
    yield from (
        f"raft.{name} = {value}"
        for name, value in vars(raft).items()
        if name.isupper() and type(value) is int
    )
    for payload in peer_payloads():
        yield f"{payload.__name__} = {payload.numbers.format} {' '.join(payload.__annotations__)}"
    for module in auth_pb2, kv_pb2, rpc_pb2, kvnodepb_pb2:
        for message in module.DESCRIPTOR.message_types_by_name.values():
            yield from _fields(message)


def _fields(message: Descriptor) -> Iterator[str]:
    for field in message.fields:
        named = field.message_type or field.enum_type
        yield (
            f"{field.full_name} = {field.number}, {'repeated ' * field.is_repeated}"
            f"{named.full_name if named else f'type {field.type}'}"
        )
        for value in field.enum_type.values if field.enum_type else ():
            yield f"{field.full_name}.{value.name} = {value.number}"


def replay(data_dir: Path) -> dict[str, Any]:
    """Applies a stopped node's WAL to its database, in memory. Returns what that has changed.

    The members of a mixed cluster must reach the same state hash, or they count as corrupt. They
    must write the same bytes into the trees too, because each may downgrade to the old version.
    """
    with stopped_log(str(data_dir)) as wal, closing(MemtableRegistry()) as registry:
        database, generation = open_database(data_dir / "member" / "state")
        with closing(LayeredStore(database, registry, generation, 1 << 28, 1)) as store:
            machine = Machine(
                store, wal.state.member_id, wal.state.cluster_id, block_max=RECORDED_BLOCK_ENTRIES
            )
            flushed_index, flushed_revision = machine.applied_index, machine.revision
            apply_entries(store, machine, entries_after(wal, flushed_index))
            batches = [
                data
                for _, _, kind, data in entries_after(wal, flushed_index)
                if kind == raft.ENTRY_NORMAL and data
            ]
            groups = [group for batch in batches for group in parse_batch(batch)]
            return {
                "flushed_revision": flushed_revision,
                "revision": machine.revision,
                "state_hash": machine.state_hash,
                "entry_formats": sorted({batch[0] for batch in batches}),
                "kinds": sorted({kind for group in groups for kind, _ in group["requests"]}),
                "trees": _trees(store),
            }


def _trees(store: LayeredStore) -> dict[str, str]:
    """Returns the length and the hash of each tree that is not empty."""
    with store.begin_read() as txn:
        trees = {name.decode(): list(txn.items(tree)) for tree, name in enumerate(TREE_NAMES)}
    return {name: _digest_of_rows(rows) for name, rows in trees.items() if rows}


def export(data_dir: Path) -> dict[str, str]:
    """Saves a stopped node's snapshot beside its directory. Returns the hash of each bucket.

    It leaves out the two buckets that name etcd's version, which rises with that of the API.
    """
    path = data_dir.with_name("exported.db")
    save_stopped(str(data_dir), path)
    with path.open("rb") as file:
        reader = BoltReader(file.fileno(), path.stat().st_size - hashlib.sha256().digest_size)
        return {
            name.decode(): _digest_of_rows(reader.entries(name).items())
            for name in reader.buckets
            if name not in (b"meta", b"cluster")
        }


def _digest_of_rows(rows: Collection[tuple[bytes, bytes]]) -> str:
    return _digest(len(rows), " ".join(f"{key.hex()}={data.hex()}" for key, data in rows).encode())


def play(node: Node, steps: Iterable[Step], lines: Collection[str]) -> Iterator[Step]:
    """Sends the steps over one native connection. Yields each with the replies that it gets now.

    A step has `what` for the reader, the frames to `send` in hex, and its `replies`. A reply has
    the `id` of its request, unless it is a message of its own. Its body counts only if it has a
    protobuf `type`. As for a client of that release, fields that are not in `lines` don't count.
    """
    known = {line.partition(" ")[0] for line in lines} - VOLATILE
    with closing(Binding(node.endpoint)) as binding:
        for step in steps:
            for frame in step["send"]:
                binding.socket.send(bytes.fromhex(frame))
            yield step | {"replies": [_receive(binding, reply, known) for reply in step["replies"]]}


def _receive(binding: Binding, wanted: Step, known: set[str]) -> Step:
    reply: Step
    if "id" in wanted:
        code, state, body = binding.message(wanted["id"])
        reply = {"id": wanted["id"], "code": code, "state": state}
        if code not in (Code.OK, Code.APPLIED):
            return reply
    else:
        opcode, _, body = binding.next_reply()
        reply = {"opcode": opcode}
        if opcode != Opcode.HELLO_OK:
            return reply | {"body": body[: 4 if opcode == Opcode.ERROR else None].hex()}
    if name := wanted.get("type"):
        message = GetMessageClass(POOL.FindMessageTypeByName(name)).FromString(body)
        reply |= {"type": name, "body": _describe(message, known)}
    return reply


def _describe(value: Any, known: set[str]) -> str:
    """Returns a message as one line. What is long appears as its length and its hash."""
    if isinstance(value, Message):
        return (
            "{"
            + ", ".join(
                f"{field.name}: {_describe(inner, known)}"
                for field, inner in value.ListFields()
                if field.full_name in known
            )
            + "}"
        )
    if isinstance(value, bytes):
        return repr(value)[1:] if len(value) <= SHOWN_BYTES_MAX else _digest(len(value), value)
    if isinstance(value, int | str):
        return repr(value)
    text = ", ".join(_describe(item, known) for item in value)
    return f"[{text}]" if len(value) <= SHOWN_ITEMS_MAX else _digest(len(value), text.encode())


def _digest(length: int, data: bytes) -> str:
    return f"<{length}, SHA-256 {hashlib.sha256(data).hexdigest()[:16]}>"
