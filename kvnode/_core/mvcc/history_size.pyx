"""Measures history: the stored bytes that a compaction would free.

A put makes its key's previous version history, and a delete also its own tombstone. Those bytes
count for the revision of the put or the delete, because a compaction at that revision frees them:

    revision 2   put a = 500 bytes     0
    revision 3   put a = 10 bytes      the record of revision 2
    revision 4   delete a              the record of revision 3, and the tombstone

The unused parts of pages don't count. Neither does a corrupt record, which the scrubber reports.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.codec.stamp_messages cimport StampMessage
from kvnode._core.mvcc.key_metadata cimport read_metadata
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.records cimport (
    REC_HEAD_BYTES,
    REC_KEY_BYTES,
    REC_TOMBSTONE,
    Record,
    decode_record,
    decode_record_key,
    must,
    read_head,
    record_key,
)
from kvnode._core.mvcc.stamps cimport read_stamp
from kvnode._core.storage.store cimport (
    STATUS_OK,
    TREE_REVS,
    StoreTxn,
    TreeScan,
    scan_close,
    scan_next,
    scan_open,
    txn_is_open,
)

cdef enum:
    LMDB_ENTRY_BYTES = 10
    STEP_CHUNKS_MAX = 200  # each may need a page from the disk


cdef uint64_t record_bytes(StoreTxn txn, const Record *record) noexcept:
    """Returns a record's space. The first record of a revision also counts the commit message."""
    cdef uint64_t size = LMDB_ENTRY_BYTES + REC_KEY_BYTES + REC_HEAD_BYTES + record.kv_bytes
    cdef StampMessage stamp
    cdef kv_slice metadata
    if read_metadata(txn, record, &metadata) == STATUS_OK and metadata.n:
        size += LMDB_ENTRY_BYTES + REC_KEY_BYTES + metadata.n
    if record.flags & REC_TOMBSTONE:
        size += LMDB_ENTRY_BYTES + record.kv_bytes  # about the size of its key in the index
    if record.sub == 0 and record.stamp.has_message:
        if read_stamp(txn, record.main, &record.stamp, &stamp) == STATUS_OK:
            size += stamp.message.n
    return size


cdef uint64_t history_bytes(StoreTxn txn, const Record *record) noexcept:
    """Returns the bytes that became history when this record was written."""
    cdef uint64_t size = record_bytes(txn, record) if record.flags & REC_TOMBSTONE else 0
    cdef Record previous
    if (
        record.prev_main
        and read_head(txn, record.prev_main, record.prev_sub, &previous) == STATUS_OK
    ):
        if not previous.flags & REC_TOMBSTONE:  # a tombstone has counted itself
            size += record_bytes(txn, &previous)
    return size


cdef class HistoryScan:
    """Visits each record after the compact revision once, in steps.

    It holds only a position. So each step may read another snapshot, or another generation.
    """

    cdef readonly uint64_t revision
    """The revision of the last record that was visited."""
    cdef uint32_t next_sub

    def step(self, RangeReader reader not None, uint64_t bytes_max):
        """Visits the next records, until they have `bytes_max` of history or the step is over.

        Returns their bytes of history, or None if no record is left. Errors: DiskError.
        """
        assert txn_is_open(reader.txn), "refresh the reader first"
        if self.revision <= reader.heads.compacted:
            # This is the first step, or a compaction has overtaken the scan.
            self.revision = reader.heads.compacted + 1
            self.next_sub = 0
        cdef uint8_t space[REC_KEY_BYTES]
        cdef TreeScan scan = scan_open(
            reader.txn, TREE_REVS, record_key(space, self.revision, self.next_sub, chunk=0)
        )
        cdef uint64_t main
        cdef uint64_t total_bytes = 0
        cdef uint64_t chunks = 0
        cdef uint32_t sub, chunk
        cdef bint has_moved = False
        cdef Record record
        while scan_next(&scan):
            chunks += 1
            # Chunk 0 has the size of the whole record, so later chunks add nothing.
            if decode_record_key(scan.key, &main, &sub, &chunk) != STATUS_OK or chunk != 0:
                continue
            if not self.revision <= main <= reader.heads.revision:  # a corrupt key
                continue
            self.revision = main
            self.next_sub = sub + 1
            has_moved = True
            if decode_record(scan.value, main, sub, &record) == STATUS_OK:
                total_bytes += history_bytes(reader.txn, &record)
            if total_bytes >= bytes_max or chunks >= STEP_CHUNKS_MAX:
                break
        must(scan_close(&scan))
        return total_bytes if has_moved else None


def is_collecting_garbage(RangeReader reader not None):
    """Returns whether compacted records still take space in the reader's snapshot."""
    return reader.heads.freed_wholly < reader.heads.compacted
