"""Creates tests/data/VERSION for this release: `python -m tests.releases.record`.

It makes the same changes twice. The first round is flushed to the database. The second is only in
the WAL when the node is killed. The expected contents are what the node answered before that.
A release that stores something new adds it here. stored.py describes the files.
It then runs record_saved.py, for the files that commands save.
"""

import json
import random
import select
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pyrage
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

import kvnode
from kvnode._core.state.machine import Machine
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.merged_files import merge, remove_merged
from kvnode.backup.files.storage import Folder
from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import BODIES, BodyTypes, Opcode
from kvnode.cli.main import run
from kvnode.net import native
from kvnode.proto import POOL
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.storage.snapshot.file_format import SnapshotID
from kvnode.storage.snapshot.send import OutgoingFile, SnapshotCopy
from kvnode.storage.store import open_for_write
from tests.cluster.versions.builds import NEW
from tests.ext.memory_store import MemStore
from tests.releases.record_saved import record_saved
from tests.releases.stored import (
    PASSWORD,
    PLAN_PREFIX,
    Step,
    checksum_of,
    export,
    node_on,
    numbers,
    pack,
    play,
    replay,
)
from tests.releases.written import RARE_KINDS, samples
from tests.support.clients.binding import Binding
from tests.support.files.archives import ArchiverProcess, wait_archived
from tests.support.files.copiers import copiers
from tests.support.in_memory import state_machine
from tests.support.paths import DATA
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLAGS = "--flush-interval=1h", "--wal-segment-bytes=64KiB"
LEASES = {"flushed": 100, "logged": 200}
"""Each round's lease. The round's name is also a user, a role, and the folder of its keys."""
COMPACTIONS = {"flushed": 3, "logged": 5}
ALL = {"key": b"\0", "range_end": b"\0"}
DOWNGRADE = "3.6"  # one below the version of the API


# --- steps ----------------------------------------------------------------------------------------


def message_of(kind: Kind, side: str) -> Any:
    """Returns the class of a kind's "request" or "response", or None if it has none."""
    if name := getattr(BODIES.get(kind, BodyTypes()), side):
        return GetMessageClass(POOL.FindMessageTypeByName(name))
    return getattr(RPCS.get(kind.request.rpc), side, None)


def step(what: str, frame: bytes, *replies: Step) -> Step:
    return {
        "what": what[:100],
        "send": [piece.hex() for piece in native.split(frame)],
        "replies": list(replies),
    }


def reply_to(kind: Kind, id: int = 1) -> Step:
    response = message_of(kind, "response")
    return {"id": id, "type": response and response.DESCRIPTOR.full_name}


def ask(kind: Kind, once: tuple[int, int] = (0, 0), /, **fields: Any) -> Step:
    """Returns the step for one request. `once` is its session and its sequence."""
    body = message_of(kind, "request")(**fields).SerializeToString()
    frame = native.encode_requests(once[0], 1, [(1, kind, once[1], body)])
    return step(f"{kind.name} {fields}", frame, reply_to(kind))


def any_body(asked: Step) -> Step:
    """Returns the step without the check of its response's body, which is not repeatable."""
    return asked | {"replies": [reply | {"type": None} for reply in asked["replies"]]}


def stream(kind: Kind, id: int, replies: int, **fields: Any) -> Step:
    body = message_of(kind, "request")(**fields).SerializeToString()
    return step(
        f"{kind.name} {fields}",
        native.encode_stream(id, kind, 1 << 20, body),
        *[reply_to(kind, id)] * replies,
    )


def hello(user: str, **fields: Any) -> Step:
    said = native.Hello(
        **{"version_min": 1, "version_max": 1, "user": user, "password": PASSWORD, **fields}
    )
    return step(f"HELLO {user} {fields}", native.encode_hello(said), {"type": "kvnodepb.HelloOk"})


def key_of(round: str, name: str) -> bytes:
    return f"{round}/{name}".encode()


def prefix(round: str) -> dict[str, bytes]:
    return {"key": f"{round}/".encode(), "range_end": f"{round}0".encode()}


# --- what is stored -------------------------------------------------------------------------------


class Writer(Binding):
    """A connection whose requests must succeed."""

    def __init__(self, node: Node, user: str) -> None:
        super().__init__(node.endpoint)
        self.hello(want=True, user=user, password=PASSWORD)

    def do(self, kind: Kind, /, **fields: Any) -> Any:
        request: Message = message_of(kind, "request")(**fields)
        code, _, body = self.ask(kind, request.SerializeToString())
        assert code == 0, (kind, code, body)
        return message_of(kind, "response").FromString(body)


def add_root(node: Node) -> None:
    with closing(Writer(node, "")) as anybody:
        for number in range(70):  # every 64th version of a key gets an entry in TREE_HIST
            anybody.do(Kind.PUT, key=b"anonymous", value=b"%d" % number)
        anybody.do(
            Kind.PUBLISH,
            puts=[
                {"key": f"{PLAN_PREFIX}{number}".encode(), "value": b"v"} for number in range(10)
            ],
        )
        anybody.do(Kind.USER_ADD, name="root", password=PASSWORD)
        anybody.do(Kind.USER_GRANT_ROLE, user="root", role="root")
        anybody.do(Kind.AUTH_ENABLE)


def administer(node: Node, round: str) -> None:
    """Makes the changes that an archive has only in its snapshots."""
    with closing(Writer(node, "root")) as root:
        root.do(Kind.COMPACT, revision=COMPACTIONS[round])
        root.do(Kind.ROLE_ADD, name=round)
        for permission in {"permType": "READWRITE", **prefix(round)}, {"key": b"anonymous"}:
            root.do(Kind.ROLE_GRANT_PERMISSION, name=round, perm=permission)
        for access in "READWRITE", "READ":  # the second grant replaces the first
            permission = {"permType": access, "key": b"anonymous", "range_end": b"b"}
            root.do(Kind.ROLE_GRANT_PERMISSION, name=round, perm=permission)
        root.do(Kind.USER_ADD, name=round, password="changed")
        root.do(Kind.USER_CHANGE_PASSWORD, name=round, password=PASSWORD)
        root.do(Kind.USER_GRANT_ROLE, user=round, role=round)
        root.do(Kind.USER_ADD, name="deleted", options={"no_password": True})
        root.do(Kind.ROLE_ADD, name="deleted")
        root.do(Kind.ROLE_GRANT_PERMISSION, name="deleted", perm={"key": b"a"})
        root.do(Kind.ROLE_REVOKE_PERMISSION, role="deleted", key=b"a")
        root.do(Kind.USER_GRANT_ROLE, user="deleted", role="deleted")
        root.do(Kind.USER_REVOKE_ROLE, name="deleted", role="deleted")
        root.do(Kind.ROLE_DELETE, role="deleted")
        root.do(Kind.END_SESSIONS, user="deleted")
        root.do(Kind.USER_DELETE, name="deleted")
        root.do(Kind.LEASE_GRANT, ID=300, TTL=1_000_000)
        root.do(Kind.LEASE_PURGE, ID=300, address="127.0.0.1")
        root.do(Kind.RECORD_BACKUP, age_seconds=60)
        root.do(Kind.RECORD_BACKUP, name=round.encode())
        root.do(Kind.DOWNGRADE, action="CANCEL")
        root.do(Kind.DOWNGRADE, action="ENABLE", version=DOWNGRADE)
        for action in "ACTIVATE", "DEACTIVATE":
            root.do(Kind.ALARM, action=action, memberID=1, alarm="NOSPACE")
        added = root.do(Kind.MEMBER_ADD, peerURLs=["http://127.0.0.1:1"], isLearner=True)
        root.do(Kind.MEMBER_UPDATE, ID=added.member.ID, peerURLs=["http://127.0.0.1:2"])
        root.do(Kind.MEMBER_REMOVE, ID=added.member.ID)
        close = message_of(Kind.SESSION_CLOSE, "request")(session=root.session)
        assert root.ask(Kind.SESSION_CLOSE, close.SerializeToString())[0] == 0


def write_keys(node: Node, round: str) -> tuple[int, int]:
    """Writes every kind of record. Returns the session, and the revision at which a lease ended."""

    def put(name: str, value: bytes = b"v", **more: Any) -> dict[str, Any]:
        return {"key": key_of(round, name), "value": value, **more}

    with closing(Writer(node, round)) as user:
        user.do(Kind.LEASE_GRANT, ID=LEASES[round], TTL=1_000_000)
        user.do(Kind.PUT, **put("leased", lease=LEASES[round]))
        for size in 5_000, 70_000:  # records in chunks
            block = random.Random(size).randbytes(1009)
            user.do(Kind.PUT, **put(f"large/{size}", (block * 70)[:size]))
        for end in "", "a", "b" * 600:  # they share their name in the index
            user.do(Kind.PUT, **put("long/" + "k" * 600 + end))
        many = [put(f"many/{number:03}") for number in range(600)]  # several blocks
        user.do(Kind.PUBLISH, puts=many, message="Why not")
        typed = [put(f"typed/{name}", metadata=b"opaque") for name in ("kept", "overwritten")]
        user.do(Kind.PUBLISH, puts=typed)
        user.do(Kind.PUT, **put("typed/overwritten"))
        user.do(Kind.DELETE_RANGE, key=many[100]["key"], range_end=many[110]["key"])
        user.do(Kind.PUT_BATCH, puts=[put("history", b"%d" % number) for number in range(70)])
        user.do(Kind.TXN_BATCH, txns=[{"success": [{"request_put": put("txn")}]}])
        user.do(Kind.LEASE_GRANT, ID=1, TTL=2)
        last = user.do(Kind.PUT, **put("expired", lease=1)).header.revision
        wait_until(lambda: not user.do(Kind.RANGE, key=key_of(round, "expired")).count, "expiry")
        return user.session, last + 1


def session_writes(round: str, session: int) -> list[Step]:
    """The first time these are executed. From then on they get the stored outcomes."""
    put = {"key": key_of(round, "once"), "value": b"v"}
    return [
        hello(round, session=session),
        ask(Kind.PUT, (session, 1), **put),
        ask(Kind.PUT, (session, 2), **put, prev_kv=True),
        ask(Kind.TXN, (session, 3), success=[{"request_put": put}]),
        ask(Kind.PUT, (session, 4), **put, lease=404),
        ask(Kind.PUT_BATCH, (session, 5), puts=[put, put | {"lease": 404}]),
    ]


# --- what is asked --------------------------------------------------------------------------------


def contents(expiries: dict[str, int], time_ms: int) -> Iterator[Step]:
    """Reads what the directory, the snapshot, the backup and the archive all have."""
    yield hello("root")
    yield ask(Kind.RANGE, **ALL, stamps=True, metadata=True)
    yield ask(Kind.HASH_KV)
    yield ask(Kind.OWNED_LEASES, user="flushed")  # an archive has only its snapshot's owners
    yield ask(Kind.REVISION_AT, time_ms=time_ms)
    for revision in 4, 5, 70:  # compacted, and the oldest that is left
        yield ask(Kind.RANGE, key=b"anonymous", revision=revision, stamps=True)
    yield from (ask(kind) for kind in (Kind.AUTH_STATUS, Kind.USER_LIST, Kind.ROLE_LIST))
    for round, lease in LEASES.items():
        yield hello(round)
        yield ask(Kind.USER_GET, name=round)
        yield ask(Kind.ROLE_GET, role=round)
        yield ask(Kind.PUT, key=b"anonymous")  # refused
        yield ask(Kind.LEASE_TIME_TO_LIVE, ID=lease, keys=True)
        for name in "leased", "large/", "long/", "many/000", "once", "typed/":
            start = key_of(round, name)
            yield ask(Kind.RANGE, key=start, range_end=start + b"z", stamps=True, metadata=True)
        yield ask(Kind.RANGE, **prefix(round), count_only=True, revision=expiries[round] - 74)
        yield ask(Kind.RANGE, key=key_of(round, "history"), revision=expiries[round] - 70)
        yield stream(
            Kind.WATCH,
            lease,
            2,
            create_request={
                "key": key_of(round, "expired"),
                "start_revision": expiries[round],
                "stamps": True,
            },
        )


def upgrade() -> Iterator[Step]:
    """A later version still writes this release's format, until it is told to finish."""
    yield hello("root")
    yield ask(Kind.UPGRADE_STATUS, linearizable=True)
    yield any_body(ask(Kind.UPGRADE_FINISH))


def protocol(session: int) -> Iterator[Step]:
    """Sends every message and every kind of request, and so goes on writing to the old data."""
    yield hello("root", version_max=9)
    yield step("PING", native.encode_message(Opcode.PING, b"echo"), {})
    yield step("an unknown opcode", native.encode_message(250), {})  # type: ignore[arg-type]
    yield step(
        "an unknown kind, and a malformed PUT",
        native.encode_requests(0, 0, [(1, 250, 0, b""), (2, Kind.PUT, 0, b"\xff")]),
        {"id": 1},
        {"id": 2},
    )
    yield from (ask(kind) for kind in (Kind.MEMBER_LIST, Kind.LEASE_LEASES, Kind.ALARM))
    yield stream(Kind.WATCH, 7, 1, create_request={"key": b"a", "prev_kv": True})
    yield (asked := ask(Kind.PUT, key=b"a", value=b"1")) | {
        "replies": [*asked["replies"], reply_to(Kind.WATCH, 7)]
    }
    yield step("TAKEN", native.encode_taken(7, 1))
    yield step("CANCEL", native.encode_cancel(7), {"id": 7})
    yield ask(Kind.PUT, key=b"a", value=bytes(16 << 10), prev_kv=True)  # in pieces
    yield ask(
        Kind.TXN,
        compare=[{"key": b"a", "target": "VERSION", "version": 2}],
        success=[{"request_put": {"key": b"b"}}, {"request_range": {"key": b"b"}}],
    )
    yield ask(Kind.PUT_BATCH, puts=[{"key": b"c"}, {"key": b"d", "lease": 404}])
    yield ask(Kind.TXN_BATCH, txns=[{"success": [{"request_delete_range": {"key": b"c"}}]}])
    yield ask(Kind.PUBLISH, puts=[{"key": b"e"}], deletes=[b"b"], message="m")
    yield ask(Kind.PUBLISH, puts=[{"key": b"e"}], revision=5)
    yield stream(Kind.RANGE_STREAM, 8, 1, key=b"e")
    yield ask(Kind.DELETE_RANGE, key=b"a", range_end=b"f", prev_kv=True)
    yield ask(Kind.LEASE_GRANT, ID=300, TTL=1_000_000)
    yield ask(Kind.OWNED_LEASES, address="127.0.0.1")
    yield ask(Kind.LEASE_PURGE, ID=LEASES["flushed"], user="flushed")  # it has a key, so it stays
    yield ask(Kind.LEASE_PURGE, ID=300, user="root")
    yield ask(Kind.REVISION_AT, now=True)  # it has the store ID
    yield any_body(ask(Kind.LOAD_LIMIT, user="nobody", rate=1, duration_ms=1000))
    yield any_body(ask(Kind.LOAD_REPORT, depth=2))
    for lease in LEASES.values():
        yield ask(Kind.LEASE_KEEP_ALIVE, ID=lease)
        yield ask(Kind.LEASE_REVOKE, ID=lease)
    yield ask(Kind.COMPACT, revision=200, physical=True)
    yield ask(Kind.DEFRAG)
    yield ask(Kind.RANGE, **ALL)
    yield from (any_body(ask(kind)) for kind in (Kind.STATUS, Kind.HASH, Kind.RECORD_BACKUP))
    yield ask(Kind.DOWNGRADE, action="CANCEL")  # it responds with the stored version
    yield ask(Kind.MEMBER_ADD, peerURLs=["no URL"])
    yield ask(Kind.MEMBER_UPDATE, ID=404, peerURLs=["http://127.0.0.1:1"])
    yield from (ask(kind, ID=404) for kind in (Kind.MEMBER_PROMOTE, Kind.MEMBER_REMOVE))
    yield ask(Kind.MOVE_LEADER, targetID=404)
    yield ask(Kind.ROLE_ADD, name="r")
    yield ask(Kind.ROLE_GRANT_PERMISSION, name="r", perm={"key": b"a"})
    yield ask(Kind.USER_ADD, name="u", password="old")
    yield ask(Kind.USER_CHANGE_PASSWORD, name="u", password="new")
    yield ask(Kind.AUTHENTICATE, name="u", password="new")
    yield ask(Kind.USER_GRANT_ROLE, user="u", role="r")
    yield ask(Kind.USER_REVOKE_ROLE, name="u", role="r")
    yield ask(Kind.ROLE_REVOKE_PERMISSION, role="r", key=b"a")
    yield ask(Kind.ROLE_DELETE, role="r")
    yield ask(Kind.USER_DELETE, name="u")
    yield ask(Kind.END_SESSIONS, user="flushed")
    yield hello("logged", session=session)
    yield ask(Kind.PUT, (session, 6), key=b"logged/once", prev_kv=True)
    yield ask(Kind.SESSION_CLOSE, session=session)
    yield any_body(hello("root", want_session=True))
    yield ask(Kind.AUTH_DISABLE)
    yield ask(Kind.AUTH_ENABLE)
    yield hello("root")
    yield any_body(stream(Kind.SNAPSHOT, 9, 1))


# --- the recording --------------------------------------------------------------------------------


def fill(files: Path, lines: list[str]) -> tuple[dict[str, Any], int]:
    """Creates the directory and the backups. Returns their conversations, and an open session."""
    node = node_on(files / "data", *FLAGS, KVNODE_TEST_LEASE_CHECKPOINT_SECONDS="1")
    url, login = f"http://{node.address}", f"--user=root:{PASSWORD}"
    key = pyrage.x25519.Identity.generate()
    (files / "archive.key").write_text(f"{key}\n")
    resent, expiries = [], {}

    def write(round: str) -> int:
        session, expiries[round] = write_keys(node, round)
        list(play(node, steps := session_writes(round, session), lines))
        resent.extend(steps)
        return session

    with node:
        add_root(node)
        administer(node, "flushed")
        write("flushed")
    with node, kvnode.connect(url, user="root", password=PASSWORD) as client:
        administer(node, "logged")
        archive = Archive(Folder(str(files / "archive")))
        with ArchiverProcess(files / "archive", url, login, f"--encrypt-to={key.to_public()}"):
            wait_archived(archive, client)
            session = write("logged")
            timeline = wait_archived(archive, client).timeline
        merge(archive.storage, timeline, 0, print)
        remove_merged(archive.storage, timeline)
        assert run(["backup", f"--endpoints={url}", login, f"--archive={files / 'backup'}"]) == 0
        save_plan(files, f"--endpoints={url}", login)
        time_ms = client.get("flushed/once", stamps=True).stamp.time_ms
        expected = {
            "resent": list(play(node, resent, lines)),
            "contents": list(play(node, contents(expiries, time_ms), lines)),
        }
        node.kill()
    shutil.rmtree(files / "data/run")  # sockets
    (files / "data/member/reserve").unlink()  # large, and without a meaning
    return expected, session


def save_plan(files: Path, *flags: str) -> None:
    """Saves a plan that adds, changes, keeps, prunes and excludes keys: see stored.AFTER_PLAN."""
    source = files.parent / "source.yaml"
    # A name that is a number without quotes gets metadata.
    source.write_text("new: added\n0: changed\n" + "".join(f'"{n}": v\n' for n in "1234567"))
    assert (
        run(
            [
                "diff",
                str(source),
                *flags,
                f"--prefix={PLAN_PREFIX}",
                "--prune",
                "--exclude=8",
                f"--save={files / 'saved.plan'}",
            ]
        )
        == 1
    )


def member_snapshot(state: Path) -> bytes:
    with closing(open_for_write(state)) as database:
        with closing(SnapshotCopy(copiers(), 1, 0, database, 1)) as copy:
            select.select([copy.fileno()], [], [], 60)
            name = copy.collect()
        assert isinstance(name, SnapshotID), name
        return OutgoingFile(state, name).read(0, name.size)


def kinds_for_the_log() -> set[Kind]:
    """Returns the kinds of writes that the state machine knows."""
    machine = Machine(MemStore(), 1, 1)
    codes = {kind: state_machine.run(machine, Mock(kind=kind, encode=bytes))[0] for kind in Kind}
    return {kind for kind, code in codes.items() if code != Code.UNKNOWN_KIND} - {Kind.RANGE}


def record(scratch: Path, folder: Path) -> None:
    files, lines = scratch / "files", list(numbers())
    files.mkdir()
    expected, session = fill(files, lines)
    shutil.copytree(files / "data", scratch / "data")
    stored = {"replay": replay(scratch / "data"), "export": export(scratch / "data")}
    unlogged = kinds_for_the_log() - set(map(Kind, stored["replay"]["kinds"])) - RARE_KINDS
    assert not unlogged, f"add these kinds to `administer` or `write_keys`: {unlogged}"
    (files / "member-snapshot").write_bytes(member_snapshot(scratch / "data/member/state"))
    with node_on(scratch / "data") as node:
        for name, steps in (
            ("upgrade", upgrade()),
            ("protocol", protocol(session)),
            ("version", [hello("", version_min=250, version_max=250)]),
        ):
            expected[name] = list(play(node, steps, lines))
    sent = {step["what"].split()[0] for steps in expected.values() for step in steps}
    missing = {kind.name for kind in Kind if kind.request.rpc} - sent
    assert not missing, f"add these kinds to `protocol`: {missing}"
    written = samples(scratch / "written", files / "saved.plan")
    folder.mkdir()
    (folder / "written.json").write_text(json.dumps(written, indent=1) + "\n")
    (folder / "numbers.txt").write_text("".join(f"{line}\n" for line in lines))
    (folder / "expected.json").write_text(json.dumps(stored | expected, indent=1) + "\n")
    pack(files, folder / "files.tar.xz")


def main() -> None:
    folder = DATA / kvnode.__version__.rpartition(".")[0]
    if folder.exists():
        raise SystemExit(f"{folder} exists, and a release's data never changes: raise the version")
    with tempfile.TemporaryDirectory() as scratch:
        record(Path(scratch), folder)
    print(
        f"Created {folder}: review it, and add this line to FROZEN in test_releases.py:\n"
        f'    "{folder.name}": "{checksum_of(folder)}",'
    )
    record_saved(NEW)


if __name__ == "__main__":
    main()
