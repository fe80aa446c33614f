"""Finds corrupt data: `Scrubber` continuously in a running node, and `verify` in a stopped one.

LMDB does not detect flipped bits, so records have a CRC, and records that no client reads must be
checked too. _core/state/fsck lists the checks. Only `verify` also compares counts across slices,
and user records with each other (storage/auth_check).
Callers: the applier between batches, `kvnode verify`.

Invariants:
  1. A slice reads at most SLICE_RANGE_BYTES of records, or SLICE_KEYS entries and the rest of
     their block, in one snapshot. The scrubber pins no pages between slices.
  2. On average the scrubber reads at most `bytes_per_second`. In a database of B bytes it finds any
     corrupt record within about B / bytes_per_second seconds.
  3. verify() changes no data.
  4. A pass ends even if writes extend a tree faster than it is read. The next pass has the rest.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from kvnode._core.state.fsck import CheckedSlice, StoreChecker
from kvnode._core.storage.lmdb_store import TREE_NAMES, LmdbStore
from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import (
    TREE_AUTH,
    TREE_COUNT,
    TREE_HIST,
    TREE_META,
    ReadTxn,
    StoreError,
)
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.limits import QUOTA_BYTES_DEFAULT, SLICE_RANGE_BYTES
from kvnode.storage import layout
from kvnode.storage.auth_check import AuthRecordCheck
from kvnode.storage.disk.files import lock_file
from kvnode.storage.flush_position import applied_position
from kvnode.storage.store import open_lmdb

SLICE_KEYS = 250
ENTRY_BYTES = 100  # the assumed cost of an entry in the small trees, with page overhead
COUNTED_BYTES = 10  # the same for an entry that is only counted
BURST_SECONDS = 1.0
PASS_PAUSE_SECONDS = 0.1  # without a pause, an empty store would be scanned nonstop
SHOWN_KEY_BYTES = 80


class Finding(NamedTuple):
    """An inconsistency. `key` is the key within the tree; in the tree `keys`, a client's key."""

    tree: str
    key: bytes
    text: str

    def __str__(self) -> str:
        if self.tree == "revs" and len(self.key) == 16:
            parts = (self.key[:8], self.key[8:12], self.key[12:])
            main, sub, chunk = (int.from_bytes(part, "big") for part in parts)
            return f"tree revs, revision {main}.{sub}, chunk {chunk}: {self.text}"
        shown = self.key
        if len(shown) > SHOWN_KEY_BYTES:
            shown = shown[:SHOWN_KEY_BYTES] + b"..."
        return f"tree {self.tree}, key {shown!r}: {self.text}"


@dataclass
class ScanTotals:
    """The counts of one pass."""

    records: int = 0
    heads: int = 0
    sparse: int = 0
    record_bytes: int = 0
    keys: int = 0
    deleted_keys: int = 0
    history: int = 0
    leases: int = 0
    attached: int = 0
    owners: int = 0
    stamps: int = 0
    leased_keys: int = 0


def _slices(
    store: Store, check: Callable[[bytes, int], CheckedSlice], at: bytes | None, limit: int
) -> Iterator[CheckedSlice]:
    with ReadTxn(store) as txn:
        # Invariant 4: stop after twice as many records as all trees have now.
        left = 2 * sum(map(txn.entries, range(TREE_COUNT)))
    while at is not None and left >= 0:
        part = check(at, limit)
        yield part
        at = part.after
        left -= part.records


def _findings(part: CheckedSlice) -> list[Finding]:
    return [Finding(TREE_NAMES[tree].decode(), key, text) for tree, key, text in part.findings]


def scan(
    store: Store, totals: ScanTotals, whole_trees: bool = False
) -> Iterator[tuple[list[Finding], int]]:
    """Checks the whole store and adds to `totals`. Yields (findings, bytes read) per slice.

    whole_trees: check the structure of each tree in one slice, which also counts its entries.
    """
    checker = StoreChecker(store)
    with ReadTxn(store) as txn:
        smallest_first = sorted(range(TREE_COUNT), key=txn.entries)
    bytes_max = sys.maxsize if whole_trees else SLICE_RANGE_BYTES
    for tree in smallest_first:
        for part in _slices(store, partial(checker.structure, tree), b"", bytes_max):
            yield _findings(part), part.records * COUNTED_BYTES
    for part in _slices(store, checker.records, b"", SLICE_RANGE_BYTES):
        totals.records += part.records
        totals.heads += part.heads
        totals.sparse += part.sparse
        totals.record_bytes += part.size
        yield _findings(part), part.size
    for part in _slices(store, checker.keys, b"\x00", SLICE_KEYS):
        totals.keys += part.records
        totals.deleted_keys += part.tombstones
        totals.leased_keys += part.leased
        yield _findings(part), part.records * ENTRY_BYTES
    for part in _slices(store, checker.blocks, b"", SLICE_KEYS):
        yield _findings(part), part.records * COUNTED_BYTES
    for part in _slices(store, checker.changes, b"", SLICE_RANGE_BYTES):
        yield _findings(part), part.size
    for name in ("history", "leases", "attached", "owners", "stamps"):
        for part in _slices(store, getattr(checker, name), b"", SLICE_KEYS):
            setattr(totals, name, getattr(totals, name) + part.records)
            yield _findings(part), part.records * ENTRY_BYTES


class Scrubber:
    """Scans one store over and over at `bytes_per_second`. Times are monotonic seconds."""

    def __init__(self, store: Store, bytes_per_second: int, now: float) -> None:
        self.store = store
        self.rate = bytes_per_second
        self.passes = 0
        self.due_at = now
        self._scan = scan(store, ScanTotals())

    def slice(self, now: float) -> list[Finding]:
        """Checks one slice if it is due. Any finding means that this member's data is corrupt.

        Blocking: about a millisecond, plus page faults.
        """
        if now < self.due_at:
            return []
        if step := next(self._scan, None):
            findings, size = step
            # After waiting for a busy writer the scrubber may catch up, but only briefly.
            self.due_at = max(self.due_at, now - BURST_SECONDS) + size / self.rate
            return findings
        self.passes += 1
        self._scan = scan(self.store, ScanTotals())
        self.due_at = now + PASS_PAUSE_SECONDS
        return []


@dataclass
class DatabaseReport:
    """The result of verify()."""

    generation: int
    index: int = 0
    used_bytes: int = 0
    totals: ScanTotals = field(default_factory=ScanTotals)
    findings: list[Finding] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not self.findings


def check_counts(store: LmdbStore, totals: ScanTotals) -> list[Finding]:
    """Compares the counts that must agree if nothing was written during the pass."""
    found = []
    if totals.heads != totals.keys:
        text = f"{totals.keys} keys, but {totals.heads} records are the latest of a key"
        found.append(Finding("keys", b"", text))
    with store.begin_read() as txn:
        entries = txn.entries(TREE_HIST)
        if not totals.sparse == totals.history == entries:
            text = f"{totals.sparse} 64th versions, {totals.history} of {entries} entries read"
            found.append(Finding("hist", b"", text))
        if totals.leased_keys != totals.attached:
            text = f"{totals.leased_keys} keys have a lease, {totals.attached} are attached to one"
            found.append(Finding("lease_keys", b"", text))
        if txn.get(TREE_META, b"applied") is None and totals.records:
            found.append(Finding("meta", b"applied", "applied index is missing"))
    return found


def verify(root: Path) -> DatabaseReport:
    """Checks the whole state of a stopped node.

    After a crash, the entries since the last flush are only in the log.
    Errors: InUseError if the node is running, DiskError if there is no state, CorruptionError or
    StoreError if the database can't be opened.
    """
    generation = layout.current_generation(root)
    if generation is None and layout.generations(root):
        raise CorruptionError(f"{root / layout.CURRENT} is missing")
    if generation is None:
        raise DiskError(f"{root}: no generation here: wrong folder, or the node never started")
    folder = layout.folder_of(root, generation)
    report = DatabaseReport(generation)
    with lock_file(root / layout.WRITER_LOCK, exclusive=True):
        use = lock_file(folder / layout.USE_LOCK, exclusive=True)
        store = open_lmdb(folder, use, QUOTA_BYTES_DEFAULT, via=None, readonly=True)
        with closing(store):
            try:
                _check_store(store, report)
            except (CorruptionError, StoreError) as error:
                report.findings.append(Finding("?", b"", str(error)))
    return report


def _check_store(store: LmdbStore, report: DatabaseReport) -> None:
    for findings, _ in scan(store, report.totals, whole_trees=True):
        report.findings += findings
    if not report.findings:
        report.findings += check_counts(store, report.totals)
    with store.begin_read() as txn:
        report.index, _ = applied_position(txn)
        report.used_bytes = txn.used_bytes()
        for key, text in AuthRecordCheck(txn.items(TREE_AUTH)).findings():
            report.findings.append(Finding("auth", key, text))
