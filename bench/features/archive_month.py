"""Measures an archive with one change a second for 30 days.

Run it with `python -m bench.features.archive_month`.

The store has 10 MiB, and a snapshot for each day. The last hour is complete but not merged, which
is the worst moment. The archive is generated in a folder, where it needs 1.5 GB. Requests are
counted as S3 would get them. With --s3, the archive is in MinIO, and MinIO counts them.
"""

from __future__ import annotations

import argparse
import io
import random
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, redirect_stdout
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bench.features.cleaning import Figure, print_figures
from kvnode import Client, pipeline
from kvnode.backup import snapshot_backup
from kvnode.backup.files import storage
from kvnode.backup.files.archive import Archive, new_backup_name
from kvnode.backup.files.changes import ChangeFile, encode_changes
from kvnode.backup.files.merged_files import encode_merged
from kvnode.backup.files.storage import Folder, Listing, Storage, open_storage
from kvnode.backup.pipeline_source import ArchiveSource
from kvnode.backup.restore.periods import time_text
from kvnode.cli.main import run
from kvnode.proto import rpc_pb2
from tests.support.clients.http_requests import ask
from tests.support.servers.node import Node
from tests.support.servers.s3 import s3_bucket

TIMELINE = "0001-1"
KEYS, VALUE_BYTES = 39_000, 256
HOUR, DAY = 3600, 86_400
START = 20_000 * DAY
FIRST = 2
"""The revision that writes all keys, at START. Each later second changes the next key."""
PAGE = 1000


class CountingFolder(Folder):
    """Appends an item to `requests` for each request that a bucket would get."""

    def __init__(self, path: str, requests: list[str]) -> None:
        super().__init__(path)
        self.count = requests.append

    def read(self, name: str) -> bytes:
        self.count(name)
        return super().read(name)

    def listing(self, folder: str = "") -> Listing:
        self.count(folder)
        return super().listing(folder)

    def scan(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        self.count(folder)
        for number, found in enumerate(super().scan(folder, after), 1):
            yield found
            if number % PAGE == 0:
                self.count(folder)


def key_of(second: int) -> bytes:
    return b"/shop/%06d" % (second % KEYS)


def write_hour(place: str, hours: int, hour: int) -> None:
    archive, rng, small = Archive(open_storage(place)), random.Random(hour), []
    response, stamp = rpc_pb2.WatchResponse(), {"author": "alice", "kind": "USER"}
    kv = response.events.add(kv={"create_revision": FIRST, "stamp": stamp}).kv
    for second in range(hour * HOUR, (hour + 1) * HOUR):
        revision, time_ms = FIRST + second, (START + second) * 1000
        kv.key, kv.value = key_of(second), rng.randbytes(VALUE_BYTES)
        kv.mod_revision, kv.version, kv.stamp.time_ms = revision, 2 + second // KEYS, time_ms
        file = ChangeFile(TIMELINE, revision, revision, time_ms, time_ms, 0)
        name, stored = archive.files.pack(
            file.label(), encode_changes(file, response.SerializeToString(), {})
        )
        small.append((file._replace(name=name), stored))
    for file, stored in small if hour == hours - 1 else [encode_merged(small)]:
        archive.storage.write(file.name, stored)


def write_snapshots(archive: Archive, folder: str, days: int) -> None:
    """Only the last day is restored, so every day gets the bytes of that day's snapshot."""
    rng = random.Random(0)
    with Node(Path(folder, "first")) as node, Client(node.endpoint, 60) as client:
        client.publish({key_of(key): rng.randbytes(VALUE_BYTES) for key in range(KEYS)})
        snapshot_backup.take(client, Archive(Folder(f"{folder}/plain")))
    command(
        "backup",
        "restore",
        f"--archive={folder}/plain",
        f"--data-dir={folder}/last",
        f"--bump-revision={(days - 1) * DAY}",
    )
    with (
        Node(Path(folder, "last")) as node,
        Client(node.endpoint, 60) as client,
        snapshot_backup.scratch_for(archive) as file,
    ):
        snapshot = snapshot_backup.download(client, file, count_keys=False)
        for second in range(0, days * DAY, DAY):
            file.seek(0)
            archive.add(
                file,
                replace(
                    snapshot,
                    name=new_backup_name(START + second),
                    timeline=TIMELINE,
                    revision=FIRST + second,
                    taken=START + second,
                    time_ms=(START + second) * 1000,
                ),
            )


def command(*words: str) -> None:
    with redirect_stdout(io.TextIOWrapper(io.BytesIO())):
        assert run(list(words)) == 0


def count_files(place: Storage, folder: str = "") -> int:
    found = place.listing(folder)
    return len(found.files) + sum(
        count_files(place, f"{folder}/{name}".lstrip("/")) for name in found.folders
    )


def measure(
    place: str, folder: str, days: int, requests: Callable[[], int]
) -> Iterator[tuple[str, Figure]]:
    end = days * DAY - 1

    def restore(second: int) -> None:
        command(
            "backup",
            "restore",
            f"--archive={place}",
            f"--data-dir={folder}/{second}",
            f"--at={time_text((START + second) * 1000)}",
        )

    def history(limit: int | None) -> None:
        source = ArchiveSource(Archive(storage.open_storage(place)))
        found = pipeline.history(source, key=key_of(end - 10), limit=limit).revisions
        wanted = range(FIRST + end - 10, FIRST, -KEYS)[:limit]
        assert [one.revision for one in found] == list(wanted)

    yield "archive", Figure("files", count_files(open_storage(place)), 10_000)
    for case, work, requests_max in (
        ("restore of the last second", partial(restore, end), 4000),
        ("restore of two hours ago", partial(restore, end - 2 * HOUR - 1), 200),
        ("history of one key", partial(history, None), 5000),
        ("the same with --limit 1, changed 10 s ago", partial(history, 1), 100),
    ):
        before, started = requests(), time.monotonic()
        work()
        yield case, Figure("seconds", time.monotonic() - started)
        yield case, Figure("requests", requests() - before, requests_max)


def minio_requests(port: int) -> int:
    _, page = ask(port, "GET", "/minio/metrics/v3/api/requests")
    return int(sum(map(float, re.findall(rb"^minio_api_requests_total\S* (\S+)", page, re.M))))


def main(argv: Sequence[str] | None = None) -> int:
    """Prints a table in Markdown. Returns 1 if a figure is outside its bound."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--s3", action="store_true")
    args = parser.parse_args(argv)
    with TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch, ExitStack() as more:
        if args.s3:
            patch.setenv("MINIO_PROMETHEUS_AUTH_TYPE", "public")
            place = "s3://backups/month"
            requests = partial(minio_requests, more.enter_context(s3_bucket(patch)).port)
        else:
            place, counted = f"{folder}/archive", list[str]()
            patch.setattr(storage, "open_storage", lambda path, *_: CountingFolder(path, counted))
            requests = partial(len, counted)
        hours = 24 * args.days
        with ProcessPoolExecutor(2, get_context("spawn")) as pool:
            list(pool.map(partial(write_hour, place, hours), reversed(range(hours))))
        write_snapshots(Archive(open_storage(place)), folder, args.days)
        return print_figures(measure(place, folder, args.days, requests))


if __name__ == "__main__":
    sys.exit(main())
