"""Tests --wal-dir with a node and with the commands that read the WAL."""

from pathlib import Path

import pytest

from kvnode.cli.main import run
from kvnode.client.client import Client
from tests.support.servers.node import Node


def put(node: Node, key: bytes) -> int:
    """Starts the node, puts a key and stops the node. Returns the number of keys."""
    node.start()
    try:
        with Client(node.endpoint, timeout=20) as client:
            client.put(key, b"v")
            return int(client.range(b"", prefix=True, count_only=True).count)
    finally:
        node.stop()


@pytest.mark.smoke
def test_wal_in_a_separate_folder(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    data, fast = tmp_path / "data", tmp_path / "fast"
    (fast / "lost+found").mkdir(parents=True)  # as on a dedicated disk
    assert put(Node(data, f"--wal-dir={fast}"), b"a") == 1
    assert list(fast.glob("*.wal"))
    assert put(Node(data), b"b") == 2
    for words in (
        ["verify", str(data)],
        ["wal", "verify", str(data)],
        ["wal", "verify", str(fast)],
        ["wal", "dump", str(data)],
        ["recover", "--yes", "--force", str(data)],
    ):
        assert run(words) == 0, capfd.readouterr().err
    fast.rename(tmp_path / "moved")
    for words in (["verify", str(data)], ["wal", "dump", str(data)], ["recover", str(data)]):
        assert run(words) != 0
        assert f"is in {fast}, which is missing: mount its disk" in capfd.readouterr().err
