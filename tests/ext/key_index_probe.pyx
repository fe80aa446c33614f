"""Lets tests and benchmarks use the key index, its records and its counts directly."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_buf_init, kv_slice
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.kv_messages cimport KeyValue
from kvnode._core.mvcc.counts cimport (
    KeyCounter,
    KeyCounts,
    RecordPosition,
    counter_add,
    counter_flush,
    counter_free,
    counter_init,
    counter_remove,
    counter_trim,
)
from kvnode._core.mvcc.key_index cimport (
    IndexEntry,
    IndexIter,
    free_version,
    index_at,
    index_get,
    iter_close,
    iter_init,
    iter_next,
    write_version,
)
from kvnode._core.mvcc.records cimport (
    REC_TOMBSTONE,
    Record,
    Stamp,
    decode_record,
    exists,
    finish_record,
    key_of_kv,
    must,
    read_head,
    read_record,
)
from kvnode._core.storage.store cimport STATUS_OK, store_get_next_chunk
from kvnode._core.storage.store_txn cimport ReadTxn, WriteTxn

from kvnode.base.errors import CorruptionError


cdef tuple as_tuple(const IndexEntry *entry):
    return (
        entry.mod_main,
        entry.mod_sub,
        entry.create,
        entry.version,
        entry.lease,
        bool(entry.is_tombstone),
        entry.depth,
    )


def get(ReadTxn txn not None, bytes key not None):
    """Returns the key's entry (main, sub, create, version, lease, tombstone, depth), or None."""
    cdef IndexEntry entry
    return as_tuple(&entry) if exists(index_get(txn.txn, slice_of(key), &entry)) else None


def at(ReadTxn txn not None, bytes key not None, uint64_t revision, uint64_t floor=0):
    """Returns ((main, sub) or None, steps) for the key's record that is visible at `revision`."""
    cdef IndexEntry entry
    cdef uint64_t main
    cdef uint32_t sub
    cdef uint32_t steps = 0
    rc = index_get(txn.txn, slice_of(key), &entry)
    rc = rc or index_at(txn.txn, slice_of(key), &entry, revision, floor, &main, &sub, &steps)
    return ((main, sub), steps) if exists(rc) else (None, steps)


def scan(ReadTxn txn not None, bytes start not None, bytes end not None):
    """Returns [(key, entry)] for a range; see IndexIter."""
    cdef IndexIter it
    cdef list out = []
    iter_init(&it, txn.txn, slice_of(start), slice_of(end))
    while exists(iter_next(&it)):
        out.append((bytes_of(it.key), as_tuple(&it.entry)))
    iter_close(&it)
    return out


def read(ReadTxn txn not None, uint64_t main, uint32_t sub=0):
    """Returns a record as (flags, depth, prev_main, prev_sub, KeyValue message), or None."""
    cdef Record record
    cdef kv_buf buf
    kv_buf_init(&buf)
    try:
        if not exists(read_record(txn.txn, main, sub, &record, &buf)):
            return None
        return record.flags, record.depth, record.prev_main, record.prev_sub, bytes_of(record.kv)
    finally:
        kv_buf_free(&buf)


def finish(ReadTxn txn not None, bytes first_chunk not None, uint64_t main):
    """Returns a record's KeyValue message, as a scan that has found its chunk 0 reads it."""
    cdef Record record
    cdef kv_buf buf
    kv_buf_init(&buf)
    try:
        must(decode_record(slice_of(first_chunk), main, sub=0, record=&record))
        must(finish_record(txn.txn, &record, &buf))
        return bytes_of(record.kv)
    finally:
        kv_buf_free(&buf)


def next_chunk(ReadTxn txn not None, bytes previous not None, bytes key not None):
    """Returns the value that the store's get_next_chunk finds, or None."""
    cdef kv_slice value
    if not exists(store_get_next_chunk(txn.txn, slice_of(previous), slice_of(key), &value)):
        return None
    return bytes_of(value)


def write(
    WriteTxn txn not None,
    uint64_t main,
    uint32_t sub,
    bytes key not None,
    bytes value,
    uint64_t lease=0,
    uint8_t format=0,
):
    """Puts `key`, or deletes it if `value` is None. Returns the new record's CRC, or None."""
    cdef KeyValue kv = KeyValue(
        key=slice_of(key),
        create_revision=0,
        mod_revision=main,
        version=0,
        value=kv_slice(NULL, 0),
        lease=0,
    )
    cdef uint32_t crc
    cdef Stamp unknown = Stamp(time_ms=0, author=0, has_message=False)
    cdef IndexEntry old
    if value is not None:
        kv.value = slice_of(value)
        kv.lease = lease
    written = write_version(txn.txn, &kv, sub, value is None, &unknown, format, &old, &crc)
    return crc if written else None


def write_all(WriteTxn txn not None, uint64_t main, list keys not None, bytes value not None):
    """Puts each key at its own revision, starting at `main`."""
    cdef KeyValue kv = KeyValue(
        key=kv_slice(NULL, 0),
        create_revision=0,
        mod_revision=main,
        version=0,
        value=slice_of(value),
        lease=0,
    )
    cdef IndexEntry old
    cdef uint32_t crc
    cdef Stamp unknown = Stamp(time_ms=0, author=0, has_message=False)
    for key in keys:
        kv.key = slice_of(key)
        write_version(
            txn.txn, &kv, sub=0, tombstone=False, stamp=&unknown, format=0, old=&old, crc=&crc
        )
        kv.mod_revision += 1


def free(WriteTxn txn not None, uint64_t main, uint32_t sub, uint64_t compacted):
    """Frees what the record (main, sub) makes due, if it exists. True: its key is gone."""
    cdef Record record, prev
    cdef kv_slice key
    if not exists(read_head(txn.txn, main, sub, &record) or key_of_kv(record.kv, &key)):
        return False
    copy = bytes_of(key)
    if record.prev_main and exists(read_head(txn.txn, record.prev_main, record.prev_sub, &prev)):
        free_version(txn.txn, slice_of(copy), &prev)
    return (
        record.flags & REC_TOMBSTONE != 0
        and main < compacted
        and free_version(txn.txn, slice_of(copy), &record)
    )


def decode(bytes value not None, unsigned long long main, unsigned int sub=0):
    """Decodes chunk 0 into (flags, depth, prev_main, prev_sub, kv_bytes, kv).

    `kv` is the part of the message in this chunk. Raises only CorruptionError.
    """
    cdef Record record
    if decode_record(slice_of(value), main, sub, &record) != STATUS_OK:
        raise CorruptionError(f"record ({main}, {sub}) is corrupt")
    return (
        record.flags,
        record.depth,
        record.prev_main,
        record.prev_sub,
        record.kv_bytes,
        bytes_of(record.kv),
    )


cdef class CounterProbe:
    """A KeyCounter for tests that write the index without a state machine."""

    cdef KeyCounter counter

    def __cinit__(self, WriteTxn txn not None, int64_t block_max):
        counter_init(&self.counter)
        self.counter.block_max = block_max

    def __dealloc__(self):
        counter_free(&self.counter)

    def add(
        self,
        WriteTxn txn not None,
        bytes key not None,
        uint64_t main,
        uint32_t sub,
        int live,
        int entries,
    ):
        counter_add(
            &self.counter,
            txn.txn,
            slice_of(key),
            RecordPosition(main, sub),
            KeyCounts(live, entries),
        )

    def flush(self, WriteTxn txn not None):
        counter_flush(&self.counter, txn.txn)

    def trim(self, WriteTxn txn not None, list removed not None, uint64_t freed):
        for key in removed:
            counter_remove(&self.counter, slice_of(key))
        counter_trim(&self.counter, txn.txn, freed)
