"""A bad value in etcd's files causes a clear error, or else yields a node that works."""

import fcntl
import json
import random
import shutil
import struct
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.limits import MEMBERS_MAX
from kvnode.base.trees import TREE_META
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.etcd_files.data_directory import EtcdMember
from kvnode.storage.store import open_database
from tests.ext.bolt_probe import build
from tests.support.faults.hostile import MALFORMED_URLS, PEER_URLS
from tests.support.faults.random_protobuf import corrupt_bytes
from tests.support.files.etcd_wals import log_of
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

HUGE = 2**64 - 1
Buckets = dict[bytes, dict[bytes, bytes]]


def message(*values: int | bytes) -> bytes:
    return encode_fields(enumerate(values, 1))


def u64(number: int) -> bytes:
    return number.to_bytes(8, "big")


def revision(main: int) -> bytes:
    return u64(main) + b"_" + u64(0)


def member(**changes: Any) -> bytes:
    return json.dumps({"id": 1, "name": "default", "peerURLs": ["http://a:1"]} | changes).encode()


def intact() -> Buckets:
    """Returns a database. The pseudo-bucket `log` holds the entries of the log."""
    return {
        b"meta": {b"consistent_index": u64(5), b"term": u64(2), b"finishedCompactRev": revision(2)},
        b"key": {revision(at): message(b"k", 2, at, at - 1, b"v", 7) for at in (2, 3)},
        b"lease": {u64(7): message(7, 600, 30)},
        b"members": {b"1": member()},
        b"members_removed": {b"2": b"removed"},
        b"auth": {b"authRevision": u64(4)},
        b"authUsers": {b"al": message(b"al", b"hash", b"root")},
        b"authRoles": {b"r": message(b"r", message(2, b"k"))},
        b"kvnode_users": {b"next": b"\2\0\0\0", b"ual": b"\1\0\0\0"},
        b"log": {b"6": message(0, 2, 6, encode_fields([(4, message(b"k2", b"v"))]))},
    }


def write_directory(buckets: Buckets) -> None:
    """Writes the etcd data directory `etcd`."""
    log, crc = b"", 0
    for kind, data in [(1, message(1, 9)), *((2, entry) for entry in buckets.pop(b"log").values())]:
        record = message(kind, crc := crc32c(data, crc), data)
        log += struct.pack("<Q", len(record)) + record
    database = build({name: sorted(rows.items()) for name, rows in buckets.items()})
    for name, data in (("snap/db", database), (f"wal/{0:016}-{0:016}.wal", log)):
        path = Path("etcd/member") / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)


def migrate(buckets: Buckets, *flags: str) -> int:
    """Writes an etcd data directory, migrates it, and returns the exit status."""
    write_directory(buckets)
    return run(["migrate", "--source-data-dir=etcd", *flags])


def use(folder: str) -> None:
    """Checks that a node works with this data directory."""
    (peer_port,) = free_ports(1)  # it listens for the member that was removed
    node = Node(Path(folder).absolute(), f"--listen-peer-urls=http://127.0.0.1:{peer_port}")
    with node, Client(node.endpoint, timeout=30) as client:
        before = node.process_ids()
        client.compact(client.put(b"k", b"new").header.revision)
        assert client.get(b"k").value == b"new" and list(client.snapshot())
        wait_until(lambda: client.member_list().members[0].client_urls, "its own row")
        assert node.process_ids() == before
    node.fsck()


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")


@pytest.mark.parametrize(
    ("bucket", "key", "value"),
    [
        (b"meta", b"consistent_index", b"\xff" * 9),
        (b"meta", b"term", u64(HUGE)),
        (b"meta", b"confState", b"[]"),
        (b"meta", b"scheduledCompactRev", revision(HUGE)),
        (b"key", revision(0), message(b"k")),
        (b"key", revision(2**63 - 1), message(b"k")),
        (b"key", revision(4), message(b"k", 2, 4, HUGE)),
        (b"lease", u64(0), message(0, 5)),
        (b"lease", u64(7), message(7, HUGE)),
        (b"lease", u64(7), message(7, 2**62)),
        (b"lease", u64(7), message(7, 5, HUGE)),
        (b"alarm", b"\xff", b""),
        (b"kvnode", b"s" + u64(5), b"\xff"),
        (b"kvnode", b"s" + u64(5), struct.pack("<BB6xQQQIQIB", 1, 1, 1, 1, 1, 1, 1, 1, 255)),
        (b"members", b"1", member(name="../outside")),
        (b"members", b"1", member(name="\0")),
        (b"members", b"1", member(name="\ud800")),
        (b"members", b"1", member(name=[])),
        (b"members", b"1", member(peerURLs=[None])),
        (b"members", b"3", member(id=0, isLearner=True)),
        (b"members", b"3", member(id=-1, isLearner=True)),
        (b"members", b"3", member(id=float("inf"))),
        (b"members", b"3", b"[" * 100_000),
        (b"members_removed", b"x", b""),
        (b"members_removed", b"1", b""),
        (b"auth", b"authRevision", u64(HUGE)),
        (b"authUsers", b"al", b"\xff"),
        (b"authUsers", b"al", message(b"al", b"", 5)),
        (b"authUsers", b"al", message(b"al", b"", b"r" * 600)),
        (b"authUsers", b"\xff", message(b"\xff")),
        (b"authRoles", b"r", message(b"r", message(2, 5))),
        (b"kvnode_users", b"next", b"\xff" * 4),
        (b"kvnode_users", b"ual", b"\xff" * 4),
        (b"kvnode_users", b"ual", b"\1"),
        (b"log", b"7", message(0, 1, 7)),
        (b"log", b"7", message(2, 2, 7)),
        (b"log", b"7", message(0, HUGE, 7)),
        (b"log", b"7", message(0, 2, 7, encode_fields([(1200, message(b"\xff"))]))),
        (b"log", b"7", message(1, 2, 7, message(0, 3, 5, member()))),
    ],
    ids=lambda value: value[:20].decode() if value.isalpha() else "",
)
def test_a_bad_value_is_refused_with_a_clear_error(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], bucket: bytes, key: bytes, value: bytes
) -> None:
    buckets = intact()
    buckets.setdefault(bucket, {})[key] = value
    assert migrate(buckets) != 0
    assert capfd.readouterr().err.startswith("Error: ")
    assert not list(tmp_path.rglob("*.kvnode*"))


@pytest.mark.smoke
def test_a_node_runs_with_odd_values_that_etcd_accepts() -> None:
    buckets = intact()
    buckets[b"members"][b"1"] = member(peerURLs=[*MALFORMED_URLS, *PEER_URLS])
    buckets[b"lease"][u64(7)] = message(7, 600, 601)
    assert migrate(buckets) == 0
    use("default.kvnode")


@pytest.mark.slow(seconds=60)
def test_random_corruption_is_refused_or_harmless() -> None:
    for seed in range(300):
        print("seed", seed)
        rng, buckets = random.Random(seed), intact()
        rows = buckets[rng.choice([b"meta", b"key", b"lease", b"authRoles", b"log"])]
        key = rng.choice(list(rows))
        rows[key] = corrupt_bytes(rng, rows[key])
        if migrate(buckets, f"--data-dir={seed}") == 0:
            use(str(seed))
            shutil.rmtree(str(seed))


@pytest.mark.parametrize(
    ("flag", "text"),
    [
        ("--source-data-dir=etcd/../etcd", "different members"),
        ("--source-wal-dir=missing", "not an etcd data directory"),
        ("--source-wal-dir=.", "no etcd WAL"),
        ("--name=stranger", "exactly one of the members"),
        ("--wal-dir=new", "can't hold the WAL"),
    ],
)
def test_a_wrong_flag_creates_nothing(
    capfd: pytest.CaptureFixture[str], flag: str, text: str
) -> None:
    assert migrate(intact(), "--data-dir=new", flag) != 0
    assert text in capfd.readouterr().err and not Path("new").exists()


def test_a_running_etcd_is_refused() -> None:
    write_directory(intact())
    with open("etcd/member/snap/db") as database:
        fcntl.flock(database, fcntl.LOCK_EX)
        with pytest.raises(CallerError, match="running etcd"):
            EtcdMember("etcd")


def test_too_many_members_are_refused() -> None:
    buckets = intact()
    buckets[b"members"] |= {b"%x" % id: member(id=id) for id in range(3, 3 + MEMBERS_MAX)}
    write_directory(buckets)
    with pytest.raises(CallerError, match="the limit is"):
        EtcdMember("etcd")


@pytest.mark.parametrize(
    ("number", "index", "text"),
    [(0, 0, "does not name its cluster"), (1, 7, "does not follow"), (2, 7, "is missing")],
)
def test_a_segment_of_another_wal_is_refused(number: int, index: int, text: str) -> None:
    write_directory(intact())
    Path(f"etcd/member/wal/{number:016}-{index:016}.wal").write_bytes(log_of())
    with pytest.raises(CorruptionError, match=text):
        EtcdMember("etcd")


def migrated_revision(buckets: Buckets) -> int:
    assert migrate(buckets) == 0
    store, _ = open_database("default.kvnode/member/state")
    with closing(store), store.begin_read() as txn:
        return int.from_bytes((txn.get(TREE_META, b"rev") or b"")[:8], "little")


@pytest.mark.smoke
def test_a_snapshot_that_etcd_had_not_installed_yet_is_migrated() -> None:
    newer = intact()
    newer[b"meta"][b"consistent_index"] = u64(9)
    newer[b"key"][revision(7)] = message(b"k", 2, 7, 3, b"v")
    write_directory(newer)
    Path("etcd/member/snap/db").rename(f"etcd/member/snap/{9:016}.snap.db")
    assert migrated_revision(intact()) == 7


@pytest.mark.parametrize(
    ("user", "auth_revision", "executed"),
    [
        (b"al", 4, True),
        (b"al", 3, False),
        (b"deleted", 4, False),
        (b"bo", 4, False),
        (b"", 0, False),
    ],
)
def test_a_write_that_etcd_would_refuse_is_not_replayed(
    user: bytes, auth_revision: int, executed: bool
) -> None:
    buckets = intact()
    buckets[b"auth"][b"authEnabled"] = b"\1"
    buckets[b"authUsers"][b"bo"] = message(b"bo", b"hash", b"r")
    put = encode_fields([(4, message(b"k2", b"v")), (100, message(1, user, auth_revision))])
    buckets[b"log"][b"6"] = message(0, 2, 6, put)
    assert migrated_revision(buckets) == 3 + executed
