"""Runs real archivers against emulated clusters, in simulated time.

A *state* is the text of all changes that a cluster has made, so a later state begins with an
earlier one. A snapshot holds that text, and a restore appends the text of each event.
"""

import asyncio
import io
import random
import selectors
from collections.abc import Iterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, BinaryIO, Self

import pytest

from kvnode.backup import archiver, capture, clocks, snapshot_backup
from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.encryption import AgeKeys
from kvnode.backup.restore import restore_point
from kvnode.base.codes import Kind
from kvnode.base.errors import CompactedError
from kvnode.base.wire import protos
from kvnode.client.concurrency.threads import job_starter
from kvnode.client.results import Event, WatchResult
from kvnode.proto import kv_pb2, kvnodepb_pb2, rpc_pb2
from tests.support.files.handmade_archives import MemoryStorage

DAY = 86_400


def text_of(kv: Any) -> bytes:
    return b"%d:%s=%s " % (kv.mod_revision, kv.key, kv.value)


class ClearKeys(AgeKeys):
    """Makes an archive count as encrypted, without the cost."""

    def __init__(self, decrypts: bool) -> None:
        self.encrypts = True
        self.decrypts = decrypts

    def encrypt(self, data: bytes) -> bytes:
        return data

    def decrypt(self, data: bytes, name: str) -> bytes:
        return data if self.decrypts else super().decrypt(data, name)


@dataclass(eq=False)
class Cluster:
    cluster_id: int
    store_id: int
    has_stamps: bool
    from_upgrade: bool = False
    revision: int = 1
    compacted: int = 1
    users: int = 0
    restarts: int = 0
    format: int = 3
    backups: tuple[bytes, ...] = ()
    state: bytes = b""
    events: dict[int, list[kv_pb2.Event]] = field(default_factory=dict)


def etcd_with(*values: bytes) -> Cluster:
    cluster = Cluster(cluster_id=0xC, store_id=0, has_stamps=False)
    put(cluster, *values)
    return cluster


def put(cluster: Cluster, *values: bytes) -> None:
    for value in values:
        cluster.revision += 1
        kv = {"key": b"k", "value": value, "version": 1, "mod_revision": cluster.revision}
        cluster.events[cluster.revision] = [kv_pb2.Event(kv=kv)]


class Simulation(selectors.DefaultSelector):
    """Owns the clocks and the event loop. A call to the storage takes a random time."""

    def __init__(self, patch: pytest.MonkeyPatch, rng: random.Random) -> None:
        super().__init__()
        self.rng = rng
        self.seconds = 0.0
        self.call_seconds_max = 0.2
        self.skipped = 1000.0 * DAY  # The date moves without the cost of running the archivers.
        self.own_error = self.node_error = 0.0
        self.storage = MemoryStorage()
        self.loop = asyncio.SelectorEventLoop(self)
        self.loop.time = lambda: self.seconds  # type: ignore[method-assign]
        time = SimpleNamespace(monotonic=self.loop.time, time_ns=lambda: self.own_ms * 1_000_000)
        for module in archiver, capture, clocks:
            patch.setattr(module, "time", time)
        for module in archiver, capture:
            patch.setattr(module, "random_fraction", rng.random)
        patch.setattr(self.storage, "modified", lambda name: self.node_ms / 1000)
        patch.setattr(archiver, "_free_closed_clients", lambda: None)
        patch.setattr(snapshot_backup, "download", Connection.download)
        patch.setattr(snapshot_backup, "report", lambda *_: None)
        patch.setattr(snapshot_backup, "scratch", lambda _: io.BytesIO())
        patch.setattr(restore_point, "scratch", lambda _: io.BytesIO())
        patch.setattr(restore_point, "open_scratch_file", io.BytesIO.getvalue)

    @property
    def own_ms(self) -> int:
        return int((self.skipped + self.seconds + self.own_error) * 1000)

    @property
    def node_ms(self) -> int:
        return int((self.skipped + self.seconds + self.node_error) * 1000)

    def select(self, timeout: float | None = None) -> list[Any]:
        self.seconds += timeout or 0
        return []

    def run(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def start(self, archive: Archive, cluster: Cluster, keep: float) -> Running:
        made = archiver.Archiver(
            archive,
            lambda _: WatchConnection(self, cluster),
            lambda _: Connection(self, cluster),
            lambda line: print(f"{self.seconds:.1f} {id(cluster):x}: {line}"),
            keep=keep,
        )

        async def run() -> None:
            job_starter.set(
                lambda job: self.loop.call_later(self.rng.random() * self.call_seconds_max, job)
            )
            await made.run()

        return Running(cluster, made, self.loop.create_task(run()))

    def stop(self, running: Running) -> None:
        running.task.cancel()
        self.loop.run_until_complete(asyncio.wait([running.task], timeout=60))
        assert running.task.done(), "the archiver does not stop"
        self.run(self.call_seconds_max)  # Its last call to the storage still arrives.
        assert running.task.cancelled(), running.task.result()


@dataclass
class Running:
    cluster: Cluster
    archiver: archiver.Archiver
    task: asyncio.Task[None]


class Connection:
    """Stands for a Client."""

    def __init__(self, simulation: Simulation, cluster: Cluster) -> None:
        self.simulation = simulation
        self.cluster = cluster

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def store_identity(self) -> Any:
        now_ms = self.simulation.node_ms if self.cluster.has_stamps else 0
        return SimpleNamespace(**vars(self.cluster), now_ms=now_ms)

    def call(self, kind: Kind, body: bytes, **_: bool) -> bytes:
        cluster = self.cluster
        if kind == Kind.RECORD_BACKUP:
            name = kvnodepb_pb2.RecordBackupRequest.FromString(body).name
            cluster.backups = (*cluster.backups, name)[-256:]
        if kind == Kind.UPGRADE_STATUS:
            return protos.UpgradeStatusResponse.encode(format_in_force=cluster.format)
        return protos.RevisionAtResponse.encode(backups=list(cluster.backups))

    def auth_status(self) -> Any:
        return SimpleNamespace(auth_revision=self.cluster.users, enabled=False)

    def past_events(self, key: str, start_revision: int, **_: bool) -> Iterator[list[Event]]:
        cluster = self.cluster
        if start_revision < cluster.compacted:
            raise CompactedError(cluster.compacted)
        for revision in range(start_revision, cluster.revision + 1):
            if events := cluster.events.get(revision):
                response = rpc_pb2.WatchResponse(events=events)
                yield WatchResult.decode(response.SerializeToString()).events

    def download(self, file: BinaryIO, **_: object) -> Backup:
        cluster = self.cluster
        file.write(cluster.state)
        file.seek(0)
        return Backup(
            taken=self.simulation.own_ms // 1000,
            cluster=f"{cluster.cluster_id:x}",
            revision=cluster.revision,
            compacted=cluster.compacted,
            keys=0,
            bytes=len(cluster.state),
            version="3.7.0",
            name=f"2027-01-01T{self.simulation.rng.randrange(10**6):06}Z-0000",
        )


class WatchConnection:
    """Stands for a WatchClient and its stream. It answers each request with the new events."""

    probe = capture.WatchClient.probe

    def __init__(self, simulation: Simulation, cluster: Cluster) -> None:
        self.connection = Connection(simulation, cluster)
        self.cluster = cluster
        self.requests: asyncio.Queue[bytes] = asyncio.Queue()
        self.next = 0
        self.restarts = cluster.restarts

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def store_identity(self) -> Any:
        return self.connection.store_identity()

    async def auth_status(self) -> Any:
        return self.connection.auth_status()

    async def time_to_live(self, id: int, timeout: float) -> Any:
        return SimpleNamespace(granted_ttl=60)

    async def wants_fragments(self) -> bool:
        return False

    async def watch_stream(self) -> Self:
        return self

    def close(self) -> None:
        pass

    def send(self, request: bytes) -> None:
        self.requests.put_nowait(request)

    async def receive(self) -> bytes | None:
        request = rpc_pb2.WatchRequest.FromString(await self.requests.get())
        cluster = self.cluster
        if cluster.restarts != self.restarts:
            return None
        self.next = self.next or request.create_request.start_revision
        response = rpc_pb2.WatchResponse(header={"revision": cluster.revision})
        if self.next < cluster.compacted:
            response.canceled = True
            response.compact_revision = cluster.compacted
        while cluster.compacted <= self.next <= cluster.revision:
            response.events.extend(cluster.events.get(self.next, []))
            self.next += 1
        return response.SerializeToString()
