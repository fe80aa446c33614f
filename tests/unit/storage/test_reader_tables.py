"""Tests the in-memory LMDB reader tables. Each generation has one, shared by all processes."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import DiskError
from kvnode.base.trees import TREE_REVS
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.grpc.calls import CallTransport
from kvnode.server.gateway.leases.lease_calls import LeaseCalls
from kvnode.storage.generation import GenerationBuilder
from kvnode.storage.layout import LOCK
from kvnode.storage.reader_tables import COUNT, ReaderTableLinks, create_files, names_of
from kvnode.storage.store import open_database, open_for_write
from tests.support.files.copiers import copiers
from tests.support.files.store_reader import Reader
from tests.support.files.writable_database import apply
from tests.support.waiting import wait_until


@pytest.fixture
def files() -> Iterator[list[str]]:
    made = create_files()
    yield names_of(made)
    for fd in made:
        os.close(fd)


@pytest.fixture
def run(tmp_path: Path) -> Path:
    (tmp_path / "run").mkdir()
    return tmp_path / "run"


def links(run: Path) -> dict[str, str]:
    return {path.name: os.readlink(path) for path in run.iterdir()}


def test_readers_share_the_in_memory_table_of_the_writer(
    tmp_path: Path, run: Path, files: list[str]
) -> None:
    root = tmp_path / "state"
    tables = ReaderTableLinks(run, files)
    database = open_for_write(root, tables=tables)
    (database.folder / LOCK).unlink(missing_ok=True)  # left over from creating the generation
    apply(database, 1)
    database.flusher.flush_now()
    alone = database.store.base.info()["readers"]
    with Reader(root, run) as reader:
        assert reader.entries(TREE_REVS) == 1
        assert database.store.base.info()["readers"] > alone
        apply(database, 2)
        database.flusher.flush_now()
        assert reader.entries(TREE_REVS) == 2
    assert not (database.folder / LOCK).exists()
    database.close_clean()
    # A restarted writer process reuses the same links.
    kept = links(run)
    assert kept["data-00000001-lock"] in files
    with Reader(root, run) as reader:
        again = open_for_write(root, tables=tables, registry=database.registry)
        assert links(run) == kept
        apply(again, 3)
        again.flusher.flush_now()
        assert reader.entries(TREE_REVS) == 3
    again.close()


@pytest.mark.slow(seconds=30)
def test_each_generation_has_its_own_table_until_its_readers_close(
    tmp_path: Path, run: Path, files: list[str]
) -> None:
    root = tmp_path / "state"
    database = open_for_write(root, tables=ReaderTableLinks(run, files))
    apply(database, 1)
    database.flusher.flush_now()
    reader = Reader(root, run)
    for number in range(2, COUNT + 4):
        builder = GenerationBuilder(copiers(), database)
        builder.open()
        retired = builder.switch()
        made = links(run)
        assert len(set(made.values())) == len(made) == 4
        assert made[f"data-{number:08d}-lock"] in files, "released tables must be reused"
        assert reader.entries(TREE_REVS) == 1
        reader.close()
        wait_until(retired.poll)
        assert sorted(links(run)) == [f"data-{number:08d}", f"data-{number:08d}-lock"]
        reader = Reader(root, run)
        assert reader.generation == number
    reader.close()
    abandoned = GenerationBuilder(copiers(), database)
    abandoned.open()
    assert len(links(run)) == 4
    abandoned.abandon()
    assert len(links(run)) == 2
    database.close()


def test_leaked_tables_are_reclaimed(tmp_path: Path, run: Path, files: list[str]) -> None:
    """Simulates a series of appliers that die without releasing the old database's table."""
    tables = ReaderTableLinks(run, files)
    for number in range(1, 2 * COUNT):
        data = tmp_path / f"{number:08d}" / "data.mdb"
        data.parent.mkdir()
        data.touch()
        link = tables.link(data.parent, fresh=True)
        assert os.readlink(link.with_name(link.name + "-lock")) in files
        shutil.rmtree(data.parent)
    assert len(links(run)) == 4, "the most recently removed database may still have readers"


def test_table_falls_back_to_a_file_next_to_the_database(tmp_path: Path, run: Path) -> None:
    root = tmp_path / "state"
    database = open_for_write(root, tables=ReaderTableLinks(run, ["/proc/0/fd/0"]))
    assert links(run)["data-00000001-lock"] == str(database.folder / LOCK)
    apply(database, 1)
    database.flusher.flush_now()
    with Reader(root, run) as reader:
        assert reader.entries(TREE_REVS) == 1
        assert (database.folder / LOCK).exists()
    database.close()


def test_reader_that_cannot_share_the_table_is_rejected(
    tmp_path: Path, run: Path, files: list[str]
) -> None:
    root = tmp_path / "state"
    open_for_write(root, tables=ReaderTableLinks(run, files)).close()
    (run / "data-00000001").unlink()
    with pytest.raises(DiskError, match="no node has it open for writing"):
        open_database(root, run=run)


def test_lease_requests_time_out_oldest_first() -> None:
    calls = LeaseCalls(CallTransport(), lambda: None, cluster=1, member=2)
    results: list[tuple[str, int]] = []

    def submit(name: str, kind: Kind) -> None:
        body = rpcpb.LeaseTimeToLiveRequest(ID=7).SerializeToString()
        calls.submit(
            kind,
            body if kind != Kind.LEASE_LEASES else b"",
            lambda code, _: results.append((name, code)),
        )

    submit("kept", Kind.LEASE_KEEP_ALIVE)
    submit("times", Kind.LEASE_TIME_TO_LIVE)
    submit("late", Kind.LEASE_TIME_TO_LIVE)
    asked = calls.take_requests(None, 1, deadline=7)
    submit("all", Kind.LEASE_LEASES)
    (young,) = calls.take_requests(None, 1, deadline=8)
    calls.on_response(asked[1][1][:8] + (5).to_bytes(8, "little") + bytes(32))
    assert calls.wants_turn and not results, "the response must wait for index 5"
    calls.give_up(7, Code.TIMEOUT)
    assert sorted(results) == [(name, Code.TIMEOUT) for name in ("kept", "late", "times")]
    assert calls.open_count == 1 and calls.requests_to_resend() == [(*young, 8)]
    calls.on_response(asked[0][1][:8] + bytes(16))  # a late response is ignored
    calls.give_up(8, Code.TIMEOUT)
    assert results[-1] == ("all", Code.TIMEOUT) and calls.open_count == 0
