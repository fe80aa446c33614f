"""Reads and writes the bucket `meta` of an etcd database. Its entries are:

- consistent_index, term: how far the Raft log was applied, as u64 BE
- finishedCompactRev, scheduledCompactRev: the compaction, as the name of a record
- confState: the voters and the learners, as JSON
- storageVersion: such as 3.7.0
"""

import json
from dataclasses import dataclass

from kvnode._core.codec.bucket_keys import name_of_revision, revision_of_name
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.limits import RESTORED_COUNTER_MAX
from kvnode.base.versions import ETCD_STORAGE_VERSION, FORMAT_FIRST, require_readable
from kvnode.etcd_snapshot.bolt_reader import BoltReader

FORMAT_KEY = b"kvnodeFormat"  # in the bucket meta, unless it is the first; etcd ignores it
_NEWEST = tuple(map(int, ETCD_STORAGE_VERSION.split(".")[:2]))


@dataclass(frozen=True)
class MetaBucket:
    """The contents of a database's meta bucket."""

    index: int
    term: int
    revision_min: int
    compacted: int
    compaction_done: bool
    version: str
    """The storage version. It is empty for etcd 3.5, which stores none."""
    format: int
    """The format that was in force (base/versions)."""


def refuse_newer_etcd(what: str, version: str) -> None:
    """Checks the version of the etcd that wrote `what`. Errors: CallerError, CorruptionError."""
    try:
        newer = bool(version) and tuple(map(int, version.split(".")[:2])) > _NEWEST
    except ValueError:
        raise CorruptionError(f"invalid database version {version!r}", what) from None
    if newer:
        raise CallerError(
            f"{what}: etcd {version} wrote it, but this kvnode only reads databases up to "
            f"version {ETCD_STORAGE_VERSION}; use a newer kvnode"
        )


def read_meta(file: BoltReader) -> MetaBucket:
    """Reads the meta bucket. Errors: CorruptionError, or CallerError if it is too new."""
    meta = file.entries(b"meta")
    if b"key" not in file.buckets or not meta:
        raise CorruptionError("the database lacks etcd's key or meta bucket", file.path)
    version = meta.get(b"storageVersion", b"").decode(errors="replace")
    refuse_newer_etcd(file.path, version)
    format = int.from_bytes(meta.get(FORMAT_KEY, b"")[:8], "big") or FORMAT_FIRST
    require_readable("the snapshot", format)
    scheduled = revision_of_name(meta.get(b"scheduledCompactRev", b""))
    finished = revision_of_name(meta.get(b"finishedCompactRev", b""))
    compacted = max(scheduled, finished)
    index = int.from_bytes(meta.get(b"consistent_index", b""), "big")
    term = int.from_bytes(meta.get(b"term", b""), "big")
    if max(index, term, compacted) > RESTORED_COUNTER_MAX:
        raise CorruptionError("the index, term or compacted revision is too large", file.path)
    return MetaBucket(
        index,
        term,
        revision_min=max(compacted, 1),
        compacted=compacted,
        compaction_done=finished == compacted,
        version=version,
        format=format,
    )


def read_roles(file: BoltReader) -> tuple[list[int], list[int]]:
    """Returns the IDs of the voters and of the learners, without checking their types.

    Errors: ValueError, AttributeError or RecursionError if the JSON is malformed.
    """
    roles = json.loads(file.entries(b"meta").get(b"confState", b"{}"))
    return roles.get("voters") or [], roles.get("learners") or []


def encode_meta(
    *,
    index: int,
    term: int,
    compacted: int,
    compaction_done: bool,
    format: int,
    voters: list[int],
    learners: list[int],
) -> dict[bytes, bytes]:
    """Returns the bucket's entries. `compacted` is 0 before the first compaction."""
    optional = {"learners": learners} if learners else {}
    roles = {"voters": voters, **optional, "auto_leave": False}
    meta = {
        b"consistent_index": index.to_bytes(8, "big"),
        b"term": term.to_bytes(8, "big"),
        b"confState": json.dumps(roles, separators=(",", ":")).encode(),
        b"storageVersion": ETCD_STORAGE_VERSION.encode(),
    }
    if format > FORMAT_FIRST:
        meta[FORMAT_KEY] = format.to_bytes(8, "big")
    if compacted:
        # Without finishedCompactRev, etcd repeats the compaction when it starts.
        meta[b"scheduledCompactRev"] = name_of_revision(compacted)
        if compaction_done:
            meta[b"finishedCompactRev"] = name_of_revision(compacted)
    return meta
