"""Compares the replica with the running etcd, on a thread.

The replica gets each write by replaying etcd's WAL. If kvnode executes some write differently, that
must show before kvnode replaces etcd. One difference blocks the cutover permanently, so there must
be no false ones, although both stores keep changing.

A small store is compared by one hash of its history (HashKV). A large one, or one whose hash does
not match, is compared key by key. The metadata (leases, users and members) is compared as sets.

Invariants:
  1. Keys are compared at equal revisions, and hashes also at equal compactions.
  2. Only keys, not hashes, prove a difference. etcd's versions hash tombstones differently.
  3. A comparison that could not be made counts neither as a match nor as a difference.
"""

import time
from collections.abc import Iterator
from contextlib import closing
from itertools import zip_longest
from queue import SimpleQueue
from threading import Event, Thread
from typing import NamedTuple

from kvnode._core.lease.leases import granted_seconds, lease_ids
from kvnode._core.mvcc.hashkv import HistoryHash
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.codes import Code
from kvnode.base.errors import KvnodeError, RequestError, reason_of
from kvnode.base.limits import MIB, MISSING_LEASE_SECONDS
from kvnode.client.client import Client
from kvnode.client.reads.pages import Pager
from kvnode.client.results import RangeResult, StatusResult
from kvnode.etcd_files.older_versions import login_warning
from kvnode.etcd_files.replay import check_names
from kvnode.live_migration.directory import Setup
from kvnode.live_migration.replica import Replica
from kvnode.live_migration.source import checked_status, commit_no_op, live_members
from kvnode.net.members import Member
from kvnode.restore_check import read_range, users_of_cluster, users_of_store

HASHED_BYTES_MAX = 32 * MIB
"""etcd applies no write while it computes a hash. With 1.4 GB on a busy machine, that took over
30 s. So a larger database is compared by its keys, whose reads hold up nobody."""
READ_SECONDS = 600.0
RETRY_SECONDS = 10.0
ROUNDS = 8
_STEP_WORK = 100_000  # 10 ms
_PAUSE_SECONDS = 0.002  # lets the migrator take the replica's lock
_WAIT_SECONDS = 0.02
_ALL = b"\0"  # as a range's start, the first key; as its end, no limit

MetadataItem = int | str
"""The ID of a lease, or a sentence about users or members."""


class Comparison(NamedTuple):
    """The result of a comparison that began when the replica had reached the index `since`."""

    since: int
    revision: int = 0
    quota_bytes: int = 0
    """etcd's quota. etcd 3.5 does not report it."""
    difference: str = ""
    """The first difference that was found."""
    error: str = ""
    """Why the comparison could not be made."""
    warning: str = ""
    """What may stop the clients of this version of etcd."""


class Comparer:
    """Compares at once, then every `seconds`, and puts the results into `comparisons`."""

    def __init__(self, replica: Replica, setup: Setup, client: Client, seconds: float) -> None:
        self.comparisons: SimpleQueue[Comparison] = SimpleQueue()
        self._replica = replica
        self._setup = setup
        self._client = client
        self._seconds = seconds
        self._since = 0
        self._wanted = Event()
        self._is_closed = False

    def start(self) -> None:
        Thread(target=self._run, name="comparer", daemon=True).start()

    def request(self, since: int) -> None:
        """Starts a comparison, unless one has begun at this index or later."""
        if self._since < since:
            self._wanted.set()

    def close(self) -> None:
        self._is_closed = True
        self._wanted.set()

    def _run(self) -> None:
        while not self._is_closed:
            self._since = self._replica.machine.applied_index
            self._wanted.clear()
            try:
                comparison = self.compare()
            except KvnodeError as error:
                comparison = Comparison(self._since, error=reason_of(error))
            self.comparisons.put(comparison)
            self._wanted.wait(
                min(self._seconds, RETRY_SECONDS) if comparison.error else self._seconds
            )

    def compare(self) -> Comparison:
        """Blocking. Errors: KvnodeError."""
        status = self._catch_up()
        revision = status.header.revision
        if self._replica.machine.revision < revision:
            # The replica has applied the same entries, so it has refused a write that etcd has
            # executed. The keys are compared only to give the operator an example.
            difference = self._key_difference() or f"only etcd has reached revision {revision}"
        elif status.db_size_in_use <= HASHED_BYTES_MAX and self._has_equal_hash():
            difference = ""
        else:
            difference = self._key_difference()
        difference = difference or self._metadata_difference()
        warning = login_warning(status.version, auth_enabled=self._client.auth_status().enabled)
        return Comparison(self._since, revision, status.db_size_quota, difference, warning=warning)

    def _catch_up(self) -> StatusResult:
        """Waits until the replica has all that etcd has now."""
        status = checked_status(self._client, self._setup.cluster)
        commit_no_op(self._client)  # Only then do etcd's files show that this index is committed.
        while True:
            with self._replica.locked():
                if self._replica.machine.applied_index >= status.raft_index:
                    return status
            time.sleep(_WAIT_SECONDS)

    # --- keys

    def _has_equal_hash(self) -> bool:
        """Returns False also if the hashes can't be compared, because etcd has compacted since.

        The replica is hashed in steps, so that it can apply entries in between. One of those may
        be a compaction, which must not free the records that are still to be hashed.
        """
        with self._replica.keeping_history():
            with self._replica.locked() as store, closing(RangeReader(store)) as reader:
                reader.refresh()
                own_hash = HistoryHash(reader)
            commit_no_op(self._client)  # etcd may not have applied that revision yet
            try:
                etcd_hash = self._client.hash_kv(own_hash.revision, timeout=READ_SECONDS)
            except RequestError as error:
                if error.code not in (Code.COMPACTED, Code.FUTURE_REV):
                    raise
                return False
            # A store that was never compacted may report -1 or 0.
            if max(etcd_hash.compact_revision, 0) != max(own_hash.compact_revision, 0):
                return False
            while not own_hash.done:
                with self._replica.locked(), closing(reader):
                    reader.refresh()
                    own_hash.step(_STEP_WORK)
                time.sleep(_PAUSE_SECONDS)
        return not own_hash.code and own_hash.crc == etcd_hash.hash

    def _key_difference(self) -> str:
        """Describes the first key that differs, or returns "".

        Each page is read at the replica's newest revision, and then from etcd at that revision. One
        revision for all pages would not do: Kubernetes compacts every five minutes, so a long
        comparison might never reach its end.
        """
        pager = Pager(self._read_own)
        start = _ALL
        while True:
            own_page = pager.first_page(start, _ALL)
            end = own_page.kvs[-1].key + b"\0" if own_page.more else _ALL
            try:
                etcd_page = self._client.range(
                    start,
                    end,
                    limit=len(own_page.kvs) + 1,  # one more shows a key that only etcd has
                    revision=own_page.revision,
                    timeout=READ_SECONDS,
                )
            except RequestError as error:
                if error.code == Code.FUTURE_REV:
                    return f"only kvnode has reached revision {own_page.revision}"
                if error.code != Code.COMPACTED:
                    raise
                # The replica lags behind a compaction, so repeat the page after catching up. If
                # its revision is still lower than etcd's, it has lost a write.
                if self._catch_up().header.revision > self._replica.machine.revision:
                    return f"etcd has gone beyond revision {own_page.revision} without kvnode"
                continue
            for pair in zip_longest(own_page.kvs, etcd_page.kvs):
                if pair[0] != pair[1]:
                    key = min(kv.key for kv in pair if kv is not None)
                    return f"the key {key[:200]!r} differs at revision {own_page.revision}"
            if not own_page.more:
                return ""
            start = end

    def _read_own(self, start: bytes, end: bytes, limit: int) -> RangeResult:
        with self._replica.locked() as store:
            return read_range(store, start, end, limit)

    # --- leases, users and members

    def _metadata_difference(self) -> str:
        """Describes a lease, user or member that only one store has, or returns "".

        These have no revisions, so the two stores can't be read at the same moment. For example, a
        lease that is granted between the two reads is only in the second. So an item counts as a
        difference only if it differs in every round.
        """
        only_etcd, only_own = self._unshared_metadata()
        for _ in range(ROUNDS - 1):
            if not only_etcd and not only_own:
                break
            etcd_again, own_again = self._unshared_metadata()
            only_etcd &= etcd_again
            only_own &= own_again
        for store, items in (("etcd", only_etcd), ("kvnode", only_own)):
            for item in items:
                text = f"the lease {item:x}" if isinstance(item, int) else item
                return f"only {store} has {text[:400]}"
        return ""

    def _unshared_metadata(self) -> tuple[set[MetadataItem], set[MetadataItem]]:
        """Returns the items that only etcd has, and those that only the replica has."""
        etcd_items = set(self._etcd_metadata())
        self._catch_up()
        with self._replica.locked() as store, ReadTxn(store) as txn:
            check_names(store)
            own_items = {
                *_stored_metadata(txn),
                *map(_describe_member, self._setup.table.members.values()),
            }
            only_own = {item for item in own_items - etcd_items if not _is_added_lease(txn, item)}
        return etcd_items - own_items, only_own

    def _etcd_metadata(self) -> Iterator[MetadataItem]:
        client = self._client
        commit_no_op(client)  # so that etcd has applied as much as the replica
        yield from users_of_cluster(client)
        yield from (lease.id for lease in client.leases(timeout=READ_SECONDS).leases)
        yield from map(_describe_member, live_members(client))


def _stored_metadata(txn: ReadTxn) -> Iterator[MetadataItem]:
    yield from lease_ids(txn)
    yield from users_of_store(txn)


def _is_added_lease(txn: ReadTxn, item: MetadataItem) -> bool:
    """An old etcd can have keys whose lease is gone. The import adds one that never expires."""
    if not isinstance(item, int):
        return False
    return granted_seconds(txn, item) == MISSING_LEASE_SECONDS


def _describe_member(member: Member) -> str:
    return f"the member {member.name!r} at {sorted(member.peer_urls)}"
