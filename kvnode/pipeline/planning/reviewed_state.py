"""Checks that a store is still as a reviewer saw it.

A plan may be saved on Monday, reviewed, and published on Wednesday. If someone has changed one of
its keys in between, publishing would overwrite a value that the reviewer never saw. So the plan
holds a *review*: the last write of each key that was compared, and what is planned for it.

Plans are kept as artifacts of CI jobs, so a review holds no value that stays or is replaced. On
kvnode, a write is known by its revision and its time. etcd has no times, so there it also needs a
hash of the value.

A review lists every compared key, so a compaction doesn't invalidate it. Only a key that was
created and deleted again looks unchanged. On kvnode, the remaining history is searched for those.

Clusters that were bootstrapped with identical flags differ in their store ID. But etcd and format 2
have none, and a cloned VM has the same ID as the original. So there is a second check: a key that
was last written before the review must be exactly as the review saw it. If one differs, this is
another cluster.
"""

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain

import msgspec

from kvnode.client.client import Client
from kvnode.client.results import KeyValue, StoreIdentity
from kvnode.pipeline.errors import ConflictError, PipelineError
from kvnode.pipeline.keys import printable
from kvnode.pipeline.planning.comparison import Comparison
from kvnode.pipeline.planning.conflicts import Conflicts
from kvnode.pipeline.planning.past_deletions import deletions_after
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.spool import Spool, key_of
from kvnode.pipeline.store_reader import AnyReader


class LastWrite(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The last write of a key. The defaults stand for a key that does not exist."""

    mod_revision: int = 0
    time_ms: int = 0
    state: bytes = b""
    """A hash of its value and its lease. It is empty unless the review needs it."""


class ReviewedKey(msgspec.Struct, array_like=True, gc=False):
    """A compared key: how it was `seen`, and the value, lease and metadata that it is to get.

    Without a value, the key is deleted, unless it `is_kept` as it was seen.
    """

    key: bytes
    seen: LastWrite = LastWrite()
    is_kept: bool = False
    value: bytes | None = None
    lease: int = 0
    metadata: bytes = b""

    def is_as_planned(self, stored: KeyValue | None, last_write: LastWrite) -> bool:
        """Returns whether the key is known to be in the state that the plan leaves it in."""
        if stored is None:
            return self.value is None and not self.is_kept
        if not self.is_kept:
            return (stored.value, stored.lease, stored.metadata) == (
                self.value,
                self.lease,
                self.metadata,
            )
        return last_write.state == self.seen.state if self.seen.state else last_write == self.seen


@dataclass(frozen=True)
class ReviewedState:
    """What a comparison saw. `keys` are sorted."""

    cluster_id: int
    store_id: int | None
    """0 if the store had none. None if it is unknown, as in an old plan that lacks it."""
    revision: int
    keys: Spool[ReviewedKey]

    def records(self, reader: AnyReader) -> Spool[Record]:
        """Returns the plan's source, with the stored value of each key that it keeps.

        If such a key has changed since the review, `check` refuses. Errors: those of `reader`.
        """

        def wanted() -> Iterator[Record]:
            for page in self.keys.pages():
                kept = reader.pages_around([reviewed.key for reviewed in page if reviewed.is_kept])
                for key, reviewed, stored in join_by_key(page, chain.from_iterable(kept)):
                    if reviewed and reviewed.value is not None:
                        yield _record(key, reviewed.value, reviewed.metadata)
                    elif reviewed and reviewed.is_kept and stored:
                        yield _record(key, stored.value, stored.metadata)

        records = Spool(list[Record])
        records.fill(wanted(), lambda record: len(record.key) + len(record.value))
        return records

    def check(self, current: Comparison, atomic: bool) -> None:
        """Raises ConflictError, unless the keys are all as they were seen, or all as planned.

        Without `atomic`, an interrupted run may have made some of the planned changes.
        """
        identity = _maybe_identity(current)
        self._check_store(current, identity)
        conflicts = Conflicts()
        all_as_planned = not current.summary
        for key, listed, stored in join_by_key(self.keys, current.stored_keys()):
            reviewed = listed or ReviewedKey(key)
            last_write = _last_write(stored, with_hash=bool(reviewed.seen.state))
            is_as_planned = reviewed.is_as_planned(stored, last_write)
            if not is_as_planned:
                all_as_planned = False
            if last_write == reviewed.seen:
                continue
            # Suppose that the review was at revision 50, and this key was last written at 40. On
            # the same cluster, the review would have seen exactly that write.
            if stored and stored.mod_revision <= self.revision:
                raise _other_cluster(f"the key {printable(key)} has another history here")
            if atomic or reviewed.is_kept or not is_as_planned:
                conflicts.add(key, stored)
        if all_as_planned:  # the plan is already published, and repeating it is no conflict
            return
        # The search for deletions must know when its replay has reached the present. etcd before
        # 3.5.13 can't say that. So the search is left out on every etcd.
        if not conflicts.count and identity is not None and not identity.is_etcd:
            assert isinstance(current.store, Client)  # a backup archive has no identity
            for deletion in deletions_after(current.store, self.revision, current.changes):
                conflicts.add(deletion.key, deletion)
        if conflicts.count:
            raise conflicts.error(
                f"these keys have changed since the plan was made at revision {self.revision}; "
                "make a new plan, and review it"
            )

    def _check_store(self, current: Comparison, identity: StoreIdentity | None) -> None:
        if current.cluster_id != self.cluster_id:
            raise _other_cluster(
                f"that has the ID {self.cluster_id:x}, and this one {current.cluster_id:x}"
            )
        if current.revision < self.revision:
            raise _other_cluster(
                f"that was at revision {self.revision}, and this one is only at {current.revision}"
            )
        if self.store_id is None or identity is None:
            return
        was_upgraded_since = not self.store_id and identity.from_upgrade
        if identity.store_id != self.store_id and not was_upgraded_since:
            raise _other_cluster(
                f"that has the store ID {self.store_id:x}, and this one {identity.store_id:x}"
            )


def review_of(comparison: Comparison) -> ReviewedState:
    """Reads the compared keys. Errors: PipelineError after a compaction, and the client's."""
    identity = _maybe_identity(comparison)
    with_hash = identity is not None and identity.is_etcd

    def reviewed_keys() -> Iterator[ReviewedKey]:
        for key, stored, change in join_by_key(comparison.stored_keys(), comparison.changes):
            seen = _last_write(stored, with_hash)
            if change:
                yield ReviewedKey(
                    key, seen, value=change.value, lease=change.lease, metadata=change.metadata
                )
            else:
                yield ReviewedKey(key, seen, is_kept=True)

    store_id = identity.store_id if identity else None
    keys = spool_of(reviewed_keys())
    return ReviewedState(comparison.cluster_id, store_id, comparison.revision, keys)


def spool_of(keys: Iterable[ReviewedKey]) -> Spool[ReviewedKey]:
    """Stores sorted keys for a `ReviewedState`."""
    spool = Spool(list[ReviewedKey])
    spool.fill(keys, lambda reviewed: len(reviewed.key) + len(reviewed.value or b""))
    return spool


def _record(key: bytes, value: bytes, metadata: bytes) -> Record:
    return Record(key, value, file=0, line=0, column=0, metadata=metadata)


def _maybe_identity(comparison: Comparison) -> StoreIdentity | None:
    """Returns None for a comparison with a backup archive."""
    return comparison.store.store_identity() if isinstance(comparison.store, Client) else None


def _other_cluster(evidence: str) -> ConflictError:
    return ConflictError(
        f"the plan was made for another cluster: {evidence}; check --endpoints "
        "and the context, or make a new plan after a restore"
    )


def _last_write(stored: KeyValue | None, with_hash: bool) -> LastWrite:
    if stored is None:
        return LastWrite()
    time_ms = stored.stamp.time_ms if stored.stamp else 0
    return LastWrite(stored.mod_revision, time_ms, _state(stored) if with_hash else b"")


def _state(stored: KeyValue) -> bytes:
    """Saved plans contain this hash, so it can't change. Errors: PipelineError."""
    content = b"%d %b" % (stored.lease, stored.value)
    try:
        return hashlib.blake2b(content, digest_size=16, usedforsecurity=False).digest()
    except (AttributeError, TypeError, ValueError) as error:  # absent, of a fixed size, or refused
        raise PipelineError(
            "checking a plan needs the hash BLAKE2, which this Python refuses, as in FIPS mode; "
            "use kvnode's release tarball, or another machine"
        ) from error


def join_by_key[Left, Right](
    lefts: Iterable[Left], rights: Iterable[Right]
) -> Iterator[tuple[bytes, Left | None, Right | None]]:
    """Yields each key of two sorted lists, with its item in either list or None."""
    remaining = iter(rights)
    right = next(remaining, None)
    for left in lefts:
        key = key_of(left)
        while right is not None and key_of(right) < key:
            yield key_of(right), None, right
            right = next(remaining, None)
        if right is not None and key_of(right) == key:
            yield key, left, right
            right = next(remaining, None)
        else:
            yield key, left, None
    while right is not None:
        yield key_of(right), None, right
        right = next(remaining, None)
