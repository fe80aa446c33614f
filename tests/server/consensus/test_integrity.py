"""The shared counters that Integrity sets for the node's other processes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode._core.shared.counters import OTHERS, SharedCounters
from kvnode.base.ids import MemberID
from kvnode.raft.configuration import Configuration
from kvnode.server.consensus.integrity import Integrity


@pytest.mark.parametrize(("voters", "others"), [((), 0), ((1,), 0), ((1, 2, 3), 2)])
def test_other_voters_are_counted_even_with_an_empty_configuration(
    tmp_path: Path, voters: tuple[int, ...], others: int
) -> None:
    counters = SharedCounters(str(tmp_path / "counters"), create=True)
    node = SimpleNamespace(configuration=Configuration(voters=tuple(map(MemberID, voters))))
    nobody = SimpleNamespace(net=None, handlers={})
    loop = SimpleNamespace(clock_us=lambda: 0)
    integrity = Integrity(1, loop, node, nobody, None, None, None, None, counters)  # type: ignore[arg-type]
    integrity.on_tick()
    assert counters.get(OTHERS) == others
