"""Stores the texts of stamps in TREE_STAMPS: the names of authors, and commit messages.

Repeating these texts in each record would waste space. So a record holds only its time, its
author's number, and whether it has a message (records.pyx). An author's kind says what names it: a
user, a certificate or an address. The expiry of a lease is a kind too.

An author's number is kind << 24 | ordinal, and ordinals count from 1 for each kind. Ordinal 0 has
no stored name. It stands for an unknown author, an expiry, or "other": every new address or
certificate after the first AUTHORS_MAX of its kind.

Each value starts with a u32 CRC-32C of the key and the rest of the value:

    "a" u32 number BE       the name
    "c" u8 kind             u32 the last ordinal
    "n" u8 kind, name       u32 number
    "m" u64 revision BE     the message
    "r" u64 revision BE     u32 how many records of the revision are still stored

Invariants:
1. Names are never deleted, so a deleted user stays readable. Numbers depend only on the Raft log.
2. A message exists exactly as long as a record of its revision does. So what a read returns does
   not depend on garbage collection, and compacted messages take no space.
"""

from libc.string cimport memcmp, memcpy

from kvnode._core.bytes.buf cimport (
    kv_load_be64,
    kv_load_u32,
    kv_store_be32,
    kv_store_be64,
    kv_store_u32,
)
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init
from kvnode._core.codec.stamp_messages cimport (
    AUTHOR_ADDRESS,
    AUTHOR_CERTIFICATE,
    AUTHOR_EXPIRY,
    AUTHOR_UNKNOWN,
    AUTHOR_USER,
    author_kind,
    author_name,
    is_author,
    other_author,
    put_stamp_field,
)
from kvnode._core.mvcc.records cimport REC_KEY_BYTES, record_key, required
from kvnode._core.mvcc.user_numbers cimport USER_KEY_BYTES, read_user_name, user_number_key
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_OK,
    ST_KEY_MAX,
    TREE_REVS,
    TREE_STAMPS,
    TreeScan,
    scan_close,
    scan_next,
    scan_range,
    store_delete,
    store_get,
    store_put,
)

from kvnode.base.limits import AUTHORS_MAX, MESSAGE_BYTES_MAX

kv_crc_init()

cdef enum:
    CRC_BYTES = 4
    VALUE_BYTES_MAX = 1024
    NUMBER_KEY_BYTES = 5
    REVISION_KEY_BYTES = 9
    KIND_SHIFT = 24
    ORDINAL_MAX = (1 << KIND_SHIFT) - 1
    BY_USER_NUMBER = 255  # the kind of a recent author whose name is a user's number

# The first byte of a key.
cdef uint8_t NAME_OF_NUMBER = c"a"
cdef uint8_t LAST_ORDINAL = c"c"
cdef uint8_t NUMBER_OF_NAME = c"n"
cdef uint8_t MESSAGE = c"m"
cdef uint8_t RECORD_COUNT = c"r"

assert MESSAGE_BYTES_MAX <= VALUE_BYTES_MAX
cdef uint32_t authors_max = AUTHORS_MAX


# --- entries --------------------------------------------------------------------------------------

cdef kv_slice number_key(uint8_t *space, uint8_t prefix, uint32_t number) noexcept nogil:
    space[0] = prefix
    kv_store_be32(space + 1, number)
    return kv_slice(space, NUMBER_KEY_BYTES)


cdef kv_slice revision_key(uint8_t *space, uint8_t prefix, uint64_t revision) noexcept nogil:
    space[0] = prefix
    kv_store_be64(space + 1, revision)
    return kv_slice(space, REVISION_KEY_BYTES)


cdef kv_slice name_key(uint8_t *space, uint8_t prefix, uint8_t kind, kv_slice name) noexcept nogil:
    space[0] = prefix
    space[1] = kind
    if name.n:
        memcpy(space + 2, name.p, name.n)
    return kv_slice(space, 2 + name.n)


cdef inline uint32_t checksum(kv_slice key, kv_slice value) noexcept nogil:
    return kv_crc32c(kv_crc32c(0, key.p, key.n), value.p, value.n)


cdef Status put_entry(StoreTxn txn, kv_slice key, kv_slice value) noexcept nogil:
    cdef uint8_t space[CRC_BYTES + VALUE_BYTES_MAX]
    kv_store_u32(space, checksum(key, value))
    memcpy(space + CRC_BYTES, value.p, value.n)
    return store_put(txn, TREE_STAMPS, key, kv_slice(&space[0], CRC_BYTES + value.n))


cdef Status open_entry(kv_slice key, kv_slice stored, kv_slice *value) noexcept nogil:
    if stored.n <= CRC_BYTES:
        return STATUS_CORRUPT
    value[0] = kv_slice(stored.p + CRC_BYTES, stored.n - CRC_BYTES)
    return STATUS_OK if kv_load_u32(stored.p) == checksum(key, value[0]) else STATUS_CORRUPT


cdef Status get_entry(StoreTxn txn, kv_slice key, kv_slice *value) noexcept nogil:
    cdef kv_slice stored
    return store_get(txn, TREE_STAMPS, key, &stored) or open_entry(key, stored, value)


cdef Status put_number(StoreTxn txn, kv_slice key, uint32_t number) noexcept nogil:
    return put_entry(txn, key, kv_slice(<const uint8_t *>&number, 4))


cdef Status get_number(StoreTxn txn, kv_slice key, uint32_t *number) noexcept nogil:
    """A missing entry counts as 0."""
    cdef kv_slice value
    cdef Status rc = get_entry(txn, key, &value)
    number[0] = 0
    if rc != STATUS_OK:
        return STATUS_OK if rc == STATUS_NOT_FOUND else rc
    if value.n != 4:
        return STATUS_CORRUPT
    number[0] = kv_load_u32(value.p)
    return STATUS_OK


# --- authors --------------------------------------------------------------------------------------

cdef Status store_author(
    StoreTxn txn, int32_t kind, kv_slice name, uint32_t *number
) noexcept nogil:
    """Like number_author, but does not use the cache of recent authors."""
    cdef uint8_t space[ST_KEY_MAX]
    cdef uint8_t short_space[NUMBER_KEY_BYTES]
    cdef uint32_t last
    number[0] = 0
    if not is_author(kind, name):
        return STATUS_OK
    if name.n == 0:
        number[0] = kind << KIND_SHIFT
        return STATUS_OK
    cdef kv_slice key = name_key(space, NUMBER_OF_NAME, kind, name)
    cdef kv_slice count_key = name_key(short_space, LAST_ORDINAL, kind, kv_slice(NULL, 0))
    cdef Status rc = get_number(txn, key, number)
    # A number other than 0 means that the name is stored already.
    if rc != STATUS_OK or number[0]:
        return rc
    # The name is new. If its kind has no ordinal left, it keeps ordinal 0, which reads as "other".
    number[0] = kind << KIND_SHIFT
    rc = get_number(txn, count_key, &last)
    cdef uint32_t ordinal_max = ORDINAL_MAX if kind == AUTHOR_USER else authors_max
    if rc != STATUS_OK or last >= ordinal_max:
        return rc
    number[0] |= last + 1
    # `name` may point into the store, so its copy in the key is used from here on.
    name = kv_slice(key.p + 2, name.n)
    return (
        put_number(txn, count_key, last + 1)
        or put_number(txn, key, number[0])
        or put_entry(txn, number_key(short_space, NAME_OF_NUMBER, number[0]), name)
    )


cdef inline RecentAuthor *recent_slot(Authors *authors, kv_slice name) noexcept nogil:
    return &authors.recent[kv_crc32c(0, name.p, name.n) % RECENT_AUTHORS]


cdef inline bint recall(
    const RecentAuthor *slot, int32_t kind, kv_slice name, uint32_t *number
) noexcept nogil:
    number[0] = slot.number
    return slot.kind == kind and slot.name_bytes == name.n and not memcmp(slot.name, name.p, name.n)


cdef void remember(RecentAuthor *slot, int32_t kind, kv_slice name, uint32_t number) noexcept nogil:
    if name.n <= RECENT_NAME_BYTES_MAX:
        slot.number = number
        slot.kind = kind
        slot.name_bytes = name.n
        memcpy(slot.name, name.p, name.n)


cdef Status number_author(
    Authors *authors, StoreTxn txn, int32_t kind, kv_slice name, uint32_t *number
) noexcept nogil:
    """Sets *number to the number of an author, and stores the name if it is new.

    `kind` is an AUTHOR_*. An author that fails is_author is unknown, which is number 0.
    """
    # `kind` may be any byte from the Raft log. BY_USER_NUMBER could match what number_user has
    # cached, and caches differ between members. store_author treats that kind as unknown.
    if name.n == 0 or kind == BY_USER_NUMBER:
        return store_author(txn, kind, name, number)
    cdef RecentAuthor *slot = recent_slot(authors, name)
    if recall(slot, kind, name, number):
        return STATUS_OK
    cdef Status rc = store_author(txn, kind, name, number)
    if rc == STATUS_OK:
        remember(slot, kind, name, number[0])
    return rc


cdef Status number_user(
    Authors *authors, StoreTxn txn, uint32_t user, uint32_t *number
) noexcept nogil:
    """Like number_author, for a user's number (auth/records).

    Returns STATUS_NOT_FOUND if there is no such user.
    """
    cdef uint8_t space[USER_KEY_BYTES]
    cdef kv_slice name
    cdef kv_slice key = user_number_key(space, user)
    cdef RecentAuthor *slot = recent_slot(authors, key)
    if recall(slot, BY_USER_NUMBER, key, number):  # a user's number is never reused
        return STATUS_OK
    cdef Status rc = read_user_name(txn, user, &name)
    rc = rc or store_author(txn, AUTHOR_USER, name, number)
    if rc == STATUS_OK:
        remember(slot, BY_USER_NUMBER, key, number[0])
    return rc


cdef Status replace_new_author(StoreTxn txn, kv_slice *author) noexcept nogil:
    """Turns an address or a certificate into "other", unless its name is stored already.

    See base/connections/authors for these kinds. The state machine calls this during a NOSPACE
    alarm, so that a delete stores no new name.
    """
    cdef uint8_t space[ST_KEY_MAX]
    cdef uint32_t number
    if author.n == 0:
        return STATUS_OK
    cdef int32_t kind = author_kind(author[0])
    cdef kv_slice name = author_name(author[0])
    if kind not in (AUTHOR_ADDRESS, AUTHOR_CERTIFICATE) or not is_author(kind, name):
        return STATUS_OK
    cdef Status rc = get_number(txn, name_key(space, NUMBER_OF_NAME, kind, name), &number)
    if number == 0:
        author[0] = other_author(kind)
    return rc


# --- messages -------------------------------------------------------------------------------------

cdef Status hold_message(
    StoreTxn txn, uint64_t revision, kv_slice message, uint32_t records
) noexcept nogil:
    """Notes that `records` more records of the revision have this message."""
    cdef uint8_t space[REVISION_KEY_BYTES]
    cdef uint32_t held
    cdef Status rc = get_number(txn, revision_key(space, RECORD_COUNT, revision), &held)
    if rc == STATUS_OK and held == 0:
        rc = put_entry(txn, revision_key(space, MESSAGE, revision), message)
    return rc or put_number(txn, revision_key(space, RECORD_COUNT, revision), held + records)


cdef Status release_message(StoreTxn txn, uint64_t revision) noexcept nogil:
    """Notes that one record with the revision's message was deleted.

    The message is deleted with the last such record.
    """
    cdef uint8_t space[REVISION_KEY_BYTES]
    cdef uint32_t held
    cdef kv_slice key = revision_key(space, RECORD_COUNT, revision)
    cdef Status rc = get_number(txn, key, &held)
    if rc != STATUS_OK or held > 1:
        return rc or put_number(txn, key, held - 1)
    # The record has a message, so both entries must exist. `required` turns STATUS_NOT_FOUND into
    # STATUS_CORRUPT.
    return required(
        store_delete(txn, TREE_STAMPS, key)
        or store_delete(txn, TREE_STAMPS, revision_key(space, MESSAGE, revision))
    )


# --- reading --------------------------------------------------------------------------------------

cdef Status read_stamp(
    StoreTxn txn, uint64_t revision, const Stamp *stamp, StampMessage *out
) noexcept nogil:
    """Looks up the texts of a record's stamp. They point into the store."""
    cdef uint8_t space[REVISION_KEY_BYTES]
    cdef Status rc = STATUS_OK
    out[0] = StampMessage(
        time_ms=stamp.time_ms,
        author=kv_slice(NULL, 0),
        kind=stamp.author >> KIND_SHIFT,
        message=kv_slice(NULL, 0),
    )
    # Ordinal 0 has no stored name. For a kind that has names, it stands for "other".
    if stamp.author & ORDINAL_MAX:
        rc = get_entry(txn, number_key(space, NAME_OF_NUMBER, stamp.author), &out.author)
    elif out.kind != AUTHOR_UNKNOWN and out.kind != AUTHOR_EXPIRY:
        out.author = kv_slice(<const uint8_t *>b"other", 5)
    if rc == STATUS_OK and stamp.has_message:
        rc = get_entry(txn, revision_key(space, MESSAGE, revision), &out.message)
    return required(rc)


cdef Status append_stamp(StoreTxn txn, const Record *record, kv_buf *out) noexcept nogil:
    """Appends the record's stamp as a field of KeyValue, unless it is unknown."""
    cdef StampMessage stamp
    cdef Status rc = read_stamp(txn, record.main, &record.stamp, &stamp)
    if rc == STATUS_OK:
        put_stamp_field(out, &stamp)
    return rc


# --- checking -------------------------------------------------------------------------------------

cdef Status check_stamp_entry(StoreTxn txn, kv_slice key, kv_slice value) noexcept nogil:
    """Checks one entry of TREE_STAMPS.

    Its CRC must be right, and a message must have a count and a record (invariant 2).
    """
    cdef uint8_t space[REVISION_KEY_BYTES]
    cdef uint8_t start[REC_KEY_BYTES]
    cdef uint8_t end[REC_KEY_BYTES]
    cdef uint32_t held
    cdef Status rc = open_entry(key, value, &value)
    if rc != STATUS_OK or key.n != REVISION_KEY_BYTES or key.p[0] != MESSAGE:
        return rc
    cdef uint64_t revision = kv_load_be64(key.p + 1)
    cdef TreeScan scan = scan_range(
        txn,
        TREE_REVS,
        record_key(start, revision, sub=0, chunk=0),
        record_key(end, revision + 1, sub=0, chunk=0),
    )
    cdef bint has_record = scan_next(&scan)
    rc = scan_close(&scan)
    rc = rc or get_number(txn, revision_key(space, RECORD_COUNT, revision), &held)
    return rc or (STATUS_OK if has_record and held else STATUS_CORRUPT)
