"""`snapshot save --salvage` keeps what is intact, and reports the rest."""

import errno
import os
import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import bcrypt
import pytest

from kvnode._core.auth.records import ROLE, USER
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.wal.wal_records import HEADER_BYTES
from kvnode.base.errors import REPLACE_MEMBER, SALVAGE, CallerError, CorruptionError
from kvnode.base.trees import TREE_AUTH, TREE_LEASES, TREE_REVS
from kvnode.cli.fault import EXIT_ARGS, EXIT_DATA_LOST
from kvnode.proto import auth_pb2
from kvnode.server.bootstrap.corruption import with_fitting_remedy
from kvnode.server.offline.salvage.wal import SalvagedWal
from kvnode.server.offline.snapshot import save_stopped
from kvnode.server.offline.stopped_member import stopped_member
from kvnode.storage.disk.files import write_checked
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.quarantine import write_exact_quarantine
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.recover import scan_log
from kvnode.storage.wal.state import LogState
from tests.cluster.versions.upgrades import kvnode
from tests.faults.salvage.pages import page_of, used_spans
from tests.faults.salvage.sample import CLUSTER, Contents, Sample
from tests.oracle.requests import Compact, Delete, Publish, Put
from tests.support.clients.commands import KVNODE
from tests.support.faults.flipped_bits import PAGE_BYTES, flip


@pytest.fixture
def intact(sample: Sample, tmp_path: Path) -> Contents:
    save_stopped(str(sample.data_dir), tmp_path / "intact.db")
    return Contents.of(tmp_path / "intact.db")


def salvage(sample: Sample, status: int) -> tuple[Contents, str]:
    """Runs the command, and checks that it changes no file. Returns the snapshot and warnings."""

    def files() -> dict[Path, object]:
        paths = sample.data_dir, *sample.data_dir.rglob("*")
        return {
            path: (path.stat().st_ctime_ns, path.is_dir() or path.read_bytes()) for path in paths
        }

    before, file = files(), sample.data_dir.with_name("s.db")
    done = kvnode("snapshot", "save", file, "--data-dir", sample.data_dir, "--salvage")
    assert done.status == status, done.err
    assert ("--bump-revision" in done.err) == (status == EXIT_DATA_LOST)
    assert files() == before and not list(file.parent.glob(".*"))
    return Contents.of(file), done.err


def zero_page(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[page_of(offset)] = bytes(PAGE_BYTES)
    path.write_bytes(data)


def flip_in_wal(sample: Sample, text: bytes) -> None:
    (segment,) = sample.segments()
    flip(segment, segment.read_bytes().index(text), 0)


# --- nothing is lost ------------------------------------------------------------------------------


def test_flushed_entries_and_small_files_are_not_needed(sample: Sample, intact: Contents) -> None:
    flip_in_wal(sample, b"overwritten")
    zero_page(sample.segments()[0], 0)
    for name in ("identity.json", "state/CURRENT"):
        flip(Path(sample.layout.member, name), 0, 0)
    assert salvage(sample, 0) == (intact, "")


def test_a_bit_in_the_last_headers_loses_nothing(sample: Sample) -> None:
    scan = scan_log(RealDisk(), sample.layout.wal)
    scan.close(RealDisk())
    _, last_entry, _, _ = scan.table.locate(scan.table.last)
    for offset in (start + at for start in (last_entry, scan.end) for at in range(HEADER_BYTES)):
        flip(sample.segments()[0], offset, 3)
        assert not SalvagedWal(sample.layout.wal, scan.table.last, CLUSTER).problem
        flip(sample.segments()[0], offset, 3)


def test_a_flushed_block_may_be_unreadable(
    sample: Sample, intact: Contents, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(fd: int, buffers: list[memoryview], offset: int, real=os.preadv) -> int:
        if offset == PAGE_BYTES:
            raise OSError(errno.EIO, "Input/output error")
        return real(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", read)
    assert salvage(sample, 0) == (intact, "")


@pytest.mark.parametrize("text", [b"overwritten", b"replaced later", b"deleted\x18"])
def test_an_old_value_or_a_tombstone_costs_only_history(
    sample: Sample, intact: Contents, text: bytes
) -> None:
    flip(sample.database, sample.find("revs", text), 0)
    found, said = salvage(sample, 0)
    assert found.history(found.compacted) == intact.history(found.compacted)
    assert f"the history is compacted up to revision {found.compacted}" in said


def test_records_between_pages_that_abort_lmdb_are_kept(sample: Sample, intact: Contents) -> None:
    for offset in [sample.find("revs", text) for text in (b"count 100", b"count 300")]:
        zero_page(sample.database, offset)
    assert salvage(sample, 0)[0].live() == intact.live()
    words = "snapshot", "save", sample.data_dir.with_name("plain.db"), "--data-dir", sample.data_dir
    plain = subprocess.run([*KVNODE, *words], capture_output=True, text=True)
    assert plain.returncode == 1 and re.search("database is corrupt.*--salvage", plain.stderr)


# --- something is lost ----------------------------------------------------------------------------


@pytest.mark.smoke
def test_a_key_that_lost_its_value_is_named(sample: Sample, intact: Contents) -> None:
    flip(sample.database, sample.find("revs", b"newest"), 0)
    found, said = salvage(sample, EXIT_DATA_LOST)
    assert found.values() == intact.values() | {b"b": b"older"}
    assert re.findall(r"the key (\S+) is missing or has an older value", said) == ["b"]


@pytest.mark.parametrize("corrupt", ["keys", "metadata", "revs"])
def test_metadata_is_kept_or_its_loss_is_reported(tmp_path: Path, corrupt: str) -> None:
    with closing(Sample(tmp_path / "typed")) as sample:
        sample.write(Publish((Put(b"a", metadata=b"A"), Put(b"mark", metadata=b"mark"))))
        sample.flush()
        sample.write(Put(b"a", b"in the WAL"), Put(b"mark", b"in the WAL"))
    flip(sample.database, sample.find(corrupt, b"mark"), 0)
    is_lost = corrupt != "keys"
    found, said = salvage(sample, EXIT_DATA_LOST if is_lost else 0)
    assert ("lost their metadata" in said) == is_lost
    kept = [b"A", b"A"] if is_lost else [b"A", b"mark", b"A", b"mark"]
    assert list(found.buckets[b"kvnode_metadata"].values()) == kept


def test_without_the_index_any_key_may_be_undeleted(sample: Sample) -> None:
    flip(sample.database, sample.find("revs", b"deleted\x18"), 0)
    zero_page(sample.database, sample.find("keys", b"deleted"))
    found, said = salvage(sample, EXIT_DATA_LOST)
    assert b"deleted" in found.live() and "although it was deleted" in said


def test_the_replay_stops_where_it_needs_a_lost_value(sample: Sample) -> None:
    flip(sample.database, sample.find("revs", b"copied later"), 0)
    found, said = salvage(sample, EXIT_DATA_LOST)
    assert found.values()[b"c"] == b"first unflushed" and not {b"d", b"e"} & found.live().keys()
    assert "needs data that is lost" in said


@pytest.mark.parametrize("fault", ["first entry", "last entry", "last block", "no WAL"])
def test_lost_entries_are_reported(sample: Sample, intact: Contents, fault: str) -> None:
    (segment,) = sample.segments()
    if fault == "no WAL":
        shutil.rmtree(sample.layout.wal)
    elif fault == "last block":
        zero_page(segment, segment.read_bytes().index(b"last unflushed"))
    else:
        flip_in_wal(sample, fault.replace("entry", "unflushed").encode())
    found, said = salvage(sample, EXIT_DATA_LOST)
    (revision,) = re.findall(r"any writes after revision (\d+) are lost", said)
    assert found.live() == intact.live(int(revision)) != intact.live()
    assert "authentication is enabled" in said


def test_authentication_stays_on_if_its_state_is_lost(sample: Sample) -> None:
    flip(sample.database, sample.find("meta", b"rev"), 0)
    found, said = salvage(sample, EXIT_DATA_LOST)
    assert found.has_auth and "unknown whether authentication was enabled" in said


def test_a_lost_root_gets_a_new_password(sample: Sample) -> None:
    flip(sample.database, sample.find("auth", b"uroot", b"\x01"), 0)  # It now looks like a token.
    found, said = salvage(sample, EXIT_DATA_LOST)
    root = auth_pb2.User.FromString(found.buckets[b"authUsers"][b"root"])
    (password,) = re.findall(r"with the password (\w+)", said)
    assert found.has_auth and bcrypt.checkpw(password.encode(), root.password)


@pytest.mark.parametrize(
    ("tree", "text", "loss"),
    [(TREE_REVS, b"newest", "the key b is missing"), (TREE_LEASES, b"", "leases may be missing")],
)
def test_a_loss_that_no_checksum_shows(sample: Sample, tree: int, text: bytes, loss: str) -> None:
    with closing(LmdbStore(sample.database.parent, 1 << 28)) as store, store.begin_write() as txn:
        for key in [key for key, value in txn.items(tree) if text in value]:
            txn.delete(tree, key)
        txn.commit()
    assert loss in salvage(sample, EXIT_DATA_LOST)[1]


def test_a_user_or_role_with_the_record_of_another_is_left_out(sample: Sample) -> None:
    with closing(LmdbStore(sample.database.parent, 1 << 28)) as store, store.begin_write() as txn:
        txn.put(TREE_AUTH, USER + b"user03", txn.get(TREE_AUTH, USER + b"root"))
        txn.put(TREE_AUTH, ROLE + b"role-of-user07", txn.get(TREE_AUTH, ROLE + b"role-of-user08"))
        txn.commit()
    found, said = salvage(sample, EXIT_DATA_LOST)
    assert "the user user03 is lost" in said and b"user03" not in found.buckets[b"authUsers"]
    assert "the role role-of-user07 has lost its permissions" in said


def test_a_stale_page_does_not_bring_back_a_compacted_key(tmp_path: Path) -> None:
    with closing(Sample(tmp_path / "data")) as sample:
        sample.write(Put(b"deleted", b"1"))
        sample.flush()
        with sample.store.begin_read() as txn:
            (stale,) = txn.items(TREE_REVS)
        sample.write(Delete(b"deleted"), Put(b"a", b"overwritten"), Put(b"a", b"2"), Compact(4))
        sample.flush()
        while sample.machine.free_some(100):
            pass
        with sample.store.begin_write() as txn:
            txn.put(TREE_REVS, *stale)
            txn.commit()
    flip(sample.database, sample.find("revs", b"overwritten"), 0)
    assert salvage(sample, 0)[0].values() == {b"a": b"2"}


def test_a_lost_role_is_reported_and_prevents_a_plain_save(sample: Sample, tmp_path: Path) -> None:
    flip(sample.database, sample.find("auth", b"rrole-of-user07") + 1, 0)
    _, said = salvage(sample, EXIT_DATA_LOST)
    assert "the role role-of-user07 has lost its permissions" in said
    with pytest.raises(CorruptionError, match=r"the database of .* is corrupt"):
        save_stopped(str(sample.data_dir), tmp_path / "plain.db")


def test_a_stale_or_quarantined_database_is_reported(sample: Sample) -> None:
    sample.database.write_bytes(sample.former[sample.database][-1])
    write_exact_quarantine(sample.layout.state, 0, "test")
    _, said = salvage(sample, EXIT_DATA_LOST)
    assert "has lost its last flush" in said and "is in quarantine" in said


def test_entries_that_a_snapshot_has_replaced_are_not_applied(tmp_path: Path) -> None:
    state = LogState(CLUSTER, 1)
    with closing(Log.create(RealDisk(), str(tmp_path), state, segment_bytes=64 << 10)) as wal:
        wal.append([(index, 1, 0, b"old") for index in (1, 2, 3)])
        wal.save_snapshot(index=2, term=2, configuration=b"", configuration_index=0, generation="2")
        wal.submit(here=True)
        wal.completed()
    for applied, problem in (0, "entry 1 of 2 in the WAL is corrupt or missing"), (2, ""):
        found = SalvagedWal(str(tmp_path), applied, CLUSTER)
        assert (found.entries, found.problem) == ([], problem)


def test_a_stale_last_block_is_reported(tmp_path: Path) -> None:
    """It ends with an intact mark, so only the copy of the later mark shows the loss."""
    state, versions = LogState(CLUSTER, 1), []
    with closing(Log.create(RealDisk(), str(tmp_path), state, segment_bytes=64 << 10)) as wal:
        (segment,) = tmp_path.glob("*.wal")
        for index in (1, 2):
            wal.append([(index, 1, 0, b"acknowledged")])
            wal.submit(here=True)
            wal.completed()
            versions.append(segment.read_bytes())
    assert not SalvagedWal(str(tmp_path), 0, CLUSTER).problem
    segment.write_bytes(versions[0][:PAGE_BYTES] + versions[1][PAGE_BYTES:])
    assert "the end of the WAL is corrupt" in SalvagedWal(str(tmp_path), 0, CLUSTER).problem


def test_replaced_entries_are_not_applied(tmp_path: Path) -> None:
    state = LogState(CLUSTER, 1)
    with closing(Log.create(RealDisk(), str(tmp_path), state, segment_bytes=64 << 10)) as wal:
        wal.append([(index, 1, 0, b"old") for index in (1, 2, 3, 4)])
        wal.append([(2, 2, 0, b"lost"), (3, 2, 0, b"new")])
        wal.submit(here=True)
        wal.completed()
    found = SalvagedWal(str(tmp_path), 0, CLUSTER)
    assert [entry.data for entry in found.entries] == [b"old", b"lost", b"new"]
    assert not found.problem
    (segment,) = tmp_path.glob("*.wal")
    header = segment.read_bytes().index(b"lost") - HEADER_BYTES
    for bit in (0, 1):
        flip(segment, header, bit)
    assert "may have replaced" in SalvagedWal(str(tmp_path), 0, CLUSTER).problem
    with pytest.raises(CallerError, match="belongs to cluster"):
        SalvagedWal(str(tmp_path), 0, CLUSTER + 1)


# --- errors ---------------------------------------------------------------------------------------


def test_refusals_leave_no_file(sample: Sample, tmp_path: Path) -> None:
    words = "snapshot", "save", tmp_path / "s.db", "--salvage"
    done = kvnode(*words)
    assert done.status == EXIT_ARGS and "--salvage requires --data-dir" in done.err
    assert "has no database" in kvnode(*words, "--data-dir", tmp_path / "typo").err
    with stopped_member(sample.layout):
        assert "in use" in kvnode(*words, "--data-dir", sample.data_dir).err
    zero_page(sample.database, used_spans(sample.database.read_bytes())["list of trees"][0].start)
    done = kvnode(*words, "--data-dir", sample.data_dir)
    assert done.status == 1 and "Nothing can be salvaged" in done.err
    assert list(tmp_path.iterdir()) == [sample.data_dir]


def test_only_a_single_node_is_not_told_to_remove_a_member(sample: Sample, tmp_path: Path) -> None:
    flip_in_wal(sample, b"overwritten")
    for words in ("verify",), ("recover",), ("snapshot", "save", tmp_path / "s.db", "--data-dir"):
        said = kvnode(*words, sample.data_dir).err
        assert SALVAGE in said and "member remove" not in said
    shutil.rmtree(sample.layout.wal)
    assert SALVAGE in kvnode("verify", sample.data_dir).err
    write_checked(Path(sample.layout.member, "known-starts"), "2 1")
    assert with_fitting_remedy(sample.layout, REPLACE_MEMBER) == REPLACE_MEMBER
