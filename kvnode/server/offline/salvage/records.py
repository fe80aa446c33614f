"""Imports the intact records of a corrupt database, and works out which keys have lost theirs.

The indexes are always built again, so their corruption loses nothing. The old key index is read
only if a record is lost. It then tells whether that was the latest one of a key.

If it was a tombstone, the index has all that is needed to write it again. Otherwise the new store
gets an index entry without a record. An entry of the WAL that overwrites or deletes the key then
has its original result. One that needs the lost value fails.

Invariant: no value is made up, and no readable revision lacks an overwritten value.
"""

import heapq
from collections.abc import Iterator
from hashlib import sha256
from itertools import islice
from pathlib import Path

from kvnode._core.mvcc.meta_values import last_compaction, put_compaction, stored_revision
from kvnode._core.mvcc.records import split_record_key
from kvnode._core.state.stored_records import (
    IndexedKey,
    StoredRecord,
    encode_record_key,
    keys_without_record,
    maybe_latest_position,
    maybe_record,
)
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import ReadTxn, WriteTxn
from kvnode.base.errors import CorruptionError
from kvnode.base.files.folders import scratch
from kvnode.base.text.key_names import name_of
from kvnode.base.trees import TREE_KEYS, TREE_METADATA, TREE_REVS, TREE_STAMPS, TREE_TAILS
from kvnode.etcd_files.history_filter import HistoryFilter
from kvnode.etcd_files.importer import Importer
from kvnode.proto.kv_pb2 import KeyValue
from kvnode.server.offline.salvage.report import SalvageReport
from kvnode.server.offline.salvage.trees import TreeCopy

SEARCHES_MAX = 10_000  # Each starts a process, so these take about a minute.

ImportedRecord = tuple[tuple[int, int], bool, bytes]


class SalvagedRecords:
    """Copies the records of the database file `path` into `staging`, and checks them there.

    `revision` and `compacted` are those in the database's metadata. Blocking. Errors: DiskError.
    """

    def __init__(self, path: Path, staging: LmdbStore, revision: int, compacted: int) -> None:
        self.staging = staging
        self.compacted = compacted
        self.lost: list[IndexedKey] = []
        """The keys whose latest record is lost, in the order of revisions."""
        self.knows_all_losses = True
        self.has_lost_stamps = False
        self.has_lost_metadata = False
        self.newest = 0
        """The revision of the last intact record."""
        self.complete_from = 0
        """The history before this revision lacks a record."""
        records = TreeCopy(path, TREE_REVS, staging)
        if records.expected_count is None:
            raise CorruptionError(
                f"LMDB can't open {path}, because it is truncated or a page at its root is "
                "corrupt. Nothing can be salvaged: restore a backup"
            )
        TreeCopy(path, TREE_STAMPS, staging)
        TreeCopy(path, TREE_METADATA, staging)
        self.is_intact = records.is_intact and self._is_complete(revision)
        if not self.is_intact:
            self._find_losses(path, records)
            if not (self.knows_all_losses and records.is_ordered):
                self.complete_from = revision  # A misplaced page may have brought old records back.

    def _is_complete(self, revision: int) -> bool:
        """Returns whether all chunks form records, and these have each uncompacted revision."""
        chunk_count = newest = 0
        in_revision: set[bytes] = set()
        with self.staging.begin_read() as txn:
            for record in _records(txn):
                main, _ = record.position
                if main != newest:
                    in_revision.clear()
                # A wrong page number can lead to another record of the same revision. A Txn may
                # delete a key twice, so valid records can differ only in their previous record.
                digest = sha256(b"%r %s" % (record.previous, record.key)).digest()
                if digest in in_revision or main > max(newest, self.compacted, 1) + 1:
                    return False
                in_revision.add(digest)
                chunk_count += record.chunk_count
                newest = main
            reaches_revision = max(newest, self.compacted, 1) >= revision
            return reaches_revision and chunk_count == txn.entries(TREE_REVS)

    def _find_losses(self, path: Path, records: TreeCopy) -> None:
        indexes = [TreeCopy(path, tree, self.staging) for tree in (TREE_KEYS, TREE_TAILS)]
        if not records.has_seen_all:
            # Only a search reaches the records between two corrupt pages.
            for start in islice(self._missing_records(), SEARCHES_MAX):
                records.copy(start)
        with self.staging.begin_read() as txn:
            lost, is_complete = keys_without_record(txn)
            # A put in the WAL may replace a lost value, but would have kept its metadata.
            keys = (encode_record_key(entry.position) for entry in lost)
            self.has_lost_metadata = any(txn.get(TREE_METADATA, key) for key in keys)
        self.lost = sorted(lost)
        self.knows_all_losses = is_complete and all(index.is_intact for index in indexes)

    def _missing_records(self) -> Iterator[bytes]:
        """Yields the key in TREE_REVS of each latest record that has not been copied by then."""
        with self.staging.begin_read() as txn:
            lost, _ = keys_without_record(txn)
        for key in sorted(encode_record_key(entry.position) for entry in lost):
            with self.staging.begin_read() as txn:
                is_missing = txn.get(TREE_REVS, key) is None
            if is_missing:
                yield key

    def import_into(self, store: LmdbStore) -> None:
        """Writes the records and new indexes. `staging` may be closed afterwards."""
        trusted = self.lost if self.knows_all_losses else []
        with self.staging.begin_read() as txn, scratch() as key_file:
            records = heapq.merge(self._intact_records(txn), map(_placeholder, trusted))
            Importer(store, key_file, HistoryFilter()).rebuild(records)
        with store.begin_write() as txn:
            for entry in trusted:
                self.has_lost_stamps |= entry.is_tombstone
                if not entry.is_tombstone:
                    main, sub = entry.position
                    chunks = encode_record_key((main, sub)), encode_record_key((main, sub + 1))
                    for key, _ in list(txn.items(TREE_REVS, *chunks)):
                        txn.delete(TREE_REVS, key)
            txn.commit()

    def _intact_records(self, txn: ReadTxn) -> Iterator[ImportedRecord]:
        for record in _records(txn):
            main, _ = record.position
            if not self.is_intact:
                is_indexed = maybe_latest_position(txn, record.key) is not None
                if self.knows_all_losses and not is_indexed and main <= self.compacted:
                    continue  # A stale page has kept a key that was deleted and compacted.
                if record.previous and maybe_record(txn, record.previous) is None:
                    self.complete_from = max(self.complete_from, main)
            self.newest = main
            self.has_lost_stamps |= record.has_lost_stamp
            self.has_lost_metadata |= record.has_lost_metadata
            yield record.position, record.is_tombstone, record.message

    def finish(self, txn: WriteTxn, report: SalvageReport) -> None:
        """After the WAL was applied, reports the losses, and compacts the incomplete history."""
        if self.has_lost_stamps:
            report.notes.append("some revisions have lost their time, author and message")
        if self.has_lost_metadata:
            report.losses.append(
                "some keys have lost their metadata, such as the types of imported values: import "
                "their files again"
            )
        if self.is_intact:
            return
        if not self.knows_all_losses:
            report.losses.append(
                "records are lost, and the key index can't tell all of their keys: any key may be "
                "missing, have an older value, or exist although it was deleted"
            )
        for entry in self.lost:
            latest = maybe_latest_position(txn, entry.key) or entry.position
            self.complete_from = max(self.complete_from, latest[0])
            if latest <= entry.position and not entry.is_tombstone:
                report.losses.append(
                    f"the key {name_of(entry.key)} is missing or has an older value: its value of "
                    f"revision {entry.position[0]} is lost"
                )
        compacted, _ = last_compaction(txn)
        if self.complete_from > compacted:
            compacted = min(self.complete_from, stored_revision(txn))
            report.notes.append(
                f"the history is compacted up to revision {compacted}, because it lacks a record"
            )
        if compacted:
            put_compaction(txn, compacted, is_freed=False)


def _records(txn: ReadTxn) -> Iterator[StoredRecord]:
    """Yields the intact records, in the order of revisions."""
    for key, _ in txn.items(TREE_REVS):
        parts = split_record_key(key)
        assert parts is not None, "TreeCopy has checked the keys"
        main, sub, chunk = parts
        if chunk == 0 and (record := maybe_record(txn, (main, sub))):
            yield record


def _placeholder(entry: IndexedKey) -> ImportedRecord:
    """Returns a record without a value, from which an import derives this index entry."""
    message = KeyValue(
        key=entry.key,
        create_revision=entry.create_revision,
        version=entry.version,
        lease=entry.lease,
    )
    return entry.position, entry.is_tombstone, message.SerializeToString()
