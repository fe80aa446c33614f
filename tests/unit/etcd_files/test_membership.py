"""Migrates a cluster of real etcd 3.5.16 that grew from one member (see record_etcd_3_5.py)."""

import json
import shutil
from pathlib import Path

import pytest

from kvnode.base.errors import CallerError
from kvnode.cli.main import run
from kvnode.etcd_files.buckets import read_members
from kvnode.etcd_files.data_directory import best_of
from kvnode.etcd_files.v2_keys import refuse_v2_keys
from tests.support.files.etcd_wals import entry_record, log_of, write_segment
from tests.unit.etcd_files.record_etcd_3_5 import ARCHIVE


@pytest.fixture(params=["log", "snapshots"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    shutil.unpack_archive(ARCHIVE, tmp_path)
    return Path(tmp_path, request.param)


def assert_members(folder: Path, *names: str) -> None:
    """Compares with the output of etcd's own MemberList."""
    with best_of([str(folder / name) for name in names]) as best:
        assert len(read_members(best.source.file).voters()) == 1, "the database is wrong"
        rows = [
            [row.id, row.name, [*row.peer_urls], [*row.client_urls]]
            for row in best.members.voters()
        ]
        assert rows == json.loads((folder / "members.json").read_text())
        assert len(best.members.members) == 3 and len(best.members.removed) == 1


@pytest.mark.slow(seconds=20)
def test_any_majority_has_the_true_members(folder: Path) -> None:
    for names in (("n0", "n1"), ("n1", "n2"), ("n0", "n2")):
        assert_members(folder, *names)
    sources = f"{folder / 'n1'},{folder / 'n2'}"
    assert (
        run(["migrate", "--source-data-dir", sources, "--name=n2", f"--data-dir={folder / 'new'}"])
        == 0
    )


def test_the_initial_member_alone_is_no_majority(folder: Path) -> None:
    with pytest.raises(CallerError, match="only 1 of 3 voting"), best_of([str(folder / "n0")]):
        pass


def test_corrupt_snapshots_are_skipped(folder: Path) -> None:
    for name in ("n0", "n1"):
        for path in sorted(folder.glob(f"{name}/member/snap/*.snap"))[-1:]:
            path.write_bytes(path.read_bytes().replace(b"n2", b"xx"))
    assert_members(folder, "n0", "n1")


def test_without_an_intact_snapshot_nobody_knows_the_v2_keys(tmp_path: Path) -> None:
    snapshot = tmp_path / f"{1:016x}-{5:016x}.snap"
    snapshot.write_bytes(b"corrupt")
    write_segment(tmp_path, log_of(entry_record(6)))
    with pytest.raises(CallerError, match="may have keys of the v2 API"):
        refuse_v2_keys(tmp_path, tmp_path, applied=5)
    snapshot.unlink()
    refuse_v2_keys(tmp_path, tmp_path, applied=5)


def test_a_newer_etcd_that_inherited_the_database_has_its_voters(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the database counts then, and its Raft configuration has the promotions."""
    monkeypatch.setattr("kvnode.etcd_files.membership.from_v2_store", lambda *_: None)
    with best_of([str(folder / "n1"), str(folder / "n2")]) as best:
        assert len(best.members.voters()) == 3


def test_each_member_may_have_its_wal_elsewhere(folder: Path, tmp_path: Path) -> None:
    names = ("n1", "n2")
    paths = [str(shutil.copytree(folder / name, tmp_path / "data" / name)) for name in names]
    logs = [str(Path(path, "member/wal").rename(f"{path}-log")) for path in paths]
    with best_of(paths, logs) as best:
        assert len(best.members.voters()) == 3
    with pytest.raises(CallerError, match="for each --source-data-dir"), best_of(paths, logs[:1]):
        pass
