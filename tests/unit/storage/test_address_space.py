"""Databases open, grow and are copied within little address space."""

import os
import shutil
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode.base.errors import ConfigError, CorruptionError
from kvnode.base.limits import GIB, MAP_BYTES_MIN, MEMTABLE_BYTES_DEFAULT, MIB
from kvnode.base.system import address_space
from kvnode.base.trees import TREE_KEYS
from kvnode.server.copier import copy_stopped
from kvnode.server.supervisor.system_checks import _check_address_space
from kvnode.storage.flusher import FlushPolicy
from kvnode.storage.layout import DATA, folder_of
from kvnode.storage.store import open_database, open_for_write
from tests.support.faults.address_space import address_space_for

TIB = 1024 * GIB


@pytest.mark.parametrize("gib", [32, 512])
def test_many_generations_fit_beside_a_large_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gib: int
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=TIB))
    with address_space_for(gib * GIB), ExitStack() as stack:
        for number in range(9):  # a gateway's own, and one for each thread that exports
            open_for_write(tmp_path / str(number)).close()
            store = stack.enter_context(closing(open_database(tmp_path / str(number))[0]))
            assert store.info()["map_bytes"] > GIB


def test_a_board_has_no_limit_to_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(address_space, "can_map", lambda size: size < 340 * GIB)
    assert address_space.spare_bytes(TIB) == 64 * GIB
    assert address_space.spare_bytes(TIB, beside=300 * GIB) == 8 * GIB
    assert address_space.spare_bytes(GIB) == GIB


def test_the_map_size_of_a_larger_machine_is_ignored(tmp_path: Path) -> None:
    open_for_write(tmp_path).close()
    with address_space_for(MAP_BYTES_MIN // 8):
        copy_stopped(folder_of(tmp_path, 1), tmp_path / "copy")
        with closing(open_for_write(tmp_path)) as database:
            with database.store.begin_write() as txn:
                txn.put(TREE_KEYS, b"key", b"value")
                txn.commit()
            database.flusher.flush_now()


@pytest.mark.parametrize(("file_gib", "memtable_bytes"), [(9, MIB), (7, GIB)])
def test_running_out_of_address_space_is_not_corruption(
    tmp_path: Path, file_gib: int, memtable_bytes: int
) -> None:
    open_for_write(tmp_path).close()
    data = folder_of(tmp_path, 1) / DATA
    with address_space_for(8 * GIB):
        os.truncate(data, 7 * GIB)
        open_for_write(tmp_path).close()
        os.truncate(data, file_gib * GIB)
        with pytest.raises(ConfigError, match="ulimit -v") as caught:
            open_for_write(tmp_path, policy=FlushPolicy(memory_bytes=memtable_bytes))
    assert not isinstance(caught.value, CorruptionError)


def test_the_start_checks_the_least_address_space() -> None:
    with address_space_for(3 * GIB):
        _check_address_space(MEMTABLE_BYTES_DEFAULT)
    with address_space_for(2 * GIB), pytest.raises(ConfigError, match="ulimit -v"):
        _check_address_space(MEMTABLE_BYTES_DEFAULT)
