"""Helpers for tests of the database's generations."""

import errno
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kvnode.storage.generation import RetiredGeneration


def delete(retired: RetiredGeneration) -> bool:
    """Waits for one attempt to delete a former generation. Returns whether it is gone."""
    retired.poll()
    assert retired.thread is not None
    retired.thread.join()
    return not retired.old.folder.exists() and retired.poll()


def make_immutable(monkeypatch: pytest.MonkeyPatch, file: Path) -> None:
    """Lets nobody delete or truncate the file, like `chattr +i`, which would need root."""
    inode = file.stat().st_ino

    def guarded(call: Callable[..., None], path: Path, *args: int, **options: Any) -> None:
        if os.stat(path, dir_fd=options.get("dir_fd")).st_ino == inode:
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM), str(path))
        call(path, *args, **options)

    for name in "unlink", "truncate":
        monkeypatch.setattr(os, name, partial(guarded, getattr(os, name)))
