"""Runs the archiver for tests, and reads what a backup archive restores."""

import asyncio
import re
import tempfile
import threading
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Self

import pytest

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.backup import archiver, capture, clocks
from kvnode.backup.files.archive import Archive
from kvnode.backup.restore.lineages import Lineages
from kvnode.backup.restore.recovery_windows import RecoveryWindow
from kvnode.backup.restore.restore_point import choose
from kvnode.client.client import Client
from kvnode.client.results import KeyValue
from kvnode.etcd_files.buckets import fill_store
from kvnode.restore_check import keys_of
from kvnode.storage.store import create_generation
from tests.support.clients.http_requests import ask
from tests.support.servers.node import CLI
from tests.support.servers.process import Server, free_ports
from tests.support.waiting import wait_until

Row = tuple[bytes, bytes, int, int, int, int]


def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the archivers in this process tick quickly."""
    monkeypatch.setattr(capture, "TICK_SECONDS", 0.05)
    monkeypatch.setattr(capture, "EMPTY_FILE_SECONDS", 0.1)
    monkeypatch.setattr(archiver, "CHECK_SECONDS", 0.1)
    monkeypatch.setattr(archiver, "LISTING_EVERY", 1)


class Following:
    """An archiver in a thread of this process. `options` are those of `Archiver`."""

    def __init__(self, archive: Archive, *urls: str, **options: float) -> None:
        def rotated(attempt: int) -> list[str]:
            return [*urls[attempt % len(urls) :], *urls[: attempt % len(urls)]]

        self.archive, self.urls = archive, urls
        self.log: list[str] = []
        self.archiver = archiver.Archiver(
            archive,
            lambda attempt: capture.WatchClient(rotated(attempt), 30),
            lambda attempt: Client(rotated(attempt), 30),
            self.log.append,
            **options,
        )
        self._loop = asyncio.new_event_loop()
        self._task = self._loop.create_task(self.archiver.run())
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        with closing(self._loop), suppress(asyncio.CancelledError):
            self._loop.run_until_complete(self._task)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join()

    def wait(self, client: Client) -> RecoveryWindow:
        """Returns the recovery window, once it includes the cluster's present state."""
        try:
            return wait_archived(self.archive, client)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *self.log])) from None


def wait_archived(archive: Archive, client: Client) -> RecoveryWindow:
    """Waits until a recovery window has the cluster's present revision and time."""
    now_ms, identity = clocks.now_ms(), client.store_identity()
    found: list[RecoveryWindow] = []

    def is_archived() -> bool:
        own = [lineage for lineage in Lineages(archive).unexpired() if lineage.has_id_of(identity)]
        found[:] = own[-1].recovery_windows[-1:] if own else []
        return any(
            period.last >= identity.revision and period.end_ms > max(now_ms, period.start_ms)
            for period in found
        )

    wait_until(is_archived, f"revision {identity.revision} is archived", 90)
    return found[0]


def row(kv: KeyValue) -> Row:
    return kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease


def live(client: Client, revision: int = 0) -> list[Row]:
    return [row(kv) for kv in client.range("", prefix=True, revision=revision).kvs]


def restored(archive: Archive, **wanted: Any) -> list[Row]:
    """Returns the keys that `choose(archive, **wanted)` restores, without starting a node."""
    point, rows = choose(archive, **wanted), []

    def fill(store: LmdbStore) -> None:
        with closing(point.download(archive, "")) as source:
            fill_store(store, source.file, 1, point.revision, point.changes())
        rows.extend(map(row, keys_of(store)))

    with tempfile.TemporaryDirectory() as folder:
        create_generation(Path(folder), 1, 1 << 30, fill)
    return rows


class ArchiverProcess(Server):
    """`kvnode backup --follow`. It is ready when it has stored its position."""

    name = "archiver"

    def __init__(self, location: str | Path, urls: str, *flags: str) -> None:
        (port,) = free_ports(1)
        self.address = f"127.0.0.1:{port}"
        super().__init__(
            [
                *CLI,
                "backup",
                "--follow",
                f"--archive={location}",
                f"--endpoints={urls}",
                f"--listen-metrics={self.address}",
                *flags,
            ],
            lambda line: "archiving timeline" in line,
        )

    def lag(self) -> float:
        _, page = ask(int(self.address.partition(":")[2]), "GET", "/metrics")
        (found,) = re.findall(rb"^kvnode_archive_lag_seconds (\S+)", page, re.MULTILINE)
        return float(found)
