"""Tables of readers in memory: one for all processes of a generation, none for two."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode._core.gateway.leasecalls import LeaseCalls
from kvnode._core.http2.calls import Calls
from kvnode._core.storage.storetxn import TREE_REVS
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import DiskError
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.storage.generation import GenerationBuilder
from kvnode.storage.layout import LOCK
from kvnode.storage.readertables import COUNT, ReaderTables, make_files, names_of
from kvnode.storage.store import open_for_read, open_for_write
from tests.support.generations import delete
from tests.support.store_reader import Reader
from tests.unit.test_store_open import QUIET, apply


@pytest.fixture
def files() -> Iterator[list[str]]:
    made = make_files()
    yield names_of(made)
    for fd in made:
        os.close(fd)


@pytest.fixture
def run(tmp_path: Path) -> Path:
    (tmp_path / "run").mkdir()
    return tmp_path / "run"


def links(run: Path) -> dict[str, str]:
    return {path.name: os.readlink(path) for path in run.iterdir()}


def test_readers_are_in_the_writers_table_and_not_on_its_disk(
    tmp_path: Path, run: Path, files: list[str]
) -> None:
    root = tmp_path / "state"
    tables = ReaderTables(run, files)
    opened = open_for_write(root, tables=tables, **QUIET)
    (opened.folder / LOCK).unlink(missing_ok=True)   # left by whoever made the generation
    apply(opened, 1)
    alone = opened.store.info()["readers"]
    with Reader(root, run) as reader:
        assert reader.entries(TREE_REVS) == 1
        assert opened.store.info()["readers"] > alone
        apply(opened, 2)
        assert reader.entries(TREE_REVS) == 2
    assert not (opened.folder / LOCK).exists()
    opened.close_clean(2)
    # The writer's next process finds the same links; the next node begins with others.
    kept = links(run)
    assert kept["map-00000001-lock"] in files
    with Reader(root, run) as reader:
        (root / "RUNNING").touch()
        again = open_for_write(root, mode="process_restart", tables=tables, **QUIET)
        assert links(run) == kept
        apply(again, 3)
        assert reader.entries(TREE_REVS) == 3
    again.close()


def test_each_generation_has_its_own_table_until_its_readers_left(
    tmp_path: Path, run: Path, files: list[str]
) -> None:
    root = tmp_path / "state"
    opened = open_for_write(root, tables=ReaderTables(run, files), **QUIET)
    apply(opened, 1)
    reader = Reader(root, run)
    for number in range(2, COUNT + 4):
        builder = GenerationBuilder(opened)
        builder.open()
        retired = builder.switch()
        made = links(run)
        assert len(set(made.values())) == len(made) == 4
        assert made[f"map-{number:08d}-lock"] in files, "what was left is used again"
        assert reader.entries(TREE_REVS) == 1
        reader.close()
        assert delete(retired)
        assert sorted(links(run)) == [f"map-{number:08d}", f"map-{number:08d}-lock"]
        reader = Reader(root, run)
        assert reader.generation == number
    reader.close()
    abandoned = GenerationBuilder(opened)
    abandoned.open()
    assert len(links(run)) == 4
    abandoned.abandon()
    assert len(links(run)) == 2
    opened.close()


def test_tables_of_generations_that_nobody_gave_back(
    tmp_path: Path, run: Path, files: list[str]
) -> None:
    """Appliers that died before they had deleted the old map, one after another."""
    tables = ReaderTables(run, files)
    for number in range(1, 2 * COUNT):
        data = tmp_path / f"{number:08d}" / "data.mdb"
        data.parent.mkdir()
        data.touch()
        way = tables.link(data.parent, fresh=True)
        assert os.readlink(way.with_name(way.name + "-lock")) in files
        shutil.rmtree(data.parent)
    assert len(links(run)) == 4, "the last removed one may still be read"


def test_without_memory_the_table_is_beside_the_map(tmp_path: Path, run: Path) -> None:
    root = tmp_path / "state"
    opened = open_for_write(root, tables=ReaderTables(run, ["/proc/0/fd/0"]), **QUIET)
    assert links(run)["map-00000001-lock"] == str(opened.folder / LOCK)
    apply(opened, 1)
    with Reader(root, run) as reader:
        assert reader.entries(TREE_REVS) == 1
        assert (opened.folder / LOCK).exists()
    opened.close()


def test_a_reader_that_would_be_in_another_table_is_refused(
    tmp_path: Path, run: Path, files: list[str]
) -> None:
    root = tmp_path / "state"
    open_for_write(root, tables=ReaderTables(run, files), **QUIET).close()
    (run / "map-00000001").unlink()
    with pytest.raises(DiskError, match="no node has it open for writing"):
        open_for_read(root, run=run)


def test_questions_about_leases_are_given_up_by_age() -> None:
    calls = LeaseCalls(Calls(), lambda: None, cluster=1, member=2)
    said: list[tuple[str, int]] = []

    def ask(name: str, kind: Kind) -> None:
        body = rpcpb.LeaseTimeToLiveRequest(ID=7).SerializeToString()
        calls.ask(kind, body if kind != Kind.LEASE_LEASES else b"",
                  lambda code, _: said.append((name, code)))

    ask("kept", Kind.LEASE_KEEP_ALIVE)
    ask("times", Kind.LEASE_TIME_TO_LIVE)
    ask("late", Kind.LEASE_TIME_TO_LIVE)
    asked = calls.take_questions(None, 1)
    old = calls.next_token
    ask("all", Kind.LEASE_LEASES)
    (young,) = calls.take_questions(None, 1)
    calls.on_answer(asked[1][1][:8] + (5).to_bytes(8, "little") + bytes(32))
    assert calls.wants_turn and not said, "it waits for index 5"
    calls.give_up(old, Code.TIMEOUT)
    assert sorted(said) == [(name, Code.TIMEOUT) for name in ("kept", "late", "times")]
    assert calls.open_count == 1 and calls.questions_again() == [young]
    calls.on_answer(asked[0][1][:8] + bytes(16))   # too late: it is nobody's
    calls.give_up(calls.next_token, Code.TIMEOUT)
    assert said[-1] == ("all", Code.TIMEOUT) and calls.open_count == 0
