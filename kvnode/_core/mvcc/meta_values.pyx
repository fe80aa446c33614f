"""Reads and writes the named values in TREE_META, which tell what state a read snapshot has.

Numbers are little-endian u64:

    "applied"  index, term
    "rev"      current revision (1 if the key is missing). After the first auth change also the
               auth epoch (base/auth_epoch)
    "hash"     state hash
    "compact"  compact revision, cursor main, cursor sub (bit 63: AT_LIMIT), freed. Missing before
               the first compaction. The last three are this member's GC progress
    "stored"   logical bytes put since the last compaction (txn/work_budget); 0 if missing
    "alarms"   16 bytes each: u64 member, i32 alarm, u32 flags (bit 0: automatic);
               sorted by alarm, member
    "members"  the member table (net/members)
    "cluster"  cluster id
    "eras"     the times of the revisions (mvcc/revision_times); missing before the first one
    "backup"   the Unix time of the last backup in ms; missing before the first one
    "backups"  the names of the last backups (state/backup_names); missing before the first one
    "downgrade"  the etcd version that a downgrade has set, such as "3.6.0"; else empty or missing
    "unchecked"  the key from which this member's key index may lack checksums; empty if it has them
               all, and missing before data format 4 (state/index_checksums)

A compaction only sets the compact revision. Garbage collection (GC) then deletes the discarded
records in the background, in passes over the revisions (state/garbage_collection). The two cursor
fields hold the GC position: how far the current pass has got. AT_LIMIT says that this is in the
last revision of the pass. The last number is the GC horizon.

The functions for Python raise CorruptionError for a corrupt value, and StoreError.
"""

from libc.stdint cimport uint8_t
from libc.string cimport memcmp, memcpy, strlen

from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.mvcc.records cimport exists, must
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_OK,
    TREE_META,
    store_get,
    store_put,
)
from kvnode._core.storage.store_txn cimport ReadTxn, WriteTxn

from kvnode.base.versions import FORMAT_INDEX_CHECKSUMS

cdef uint8_t format_index_checksums = FORMAT_INDEX_CHECKSUMS
cdef uint64_t AT_LIMIT = <uint64_t>1 << 63


cdef inline kv_slice key_of(const char *name) noexcept nogil:
    return kv_slice(<const uint8_t *>name, strlen(name))


cdef bint is_local(kv_slice key) noexcept nogil:
    """Whether this value may differ between members with the same state, so that hashes skip it."""
    if key.n == 9:
        return memcmp(key.p, b"unchecked", 9) == 0
    return key.n == 7 and (memcmp(key.p, b"applied", 7) == 0 or memcmp(key.p, b"compact", 7) == 0)


# --- read -----------------------------------------------------------------------------------------

cdef inline Status optional(Status rc) noexcept nogil:
    return STATUS_OK if rc == STATUS_NOT_FOUND else rc


cdef Status read_numbers(
    StoreTxn txn, const char *name, uint64_t *numbers, size_t n_min, size_t n_max
) noexcept nogil:
    """Reads a value of n_min to n_max numbers. Those that are not stored stay unchanged."""
    cdef kv_slice value
    cdef Status rc = store_get(txn, TREE_META, key_of(name), &value)
    if rc != STATUS_OK:
        return rc
    if value.n % 8 or not n_min <= value.n // 8 <= n_max:
        return STATUS_CORRUPT
    memcpy(numbers, value.p, value.n)
    return STATUS_OK


cdef Status read_number(StoreTxn txn, const char *name, uint64_t *number) noexcept nogil:
    """Returns STATUS_NOT_FOUND, and leaves *number unchanged, if the value is missing."""
    return read_numbers(txn, name, number, n_min=1, n_max=1)


cdef Status read_revision(StoreTxn txn, uint64_t *revision) noexcept nogil:
    """Returns STATUS_NOT_FOUND, and leaves *revision unchanged, if the value is missing."""
    cdef uint64_t[2] numbers = [revision[0], 0]
    cdef Status rc = read_numbers(txn, "rev", numbers, n_min=1, n_max=2)
    revision[0] = numbers[0]
    return rc


cdef Status read_alarms(StoreTxn txn, kv_slice *rows) noexcept nogil:
    """Returns STATUS_NOT_FOUND, and leaves *rows unchanged, if the value is missing."""
    cdef Status rc = store_get(txn, TREE_META, key_of("alarms"), rows)
    return STATUS_CORRUPT if rc == STATUS_OK and rows.n % sizeof(StoredAlarm) else rc


cdef Status read_unchecked(StoreTxn txn, kv_slice *key) noexcept nogil:
    """Returns STATUS_NOT_FOUND if the value is missing."""
    return store_get(txn, TREE_META, key_of("unchecked"), key)


cdef Status read_layout_format(StoreTxn txn, uint8_t *format) noexcept nogil:
    """Raises *format if the store has begun to add checksums, so that no entry loses its own."""
    cdef kv_slice key
    cdef Status rc = read_unchecked(txn, &key)
    if rc == STATUS_OK:
        format[0] = max(format[0], format_index_checksums)
    return optional(rc)


cdef Status read_compaction(
    StoreTxn txn, StoredCompaction *compaction, int64_t if_never
) noexcept nogil:
    """Before the first compaction, the revision is `if_never` and the other fields are 0."""
    cdef uint64_t[4] numbers = [<uint64_t>if_never, 0, 0, 0]
    cdef Status rc = read_numbers(txn, "compact", numbers, n_min=4, n_max=4)
    compaction[0] = StoredCompaction(
        revision=<int64_t>numbers[0],
        cursor_main=numbers[1],
        cursor_sub=numbers[2] & ~AT_LIMIT,
        at_limit=(numbers[2] & AT_LIMIT) != 0,
        freed=numbers[3],
    )
    return optional(rc)


cdef inline bint has_pass_ended(const StoredCompaction *compaction) noexcept nogil:
    """Whether GC is at the end position of its pass (state/garbage_collection)."""
    return compaction.at_limit and compaction.cursor_sub == 0


cdef Status read_heads(StoreTxn txn, StoreHeads *heads) noexcept nogil:
    # The initial values describe an empty store.
    cdef uint64_t[2] rev = [1, EPOCH_FIRST]
    cdef StoredCompaction compaction = StoredCompaction(
        revision=0, cursor_main=0, cursor_sub=0, at_limit=False, freed=0
    )
    cdef uint64_t[2] applied = [0, 0]
    cdef Status rc = (
        optional(read_numbers(txn, "rev", rev, n_min=1, n_max=2))
        or read_compaction(txn, &compaction, if_never=0)
        or optional(read_numbers(txn, "applied", applied, n_min=2, n_max=2))
    )
    # GC has finished the revisions before its position. The position's own revision counts only if
    # the pass has ended there. A position of 0 means that GC has not started.
    cdef uint64_t freed_wholly = compaction.cursor_main
    if freed_wholly and not has_pass_ended(&compaction):
        freed_wholly -= 1
    heads[0] = StoreHeads(
        revision=rev[0],
        compacted=compaction.revision,
        freed=compaction.freed,
        freed_wholly=freed_wholly,
        applied_index=applied[0],
        applied_term=applied[1],
        auth_epoch=rev[1],
    )
    return rc


# --- write ----------------------------------------------------------------------------------------

cdef Status write_value(StoreTxn txn, const char *name, const void *p, size_t n) noexcept nogil:
    return store_put(txn, TREE_META, key_of(name), kv_slice(<const uint8_t *>p, n))


cdef Status write_number(StoreTxn txn, const char *name, uint64_t number) noexcept nogil:
    return write_value(txn, name, &number, sizeof(number))


cdef Status write_applied(StoreTxn txn, uint64_t index, uint64_t term) noexcept nogil:
    cdef uint64_t[2] numbers = [index, term]
    return write_value(txn, "applied", numbers, sizeof(numbers))


cdef Status write_revision(StoreTxn txn, uint64_t revision, uint64_t auth_epoch) noexcept nogil:
    cdef uint64_t[2] numbers = [revision, auth_epoch]
    if auth_epoch == EPOCH_FIRST:
        return write_number(txn, "rev", revision)
    return write_value(txn, "rev", numbers, sizeof(numbers))


cdef Status write_compaction(StoreTxn txn, const StoredCompaction *compaction) noexcept nogil:
    cdef uint64_t sub = compaction.cursor_sub | (AT_LIMIT if compaction.at_limit else 0)
    cdef uint64_t[4] numbers = [compaction.revision, compaction.cursor_main, sub, compaction.freed]
    return write_value(txn, "compact", numbers, sizeof(numbers))


# --- for Python -----------------------------------------------------------------------------------

cdef bint check_read(ReadTxn txn, Status rc) except -1:
    """Raises if a read has failed. Otherwise returns whether it has found its value."""
    return exists(txn.raise_if_failed(rc))


def applied_position(ReadTxn txn not None):
    """Returns the index and term of the last entry applied to the store."""
    cdef uint64_t[2] applied = [0, 0]
    txn.require_open()
    check_read(txn, read_numbers(txn.txn, "applied", applied, n_min=2, n_max=2))
    return applied[0], applied[1]


def stored_revision(ReadTxn txn not None):
    cdef uint64_t revision = 1
    txn.require_open()
    check_read(txn, read_revision(txn.txn, &revision))
    return revision


def stored_cluster_id(ReadTxn txn not None):
    """Returns 0 if the store does not belong to a cluster yet."""
    cdef uint64_t cluster_id = 0
    txn.require_open()
    check_read(txn, read_number(txn.txn, "cluster", &cluster_id))
    return cluster_id


def stored_auth_epoch(ReadTxn txn not None):
    cdef StoreHeads heads
    txn.require_open()
    check_read(txn, read_heads(txn.txn, &heads))
    return heads.auth_epoch


def last_compaction(ReadTxn txn not None):
    """Returns the compact revision or 0, and whether GC has deleted all that it discards."""
    cdef StoredCompaction compaction
    txn.require_open()
    check_read(txn, read_compaction(txn.txn, &compaction, if_never=0))
    cdef uint64_t revision = compaction.revision
    return revision, compaction.cursor_main == revision and has_pass_ended(&compaction)


def last_backup_ms(ReadTxn txn not None):
    """Returns the Unix time of the last backup, or None before the first one."""
    cdef uint64_t taken_ms = 0
    txn.require_open()
    if not check_read(txn, read_number(txn.txn, "backup", &taken_ms)):
        return None
    return taken_ms


def alarm_rows(bytes value not None):
    """Decodes the value "alarms" to [(member, kind, whether it is automatic)]."""
    cdef kv_slice stored = slice_of(value)
    cdef StoredAlarm row
    cdef size_t i
    must(STATUS_CORRUPT if stored.n % sizeof(row) else STATUS_OK)
    rows = []
    for i in range(stored.n // sizeof(row)):
        memcpy(&row, stored.p + i * sizeof(row), sizeof(row))
        rows.append((row.member, row.alarm, row.flags & ALARM_AUTOMATIC))
    return rows


def put_applied(WriteTxn txn not None, uint64_t index, uint64_t term):
    txn.require_open()
    txn.raise_if_failed(write_applied(txn.txn, index, term))


def put_revision(WriteTxn txn not None, uint64_t revision, uint64_t auth_epoch):
    txn.require_open()
    txn.raise_if_failed(write_revision(txn.txn, revision, auth_epoch))


def put_state_hash(WriteTxn txn not None, uint64_t state_hash):
    txn.require_open()
    txn.raise_if_failed(write_number(txn.txn, "hash", state_hash))


def put_compaction(WriteTxn txn not None, int64_t revision, bint is_freed):
    """Stores the compact revision. Unless `is_freed`, the node scans all records again."""
    cdef uint64_t freed = revision if is_freed else 0
    cdef StoredCompaction compaction = StoredCompaction(
        revision=revision, cursor_main=freed, cursor_sub=0, at_limit=is_freed, freed=freed
    )
    txn.require_open()
    txn.raise_if_failed(write_compaction(txn.txn, &compaction))


def put_alarms(WriteTxn txn not None, alarms):
    """Replaces the alarms with these sorted pairs (kind, member). None of them is automatic."""
    cdef StoredAlarm row
    rows = []
    for kind, member in alarms:
        row = StoredAlarm(member=member, alarm=kind, flags=0)
        rows.append(bytes_of(kv_slice(<const uint8_t *>&row, sizeof(row))))
    txn.put(TREE_META, b"alarms", b"".join(rows))


def require_index_checksums(WriteTxn txn not None):
    """Makes a store whose key index is still empty give a checksum to each entry."""
    txn.require_open()
    txn.raise_if_failed(write_value(txn.txn, "unchecked", NULL, 0))
