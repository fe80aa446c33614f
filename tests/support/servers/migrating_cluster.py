"""A real etcd cluster with a migrator beside each member, and a writer that notes its outcomes.

The stop command only creates a file. `tend` plays the service manager, and acts on it.
"""

from collections.abc import Callable
from itertools import count
from pathlib import Path
from threading import Event, Thread
from typing import Self

from kvnode.base import failpoint
from kvnode.base.errors import KvnodeError, RequestError
from kvnode.client.client import Client
from kvnode.client.reads import snapshot_download
from kvnode.live_migration.directory import MigrationDirectory
from kvnode.live_migration.status import MigrationStatus, add_evidence, read_status
from tests.support.servers.etcd import EtcdMember, etcd_cluster, require
from tests.support.servers.fork_server import PreloadedProcess
from tests.support.servers.node import Node
from tests.support.servers.process import Server
from tests.support.waiting import wait_until


def die_at(program: Server, point: str, folder: Path) -> None:
    """Makes the next run kill itself at ROLE:NAME, once."""
    program.env |= {failpoint.VARIABLE: f"{point}:1", failpoint.FOLDER_VARIABLE: str(folder)}


class Program(Server):
    """A run of `kvnode migrate`."""

    name = "migrate"

    def __init__(self, *words: object) -> None:
        super().__init__(["migrate", *map(str, words)], lambda line: line.startswith("Following"))

    def _launch(self) -> PreloadedProcess:
        return PreloadedProcess(self.argv, self.env)

    def restart(self) -> None:
        self.kill()
        self.begin()

    def outcome(self) -> tuple[int, str]:
        """Waits for the end, and returns the exit status and the output."""
        return self.wait_end(), "\n".join(self.tail)


class Machine:
    """An etcd member, its migrator, and the node that will replace it."""

    def __init__(self, folder: Path, name: str, etcd: EtcdMember) -> None:
        self.etcd = etcd
        self.url = etcd.client_url
        self.data_dir = folder / f"{name}.kvnode"
        self.stop_file = folder / f"{name}.stop"
        stop_program = folder / f"{name}.sh"
        stop_program.write_text(f"#!/bin/sh\ntouch {self.stop_file}\n")
        stop_program.chmod(0o700)
        self.node = Node(
            self.data_dir,
            f"--name={name}",
            f"--listen-client-urls={self.url}",
            f"--listen-peer-urls={etcd.peer_url}",
            "--initial-cluster-state=existing",
            host=etcd.host,
        )
        self.migrator = self.command(
            "--follow",
            f"--snapshot={folder / 'snapshot'}",
            f"--source-data-dir={folder / name}",
            f"--stop-command={stop_program}",
        )

    def command(self, *words: str) -> Program:
        return Program(*words, "--data-dir", self.data_dir, "--endpoints", self.url)

    def run(self, *words: str) -> tuple[int, str]:
        program = self.command(*words)
        program.begin()
        return program.outcome()

    def status(self) -> MigrationStatus:
        return read_status(MigrationDirectory(str(self.data_dir)))

    def is_released(self) -> bool:
        return MigrationDirectory(str(self.data_dir)).is_released()

    def has_migrator_begun(self) -> bool:
        """A migrator that has cut over no longer replicates, but may wait for etcd to stop."""
        migrator = self.migrator
        return bool(migrator.ready_seconds) or not migrator.running() or self.stop_file.exists()

    def start_node(self) -> None:
        """Starts the node again. Returns once it waits, unless the wait is over."""
        self.node.kill()
        self.node.begin()
        if not self.is_released():
            wait_until(lambda: self.is_released() or "waiting" in str(list(self.node.tail)))

    def crash(self) -> None:
        """Kills all programs."""
        for server in (self.migrator, self.etcd, self.node):
            server.kill()

    def tend(self) -> None:
        if self.stop_file.exists():
            self.stop_file.unlink()
            self.etcd.kill()


class MigratingCluster:
    """Use it in `with`, which starts etcd and the writer, and saves the snapshot.

    `program` is the name of an etcd in tests/peers, and `flags` are added to its own.
    """

    def __init__(
        self,
        folder: Path,
        size: int = 3,
        program: str = "etcd",
        *flags: str,
        host: str = "127.0.0.1",
    ) -> None:
        path = require(program)
        self.folder = folder
        members = etcd_cluster(folder, size, host)
        self.machines = [Machine(folder, f"n{i}", etcd) for i, etcd in enumerate(members)]
        for etcd in members:
            etcd.argv = [str(path), *etcd.argv[1:], *flags]
            etcd.argv.remove("--unsafe-no-fsync")
        self.etcd = Client([machine.url for machine in self.machines], 60)
        self.kvnode = Client([machine.node.endpoint for machine in self.machines], 60)
        self.acknowledged: dict[bytes, int] = {}
        self.refused: set[bytes] = set()
        self._done = Event()
        self._writer = Thread(target=self._write)

    def __enter__(self) -> Self:
        self.start_etcd()
        self.etcd.put("before", "the snapshot")
        self.save_snapshot()
        self._writer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop_writer()
        self.etcd.close()
        self.kvnode.close()
        for machine in self.machines:
            machine.crash()

    def start_etcd(self) -> None:
        stopped = [machine.etcd for machine in self.machines if not machine.etcd.running()]
        for etcd in stopped:
            etcd.begin()
        wait_until(lambda: all(etcd.ready_seconds for etcd in stopped), "etcd serves")

    def save_snapshot(self) -> None:
        snapshot_download.save(self.etcd.snapshot(), self.folder / "snapshot")

    def follow(self) -> None:
        """Starts the migrators and the nodes that don't run."""
        stopped = [machine for machine in self.machines if not machine.migrator.running()]
        for machine in stopped:
            machine.migrator.restart()
        for machine in stopped:
            wait_until(machine.has_migrator_begun)
        for machine in self.machines:
            if not machine.node.running():
                machine.start_node()

    def _write(self) -> None:
        with Client([machine.url for machine in self.machines], 0.5) as client:
            for number in count():
                if self._done.wait(0.02):
                    return
                key = b"load/%d" % number
                try:
                    self.acknowledged[key] = client.put(key, "v").revision
                except RequestError:
                    self.refused.add(key)
                except KvnodeError:
                    pass  # the outcome is unknown

    def stop_writer(self) -> None:
        self._done.set()
        self._writer.join()

    def wait_for_writes(self) -> None:
        before = len(self.acknowledged)
        wait_until(lambda: len(self.acknowledged) > before + 1, "the store takes writes")

    def tend_until(self, condition: Callable[[], object]) -> None:
        def tend() -> object:
            for machine in self.machines:
                machine.tend()
            return condition()

        wait_until(tend, seconds=60)

    def finish(self) -> None:
        finisher = self.machines[0].command("--finish", "--yes")
        finisher.begin()
        self.tend_until(lambda: not finisher.running())
        status, output = finisher.outcome()
        assert status == 0, output

    def decide(self) -> None:
        """Returns when all migrators have run their stop command. etcd runs until `tend`."""
        finisher = self.machines[0].command("--finish", "--yes")
        finisher.begin()
        wait_until(lambda: all(machine.stop_file.exists() for machine in self.machines))
        finisher.kill()

    def share_evidence(self) -> None:
        tokens = [machine.status().evidence for machine in self.machines]
        for machine in self.machines:
            add_evidence(MigrationDirectory(str(machine.data_dir)), tokens)

    def check_writes(self, client: Client) -> None:
        stored = {kv.key: kv.mod_revision for kv in client.range("load/", "load0").kvs}
        assert self.acknowledged.items() <= stored.items()
        assert not self.refused & stored.keys()

    def check_moved(self) -> None:
        """Waits until kvnode serves on all machines, and checks what it has."""
        self.tend_until(lambda: all(machine.node.ready_seconds for machine in self.machines))
        revision = self.kvnode.put("after", "the move").revision
        self.stop_writer()
        self.check_writes(self.kvnode)
        hashes = set()
        for machine in self.machines:
            assert machine.migrator.wait_end() == 0
            assert machine.status().verdict == "kvnode"
            with Client(machine.node.endpoint, 60) as client:
                assert client.get("after")
                hashes.add(client.hash_kv(revision).hash)
        assert len(hashes) == 1
        assert not self.kvnode.alarms().alarms
