"""Tests that the applier stops before the entry that puts a newer format in force."""

from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.state.machine import Machine
from kvnode.base.errors import NewerFormatError
from kvnode.base.versions import FORMAT
from kvnode.net.frames import ENTRY
from kvnode.net.members import encode_members
from kvnode.raft.configuration import Change, ChangeType, ConfigurationChange, encode_change
from kvnode.raft.types import ENTRY_CONFIGURATION
from kvnode.server.applier.state_writer import StateWriter
from kvnode.storage.store import open_for_write


def put_in_force(state: StateWriter, index: int, format: int) -> None:
    changes = (Change(ChangeType.ADD_VOTER, index),)
    data = encode_change(ConfigurationChange(changes, encode_members([], format=format)))
    entry = ENTRY.pack(index, 1, ENTRY_CONFIGURATION, len(data)) + data
    state.apply([(index, 1, memoryview(entry))], respond=False)


def test_a_newer_format_is_refused_at_its_entry(tmp_path: Path) -> None:
    with closing(open_for_write(tmp_path)) as database:
        state = StateWriter(database, lambda store: Machine(store, 1, 1))
        put_in_force(state, 1, FORMAT)
        with pytest.raises(NewerFormatError, match=f"the cluster has format {FORMAT + 1}"):
            put_in_force(state, 2, FORMAT + 1)
        assert state.machine.applied_index == 1
