"""Follows the troubleshooting guide's section on an archiver whose snapshots fail."""

import re
import resource
import shlex
import subprocess
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.base.limits import MIB
from tests.support.files.archives import ArchiverProcess, wait_archived
from tests.support.servers.node import CLI, Node
from tests.support.waiting import wait_until


def restore(archive: Path, folder: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [*CLI, "backup", "restore", f"--archive={archive}", f"--data-dir={folder}", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=120)


def users_and_value(folder: Path) -> tuple[list[str], bytes]:
    with Node(folder) as node, Client(node.endpoint, timeout=60) as client:
        return client.user_list().users, client.get("key").value


@pytest.mark.slow(seconds=40)
def test_the_archiver_takes_no_snapshots(tmp_path: Path) -> None:
    place = tmp_path / "archive"
    archive = Archive(Folder(str(place)))
    with Node(tmp_path / "data") as node, Client(node.endpoint, timeout=60) as client:
        client.put("large", bytes(MIB))
        client.user_add("ann", "password")
        with ArchiverProcess(place, f"http://{node.address}") as archiver:
            wait_archived(archive, client)
            # Changes still fit into a file of this size, but the database doesn't.
            resource.prlimit(archiver.pid, resource.RLIMIT_FSIZE, (MIB // 2, MIB // 2))
            client.user_delete("ann")
            client.put("key", "new")
            archiver.wait_line("the next try at a snapshot")
            wait_archived(archive, client)

        refused = restore(place, tmp_path / "older")
        assert refused.returncode and "users or roles changed after" in refused.stderr
        (advice,) = re.findall(r"give (\S+ --at \d+)", refused.stderr)
        assert restore(place, tmp_path / "older", *shlex.split(advice)).returncode == 0
        assert users_and_value(tmp_path / "older") == (["ann"], b"new")

        with ArchiverProcess(place, f"http://{node.address}"):
            wait_until(lambda: len(archive.backups()) > 1, "the restart takes a snapshot")
            wait_archived(archive, client)
    assert restore(place, tmp_path / "newest").returncode == 0
    assert users_and_value(tmp_path / "newest") == ([], b"new")
