"""Adds checksums to the entries that the key index had before FORMAT_INDEX_CHECKSUMS, in steps.

An entry with a flipped bit must not get a valid checksum, so each is first compared with its
record. Every member does this by itself, at its own pace. "unchecked" in TREE_META is the key at
which the next step starts (mvcc/meta_values). Once that is empty, the store refuses any entry
without a checksum.

Invariants:
1. Every entry before "unchecked" has a checksum, and so do the node references that lead to it.
2. A step changes only how entries are stored. No response, hash or work budget depends on it.
3. A step stores its entries and its position in one transaction, so a crash only repeats work.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_clear,
    kv_buf_trim,
    kv_put_bytes,
    kv_slice,
    kv_slice_cmp,
)
from kvnode._core.codec.kv_messages cimport KeyValue, decode_kv
from kvnode._core.mvcc.key_index cimport (
    IndexEntry,
    IndexIter,
    entry_mismatch,
    index_write,
    iter_close,
    iter_init,
    iter_next,
)
from kvnode._core.mvcc.meta_values cimport read_unchecked, write_value
from kvnode._core.mvcc.records cimport (
    SCRATCH_KEEP,
    Record,
    check_memory,
    exists,
    must,
    read_record,
    required,
)
from kvnode._core.shared.codes cimport CODE_OK
from kvnode._core.shared.work cimport work_clock_after, work_clock_reached
from kvnode._core.storage.store cimport STATUS_CORRUPT, STATUS_NOT_FOUND, STATUS_OK, Status
from kvnode._core.txn.writer cimport next_key, push_key

from kvnode.base.versions import FORMAT_INDEX_CHECKSUMS

cdef uint8_t format_index_checksums = FORMAT_INDEX_CHECKSUMS


cdef Status compare_with_record(
    KeyWriter *writer, kv_slice key, const IndexEntry *entry
) noexcept nogil:
    """Returns STATUS_CORRUPT unless the entry points to a record of `key` with the same fields."""
    cdef Record record
    cdef KeyValue kv
    cdef Status rc = read_record(writer.txn, entry.mod_main, entry.mod_sub, &record, &writer.value)
    if rc != STATUS_OK:
        return required(rc)
    if decode_kv(record.kv.p, record.kv.n, &kv) != CODE_OK or kv_slice_cmp(kv.key, key) != 0:
        return STATUS_CORRUPT
    return STATUS_OK if entry_mismatch(entry, &record, &kv) == NULL else STATUS_CORRUPT


cdef Status list_entries(
    KeyWriter *writer, kv_slice start, uint64_t keys_max, uint64_t deadline
) noexcept nogil:
    """Fills writer.keys with keys from `start` on, each followed by its compared entry.

    The list ends with the key at which to continue, which is empty at the end of the index.
    """
    cdef kv_buf *listed = &writer.keys
    cdef IndexIter keys
    cdef uint64_t count = 0
    kv_buf_clear(listed)
    iter_init(&keys, writer.txn, start, end=kv_slice(<const uint8_t *>b"\0", 1))
    cdef Status rc = iter_next(&keys)
    while rc == STATUS_OK and (count == 0 or count < keys_max and not work_clock_reached(deadline)):
        push_key(listed, keys.key)
        kv_put_bytes(listed, &keys.entry, sizeof(IndexEntry))
        count += 1
        rc = compare_with_record(writer, keys.key, &keys.entry) or iter_next(&keys)
    push_key(listed, keys.key if rc == STATUS_OK else kv_slice(start.p, 0))
    iter_close(&keys)
    return STATUS_OK if rc == STATUS_NOT_FOUND else rc


cdef bint add_checksums(KeyWriter *writer, uint64_t keys_max, uint64_t work_max) except -1 nogil:
    """Gives checksums to up to `keys_max` entries, and returns whether more are left.

    It uses the writer's transaction, which the caller commits. It also ends after `work_max` on the
    work clock (shared/work), unless that is 0.
    """
    cdef IndexEntry entry
    cdef size_t at = 0
    cdef kv_slice key
    if not exists(read_unchecked(writer.txn, &key)):
        key = kv_slice(<const uint8_t *>b"\0", 1)  # the lowest key
    elif key.n == 0:
        return False
    writer.format = max(writer.format, format_index_checksums)
    # List the entries first, because the store must not change while an iterator is open.
    must(list_entries(writer, key, keys_max, work_clock_after(work_max)))
    check_memory(writer.keys.err)
    key = next_key(&writer.keys, &at)
    while at < writer.keys.n:
        memcpy(&entry, writer.keys.p + at, sizeof(IndexEntry))
        at += sizeof(IndexEntry)
        must(index_write(writer.txn, key, &entry, writer.format))
        key = next_key(&writer.keys, &at)
    must(write_value(writer.txn, "unchecked", key.p, key.n))
    kv_buf_trim(&writer.keys, SCRATCH_KEEP)
    kv_buf_trim(&writer.value, SCRATCH_KEEP)
    return key.n != 0
