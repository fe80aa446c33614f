"""When the applier adds checksums to the key index, and when it doesn't."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.base.trees import TREE_KEYS, TREE_META
from kvnode.server.applier import checksum_job
from kvnode.state.members import MemberTable
from tests.oracle import key_index
from tests.oracle.requests import Put
from tests.unit.server.applier.busy_applier import KEYS, Busy, puts


@pytest.fixture
def busy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Busy]:
    monkeypatch.setattr(checksum_job, "KEYS", KEYS // 10)
    made = Busy(tmp_path)
    made.write(puts())
    yield made
    made.stop()


def run_with_format(busy: Busy, format: int, turns: int = 30) -> None:
    busy.applier.state.members = MemberTable(format=format).encode()
    busy.applier.checksums.poll()
    for _ in range(turns):
        busy.turn()


def checked(busy: Busy) -> int:
    with busy.applier.database.store.begin_read() as txn:
        return sum(value.startswith(key_index.CHECKED) for _, value in txn.items(TREE_KEYS))


def test_nothing_changes_before_the_upgrade_is_finished(busy: Busy) -> None:
    run_with_format(busy, 3)
    assert checked(busy) == 0
    with busy.applier.database.store.begin_read() as txn:
        assert txn.get(TREE_META, b"unchecked") is None


def test_it_continues_after_a_restart_and_then_sleeps(busy: Busy) -> None:
    run_with_format(busy, 4, turns=2)
    assert 0 < checked(busy) < KEYS
    busy.stop()
    busy.start()
    run_with_format(busy, 4, turns=8)
    assert checked(busy) == KEYS
    assert busy.applier.checksums.has_ended and not busy.applier.checksums.is_scheduled


def test_it_takes_no_space_from_a_store_near_its_quota(busy: Busy) -> None:
    config = busy.applier.config
    busy.applier.config = replace(config, quota_backend_bytes=busy.machine.used_bytes() + 1)
    run_with_format(busy, 4)
    assert checked(busy) == 0
    busy.applier.config = config
    run_with_format(busy, 4)
    assert checked(busy) == KEYS


def test_a_corrupt_entry_ends_the_job_but_not_the_applier(busy: Busy) -> None:
    with busy.applier.database.store.begin_write() as txn:
        entry = key_index.decode(txn.get(TREE_KEYS, b"99"))
        txn.put(TREE_KEYS, b"99", key_index.encode(entry._replace(version=5)))
        txn.commit()
    run_with_format(busy, 4)
    assert busy.applier.checksums.has_ended and checked(busy) < KEYS
    revision = busy.machine.revision
    busy.write([Put(b"other")])
    assert busy.machine.revision == revision + 1
