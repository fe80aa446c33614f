"""A path that can't be examined never counts as missing."""

import errno
from pathlib import Path

import pytest

from kvnode.base.files.file_types import exists, is_folder


def test_what_is_there_and_what_is_not(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to(tmp_path)
    (tmp_path / "broken").symlink_to("none")
    names = ".", "link", "file", "file/below", "none", "none/below", "broken"
    assert [name for name in names if exists(tmp_path / name)] == [".", "link", "file"]
    assert [name for name in names if is_folder(tmp_path / name)] == [".", "link"]


@pytest.mark.parametrize("ask", [exists, is_folder])
def test_another_error_is_raised(tmp_path: Path, ask) -> None:
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(OSError) as caught:
        ask(tmp_path / "loop")
    assert caught.value.errno == errno.ELOOP
