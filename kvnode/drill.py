"""Compares a restore from an archive with the cluster. Caller: cli/commands/backup.

Invariant: the comparison uses the importer of a real restore. It reads the cluster first, so a
compaction during a long restore does not spoil it.
"""

from __future__ import annotations

import hashlib
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import chain, zip_longest
from pathlib import Path
from typing import BinaryIO, NamedTuple

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store import Store
from kvnode.backup import capture
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import NotArchivedError
from kvnode.backup.files.changes import last_file
from kvnode.backup.restore.lineages import Lineage, Lineages, store_id_of
from kvnode.backup.restore.restore_point import choose, only_lineage
from kvnode.backup.snapshot_backup import NO_KEY
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CorruptionError, RequestError
from kvnode.base.files.folders import scratch, temporary_folder
from kvnode.base.limits import QUOTA_BYTES_DEFAULT, REVISION_BUMP
from kvnode.client.client import Client
from kvnode.client.messages import range_request
from kvnode.client.reads.pages import Pager
from kvnode.client.results import KeyValue, RangeResult
from kvnode.etcd_files.buckets import fill_store
from kvnode.storage.layout import FIRST_GENERATION
from kvnode.storage.store import create_generation

WAIT_SECONDS = capture.EMPTY_FILE_SECONDS + 20
_ALL = b"\0"
_DIGEST_BYTES = 16


class DrillResult(NamedTuple):
    """The archive and the cluster have the same `keys` keys at `revision`."""

    lineage: str
    revision: int
    keys: int
    cluster_revision: int


def _wait_for_archiver(archive: Archive, client: Client, lineage: Lineage) -> None:
    """Waits until a lineage gets a new file with the cluster's present revision.

    Errors: NotArchivedError if it does not.
    """
    now = client.store_identity()
    if not lineage.has_id_of(now) or not lineage.newest_timeline:
        raise NotArchivedError(
            f"a restore would take lineage {lineage.name}, which has no period of store "
            f"{store_id_of(now)}; run `kvnode backup --follow` for this cluster"
        )
    own = {lineage.newest_timeline.name, lineage.timelines[-1].name}
    before = {timeline: last_file(archive.storage, timeline) for timeline in own}
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        time.sleep(capture.TICK_SECONDS)
        for timeline in own:
            tail = last_file(archive.storage, timeline)
            if tail is None or tail == before[timeline]:
                continue
            if now.revision <= tail.last <= client.range(NO_KEY).revision:
                return
    raise NotArchivedError(
        f"in {WAIT_SECONDS:g} s, the archive got no new file with the cluster's "
        f"revision {now.revision}; check that the archiver runs"
    )


def compare(lineages: Lineages, name: str, client: Client) -> DrillResult:
    """Waits for the archiver, restores what `backup restore [name]` would, and compares every key.

    Errors: CorruptionError if they differ, NotArchivedError, those of the archive and the client.
    """
    archive = lineages.archive
    lineage = lineages.named(name) if name else only_lineage(lineages.stored)
    _wait_for_archiver(archive, client, lineage)
    point = choose(archive, name)
    now = client.range(NO_KEY).header
    with (
        scratch() as live,
        tempfile.TemporaryDirectory(dir=temporary_folder("/var/tmp", "/tmp") or None) as folder,
    ):
        try:
            live_keys = _all_keys(partial(client.range, revision=point.revision))
            live.writelines(map(_digest, live_keys))
        except RequestError as error:
            if error.code not in (Code.COMPACTED, Code.FUTURE_REV):
                raise
            raise NotArchivedError(
                f"the archive ends at revision {point.revision}, which the cluster at revision "
                f"{now.revision} does not have; check that the archiver runs"
            ) from error
        keys = live.tell() // _DIGEST_BYTES
        live.seek(0)

        def fill_and_compare(store: LmdbStore) -> None:
            with closing(point.download(archive, folder)) as source:
                source.check()
                fill_store(store, source.file, REVISION_BUMP, point.revision, point.changes())
            _compare_keys(store, live, point.revision)

        create_generation(Path(folder), FIRST_GENERATION, QUOTA_BYTES_DEFAULT, fill_and_compare)
    return DrillResult(lineage.name, point.revision, keys, now.revision)


def _compare_keys(store: LmdbStore, live: BinaryIO, revision: int) -> None:
    """Compares the restored keys with the digests in the file `live`. Errors: CorruptionError."""
    digests = iter(partial(live.read, _DIGEST_BYTES), b"")
    for restored, digest in zip_longest(keys_of(store), digests):
        if restored is None or _digest(restored) != digest:
            where = f"at or before the key {restored.key!r}" if restored else "at the end"
            raise CorruptionError(
                f"the archive differs from the cluster at revision {revision}, "
                f"{where}; take a new backup, and compare the members' hashes"
            )


def _digest(kv: KeyValue) -> bytes:
    numbers = len(kv.key), kv.create_revision, kv.mod_revision, kv.version, kv.lease
    head = b"%d %d %d %d %d " % numbers
    return hashlib.sha256(head + kv.key + kv.value).digest()[:_DIGEST_BYTES]


def keys_of(store: LmdbStore) -> Iterator[KeyValue]:
    """Yields the keys of a store that no node serves, in order."""
    return _all_keys(partial(read_range, store))


def read_range(store: Store, start: bytes, end: bytes, limit: int) -> RangeResult:
    """Reads from a store that no node serves. Errors: RequestError."""
    with closing(RangeReader(store)) as reader:
        reader.refresh()
        code, body = reader.serve(Kind.RANGE, range_request(start, end, limit=limit))
    if code:
        raise RequestError(Code(code))
    return RangeResult.decode(body)


def _all_keys(read: Callable[..., RangeResult]) -> Iterator[KeyValue]:
    return chain.from_iterable(Pager(read).pages(_ALL, _ALL))
