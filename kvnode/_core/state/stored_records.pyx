"""Decodes records and index entries into Python objects, for code that expects corrupt ones.

A record's position is the pair (main, sub). The store must be able to read its own pages, but its
entries may have any content. server/offline/salvage uses this to copy what is intact out of a
corrupt database.
"""

from collections import namedtuple

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_clear, kv_buf_free, kv_buf_init, kv_slice
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.kv_messages cimport KeyValue, decode_kv
from kvnode._core.lease.leases cimport Lease, decode_lease_record
from kvnode._core.mvcc.key_index cimport (
    IndexEntry,
    IndexIter,
    index_get,
    iter_close,
    iter_init,
    iter_next,
)
from kvnode._core.mvcc.key_metadata cimport append_metadata
from kvnode._core.mvcc.records cimport (
    REC_KEY_BYTES,
    REC_TOMBSTONE,
    Record,
    check_memory,
    decode_record,
    decode_record_key,
    exists,
    finish_record,
    read_head,
    record_chunks,
    record_key,
)
from kvnode._core.mvcc.stamps cimport append_stamp
from kvnode._core.shared.codes cimport CODE_OK
from kvnode._core.storage.store cimport STATUS_CORRUPT, STATUS_OK, Status
from kvnode._core.storage.store_txn cimport ReadTxn

StoredRecord = namedtuple(
    "StoredRecord",
    "position is_tombstone message key previous chunk_count has_lost_stamp has_lost_metadata",
)
IndexedKey = namedtuple("IndexedKey", "position is_tombstone key create_revision version lease")


cdef bint is_intact(Status rc) except -1:
    return rc != STATUS_CORRUPT and exists(rc)


def encode_record_key(position):
    """Returns the key of a record's first chunk in TREE_REVS."""
    cdef uint8_t space[REC_KEY_BYTES]
    return bytes_of(record_key(space, position[0], position[1], chunk=0))


def may_be_chunk(bytes key not None, bytes value not None):
    """Checks an entry of TREE_REVS, as far as that is possible without the other chunks."""
    cdef uint64_t main
    cdef uint32_t sub, chunk
    cdef Record record
    cdef KeyValue kv
    if decode_record_key(slice_of(key), &main, &sub, &chunk) != STATUS_OK:
        return False
    if chunk:
        return True
    if decode_record(slice_of(value), main, sub, &record) != STATUS_OK:
        return False
    # The KeyValue may end within its value, but the revision comes before that.
    decode_kv(record.kv.p, record.kv.n, &kv)
    return <uint64_t>kv.mod_revision == main


def is_lease(bytes key not None, bytes value not None):
    """Checks an entry of TREE_LEASES."""
    cdef int64_t id
    cdef Lease lease
    return decode_lease_record(slice_of(key), slice_of(value), &id, &lease) == STATUS_OK


def maybe_record(ReadTxn txn not None, position):
    """Returns a StoredRecord, or None if it is missing or corrupt. Errors: DiskError.

    Its `message` is the KeyValue with its stamp and metadata. `previous` is the position of the
    key's previous record, or None.
    """
    cdef Record record
    cdef KeyValue kv
    cdef kv_buf buf
    txn.require_open()
    if not is_intact(read_head(txn.txn, position[0], position[1], &record)):
        return None
    chunk_count = record_chunks(&record)
    kv_buf_init(&buf)
    try:
        if not is_intact(finish_record(txn.txn, &record, &buf)):
            return None
        if decode_kv(record.kv.p, record.kv.n, &kv) != CODE_OK:
            return None
        message, key = bytes_of(record.kv), bytes_of(kv.key)
        kv_buf_clear(&buf)
        # A lost stamp does not make the key and the value unusable.
        has_lost_stamp = not is_intact(append_stamp(txn.txn, &record, &buf))
        has_lost_metadata = not is_intact(append_metadata(txn.txn, &record, &buf))
        check_memory(buf.err)
        return StoredRecord(
            position,
            record.flags & REC_TOMBSTONE != 0,
            message + bytes_of(kv_slice(buf.p, buf.n)),
            key,
            (record.prev_main, record.prev_sub) if record.prev_main else None,
            chunk_count,
            has_lost_stamp,
            has_lost_metadata,
        )
    finally:
        kv_buf_free(&buf)


def maybe_latest_position(ReadTxn txn not None, bytes key not None):
    """Returns the position in a key's index entry, or None if that is missing or corrupt."""
    cdef IndexEntry entry
    txn.require_open()
    if not is_intact(index_get(txn.txn, slice_of(key), &entry)):
        return None
    return entry.mod_main, entry.mod_sub


def keys_without_record(ReadTxn txn not None):
    """Returns an IndexedKey for each key whose latest record is missing or corrupt.

    It also returns whether that list is complete. It isn't if the index contradicts a record, or
    can't be read to its end. Errors: DiskError.
    """
    cdef IndexIter keys
    cdef IndexEntry *entry = &keys.entry
    cdef kv_slice lowest = kv_slice(<const uint8_t *>b"\0", 1)
    cdef Status rc
    found, agrees = [], True
    txn.require_open()
    # The range from "\0" to "\0" selects all keys.
    iter_init(&keys, txn.txn, lowest, lowest)
    try:
        rc = iter_next(&keys)
        while is_intact(rc):
            position, key = (entry.mod_main, entry.mod_sub), bytes_of(keys.key)
            record = maybe_record(txn, position)
            if record is None:
                numbers = entry.create, entry.version, <int64_t>entry.lease
                found.append(IndexedKey(position, entry.is_tombstone != 0, key, *numbers))
            elif record.key != key:
                agrees = False
            rc = iter_next(&keys)
    finally:
        iter_close(&keys)
    return found, agrees and rc != STATUS_CORRUPT
