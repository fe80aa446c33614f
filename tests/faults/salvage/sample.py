"""A data directory with every kind of data, which is written without a node, and so is repeatable.

It has several flushes, several WAL segments, and entries after its last flush.
"""

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.codes import Kind
from kvnode.base.versions import FORMAT
from kvnode.etcd_snapshot.meta_bucket import read_meta
from kvnode.net.frames import ENTRY
from kvnode.net.members import Member
from kvnode.proto import kv_pb2
from kvnode.proto import rpc_pb2 as pb
from kvnode.raft.configuration import Configuration, encode_configuration
from kvnode.server.bootstrap.identity import Identity, InitialMember, write_identity
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.flush_position import seal
from kvnode.storage.layout import DATA, folder_of, set_current
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState
from tests.faults.salvage.pages import used_spans
from tests.fuzz.fuzz_bolt_reader import opened
from tests.oracle.requests import Alarm, Compact, Group, LeaseGrant, Poison, Publish, Put, Request
from tests.support.faults.lmdb_layout import entry_pattern
from tests.support.in_memory.state_machine import LogMaker, encode_entry

MEMBER, CLUSTER, ROOT_NUMBER = 1, 7, 1
CHECKSUM_BYTES = 32
PEER_URLS = ("http://localhost:2380",)
MEMBERS = MemberTable.of([Member(MEMBER, "default", PEER_URLS, ())])


def auth_requests() -> list[Request]:
    messages = []
    for name in ("root", "second", *(f"user{number:02}" for number in range(40))):
        role = f"role-of-{name}" if name.startswith("user") else "root"
        messages += [
            (Kind.USER_ADD, pb.AuthUserAddRequest(name=name, hashedPassword="aGFzaCEh" * 10)),
            (Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=role)),
            (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=role)),
        ]
    messages.append((Kind.AUTH_ENABLE, pb.AuthEnableRequest()))
    return [Poison(kind, message.SerializeToString()) for kind, message in messages]


class Sample:
    """Writes a single node's directory, with authentication on. Call `close` before reading it."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self.layout = NodeLayout(str(data_dir))
        self.database = folder_of(Path(self.layout.state), 1) / DATA
        self.former: dict[Path, list[bytes]] = {}
        """The contents of the database and the segments at each earlier flush."""
        self.database.parent.mkdir(parents=True)
        data_dir.chmod(0o700)
        Path(self.layout.wal).mkdir()
        initial_members = (InitialMember(MEMBER, "default", PEER_URLS),)
        write_identity(
            self.layout, Identity("default", MEMBER, CLUSTER, initial_members, False, b"")
        )
        voters = encode_configuration(Configuration((MEMBER,)))
        state = LogState(CLUSTER, MEMBER, term=1, configuration=voters)
        self.wal = Log.create(RealDisk(), self.layout.wal, state, segment_bytes=64 << 10)
        self.store = LmdbStore(self.database.parent, 1 << 28)
        self.machine = Machine(self.store, MEMBER, CLUSTER)
        self.unflushed = b""
        self.write(*auth_requests())
        self.flush()
        set_current(Path(self.layout.state), 1)

    def write(self, *requests: Request) -> None:
        self.append([Group(list(requests), user=ROOT_NUMBER, time_ms=1 << 40, author=b"\3::1")])

    def append(self, groups: list[Group] | None) -> None:
        index = self.wal.last_index + 1
        entry = encode_entry(index, 1, groups, FORMAT)
        self.unflushed += entry
        self.wal.append([(index, 1, 0, entry[ENTRY.size :])])
        self.wal.submit(here=True)
        self.wal.completed()

    def flush(self) -> None:
        for path in (self.database, *self.segments()):
            self.former.setdefault(path, []).append(path.read_bytes())
        self.machine.apply(self.unflushed, respond=False, members=MEMBERS.encode())
        self.unflushed = b""
        seal(self.store, self.database.parent)

    def find(self, tree: str, text: bytes, value: bytes = b"") -> int:
        """Returns the offset of `text` in the pages that a tree uses. With `value`, it is a key."""
        data = self.database.read_bytes()
        pattern = entry_pattern(text, value)
        matches = (pattern.search(data, span.start, span.stop) for span in used_spans(data)[tree])
        return max(match.start() for match in matches if match)

    def segments(self) -> list[Path]:
        return sorted(Path(self.layout.wal).glob("*.wal"))

    def close(self) -> None:
        self.wal.close()
        self.store.close()


def random_sample(data_dir: Path, seed: int) -> Sample:
    maker = LogMaker(seed, big=False)
    rng = maker.random
    with closing(Sample(data_dir)) as sample:
        sample.append(maker.opening())
        for step in range(8):
            sample.flush()
            sample.machine.free_some(40)
            maker.saw(sample.machine)
            sample.write(*(Alarm(2, member, alarm) for alarm, member in maker.alarms))
            leases = range(1000 + 20 * step, 1020 + 20 * step)
            sample.write(*(LeaseGrant(lease, 600) for lease in leases))
            for lease in (*leases, *[0] * 40):
                key = b"key/%03d" % rng.randrange(300)
                sample.write(Put(key, rng.randbytes(60), lease=lease), Put(b"counter", key))
            sizes = enumerate((3000, 3000, 3000, 9000))
            puts = [Put(b"large/%d/%d" % (step % 3, n), rng.randbytes(size)) for n, size in sizes]
            sample.write(Publish(tuple(puts), message=b"step %d" % step))
            if step == 3:
                sample.write(Compact(maker.revision))
            for _ in range(10):
                groups = [maker.group() for _ in range(2)]
                sample.append([replace(group, user=group.user or ROOT_NUMBER) for group in groups])
    return sample


class Contents(NamedTuple):
    """What a snapshot holds. A record is (revision, key, the message or None for a tombstone)."""

    records: list[tuple[int, bytes, bytes | None]]
    compacted: int
    buckets: dict[bytes, dict[bytes, bytes]]
    """All but the records."""

    @classmethod
    def of(cls, snapshot: Path) -> Contents:
        with opened(snapshot.read_bytes()[:-CHECKSUM_BYTES]) as file:
            buckets = {name: file.entries(name) for name in file.buckets}
            compacted = read_meta(file).compacted
        records = [
            (
                int.from_bytes(name[:8]),
                kv_pb2.KeyValue.FromString(kv).key,
                None if name[17:] else kv,
            )
            for name, kv in buckets.pop(b"key").items()
        ]
        return cls(records, compacted, buckets)

    def live(self, at: float = float("inf")) -> dict[bytes, bytes]:
        """Returns the message of each key that exists at a revision."""
        latest = {key: message for revision, key, message in self.records if revision <= at}
        return {key: message for key, message in latest.items() if message is not None}

    def values(self) -> dict[bytes, bytes]:
        return {key: kv_pb2.KeyValue.FromString(kv).value for key, kv in self.live().items()}

    def history(self, start: int) -> object:
        return self.live(start), [record for record in self.records if record[0] > start]

    @property
    def has_auth(self) -> bool:
        return self.buckets[b"auth"][b"authEnabled"] == b"\1"
