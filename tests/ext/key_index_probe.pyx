"""Lets tests and benchmarks use the key index, its records and its counts directly."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_buf_init, kv_slice
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.kv_messages cimport KeyValue
from kvnode._core.mvcc.counts cimport (
    Counter,
    Position,
    Tally,
    counter_add,
    counter_flush,
    counter_free,
    counter_init,
    counter_remove,
    counter_trim,
)
from kvnode._core.mvcc.key_index cimport (
    IndexIter,
    Meta,
    free_version,
    index_at,
    index_get,
    iter_close,
    iter_init,
    iter_next,
    write_version,
)
from kvnode._core.mvcc.records cimport (
    REC_OK,
    REC_TOMBSTONE,
    Record,
    Stamp,
    decode_record,
    exists,
    key_of_kv,
    read_head,
    read_record,
)
from kvnode._core.storage.store_txn cimport ReadTxn, WriteTxn

from kvnode.base.errors import CorruptionError


cdef tuple as_tuple(const Meta *meta):
    return (
        meta.mod_main,
        meta.mod_sub,
        meta.create,
        meta.version,
        meta.lease,
        bool(meta.is_tombstone),
        meta.depth,
    )


def get(ReadTxn txn not None, bytes key not None):
    """Returns the key's entry (main, sub, create, version, lease, tombstone, depth), or None."""
    cdef Meta meta
    return as_tuple(&meta) if exists(index_get(txn.ops, txn.txn, slice_of(key), &meta)) else None


def at(ReadTxn txn not None, bytes key not None, uint64_t revision, uint64_t floor=0):
    """Returns ((main, sub) or None, steps) for the key's record that is visible at `revision`."""
    cdef Meta meta
    cdef uint64_t main
    cdef uint32_t sub
    cdef uint32_t steps = 0
    rc = index_get(txn.ops, txn.txn, slice_of(key), &meta)
    rc = rc or index_at(
        txn.ops, txn.txn, slice_of(key), &meta, revision, floor, &main, &sub, &steps
    )
    return ((main, sub), steps) if exists(rc) else (None, steps)


def scan(ReadTxn txn not None, bytes start not None, bytes end not None):
    """Returns [(key, entry)] for a range; see IndexIter."""
    cdef IndexIter it
    cdef list out = []
    iter_init(&it, txn.ops, txn.txn, slice_of(start), slice_of(end))
    while exists(iter_next(&it)):
        out.append((bytes_of(it.key), as_tuple(&it.meta)))
    iter_close(&it)
    return out


def read(ReadTxn txn not None, uint64_t main, uint32_t sub=0):
    """Returns a record as (flags, depth, prev_main, prev_sub, KeyValue message), or None."""
    cdef Record rec
    cdef kv_buf buf
    kv_buf_init(&buf)
    try:
        if not exists(read_record(txn.ops, txn.txn, main, sub, &rec, &buf)):
            return None
        return rec.flags, rec.depth, rec.prev_main, rec.prev_sub, bytes_of(rec.kv)
    finally:
        kv_buf_free(&buf)


def write(
    WriteTxn txn not None,
    uint64_t main,
    uint32_t sub,
    bytes key not None,
    bytes value,
    uint64_t lease=0,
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
    cdef Meta old
    if value is not None:
        kv.value = slice_of(value)
        kv.lease = lease
    written = write_version(txn.ops, txn.txn, &kv, sub, value is None, &unknown, &old, &crc)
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
    cdef Meta old
    cdef uint32_t crc
    cdef Stamp unknown = Stamp(time_ms=0, author=0, has_message=False)
    for key in keys:
        kv.key = slice_of(key)
        write_version(
            txn.ops, txn.txn, &kv, sub=0, tombstone=False, stamp=&unknown, old=&old, crc=&crc
        )
        kv.mod_revision += 1


def free(WriteTxn txn not None, uint64_t main, uint32_t sub, uint64_t compacted):
    """Frees what the record (main, sub) makes due, if it exists. True: its key is gone."""
    cdef Record rec, prev
    cdef kv_slice key
    if not exists(read_head(txn.ops, txn.txn, main, sub, &rec) or key_of_kv(rec.kv, &key)):
        return False
    copy = bytes_of(key)
    if rec.prev_main and exists(read_head(txn.ops, txn.txn, rec.prev_main, rec.prev_sub, &prev)):
        free_version(txn.ops, txn.txn, slice_of(copy), &prev)
    return (
        rec.flags & REC_TOMBSTONE != 0
        and main < compacted
        and free_version(txn.ops, txn.txn, slice_of(copy), &rec)
    )


def decode(bytes value not None, unsigned long long main, unsigned int sub=0):
    """Decodes chunk 0 into (flags, depth, prev_main, prev_sub, kv_bytes, kv).

    `kv` is the part of the message in this chunk. Raises only CorruptionError.
    """
    cdef Record rec
    if decode_record(slice_of(value), main, sub, &rec) != REC_OK:
        raise CorruptionError(f"record ({main}, {sub}) is damaged")
    return rec.flags, rec.depth, rec.prev_main, rec.prev_sub, rec.kv_bytes, bytes_of(rec.kv)


cdef class CounterProbe:
    """A Counter for tests that write the index without a state machine."""

    cdef Counter counter

    def __cinit__(self, WriteTxn txn not None, int64_t block_max):
        counter_init(&self.counter, txn.ops)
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
            &self.counter, txn.txn, slice_of(key), Position(main, sub), Tally(live, entries)
        )

    def flush(self, WriteTxn txn not None):
        counter_flush(&self.counter, txn.txn)

    def trim(self, WriteTxn txn not None, list removed not None, uint64_t freed):
        for key in removed:
            counter_remove(&self.counter, slice_of(key))
        counter_trim(&self.counter, txn.txn, freed)
