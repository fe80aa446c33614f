"""Tests when an empty data directory may bootstrap a cluster, and when a member may replace itself.

A dictionary stands for the bootstrap record here. tests/deploy uses a real API server.
"""

import errno
import uuid
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import ConfigError, UnavailableError
from kvnode.config.loader import load_config
from kvnode.config.node_config import Config
from kvnode.net.frames import MemberChanged
from kvnode.net.members import Member, StoreID
from kvnode.server.bootstrap import auto_join, bootstrap_record, corrupt_wal
from kvnode.server.bootstrap.auto_join import NotYetError
from kvnode.server.bootstrap.bootstrap_record import acquire as real_acquire
from kvnode.server.bootstrap.identity import Identity, PeerClusterView, PeerRoute, join_cluster
from kvnode.server.offline.restore import create_member
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.disk.disk_space import DiskSpace
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.quarantine import write_exact_quarantine
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState


class Record:
    def __init__(self) -> None:
        self.delete()

    def delete(self) -> None:
        self.uid, self.data = str(uuid.uuid4()), {}

    def acquire(self, configmap: str, key: str, value: str, force: bool = False) -> str | None:
        if force:
            self.data[key] = value
        return self.uid if self.data.setdefault(key, value) == value else None


@pytest.fixture(autouse=True)
def record(monkeypatch: pytest.MonkeyPatch) -> Record:
    made = Record()
    monkeypatch.setattr(bootstrap_record, "acquire", made.acquire)
    monkeypatch.setattr(auto_join.signal, "signal", lambda *_: None)
    monkeypatch.setattr(auto_join, "fetch_views", lambda *_: [])
    return made


def url(number: int) -> str:
    return f"http://127.0.0.1:{number + 1}"


def node(folder: Path, number: int, count: int = 3) -> tuple[Config, NodeLayout]:
    cluster = ",".join(f"n{other}={url(other)}" for other in range(count))
    flags = [
        "--auto-join",
        "--founding-configmap=record",
        f"--name=n{number}",
        f"--initial-cluster={cluster}",
        f"--initial-advertise-peer-urls={url(number)}",
    ]
    layout = NodeLayout(str(folder), "")
    Path(layout.member).mkdir(parents=True, exist_ok=True)
    return load_config(flags, {}).config, layout


def found(folder: Path, number: int, *views: PeerClusterView, count: int = 3) -> Identity:
    return auto_join.found(*node(folder, number, count), views)


def view_of(identity: Identity, starts: int = 0) -> PeerClusterView:
    rows = [
        Member(*initial_member, incarnation=starts) for initial_member in identity.initial_members
    ]
    return PeerClusterView(url(0), identity.cluster, MemberTable.of(rows), PeerRoute(url(0)))


def test_each_initial_member_gets_one_directory(tmp_path: Path) -> None:
    initial_members = [found(tmp_path / f"first{number}", number) for number in range(3)]
    assert len({initial_member.cluster for initial_member in initial_members}) == 1
    assert len({initial_member.member for initial_member in initial_members}) == 3
    for number in range(3):
        assert (
            found(tmp_path / f"first{number}", number) == initial_members[number]
        )  # after a crash
        with pytest.raises(NotYetError, match="bootstrapped before"):
            found(tmp_path / f"second{number}", number)


def test_a_late_initial_member_is_accepted_unless_it_was_removed(tmp_path: Path) -> None:
    first = auto_join.open_member(*node(tmp_path / "0", 0))
    view = view_of(first)
    late = found(tmp_path / "1", 1, view)
    assert late.cluster == first.cluster
    with pytest.raises(NotYetError):
        found(tmp_path / "1", 1, view._replace(table=MemberTable(removed=frozenset([late.member]))))


def test_a_directory_that_lost_its_identity_does_not_bootstrap_again(tmp_path: Path) -> None:
    config, layout = node(tmp_path, 0)
    auto_join.open_member(config, layout)
    Path(layout.identity).unlink()
    with pytest.raises(NotYetError):
        found(tmp_path, 0)


def test_members_that_are_added_later_do_not_bootstrap(tmp_path: Path) -> None:
    found(tmp_path / "0", 0)
    with pytest.raises(NotYetError):
        found(tmp_path / "3", 3, count=5)


def test_a_new_record_gives_new_ids(tmp_path: Path, record: Record) -> None:
    old = found(tmp_path / "old", 0)
    record.delete()
    new = found(tmp_path / "new", 0)
    assert new.cluster != old.cluster and new.member != old.member


def test_a_survivor_that_responds_restores_a_deleted_record(tmp_path: Path, record: Record) -> None:
    survivor = found(tmp_path / "0", 0)
    record.delete()
    with pytest.raises(NotYetError):
        found(tmp_path / "1", 1, view_of(survivor, starts=1))
    with pytest.raises(NotYetError):
        found(tmp_path / "2", 2)


def test_a_member_that_restarts_restores_a_deleted_record(tmp_path: Path, record: Record) -> None:
    auto_join.open_member(*node(tmp_path / "0", 0))
    record.delete()
    auto_join.open_member(*node(tmp_path / "0", 0))
    with pytest.raises(NotYetError):
        found(tmp_path / "1", 1)


def unreachable(*_: object) -> None:
    raise UnavailableError("no API server")


def test_after_a_restore_the_old_members_do_not_serve(
    tmp_path: Path, record: Record, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = node(tmp_path / "1", 1)
    old = auto_join.open_member(*member)
    bootstrap_record.acquire_cluster("record", 7, force=True)
    with pytest.raises(
        NotYetError, match="was bootstrapped before"
    ):  # An empty member does not undo the restore either.
        found(tmp_path / "2", 2, view_of(old)._replace(cluster=8))
    for acquire in (record.acquire, unreachable):
        monkeypatch.setattr(bootstrap_record, "acquire", acquire)
        with pytest.raises(NotYetError, match="names another cluster"):
            auto_join.check_may_serve(*member, old)
    assert record.data["cluster"] == "7"

    record.data["cluster"] = f"{old.cluster:x}"  # The operator chooses the old data.
    for acquire in (record.acquire, unreachable):
        monkeypatch.setattr(bootstrap_record, "acquire", acquire)
        auto_join.check_may_serve(*member, old)


def test_after_a_recovery_only_the_survivor_serves(tmp_path: Path) -> None:
    members = [node(tmp_path / str(number), number) for number in range(2)]
    survivor, removed = (auto_join.open_member(*member) for member in members)
    bootstrap_record.remove_member("record", removed.member)
    auto_join.check_may_serve(*members[0], survivor)
    with pytest.raises(NotYetError, match="recovered without this member"):
        auto_join.check_may_serve(*members[1], removed)


def test_a_member_does_not_serve_next_to_another_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = node(tmp_path, 1)
    own = auto_join.open_member(*member)
    monkeypatch.setattr(auto_join, "fetch_views", lambda *_: [view_of(own)._replace(cluster=7)])
    monkeypatch.setattr(auto_join, "PAUSE_SECONDS", 0)
    with pytest.raises(NotYetError, match="serves cluster 7"):
        auto_join.check_may_serve(*member, own)


def test_only_an_empty_directory_needs_the_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = auto_join.open_member(*node(tmp_path / "0", 0))
    monkeypatch.setattr(bootstrap_record, "acquire", unreachable)
    assert auto_join.open_member(*node(tmp_path / "0", 0)).member == first.member
    with pytest.raises(UnavailableError):
        found(tmp_path / "1", 1)


def test_a_member_with_the_url_of_another_does_not_replace_that_one(tmp_path: Path) -> None:
    own = found(tmp_path, 1)
    view = view_of(own, starts=1)
    (right, _), (wrong, _) = node(tmp_path, 1), node(tmp_path, 2)
    auto_join.check_may_replace(right, own, view.table, view)
    with pytest.raises(NotYetError, match="has no member"):
        auto_join.check_may_replace(wrong, own, view.table, view)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES, errno.ENOMEM])
def test_of_all_read_errors_only_eio_counts_as_corruption(tmp_path: Path, code: int) -> None:
    own, (_, layout) = found(tmp_path, 0), node(tmp_path, 0)
    state = LogState(own.cluster, own.member)
    Log.create(RealDisk(), layout.wal, state, segment_bytes=8192).close()
    assert not corrupt_wal.find_corruption(layout, own)
    with mock.patch.object(RealDisk, "read", side_effect=OSError(code, "failed")):
        assert bool(corrupt_wal.find_corruption(layout, own)) == (code == errno.EIO)


def create_corrupt_wal(layout: NodeLayout, own: Identity) -> None:
    """The WAL lacks an entry that the member has applied."""
    Log.create(
        RealDisk(), layout.wal, LogState(own.cluster, own.member), segment_bytes=8192
    ).close()
    Path(layout.state).mkdir()
    write_exact_quarantine(layout.state, 1, "test")


@pytest.mark.full
def test_only_the_members_own_wal_counts_as_corrupt(tmp_path: Path) -> None:
    own, (_, layout) = found(tmp_path, 0), node(tmp_path, 0)
    create_corrupt_wal(layout, own)
    assert corrupt_wal.find_corruption(layout, own)
    for other in replace(own, member=7), replace(own, cluster=7):
        assert not corrupt_wal.find_corruption(layout, other)


@pytest.mark.full
def test_a_member_replaces_itself_only_in_a_cluster_with_its_data(tmp_path: Path) -> None:
    own, (config, _) = found(tmp_path, 1), node(tmp_path, 1)
    view = view_of(own, starts=1)
    first, second = (
        view._replace(table=view.table._replace(store_id=StoreID(id))) for id in (1, 2)
    )
    for right, wrong, reason in (
        (view, view._replace(cluster=7), "belongs to cluster 7"),
        (view, view_of(own, starts=0), "has never seen this member run"),
        (first, second, "has another store ID"),
    ):
        auto_join.check_may_replace(config, own, right.table, right)
        with pytest.raises(NotYetError, match=reason):
            auto_join.check_may_replace(config, own, right.table, wrong)


@pytest.mark.full
@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (None, "has not confirmed the change"),
        (Code.NO_LEADER, "has no leader"),
        (Code.LEADER_CHANGED, "is not the leader"),
        (Code.MEMBER_EXIST, "still hears from member"),
        (Code.PERMISSION_DENIED, "permission denied"),
    ],
)
def test_a_member_joins_only_after_both_changes_are_committed(
    tmp_path: Path, code: Code | None, reason: str
) -> None:
    def join(*codes: Code | None) -> Identity:
        responses = [
            None if code is None else (None, MemberChanged(0, code).encode()) for code in codes
        ]
        with mock.patch.object(auto_join, "request", side_effect=responses):
            return auto_join.join(*member, [view])

    member, view = node(tmp_path, 1), view_of(found(tmp_path, 1))
    for removal, addition in (code, Code.OK), (Code.OK, code):
        with pytest.raises(NotYetError, match=reason):
            join(removal, addition)
    assert join(Code.OK, Code.OK).joined


@pytest.mark.full
@pytest.mark.parametrize("has_data", [False, True], ids=["empty", "corrupt WAL"])
def test_without_a_quorum_a_member_waits_and_keeps_its_files(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    has_data: bool,
) -> None:
    def files() -> dict[Path, bytes]:
        return {
            path: path.read_bytes()
            for path in (*tmp_path.rglob("*.json"), *tmp_path.rglob("*.wal"))
        }

    own = auto_join.open_member(*node(tmp_path / "first", 0))
    config, layout = node(tmp_path / ("first" if has_data else "second"), 0)
    if has_data:
        create_corrupt_wal(layout, own)
    before = files()
    monkeypatch.setattr(corrupt_wal, "last_known_members", lambda *_: view_of(own).table)
    monkeypatch.setattr(auto_join, "time", mock.Mock(sleep=mock.Mock(side_effect=SystemExit)))
    with pytest.raises(SystemExit):
        auto_join.open_member(config, layout)
    assert "joining needs a quorum" in caplog.text and files() == before


@pytest.mark.full
def test_an_error_of_the_api_server_neither_grants_nor_refuses_a_claim() -> None:
    def acquire(status: int, **response: object) -> str | None:
        with mock.patch.object(bootstrap_record, "_patch", return_value=(status, response)):
            return real_acquire("record", "key", "value")

    assert acquire(201, metadata={"uid": "7"}) == "7"
    assert acquire(409, details={"causes": [{"reason": "FieldManagerConflict"}]}) is None
    for status in 403, 409:
        with pytest.raises(UnavailableError, match="try again"):
            acquire(status, message="try again")


@pytest.mark.full
def test_without_auto_join_a_member_must_have_been_added(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    view = view_of(found(tmp_path, 0))
    monkeypatch.setattr("kvnode.server.bootstrap.identity.fetch_views", lambda *_: [view])
    monkeypatch.setattr("kvnode.server.bootstrap.identity.JOIN_SECONDS", 0)
    assert join_cluster(*node(tmp_path, 2)).cluster == view.cluster
    with pytest.raises(ConfigError, match="add it first"):
        join_cluster(*node(tmp_path, 3, count=4))
    with pytest.raises(ConfigError, match="names no other member"):
        join_cluster(*node(tmp_path, 0, count=1))


@pytest.mark.full
def test_the_only_voter_does_not_replace_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, layout = node(tmp_path, 0, count=1)
    own = auto_join.open_member(config, layout)
    create_corrupt_wal(layout, own)
    monkeypatch.setattr(corrupt_wal, "last_known_members", lambda *_: view_of(own).table)
    monkeypatch.setattr(auto_join, "join", lambda *_: pytest.fail("it would wait forever"))
    assert auto_join.open_member(config, layout).member == own.member


@pytest.mark.full
def test_the_last_known_members_are_the_initial_ones_only_if_the_database_is_unreadable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DiskSpace, "segment_bytes", lambda *_: 1 << 16)
    config, layout = node(tmp_path, 0, count=1)
    own = auto_join.open_member(config, layout)
    grown = MemberTable.of([Member(*own.initial_members[0]), Member(7, "new", ("http://new:1",))])
    create_member(layout, own, grown, fill=lambda store: None)
    assert corrupt_wal.last_known_members(layout, own).members.keys() == {own.member, 7}
    (database,) = Path(layout.state).glob("*/data.mdb")
    database.write_bytes(bytes(16384))
    assert corrupt_wal.last_known_members(layout, own).members.keys() == {own.member}
