"""The wire format of Raft messages, version 1.

The peer transport adds and checks the cluster and sender ids, and carries snapshot bytes
separately. Decoding copies each entry's data once. It rejects unknown versions, flags and types,
and raises only DecodeError.

```
 0 u8  version = 1        1 u8  type (`types`)      2 u8  flags: bit0 reject, bit1 snapshot
 3 u8  zero               4 u32 entries (count)
 8 u64 to                16 u64 sender             24 u64 term
32 u64 index             40 u64 log_term           48 u64 commit
56 u64 hint              64 u64 context            72 u64 commit_term
80 entries: { u64 index, u64 term, u32 type, u32 length } + data
.. with bit1: { u64 index, u64 term, u64 configuration_index, u64 length } + configuration
```
A heartbeat of term 2 from 1 to 2, commit 5, round 3: 01 03 00 00 00000000, then as u64
2, 1, 2, 0, 0, 5, 0, 3, 0.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_load_u32, kv_load_u64, kv_store_u32, kv_store_u64
from kvnode.raft.types cimport Message

from kvnode.base.errors import DecodeError
from kvnode.base.tuples import new_tuple
from kvnode.raft.configuration import decode_configuration, encode_configuration
from kvnode.raft.types import ENTRY_CONFIGURATION, MESSAGE_TYPES, Entry, Snapshot

cdef enum:
    VERSION = 1
    FLAG_REJECT = 1
    FLAG_SNAPSHOT = 2
    HEAD_BYTES = 80
    ENTRY_HEAD_BYTES = 24
    SNAPSHOT_HEAD_BYTES = 32

cdef uint32_t ENTRY_TYPE_MAX = ENTRY_CONFIGURATION


cdef size_t entries_size(entries) except? 0:
    cdef size_t size = 0
    for entry in entries:
        size += ENTRY_HEAD_BYTES + <size_t> len((<tuple> entry)[3])
    return size


cdef int put_entry_head(uint8_t *p, tuple entry) except -1:
    kv_store_u64(p, entry[0])
    kv_store_u64(p + 8, entry[1])
    kv_store_u32(p + 16, entry[2])
    kv_store_u32(p + 20, <uint32_t> len(entry[3]))
    return 0


cdef uint8_t *put_entries(uint8_t *p, entries) except NULL:
    """Write entries with their heads. Return the end of the output."""
    cdef bytes data
    for entry in entries:
        data = (<tuple> entry)[3]
        put_entry_head(p, <tuple> entry)
        p += ENTRY_HEAD_BYTES
        if len(data):
            memcpy(p, <const char *> data, <size_t> len(data))
            p += len(data)
    return p


def entry_parts(entries):
    """Return the parts of a frame for entries (index, term, type, data), without copying data."""
    cdef uint8_t head[ENTRY_HEAD_BYTES]
    cdef list parts = []
    for entry in entries:
        put_entry_head(head, <tuple> entry)
        parts.append(PyBytes_FromStringAndSize(<char *> head, ENTRY_HEAD_BYTES))
        parts.append((<tuple> entry)[3])
    return parts


def encode_message(Message message not None):
    """Encode a `Message`."""
    cdef bytes configuration = b""
    cdef bytes out
    cdef uint8_t *p
    entries = message.entries
    snapshot = message.snapshot
    cdef size_t size = HEAD_BYTES + entries_size(entries)
    if snapshot is not None:
        configuration = encode_configuration(snapshot.configuration)
        size += SNAPSHOT_HEAD_BYTES + <size_t> len(configuration)
    out = PyBytes_FromStringAndSize(NULL, <Py_ssize_t> size)
    p = <uint8_t *> PyBytes_AS_STRING(out)
    p[0] = VERSION
    p[1] = <uint8_t> message.type
    p[2] = FLAG_REJECT if message.reject else 0
    if snapshot is not None:
        p[2] |= FLAG_SNAPSHOT
    p[3] = 0
    kv_store_u32(p + 4, <uint32_t> len(entries))
    kv_store_u64(p + 8, message.to)
    kv_store_u64(p + 16, message.sender)
    kv_store_u64(p + 24, message.term)
    kv_store_u64(p + 32, message.index)
    kv_store_u64(p + 40, message.log_term)
    kv_store_u64(p + 48, message.commit)
    kv_store_u64(p + 56, message.hint)
    kv_store_u64(p + 64, message.context)
    kv_store_u64(p + 72, message.commit_term)
    p = put_entries(p + HEAD_BYTES, entries)
    if snapshot is not None:
        kv_store_u64(p, snapshot.index)
        kv_store_u64(p + 8, snapshot.term)
        kv_store_u64(p + 16, snapshot.configuration_index)
        kv_store_u64(p + 24, <uint64_t> len(configuration))
        memcpy(
            p + SNAPSHOT_HEAD_BYTES, PyBytes_AS_STRING(configuration), <size_t> len(configuration)
        )
    return out


def decode_message(data):
    """Inverse of `encode_message`; raises DecodeError only."""
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        return decode(<const uint8_t *> view.buf, <size_t> view.len)
    finally:
        PyBuffer_Release(&view)


cdef Message decode_head(const uint8_t *head, size_t size):
    """Return a message that still lacks its entries and its snapshot."""
    if size < HEAD_BYTES:
        raise DecodeError("message: shorter than its header")
    if head[0] != VERSION:
        raise DecodeError(
            f"message: it has version {head[0]}, but this kvnode reads {<int>VERSION}"
        )
    if head[3] or head[2] & ~(FLAG_REJECT | FLAG_SNAPSHOT):
        raise DecodeError(f"message: unknown flags {head[2]}")
    if head[1] not in MESSAGE_TYPES:
        raise DecodeError(f"message: unknown type {head[1]}")
    if kv_load_u64(head + 8) == 0 or kv_load_u64(head + 16) == 0:
        raise DecodeError("message: the sender or recipient is 0")
    cdef Message message = Message.__new__(Message)
    message.type = head[1]
    message.reject = (head[2] & FLAG_REJECT) != 0
    message.to = kv_load_u64(head + 8)
    message.sender = kv_load_u64(head + 16)
    message.term = kv_load_u64(head + 24)
    message.index = kv_load_u64(head + 32)
    message.log_term = kv_load_u64(head + 40)
    message.commit = kv_load_u64(head + 48)
    message.hint = kv_load_u64(head + 56)
    message.context = kv_load_u64(head + 64)
    message.commit_term = kv_load_u64(head + 72)
    return message


cdef object decode(const uint8_t *p, size_t size):
    cdef const uint8_t *end = p + size
    cdef const uint8_t *head = p
    cdef uint32_t _, length, kind
    cdef bytes data
    cdef list entries = []
    cdef Message message = decode_head(head, size)
    p += HEAD_BYTES
    for _ in range(kv_load_u32(head + 4)):
        if end - p < ENTRY_HEAD_BYTES:
            raise DecodeError("message: an entry is truncated")
        kind = kv_load_u32(p + 16)
        length = kv_load_u32(p + 20)
        if length > <size_t> (end - p) - ENTRY_HEAD_BYTES or kind > ENTRY_TYPE_MAX:
            raise DecodeError("message: an entry is truncated or of an unknown type")
        data = (<const char *> p)[ENTRY_HEAD_BYTES : ENTRY_HEAD_BYTES + length]
        entries.append(new_tuple(Entry, (kv_load_u64(p), kv_load_u64(p + 8), kind, data)))
        p += ENTRY_HEAD_BYTES + length
    snapshot = None
    if head[2] & FLAG_SNAPSHOT:
        if (
            end - p < SNAPSHOT_HEAD_BYTES
            or kv_load_u64(p + 24) > <size_t> (end - p) - SNAPSHOT_HEAD_BYTES
        ):
            raise DecodeError("message: the snapshot is truncated")
        length = <uint32_t> kv_load_u64(p + 24)
        data = (<const char *> p)[SNAPSHOT_HEAD_BYTES : SNAPSHOT_HEAD_BYTES + length]
        snapshot = Snapshot(
            index=kv_load_u64(p),
            term=kv_load_u64(p + 8),
            configuration=decode_configuration(data),
            configuration_index=kv_load_u64(p + 16),
        )
        p += SNAPSHOT_HEAD_BYTES + length
    if p != end:
        raise DecodeError("message: bytes after its end")
    message.entries = tuple(entries)
    message.snapshot = snapshot
    return message
