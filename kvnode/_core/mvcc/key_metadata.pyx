"""Stores the metadata of keys: a few opaque bytes beside a value, such as its type.

Metadata belongs to a record, not to the key as a whole. So a read at an old revision gets the
metadata of that time. A put that sets none copies that of the key's previous record. A delete's
record has none, so a key that is created again starts without.

TREE_METADATA, whose checksums are the store's:

    the record's key in TREE_REVS, with chunk 0 -> 1 to METADATA_BYTES_MAX bytes

It is not in the record, whose KeyValue is copied into responses and hashed as etcd's is.

Invariant: a record has the flag REC_METADATA exactly if it has an entry here. So reading a key
without metadata needs no search, and a lost entry is found to be corruption.
"""

from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_put_bytes, kv_put_varint
from kvnode._core.codec.field_numbers cimport LONG_TAG_KEY_VALUE_METADATA
from kvnode._core.mvcc.records cimport (
    REC_KEY_BYTES,
    REC_METADATA,
    decode_record_key,
    record_key,
    required,
)
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_OK,
    TREE_METADATA,
    store_delete,
    store_get,
    store_put,
)


cdef inline Status check_size(kv_slice metadata) noexcept nogil:
    return STATUS_OK if 0 < metadata.n <= METADATA_BYTES_MAX else STATUS_CORRUPT


cdef Status get_entry(StoreTxn txn, uint64_t main, uint32_t sub, kv_slice *value) noexcept nogil:
    cdef uint8_t space[REC_KEY_BYTES]
    cdef kv_slice key = record_key(space, main, sub, chunk=0)
    return store_get(txn, TREE_METADATA, key, value) or check_size(value[0])


cdef Status write_metadata(StoreTxn txn, RecordHead *head, NewMetadata *metadata) noexcept nogil:
    """Stores the metadata of a put's record, and sets the flag in the `head` to be appended."""
    cdef uint8_t space[REC_KEY_BYTES]
    cdef kv_slice inherited
    cdef Status rc
    if metadata.data.p == NULL and head.prev_main:
        # The entry is searched without reading the previous record, which may be on a cold page.
        rc = get_entry(txn, head.prev_main, head.prev_sub, &inherited)
        if rc != STATUS_OK:
            return STATUS_OK if rc == STATUS_NOT_FOUND else rc
        memcpy(metadata.copy, inherited.p, inherited.n)  # the store is about to change
        metadata.data = kv_slice(&metadata.copy[0], inherited.n)
    if metadata.data.n == 0:
        return STATUS_OK
    head.flags |= REC_METADATA
    cdef kv_slice key = record_key(space, head.main, head.sub, chunk=0)
    return check_size(metadata.data) or store_put(txn, TREE_METADATA, key, metadata.data)


cdef Status free_metadata(StoreTxn txn, const Record *record) noexcept nogil:
    """Deletes the metadata of a record that is being deleted, if it has any."""
    cdef uint8_t space[REC_KEY_BYTES]
    if not record.flags & REC_METADATA:
        return STATUS_OK
    cdef kv_slice key = record_key(space, record.main, record.sub, chunk=0)
    return required(store_delete(txn, TREE_METADATA, key))


cdef Status read_metadata(StoreTxn txn, const Record *record, kv_slice *metadata) noexcept nogil:
    """Finds a record's metadata. It points into the store, and is empty if there is none."""
    metadata[0] = kv_slice(NULL, 0)
    if not record.flags & REC_METADATA:
        return STATUS_OK
    return required(get_entry(txn, record.main, record.sub, metadata))


cdef Status append_metadata(StoreTxn txn, const Record *record, kv_buf *out) noexcept nogil:
    """Appends the record's metadata as a field of KeyValue, if it has any."""
    cdef kv_slice metadata
    cdef Status rc = read_metadata(txn, record, &metadata)
    if rc == STATUS_OK and metadata.n:
        kv_put_varint(out, LONG_TAG_KEY_VALUE_METADATA)
        kv_put_varint(out, metadata.n)
        kv_put_bytes(out, metadata.p, metadata.n)
    return rc


cdef Status decode_metadata_entry(
    kv_slice key, kv_slice value, uint64_t *main, uint32_t *sub
) noexcept nogil:
    """Checks an entry of TREE_METADATA, and finds the revision of its record."""
    cdef uint32_t chunk
    cdef Status rc = decode_record_key(key, main, sub, &chunk) or check_size(value)
    return rc or (STATUS_CORRUPT if chunk else STATUS_OK)
