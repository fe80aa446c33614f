"""No command takes a path that it can't examine for a missing one.

A link to itself stands for a denied permission or a failing disk, because it stops root too.
"""

import errno
import os
import shutil
from pathlib import Path

import pytest

from kvnode.storage.store import open_for_write
from tests.support.clients.commands import Run, ok


@pytest.mark.parametrize(
    ("command", "path"),
    [
        ("verify data", "data"),
        ("verify data", "data/member/state"),
        ("verify data", "data/member/state/00000001/data.mdb"),
        ("wal verify data", "data"),
        ("recover data", "data/member"),
        ("snapshot save saved.db --data-dir data", "data/member"),
        ("migrate --source-data-dir etcd --data-dir new", "etcd"),
        ("cert renew", "certs/members"),
        ("cert renew", "certs/members/n1"),
    ],
)
def test_the_error_is_reported(
    bare: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, path: str
) -> None:
    monkeypatch.chdir(tmp_path)
    open_for_write(Path("data/member/state")).close_clean()
    ok(bare("cert", "create", "--members=n1=10.0.0.1"))
    shutil.rmtree(path, ignore_errors=True)
    Path(path).unlink(missing_ok=True)
    Path(path).symlink_to(Path(path).name)

    done = bare(*command.split())
    assert done.status and os.strerror(errno.ELOOP) in done.err
    assert "state: corrupt" not in done.err and "is not a" not in done.err
