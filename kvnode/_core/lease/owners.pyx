"""Who granted each lease, and how many leases each of these owners has.

With this, `kvnode top` can name a client that leaks leases, and `kvnode lease purge` can end them.
An owner gives no rights: permissions depend only on a lease's keys.

An owner is encoded as its address, a zero byte, and its user. The user is the name of the login, or
else the one in the certificate. Names are stored as text, so they outlast a deleted user.

TREE_LEASE_OWNERS, whose checksums are the store's:

    "c" owner           u64 the number of its leases. The key is cut at ST_KEY_MAX bytes
    "l" u64 lease BE    owner

Example: `6c 0000000000000007` -> `3a 3a 31 00 61 6c` is lease 7, granted by al from ::1.

Invariants:
1. Only existing leases have an owner. Those from etcd and from format 2 have none.
2. A count is never 0, so nothing is left of an owner without leases.
"""

from heapq import heappush, heapreplace

from libc.stdint cimport UINT32_MAX, UINT64_MAX, uint8_t
from libc.string cimport memchr, memcpy

from kvnode._core.bytes.buf cimport kv_load_be64, kv_load_u64, kv_slice_cmp, kv_store_be64
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.stamp_messages cimport (
    AUTHOR_ADDRESS,
    AUTHOR_CERTIFICATE,
    AUTHOR_GRANTOR,
    author_kind,
    author_name,
)
from kvnode._core.mvcc.lease_keys cimport LEASE_KEY_BYTES, lease_entry
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.mvcc.records cimport exists, must, required
from kvnode._core.mvcc.user_numbers cimport read_user_name
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_OK,
    ST_KEY_MAX,
    TREE_LEASES,
    TREE_LEASE_KEYS,
    TREE_LEASE_OWNERS,
    TreeScan,
    scan_close,
    scan_next,
    scan_open,
    scan_range,
    store_delete,
    store_entries,
    store_get,
    store_put,
)
from kvnode._core.txn.state_hash cimport EVENT_LEASE_OWNER, fold_event_with_data
from kvnode._core.txn.writer cimport find_lease

from kvnode.base import limits

cdef enum:
    OWNER_KEY_BYTES = 9

# The first byte of a key.
cdef uint8_t COUNT_OF_OWNER = c"c"
cdef uint8_t OWNER_OF_LEASE = c"l"

cdef kv_slice EMPTY = kv_slice(<const uint8_t *>b"", 0)


# --- entries --------------------------------------------------------------------------------------

cdef kv_slice owner_key(uint8_t *space, int64_t lease) noexcept nogil:
    space[0] = OWNER_OF_LEASE
    kv_store_be64(space + 1, lease)
    return kv_slice(space, OWNER_KEY_BYTES)


cdef kv_slice count_key(uint8_t *space, kv_slice owner) noexcept nogil:
    cdef size_t n = min(owner.n, <size_t>ST_KEY_MAX - 1)
    space[0] = COUNT_OF_OWNER
    memcpy(space + 1, owner.p, n)
    return kv_slice(space, 1 + n)


cdef Owner decode_owner(kv_slice encoded) noexcept nogil:
    cdef const uint8_t *zero = <const uint8_t *>memchr(encoded.p, 0, encoded.n)
    if zero == NULL:
        return Owner(user=EMPTY, address=encoded)
    cdef size_t at = zero - encoded.p
    return Owner(user=kv_slice(zero + 1, encoded.n - at - 1), address=kv_slice(encoded.p, at))


cdef bint is_valid(kv_slice owner) noexcept nogil:
    return 1 < owner.n <= OWNER_BYTES_MAX and memchr(owner.p, 0, owner.n) != NULL


cdef Status decode_count(kv_slice value, int64_t *count) noexcept nogil:
    count[0] = kv_load_u64(value.p) if value.n == sizeof(int64_t) else 0
    return STATUS_OK if count[0] > 0 else STATUS_CORRUPT


cdef Status add_to_count(StoreTxn txn, kv_slice owner, int more) noexcept nogil:
    cdef uint8_t space[ST_KEY_MAX]
    cdef kv_slice value
    cdef kv_slice key = count_key(space, owner)
    cdef int64_t count = 0
    cdef Status rc = store_get(txn, TREE_LEASE_OWNERS, key, &value) or decode_count(value, &count)
    if rc != STATUS_OK and rc != STATUS_NOT_FOUND:
        return rc
    count += more
    if count <= 0:
        return required(store_delete(txn, TREE_LEASE_OWNERS, key))
    return store_put(txn, TREE_LEASE_OWNERS, key, kv_slice(<const uint8_t *>&count, sizeof(count)))


cdef Status owner_get(StoreTxn txn, int64_t lease, kv_slice *owner) noexcept nogil:
    """Reads the encoded owner of a lease. Returns STATUS_NOT_FOUND if the lease has none."""
    cdef uint8_t space[OWNER_KEY_BYTES]
    cdef Status rc = store_get(txn, TREE_LEASE_OWNERS, owner_key(space, lease), owner)
    return rc or (STATUS_OK if is_valid(owner[0]) else STATUS_CORRUPT)


cdef Status owner_put(StoreTxn txn, int64_t lease, kv_slice owner) noexcept nogil:
    """Stores an encoded owner, which must not point into the store.

    Returns STATUS_CORRUPT if it is malformed.
    """
    cdef uint8_t space[OWNER_KEY_BYTES]
    if not is_valid(owner):
        return STATUS_CORRUPT
    cdef Status rc = add_to_count(txn, owner, 1)
    return rc or store_put(txn, TREE_LEASE_OWNERS, owner_key(space, lease), owner)


cdef Status owner_delete(StoreTxn txn, int64_t lease) noexcept nogil:
    """Deletes the owner of a lease, if it has one."""
    cdef uint8_t space[OWNER_KEY_BYTES]
    cdef kv_slice owner
    cdef Status rc = owner_get(txn, lease, &owner)
    if rc == STATUS_NOT_FOUND:
        return STATUS_OK
    rc = rc or add_to_count(txn, owner, -1)
    return rc or store_delete(txn, TREE_LEASE_OWNERS, owner_key(space, lease))


cdef Status check_owner_entry(StoreTxn txn, kv_slice key, kv_slice value) noexcept nogil:
    """Checks one entry of TREE_LEASE_OWNERS."""
    cdef uint8_t space[ST_KEY_MAX]
    cdef int64_t count
    if key.n and key.p[0] == COUNT_OF_OWNER:
        return decode_count(value, &count)
    if key.n != OWNER_KEY_BYTES or key.p[0] != OWNER_OF_LEASE or not is_valid(value):
        return STATUS_CORRUPT
    cdef Status rc = find_lease(txn, kv_load_be64(key.p + 1))
    return required(rc or store_get(txn, TREE_LEASE_OWNERS, count_key(space, value), &value))


# --- grants ---------------------------------------------------------------------------------------

cdef Owner owner_of_author(kv_slice author) noexcept nogil:
    """Decodes what the gateway knew of the client: its address, its certificate's name, or both."""
    if author.n == 0:
        return Owner(user=EMPTY, address=EMPTY)
    cdef kv_slice name = author_name(author)
    if author_kind(author) in (AUTHOR_ADDRESS, AUTHOR_GRANTOR):
        return decode_owner(name)
    # A gateway sends a plain certificate until it has learned that format 3 is in force.
    return Owner(user=name if author_kind(author) == AUTHOR_CERTIFICATE else EMPTY, address=EMPTY)


cdef int record_grantor(
    KeyWriter *writer, int64_t lease, uint32_t user, kv_slice author
) except -1 nogil:
    """Stores who has granted a new lease, and adds that to the state hash.

    `user` is a number (auth/records) or 0, and `author` is the request's
    (base/connections/authors).
    """
    cdef uint8_t space[OWNER_BYTES_MAX]
    cdef Owner owner = owner_of_author(author)
    cdef kv_slice user_name
    if user and exists(read_user_name(writer.txn, user, &user_name)):
        owner.user = user_name
    cdef kv_slice encoded = kv_slice(&space[0], owner.address.n + 1 + owner.user.n)
    if not 1 < encoded.n <= OWNER_BYTES_MAX:
        return 0  # nobody is known, or no gateway has written this author
    memcpy(space, owner.address.p, owner.address.n)
    space[owner.address.n] = 0
    memcpy(space + owner.address.n + 1, owner.user.p, owner.user.n)
    must(owner_put(writer.txn, lease, encoded))
    fold_event_with_data(&writer.hash, EVENT_LEASE_OWNER, encoded, lease)


# --- searches -------------------------------------------------------------------------------------

cdef bint matches(kv_slice encoded, Owner wanted) noexcept nogil:
    cdef Owner owner = decode_owner(encoded)
    if wanted.user.n and kv_slice_cmp(owner.user, wanted.user) != 0:
        return False
    return wanted.address.n == 0 or kv_slice_cmp(owner.address, wanted.address) == 0


cdef bint is_owned_by(StoreTxn txn, int64_t lease, Owner wanted) except -1 nogil:
    cdef kv_slice owner
    return exists(owner_get(txn, lease, &owner)) and matches(owner, wanted)


cdef bint has_keys(StoreTxn txn, int64_t lease) except -1 nogil:
    cdef uint8_t start[LEASE_KEY_BYTES]
    cdef uint8_t end[LEASE_KEY_BYTES]
    cdef TreeScan scan = scan_range(
        txn,
        TREE_LEASE_KEYS,
        lease_entry(start, lease, main=0, sub=0),
        lease_entry(end, lease, UINT64_MAX, UINT32_MAX),
    )
    cdef bint has_key = scan_next(&scan)
    must(scan_close(&scan))
    return has_key


def owned_leases(RangeReader reader not None, bytes user, bytes address, int64_t start):
    """Returns a page of [(lease, whether it has keys)], and the `start` of the next page or 0.

    The reader must have a snapshot. Errors: DiskError, CorruptionError.
    """
    cdef uint8_t space[OWNER_KEY_BYTES]
    cdef Owner wanted = Owner(user=slice_of(user), address=slice_of(address))
    cdef size_t visits_left = limits.OWNED_LEASES_VISITS_MAX
    cdef Py_ssize_t page_max = limits.OWNED_LEASES_PAGE_MAX
    cdef int64_t lease
    cdef list page = []
    # The scan needs no end, because the entries of leases are the last in the tree.
    cdef TreeScan scan = scan_open(reader.txn, TREE_LEASE_OWNERS, owner_key(space, start))
    try:
        while scan_next(&scan):
            must(STATUS_OK if scan.key.n == OWNER_KEY_BYTES else STATUS_CORRUPT)
            lease = kv_load_be64(scan.key.p + 1)
            # The visits bound the work if few leases match, so even an empty page may have a next
            # one. No lease has the ID 0, which can therefore mean "no next page".
            if visits_left == 0 or len(page) == page_max:
                return page, lease
            visits_left -= 1
            if matches(scan.value, wanted):
                page.append((lease, has_keys(reader.txn, lease)))
        return page, 0
    finally:
        must(scan_close(&scan))


cdef list largest_counts(RangeReader reader, Py_ssize_t limit):
    """Returns (count, key) for the `limit` largest counts, in no order."""
    cdef size_t visits_left = limits.LEASE_OWNERS_COUNTED_MAX
    cdef int64_t count
    cdef list heap = []
    cdef TreeScan scan = scan_range(
        reader.txn, TREE_LEASE_OWNERS, EMPTY, kv_slice(&OWNER_OF_LEASE, 1)
    )
    try:
        while visits_left and scan_next(&scan):
            visits_left -= 1
            must(decode_count(scan.value, &count))
            if len(heap) < limit:
                heappush(heap, (count, bytes_of(scan.key)))
            elif heap and count > heap[0][0]:
                heapreplace(heap, (count, bytes_of(scan.key)))
        return heap
    finally:
        must(scan_close(&scan))


def lease_counts(RangeReader reader not None, Py_ssize_t limit):
    """Returns {(user, address): leases} for the `limit` owners with the most leases.

    (b"", b"") has all other leases, if there are any. The reader must have a snapshot.
    Errors: DiskError, CorruptionError.
    """
    counts = {}
    for count, key in largest_counts(reader, limit):
        address, _, user = key[1:].partition(b"\0")
        counts[user, address] = count
    rest = store_entries(reader.txn, TREE_LEASES) - sum(counts.values())
    if rest > 0:
        counts[b"", b""] = rest
    return counts
