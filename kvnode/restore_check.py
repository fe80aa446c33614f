"""The restore test: compares a restored backup's keys, users and roles with the cluster's.

Invariant: the comparison uses the importer of a real restore. It reads the cluster first, so a
compaction during a long restore does not spoil it.
"""

import hashlib
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from itertools import chain, zip_longest
from pathlib import Path
from typing import BinaryIO, NamedTuple

from kvnode._core.mvcc.meta_values import stored_auth_epoch
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.backup import capture
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import NotArchivedError
from kvnode.backup.files.changes import last_file
from kvnode.backup.restore.lineages import Lineage, Lineages, store_id_of
from kvnode.backup.restore.restore_point import RestorePoint, choose, only_lineage
from kvnode.backup.snapshot_backup import NO_KEY, auth_epoch
from kvnode.base.auth_epoch import auth_revision_of, is_enabled_in
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import CorruptionError, RequestError
from kvnode.base.files.atomic_file import optional_folder_fsync
from kvnode.base.files.folders import scratch, temporary_folder
from kvnode.base.limits import QUOTA_BYTES_DEFAULT, REVISION_BUMP
from kvnode.client.client import Client
from kvnode.client.messages import range_request
from kvnode.client.reads.pages import Pager
from kvnode.client.results import KeyValue, RangeResult
from kvnode.etcd_files.buckets import auth_buckets, fill_store
from kvnode.proto import auth_pb2 as authpb
from kvnode.storage.layout import FIRST_GENERATION
from kvnode.storage.store import create_generation

WAIT_SECONDS = capture.EMPTY_FILE_SECONDS + 20
SNAPSHOT_WAIT_SECONDS = 600.0
"""After a change of users, the archiver has this long to store a snapshot with that change."""
_ALL = b"\0"
_DIGEST_BYTES = 16


class RestoreTestResult(NamedTuple):
    """The archive and the cluster have the same `keys` keys at `revision`."""

    lineage: str
    revision: int
    keys: int
    cluster_revision: int
    why_not_users: str
    """Why users and roles could not be compared, or ""."""


def _wait_for_archiver(archive: Archive, client: Client, lineage: Lineage) -> None:
    """Waits until a lineage gets a new file with the cluster's present revision.

    Errors: NotArchivedError if it does not.
    """
    now = client.store_identity()
    if not lineage.has_id_of(now) or not lineage.newest_timeline:
        raise NotArchivedError(
            f"a restore would take lineage {lineage.name}, which has no recovery window of store "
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


def compare(lineages: Lineages, name: str, client: Client) -> RestoreTestResult:
    """Waits for the archiver, restores what `backup restore [name]` would, and compares that.

    Errors: CorruptionError if they differ, NotArchivedError, those of the archive and the client.
    """
    archive = lineages.archive
    lineage = lineages.named(name) if name else only_lineage(lineages.stored)
    _wait_for_archiver(archive, client, lineage)
    users: set[str] | None = None
    why_not_users = "they have changed since that snapshot, or during the check"
    try:
        point, users = _choose_with_users(archive, name, client)
    except RequestError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
        point = choose(archive, name)
        why_not_users = "only root may read them"
    now = client.range(NO_KEY).header
    with (
        optional_folder_fsync(),
        scratch() as live,
        tempfile.TemporaryDirectory(dir=temporary_folder("/var/tmp", "/tmp") or None) as folder,
    ):
        try:
            live_keys = _all_keys(partial(client.range, revision=point.revision, metadata=True))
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
            if users:
                _compare_users(store, users)

        create_generation(Path(folder), FIRST_GENERATION, QUOTA_BYTES_DEFAULT, fill_and_compare)
    return RestoreTestResult(
        lineage.name, point.revision, keys, now.revision, "" if users else why_not_users
    )


def _choose_with_users(
    archive: Archive, name: str, client: Client
) -> tuple[RestorePoint, set[str] | None]:
    """Returns what a restore would take, and the users that it must have, if those are known.

    Only snapshots hold users, and a cluster can't show its past ones. So after a recent change,
    this waits for the archiver's next snapshot. Errors: NotArchivedError if none comes.
    """
    first_epoch = auth_epoch(client)
    deadline = time.monotonic() + SNAPSHOT_WAIT_SECONDS
    point = choose(archive, name, keys_only=True)  # A restore refuses until that snapshot is there.
    while point.snapshot.auth_epoch < first_epoch and point.snapshot.name != name:
        if time.monotonic() > deadline:
            raise NotArchivedError(
                f"in {SNAPSHOT_WAIT_SECONDS:g} s, the archive got no snapshot with the cluster's "
                "present users; check that the archiver runs"
            )
        time.sleep(5 * capture.TICK_SECONDS)  # each round lists the whole archive
        point = choose(archive, name, keys_only=True)
    try:
        users = set(users_of_cluster(client))
    except RequestError as error:
        if error.code not in (Code.USER_NOT_FOUND, Code.ROLE_NOT_FOUND):
            raise
        return point, None  # it was deleted just after it was listed
    # An epoch never falls. So a snapshot with a higher one comes from a copy, and will differ.
    if auth_epoch(client) > point.snapshot.auth_epoch:
        return point, None
    return choose(archive, name), users


def _compare_users(store: LmdbStore, live: set[str]) -> None:
    with ReadTxn(store) as txn:
        restored = set(users_of_store(txn))
    for side, items in (("archive", restored - live), ("cluster", live - restored)):
        if items:
            raise CorruptionError(
                f"the archive differs from the cluster: only the {side} has {max(items)[:400]}. "
                "Stop the archiver of any copy of this cluster. Then add a role and delete it, "
                "so that the right archiver takes a new snapshot, and check again"
            )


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
    head = b"%d %d %d %d %d %r " % (*numbers, kv.metadata)
    return hashlib.sha256(head + kv.key + kv.value).digest()[:_DIGEST_BYTES]


def keys_of(store: LmdbStore) -> Iterator[KeyValue]:
    """Yields the keys of a store that no node serves, in order."""
    return _all_keys(partial(read_range, store))


def read_range(store: Store, start: bytes, end: bytes, limit: int) -> RangeResult:
    """Reads from a store that no node serves. Errors: RequestError."""
    with closing(RangeReader(store)) as reader:
        reader.refresh()
        code, body = reader.serve(Kind.RANGE, range_request(start, end, limit=limit, metadata=True))
    if code:
        raise RequestError(Code(code))
    return RangeResult.decode(body)


def _all_keys(read: Callable[..., RangeResult]) -> Iterator[KeyValue]:
    return chain.from_iterable(Pager(read).pages(_ALL, _ALL))


# --- users and roles, as sentences that can be compared and shown ---------------------------------


def users_of_cluster(client: Client) -> Iterator[str]:
    """Describes users and roles, without the passwords, which no API shows. Needs root."""
    auth = client.auth_status()
    yield _describe_auth(auth.enabled, auth.auth_revision)
    for user in client.user_list().users:
        yield _describe_user(user, client.user_get(user).roles)
    for role in client.role_list().roles:
        grants = client.role_get(role).permissions
        yield _describe_role(role, [(grant.type, grant.key, grant.range_end) for grant in grants])


def users_of_store(txn: ReadTxn) -> Iterator[str]:
    """Like `users_of_cluster`, for a store that no node serves."""
    buckets = auth_buckets(txn)
    epoch = stored_auth_epoch(txn)
    yield _describe_auth(is_enabled_in(epoch), auth_revision_of(epoch))
    for name, record in buckets[b"authUsers"].items():
        yield _describe_user(name.decode(), authpb.User.FromString(record).roles)
    for name, record in buckets[b"authRoles"].items():
        grants = [
            (authpb.Permission.Type.Name(grant.permType), grant.key, grant.range_end)
            for grant in authpb.Role.FromString(record).keyPermission
        ]
        yield _describe_role(name.decode(), grants)


def _describe_auth(enabled: bool, revision: int) -> str:
    return f"authentication {'on' if enabled else 'off'} at auth revision {revision}"


def _describe_user(name: str, roles: Iterable[str]) -> str:
    return f"the user {name!r} with the roles {sorted(roles)}"


def _describe_role(name: str, permissions: list[tuple[str, bytes, bytes]]) -> str:
    if name == "root":  # etcd reports a permission for all keys, whatever is stored
        return "the role 'root'"
    return f"the role {name!r} with the permissions {sorted(set(permissions))}"
