"""Interrupts snapshot save, snapshot restore and migrate.

No partial output may have its final name or block the next attempt.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvnode.base.errors import ConfigError, KvnodeError
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.client.reads.snapshot_download import save
from kvnode.client.results import SnapshotPart
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.server.bootstrap.data_directory import open_data_dir
from kvnode.server.gateway.maintenance.snapshot_exports import EXPORTS_MAX
from tests.faults.disk.disk_faults import small_disk, why_not
from tests.support.files.etcd_wals import log_of, varint
from tests.support.servers.node import ROOT, Node

MIB = 1 << 20
SECONDS = 30
DYING = """
import os, signal
os.rename = os.replace = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)
from kvnode.cli.main import main
main()
"""


class World:
    """A node that holds 16 MiB, its snapshot, and an etcd data directory with the same data."""

    def __init__(self, folder: Path) -> None:
        self.node = Node(folder / "node")
        self.node.start()
        self.url = f"http://{self.node.address}"
        with Client(self.node.endpoint) as client:
            for number in range(32):
                client.put(b"key%d" % number, os.urandom(MIB // 2))
        self.file, self.etcd = folder / "s.db", folder / "etcd"
        assert run(["snapshot", "save", str(self.file), "--endpoints", self.url]) == 0
        source = EtcdDatabaseFile(self.file)
        ((_, row),) = source.file.entries(b"members").items()
        (self.etcd / "member" / "snap").mkdir(parents=True)
        (self.etcd / "member" / "wal").mkdir()
        (self.etcd / "member" / "snap" / "db").write_bytes(self.file.read_bytes()[: source.bytes])
        source.close()
        member = b"\x08" + varint(json.loads(row)["id"]) + b"\x10\x09"
        (self.etcd / "member" / "wal" / f"{0:016x}-{0:016x}.wal").write_bytes(log_of((1, member)))

    def words(self, name: str, target: Path) -> list[str]:
        """Returns the command line that creates `target`."""
        if name == "save":
            return ["snapshot", "save", str(target), "--endpoints", self.url]
        if name == "restore":
            return ["snapshot", "restore", str(self.file), "--data-dir", str(target)]
        return ["migrate", "--source-data-dir", str(self.etcd), "--data-dir", str(target)]


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    made = World(tmp_path_factory.mktemp("world"))
    yield made
    made.node.stop()


COMMANDS = pytest.mark.parametrize("name", ["save", "restore", "migrate"])


@pytest.mark.quick_cases(1)
@COMMANDS
def test_a_killed_command(world: World, tmp_path: Path, name: str) -> None:
    words = world.words(name, tmp_path / "new")
    done = subprocess.run(
        [sys.executable, "-c", DYING, *words],
        capture_output=True,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )
    assert done.returncode == -signal.SIGKILL, done.stderr
    assert len(os.listdir(tmp_path)) == 1
    if name == "save":
        assert not (tmp_path / "new").exists()
    else:
        assert not (tmp_path / "new" / "member").exists()
        with pytest.raises(ConfigError, match="has not finished: run it again"):
            open_data_dir(str(tmp_path / "new"))
    assert run(words) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["new"]


@COMMANDS
def test_a_full_disk(
    world: World, tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    if reason := why_not("mount"):
        pytest.skip(reason)
    with small_disk(tmp_path, 8) as disk:
        assert run(world.words(name, disk / "new")) != 0
        assert "No space left" in capsys.readouterr().err
        assert not list(disk.iterdir())


def test_further_snapshots_wait_for_a_slot(world: World) -> None:
    with grpc.insecure_channel(world.node.address) as channel:
        call = channel.unary_stream("/etcdserverpb.Maintenance/Snapshot")
        streams = [call(b"") for _ in range(EXPORTS_MAX)]
        for stream in streams:
            next(stream)
        impatient, *waiting = [call(b"", timeout=SECONDS) for _ in range(2 + EXPORTS_MAX)]
        with pytest.raises(grpc.RpcError) as late:
            next(call(b"", timeout=0.2))
        assert late.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
        for stream in (impatient, *streams):
            stream.cancel()
        for stream in waiting:
            assert next(stream)
            stream.cancel()


def test_a_killed_gateway(world: World, tmp_path: Path) -> None:
    def parts() -> Iterator[SnapshotPart]:
        with Client(world.url) as client:
            for number, part in enumerate(client.snapshot()):
                if number == 1:
                    world.node.signal_processes(signal.SIGKILL, "gateway")
                yield part

    with pytest.raises(KvnodeError):
        save(parts(), tmp_path / "new")
    assert not list(tmp_path.iterdir())
    assert run(world.words("save", tmp_path / "new")) == 0
