"""Tests that a large file is emptied in steps, and a small one without a pause."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode.storage.disk import files

STEP = files.TRUNCATE_STEP_BYTES


@pytest.mark.parametrize("by_path", [True, False])
@pytest.mark.parametrize(
    ("size", "expected"), [(0, []), (STEP, []), (STEP + 1, [1]), (3 * STEP, [2 * STEP, STEP])]
)
def test_truncate_slowly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, by_path: bool, size: int, expected: list[int]
) -> None:
    path = tmp_path / "data"
    sizes_at_pauses: list[int] = []
    clock = SimpleNamespace(sleep=lambda _: sizes_at_pauses.append(path.stat().st_size))
    monkeypatch.setattr(files, "time", clock)
    with path.open("wb") as file:
        file.truncate(size)
        files.truncate_slowly(path if by_path else file.fileno())
    assert sizes_at_pauses == expected
    assert path.stat().st_size == 0
