"""Checks that a store is still as a reviewer saw it.

A plan may be saved on Monday, reviewed, and published on Wednesday. If someone has changed one of
its keys in between, publishing would overwrite a value that the reviewer never saw. So the plan
holds a *review*: the last write of each key that was compared, and the state that is planned for
it.

A review lists every compared key, so a compaction doesn't invalidate it. Only a key that was
created and deleted again looks unchanged. On kvnode, the remaining history is searched for those.

Clusters that were bootstrapped with identical flags differ in their store ID. But etcd and format 2
have none, and a cloned VM has the same ID as the original. So there is a second check: a key that
was last written before the review must be exactly as the review saw it. If one differs, this is
another cluster.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import TypeVar

import msgspec

from kvnode.base.limits import PAGE_KEYS_MAX
from kvnode.client.client import Client
from kvnode.client.results import KeyValue, StoreIdentity
from kvnode.pipeline.errors import ConflictError, PipelineError
from kvnode.pipeline.keys import printable
from kvnode.pipeline.planning.comparison import Comparison
from kvnode.pipeline.planning.conflicts import Conflicts
from kvnode.pipeline.planning.past_deletions import deletions_after
from kvnode.pipeline.spool import Spool, key_of

_Left = TypeVar("_Left")
_Right = TypeVar("_Right")

_ABSENT = b""


class _LastWrite(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The last write of a key. The defaults stand for a key that does not exist."""

    mod_revision: int = 0
    time_ms: int = 0
    state: bytes = _ABSENT
    """A hash of its value and its lease."""


class ReviewedKey(msgspec.Struct, array_like=True, gc=False):
    """A compared key: how it was `seen`, and which state the plan leaves it in."""

    key: bytes
    seen: _LastWrite = _LastWrite()
    planned: bytes = _ABSENT


@dataclass(frozen=True)
class ReviewedState:
    """What a comparison saw. `keys` are sorted."""

    cluster_id: int
    store_id: int | None
    """0 if the store had none. None if it is unknown, as in an old plan that lacks it."""
    revision: int
    keys: Spool[ReviewedKey]

    def check(self, current: Comparison, atomic: bool) -> None:
        """Raises ConflictError, unless the keys are all as they were seen, or all as planned.

        Without `atomic`, an interrupted run may have made some of the planned changes.
        """
        identity = _maybe_identity(current)
        self._check_store(current, identity)
        conflicts = Conflicts()
        all_as_planned = True
        for key, listed, stored in _join(self.keys, current.stored_keys()):
            reviewed = listed or ReviewedKey(key)
            version = _last_write(stored)
            is_as_planned = version.state == reviewed.planned
            if not is_as_planned:
                all_as_planned = False
            if version == reviewed.seen:
                continue
            # Suppose that the review was at revision 50, and this key was last written at 40. On
            # the same cluster, the review would have seen exactly that write.
            if stored and stored.mod_revision <= self.revision:
                raise _other_cluster(f"the key {printable(key)} has another history here")
            is_planned_change = is_as_planned and reviewed.planned != reviewed.seen.state
            if atomic or not is_planned_change:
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

    def reviewed_keys() -> Iterator[ReviewedKey]:
        for key, stored, change in _join(comparison.stored_keys(), comparison.changes):
            seen = _last_write(stored)
            planned = _state(change.value, change.lease) if change else seen.state
            yield ReviewedKey(key, seen, planned)

    keys = Spool(list[ReviewedKey])
    remaining = reviewed_keys()
    while page := [*islice(remaining, PAGE_KEYS_MAX)]:
        keys.extend(page)
    identity = _maybe_identity(comparison)
    store_id = identity.store_id if identity else None
    return ReviewedState(comparison.cluster_id, store_id, comparison.revision, keys)


def _maybe_identity(comparison: Comparison) -> StoreIdentity | None:
    """Returns None for a comparison with a backup archive."""
    return comparison.store.store_identity() if isinstance(comparison.store, Client) else None


def _other_cluster(evidence: str) -> ConflictError:
    return ConflictError(
        f"the plan was made for another cluster: {evidence}; check --endpoints "
        "and the context, or make a new plan after a restore"
    )


def _last_write(stored: KeyValue | None) -> _LastWrite:
    if stored is None:
        return _LastWrite()
    time_ms = stored.stamp.time_ms if stored.stamp else 0
    return _LastWrite(stored.mod_revision, time_ms, _state(stored.value, stored.lease))


def _state(value: bytes | None, lease: int) -> bytes:
    """Saved plans contain this hash, so it can't change. Errors: PipelineError."""
    if value is None:
        return _ABSENT
    content = b"%d %b" % (lease, value)
    try:
        return hashlib.blake2b(content, digest_size=16, usedforsecurity=False).digest()
    except (AttributeError, TypeError, ValueError) as error:  # absent, of a fixed size, or refused
        raise PipelineError(
            "checking a plan needs the hash BLAKE2, which this Python refuses, as in FIPS mode; "
            "use kvnode's release tarball, or another machine"
        ) from error


def _join(
    lefts: Iterable[_Left], rights: Iterable[_Right]
) -> Iterator[tuple[bytes, _Left | None, _Right | None]]:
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
