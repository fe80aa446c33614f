"""The keys in the large buckets of a snapshot file. bucket_keys.pyx has the layouts."""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_load_be64, kv_slice, kv_store_be64

cdef enum:
    ETCD_REVISION_BYTES = 17
    NUMBER_NAME_BYTES = 8
    SESSION_NAME_BYTES = 9


cdef inline kv_slice etcd_record_name(
    uint8_t *space, uint64_t main, uint64_t sub, bint tombstone
) noexcept nogil:
    """Builds a key of etcd's bucket "key" in `space` (ETCD_REVISION_BYTES + 1)."""
    kv_store_be64(space, main)
    space[8] = c"_"
    kv_store_be64(space + 9, sub)
    if not tombstone:
        return kv_slice(space, ETCD_REVISION_BYTES)
    space[ETCD_REVISION_BYTES] = c"t"
    return kv_slice(space, ETCD_REVISION_BYTES + 1)


cdef inline uint64_t main_of_name(kv_slice name) noexcept nogil:
    """Returns the revision in a record's name, which has at least ETCD_REVISION_BYTES."""
    return kv_load_be64(name.p)


cdef inline bint is_tombstone_name(kv_slice name) noexcept nogil:
    return name.n > ETCD_REVISION_BYTES


cdef inline bint decode_record_name(kv_slice name, uint64_t *main, uint64_t *sub) noexcept nogil:
    """Returns False if the name is malformed."""
    cdef bint has_mark = name.n == ETCD_REVISION_BYTES + 1 and name.p[ETCD_REVISION_BYTES] == c"t"
    if (name.n != ETCD_REVISION_BYTES and not has_mark) or name.p[8] != c"_":
        return False
    main[0] = main_of_name(name)
    sub[0] = kv_load_be64(name.p + 9)
    return True


cdef inline kv_slice number_name(uint8_t *space, uint64_t number) noexcept nogil:
    """Builds the name of a lease or a stamp in `space` (NUMBER_NAME_BYTES)."""
    kv_store_be64(space, number)
    return kv_slice(space, NUMBER_NAME_BYTES)


cdef inline bint decode_number_name(kv_slice name, uint64_t *number) noexcept nogil:
    """Returns False if the name is malformed."""
    if name.n != NUMBER_NAME_BYTES:
        return False
    number[0] = kv_load_be64(name.p)
    return True


cdef inline kv_slice session_name(uint8_t *space, kv_slice key) noexcept nogil:
    """Builds a name in `space` (SESSION_NAME_BYTES). It is empty if the stored key is malformed."""
    if key.n + 1 != SESSION_NAME_BYTES:
        return kv_slice(NULL, 0)
    space[0] = c"s"
    memcpy(space + 1, key.p, key.n)
    return kv_slice(space, SESSION_NAME_BYTES)


cdef inline kv_slice key_of_session_name(kv_slice name) noexcept nogil:
    """The inverse of `session_name`. The key is empty if the name is not a session's."""
    if name.n != SESSION_NAME_BYTES or name.p[0] != c"s":
        return kv_slice(NULL, 0)
    return kv_slice(name.p + 1, name.n - 1)
