"""The key index: leads from a key to its latest revision, and back through its history.

Records are stored by revision (records.pyx), so reading a key needs this index. It names the key's
latest record, and each record's `prev` names the one before it.

The index is stored in three trees, and nothing is cached.

TREE_KEYS: key -> index entry. That is a packed IndexEntry (key_index.pxd) of about 11 bytes,
because every flush rewrites most pages of this tree:

    u8 version depth of the latest record | 0x40 for a tombstone | 0x80 with a lease
    varints: mod_main, mod_sub. A tombstone ends here.
    varints: mod_main - create, version, size_code, and the lease if there is one

`size_code` is the length of the value + 1, or 0 if that is too large. From FORMAT_INDEX_CHECKSUMS
on, each entry and each node reference is written with CHECKED_TAG before it, so that the store adds
a CRC.

A key of up to 510 bytes is its own tree key (`name`). LMDB's limit is 511, so a longer key is
truncated to its first 510 bytes and 0x00. The full key is then read from the entry's record.

Several keys may have the same truncated key. Its value is then not an entry but a node reference
(`TrieLink`). That leads to a trie node in TREE_TAILS, which tells these keys apart by their
suffixes. A suffix that is too long is truncated in the same way, and may lead to a further node. So
the cost of a key is linear in its length. A truncated key sorts directly after the key that equals
its bytes, so iterating yields all keys in byte order.

TREE_TAILS: node (16 bytes) + up to 494 bytes of the key + 0x00 if truncated -> entry or reference

    node        main u64 BE, sub u32 BE of the put that created it; u32 BE references above it
    reference   u8 0xC0, the node's main and sub, u64 keys below it, u32 crc32c of all that

TREE_HIST: hash64(key) BE + main u64 BE + sub u32 BE (20 bytes) -> empty, for records of depth 0,
every 64th version of a key. A read of an old revision jumps there, and so need not follow `prev`
through a million later versions.

Example: "a" = "1" put at revision 2:  61 -> 01 02 00 00 01 02

Invariants:
1. A key has an entry from its first put until garbage collection (GC) deletes its last tombstone.
2. An entry's (mod_main, mod_sub) is in TREE_REVS whenever a long key is looked up.
3. prev and depth continue across a tombstone, but restart if GC had already deleted it. They may
   therefore differ between members, so no hash or response depends on them.
4. index_at reads at most HIST_STRIDE + HIST_AFTER + 1 records of the key, plus those of keys
   with an equal hash64.
5. A node reference exists until its last key is removed. References differ between members, as GC
   progress does.
"""

from libc.stdint cimport int64_t
from libc.string cimport memcmp, memcpy, memset

from kvnode._core.bytes.buf cimport (
    kv_buf_free,
    kv_buf_init,
    kv_get_u8,
    kv_get_varint,
    kv_load_be32,
    kv_load_be64,
    kv_load_u32,
    kv_load_u64,
    kv_put_bytes,
    kv_rd,
    kv_slice_cmp,
    kv_store_be32,
    kv_store_be64,
    kv_store_u32,
    kv_store_u64,
    kv_varint_write,
)
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init
from kvnode._core.codec.kv_messages cimport kv_size
from kvnode._core.mvcc.key_metadata cimport free_metadata, write_metadata
from kvnode._core.mvcc.records cimport (
    REC_KEY_BYTES,
    REC_TOMBSTONE,
    append_record,
    exists,
    key_of_kv,
    must,
    raise_for,
    read_head,
    record_chunks,
    record_key,
    required,
)
from kvnode._core.mvcc.stamps cimport release_message
from kvnode._core.mvcc.tombstone_gaps cimport gap_work_min, gaps_add, gaps_make_room, gaps_skip
from kvnode._core.shared.work cimport BYTES_PER_WORK, work_done
from kvnode._core.storage.store cimport (
    CHECKED_TAG,
    STATUS_CORRUPT,
    STATUS_NOT_FOUND,
    STATUS_NO_MEMORY,
    STATUS_OK,
    TREE_HIST,
    TREE_KEYS,
    TREE_REVS,
    TREE_TAILS,
    TreeScan,
    is_below,
    scan_close,
    scan_next,
    scan_range,
    store_cursor_open,
    store_delete,
    store_get,
    store_put,
)

from kvnode.base.versions import FORMAT_INDEX_CHECKSUMS

kv_crc_init()

cdef uint8_t format_index_checksums = FORMAT_INDEX_CHECKSUMS

cdef enum:
    ENTRY_TOMBSTONE = 0x40
    ENTRY_LEASE = 0x80
    ENTRY_BYTES_MAX = 49

    LINK_TAG = ENTRY_TOMBSTONE | ENTRY_LEASE  # no entry has both
    LINK_KEYS_AT = 13  # offsets in a node reference
    LINK_CRC_AT = 21
    LINK_BYTES = 25
    REVISION_BYTES = 12
    NODE_BYTES = 16
    TAIL_BYTES = SHORT_KEY_MAX - NODE_BYTES  # of a key, in each node
    BESIDE_KEY_BYTES_MAX = 65536  # in a record's first chunk (records.pyx)

    HIST_AFTER = 8  # steps along prev before TREE_HIST is consulted

# TREE_KEYS is the node at level 0.
ctypedef struct TrieNode:
    uint32_t level
    uint8_t revision[REVISION_BYTES]

ctypedef struct TrieLink:
    TrieNode node
    uint64_t keys  # in the node and in all nodes below it
    bint is_checked

# A key's tree key in one trie node.
ctypedef struct EntryPosition:
    int tree
    kv_slice name
    bint is_checked  # the value that `follow_links` has found there
    uint8_t space[ST_KEY_MAX]

# A node reference that an iterator has followed.
ctypedef struct TrieStep:
    kv_slice name
    TrieNode node
    bint has_start  # the range starts inside the node
    bint has_end  # the range ends inside the node


cdef inline bint is_checked(kv_slice value) noexcept nogil:
    return value.n != 0 and value.p[0] == CHECKED_TAG


cdef inline kv_slice without_tag(kv_slice value) noexcept nogil:
    return kv_slice(value.p + 1, value.n - 1) if is_checked(value) else value


cdef inline Status value_put(
    StoreTxn txn, int tree, kv_slice name, uint8_t *space, size_t n, bint checked
) noexcept nogil:
    """Stores the n bytes that follow the first of `space`. That one is for CHECKED_TAG."""
    space[0] = CHECKED_TAG
    return store_put(txn, tree, name, kv_slice(space, n + 1) if checked else kv_slice(space + 1, n))


cdef inline Status entry_decode(kv_slice value, IndexEntry *entry) noexcept nogil:
    value = without_tag(value)
    cdef kv_rd reader = kv_rd(p=value.p, end=value.p + value.n, bad=False)
    cdef uint8_t head = kv_get_u8(&reader)
    cdef uint64_t code = 0
    memset(entry, 0, sizeof(IndexEntry))
    entry.depth = head % HIST_STRIDE  # the bits below the two flags
    entry.mod_main = kv_get_varint(&reader)
    cdef uint64_t sub = kv_get_varint(&reader)
    if head & ENTRY_TOMBSTONE:
        entry.is_tombstone = True
    else:
        entry.create = entry.mod_main - kv_get_varint(&reader)
        entry.version = kv_get_varint(&reader)
        code = kv_get_varint(&reader)
    if head & ENTRY_LEASE:
        entry.lease = kv_get_varint(&reader)
    entry.mod_sub = <uint32_t>sub
    entry.size_code = <uint16_t>code
    cdef bint overflows = entry.mod_sub != sub or entry.size_code != code
    if reader.bad or reader.p != reader.end or entry.mod_main == 0 or overflows:
        return STATUS_CORRUPT
    return STATUS_OK


cdef size_t entry_encode(uint8_t *space, const IndexEntry *entry) noexcept nogil:
    """Builds an entry in `space` (ENTRY_BYTES_MAX), and returns its size."""
    cdef uint8_t *p = kv_varint_write(kv_varint_write(space + 1, entry.mod_main), entry.mod_sub)
    space[0] = entry.depth
    if entry.is_tombstone:
        space[0] |= ENTRY_TOMBSTONE
    else:
        p = kv_varint_write(p, entry.mod_main - entry.create)
        p = kv_varint_write(p, entry.version)
        p = kv_varint_write(p, entry.size_code)
    if entry.lease:
        space[0] |= ENTRY_LEASE
        p = kv_varint_write(p, entry.lease)
    return p - space


# --- long keys ----------------------------------------------------------------------------------

cdef inline size_t bytes_above(uint32_t level) noexcept nogil:
    """Returns how many bytes all keys of a node have in common."""
    return SHORT_KEY_MAX + <size_t>(level - 1) * TAIL_BYTES if level else 0


cdef inline bint is_cut(kv_slice name) noexcept nogil:
    return name.n == ST_KEY_MAX


cdef inline bint is_link(kv_slice name, kv_slice value) noexcept nogil:
    value = without_tag(value)
    return is_cut(name) and value.n == LINK_BYTES and value.p[0] == LINK_TAG


cdef kv_slice name_in_node(
    uint8_t *space, size_t size, const TrieNode *node, kv_slice key
) noexcept nogil:
    """Builds the node's prefix and the key's bytes from there on, up to `size` bytes in all."""
    cdef size_t at = NODE_BYTES if node.level else 0
    cdef size_t above = bytes_above(node.level)
    if node.level:
        memcpy(space, node.revision, REVISION_BYTES)
        kv_store_be32(space + REVISION_BYTES, node.level)
    size = min(size - at, key.n - above) if key.n > above else 0
    if size:
        memcpy(space + at, key.p + above, size)
    return kv_slice(space, at + size)


cdef void locate(EntryPosition *position, const TrieNode *node, kv_slice key) noexcept nogil:
    position.tree = TREE_TAILS if node.level else TREE_KEYS
    position.name = name_in_node(position.space, ST_KEY_MAX, node, key)
    # A tree key of ST_KEY_MAX bytes is truncated, and must end with 0x00. A shorter one ends before
    # this byte.
    position.space[SHORT_KEY_MAX] = 0


cdef Status link_decode(kv_slice value, uint32_t level, TrieLink *link) noexcept nogil:
    """Decodes a node reference that is stored at `level`."""
    link.is_checked = is_checked(value)
    value = without_tag(value)
    link.node.level = level + 1
    memcpy(link.node.revision, value.p + 1, REVISION_BYTES)
    link.keys = kv_load_u64(value.p + LINK_KEYS_AT)
    if kv_load_u32(value.p + LINK_CRC_AT) != kv_crc32c(0, value.p, LINK_CRC_AT):
        return STATUS_CORRUPT
    return STATUS_OK


cdef Status link_write(
    StoreTxn txn, const EntryPosition *position, const TrieLink *link
) noexcept nogil:
    """Stores the node reference, or deletes it if it has no keys."""
    cdef uint8_t space[1 + LINK_BYTES]
    cdef uint8_t *value = &space[1]
    if link.keys == 0:
        return store_delete(txn, position.tree, position.name)
    value[0] = LINK_TAG
    memcpy(&value[1], link.node.revision, REVISION_BYTES)
    kv_store_u64(&value[LINK_KEYS_AT], link.keys)
    kv_store_u32(&value[LINK_CRC_AT], kv_crc32c(0, value, LINK_CRC_AT))
    return value_put(txn, position.tree, position.name, space, LINK_BYTES, link.is_checked)


cdef Status read_long_key(StoreTxn txn, const IndexEntry *entry, kv_slice *key) noexcept nogil:
    cdef Record record
    cdef Status rc = read_head(txn, entry.mod_main, entry.mod_sub, &record)
    rc = rc or key_of_kv(record.kv, key)
    # `required` turns STATUS_NOT_FOUND into STATUS_CORRUPT: the record must exist (invariant 2).
    return STATUS_CORRUPT if rc == STATUS_OK and key.n <= SHORT_KEY_MAX else required(rc)


cdef bint has_longer_key(StoreTxn txn, const IndexEntry *entry, size_t key_n) noexcept nogil:
    """Returns whether the size of the record's first chunk shows that its key is longer.

    Reading the key would check the CRC of all its bytes, and a lookup is charged only for its own
    key.
    """
    cdef uint8_t space[REC_KEY_BYTES]
    cdef kv_slice chunk
    cdef kv_slice name = record_key(space, entry.mod_main, entry.mod_sub, chunk=0)
    if store_get(txn, TREE_REVS, name, &chunk) != STATUS_OK:
        return False
    return chunk.n > key_n + BESIDE_KEY_BYTES_MAX


cdef Status follow_links(
    StoreTxn txn, kv_slice key, EntryPosition *position, TrieNode *node,
    IndexEntry *occupant, int added, bint checked
) noexcept nogil:
    """Finds the last node and the position of a long key, and adds `added` to each reference.

    With `checked`, each reference also gets a checksum. *occupant is the entry there, and may be
    another key's. STATUS_NOT_FOUND: there is none.
    """
    cdef kv_slice value
    cdef TrieLink link
    cdef Status rc = STATUS_OK
    node.level = 0
    while rc == STATUS_OK:
        locate(position, node, key)
        rc = store_get(txn, position.tree, position.name, &value)
        if rc != STATUS_OK:
            return rc
        if not is_link(position.name, value):
            position.is_checked = is_checked(value)
            return entry_decode(value, occupant)
        rc = link_decode(value, node.level, &link)
        node[0] = link.node
        if rc == STATUS_OK and (added or (checked and not link.is_checked)):
            link.keys += added
            link.is_checked |= checked
            rc = link_write(txn, position, &link)
    return rc


cdef Status long_get(
    StoreTxn txn, kv_slice key, EntryPosition *position, IndexEntry *entry, bint checked
) noexcept nogil:
    cdef kv_slice owner = key
    cdef TrieNode node
    cdef IndexEntry occupant
    cdef Status rc = follow_links(txn, key, position, &node, &occupant, added=0, checked=checked)
    # A complete tree key identifies its key. A truncated one may belong to another key with the
    # same first bytes, so the whole key has to be read from its record.
    if rc == STATUS_OK and is_cut(position.name):
        if has_longer_key(txn, &occupant, key.n):
            return STATUS_NOT_FOUND
        rc = read_long_key(txn, &occupant, &owner)
    if rc != STATUS_OK or kv_slice_cmp(owner, key) != 0:
        return rc or STATUS_NOT_FOUND
    entry[0] = occupant
    return STATUS_OK


cdef Status entry_put(
    StoreTxn txn, int tree, kv_slice name, const IndexEntry *entry, bint checked
) noexcept nogil:
    cdef uint8_t space[1 + ENTRY_BYTES_MAX]
    return value_put(txn, tree, name, space, entry_encode(&space[1], entry), checked)


cdef Status make_position(
    StoreTxn txn, kv_slice key, const IndexEntry *entry, EntryPosition *position, bint checked
) noexcept nogil:
    """Finds a position for a new long key. If another key has it, both move into a new node."""
    cdef kv_slice owner
    cdef EntryPosition moved
    cdef IndexEntry occupant
    cdef TrieLink link
    cdef Status rc = follow_links(
        txn, key, position, &link.node, &occupant, added=1, checked=checked
    )
    # STATUS_NOT_FOUND means that the position is free.
    if rc != STATUS_OK:
        return STATUS_OK if rc == STATUS_NOT_FOUND else rc
    # Another key has the position. The new nodes hold both keys, and are named after this put.
    link.keys = 2
    link.is_checked = checked
    kv_store_be64(link.node.revision, entry.mod_main)
    kv_store_be32(&link.node.revision[8], entry.mod_sub)
    rc = read_long_key(txn, &occupant, &owner)
    if rc != STATUS_OK:
        return rc
    # A write invalidates `owner`, so first find the node in which the two keys differ.
    cdef TrieNode last = link.node
    while True:
        last.level += 1
        locate(&moved, &last, owner)
        if not (is_cut(moved.name) and leads_to(moved.name, last.level, key)):
            break
    # Write one reference for each level down to that node. The first one replaces the other key's
    # entry.
    while rc == STATUS_OK and link.node.level < last.level:
        link.node.level += 1
        rc = link_write(txn, position, &link)
        locate(position, &link.node, key)
    # The caller writes the new key's entry at *position. The other entry was not compared with its
    # record, so it gets no new checksum.
    return rc or entry_put(txn, moved.tree, moved.name, &occupant, position.is_checked)


cdef bint leads_to(kv_slice name, uint32_t level, kv_slice key) noexcept nogil:
    """Returns whether the truncated `name` stands for the key in a node at `level` that has it."""
    cdef size_t at = NODE_BYTES if level else 0
    return (
        key.n > bytes_above(level + 1)
        and memcmp(name.p + at, key.p + bytes_above(level), SHORT_KEY_MAX - at) == 0
    )


# --- entries ------------------------------------------------------------------------------------

cdef Status index_get(StoreTxn txn, kv_slice key, IndexEntry *entry) noexcept nogil:
    """Reads the key's entry, which may be a tombstone."""
    cdef kv_slice value
    cdef EntryPosition position
    if key.n > SHORT_KEY_MAX:
        return long_get(txn, key, &position, entry, checked=False)
    return store_get(txn, TREE_KEYS, key, &value) or entry_decode(value, entry)


cdef Status index_write(
    StoreTxn txn, kv_slice key, const IndexEntry *entry, uint8_t format
) noexcept nogil:
    """Writes the key's entry. If the data format allows, it and its references get checksums."""
    cdef bint checked = format >= format_index_checksums
    cdef EntryPosition position
    cdef IndexEntry old
    if key.n <= SHORT_KEY_MAX:
        return entry_put(txn, TREE_KEYS, key, entry, checked)
    cdef Status rc = long_get(txn, key, &position, &old, checked)
    if rc == STATUS_NOT_FOUND:
        rc = make_position(txn, key, entry, &position, checked)
    return rc or entry_put(txn, position.tree, position.name, entry, checked)


cdef Status index_remove(StoreTxn txn, kv_slice key) noexcept nogil:
    """Removes the entry of a key that has one."""
    cdef EntryPosition position
    cdef TrieNode node
    cdef IndexEntry old
    if key.n <= SHORT_KEY_MAX:
        return store_delete(txn, TREE_KEYS, key)
    cdef Status rc = follow_links(txn, key, &position, &node, &old, added=-1, checked=False)
    return rc or store_delete(txn, position.tree, position.name)


cdef size_t entry_kv_bytes(size_t key_n, const IndexEntry *entry) noexcept nogil:
    """Returns the size of the record's KeyValue message, or 0 if the entry has no size_code."""
    cdef KeyValue kv
    if entry.size_code == 0:
        return 0
    kv.key.n = key_n
    kv.create_revision = <int64_t>entry.create
    kv.mod_revision = <int64_t>entry.mod_main
    kv.version = <int64_t>entry.version
    kv.value.n = entry.size_code - 1
    kv.lease = <int64_t>entry.lease
    return kv_size(&kv)


cdef const char *entry_mismatch(
    const IndexEntry *entry, const Record *record, const KeyValue *kv
) noexcept nogil:
    """Returns how an index entry differs from its record, or NULL if they agree."""
    cdef bint is_tombstone = (record.flags & REC_TOMBSTONE) != 0
    if is_tombstone != entry.is_tombstone:
        return b"key tree and record disagree whether the key is deleted"
    if record.depth != entry.depth:
        return b"key tree and record disagree in depth"
    if (
        <uint64_t>kv.create_revision != entry.create
        or <uint64_t>kv.version != entry.version
        or <uint64_t>kv.lease != entry.lease
    ):
        return b"key tree and record disagree in create revision, version or lease"
    # The size code is the value's length plus 1, or 0 if the entry does not have the length.
    cdef bint wrong_code = not is_tombstone and entry.size_code != size_code(kv.value.n)
    cdef bint wrong_size = (
        entry.size_code != 0 and entry_kv_bytes(kv.key.n, entry) != record.kv_bytes
    )
    if wrong_code or wrong_size:
        return b"key tree and record disagree in the value's length"
    return NULL


cdef bint make_successor(const IndexEntry *old, bint tombstone, IndexEntry *new) except -1 nogil:
    """Turns *new from a first version into the successor of *old. False: nothing to delete."""
    if old.mod_main > new.mod_main or (old.mod_main == new.mod_main and old.mod_sub >= new.mod_sub):
        raise_for(STATUS_CORRUPT)  # a key's revisions only grow
    new.depth = (old.depth + 1) % HIST_STRIDE
    if tombstone:
        new.is_tombstone = True
        new.create = new.version = new.lease = new.size_code = 0
    elif entry_is_live(old):
        new.create = old.create
        new.version = old.version + 1
    return entry_is_live(old) or not tombstone


cdef bint next_version(
    StoreTxn txn, const KeyValue *kv, uint32_t sub, bint tombstone, IndexEntry *old, IndexEntry *new
) except -1 nogil:
    """Reads the key's entry, and makes its successor. False: nothing to delete."""
    memset(old, 0, sizeof(IndexEntry))
    new[0] = IndexEntry(
        mod_main=kv.mod_revision,
        create=kv.mod_revision,
        version=1,
        lease=kv.lease,
        mod_sub=sub,
        is_tombstone=False,
        depth=1,
        size_code=size_code(kv.value.n),
    )
    if kv.key.n == 0 and tombstone:
        # No key is empty, so there is nothing to delete.
        return False
    # This raises on a failure. For a key without an entry, *old stays all zeros.
    exists(index_get(txn, kv.key, old))
    return make_successor(old, tombstone, new)


# --- writing and removing versions --------------------------------------------------------------

cdef bint write_version(
    StoreTxn txn,
    KeyValue *kv,
    uint32_t sub,
    bint tombstone,
    const Stamp *stamp,
    uint8_t format,
    IndexEntry *old,
    uint32_t *crc,
    NewMetadata *metadata=NULL,
) except -1 nogil:
    """Adds a version of kv.key at (kv.mod_revision, sub) to the index, records and history.

    It fills in kv.create_revision and kv.version. *old is the previous entry. *crc covers the
    record. Returns False, and changes nothing, for a tombstone of a key that is not live.
    Without `metadata`, the version has none.
    """
    cdef IndexEntry new
    if not next_version(txn, kv, sub, tombstone, old, &new):
        return False
    must(index_write(txn, kv.key, &new, format))
    kv.create_revision = new.create
    kv.version = new.version
    cdef RecordHead head = head_of_version(&new, old, stamp)
    if metadata != NULL:
        must(write_metadata(txn, &head, metadata))
    must(append_record(txn, &head, kv, format, crc))
    if new.depth == 0:
        must(hist_put(txn, kv.key, new.mod_main, sub))
    return True


cdef bint free_version(StoreTxn txn, kv_slice key, const Record *record) except -1 nogil:
    """Deletes a record with its chunks and what refers to it.

    With the key's last tombstone, it also deletes the key's entry, and returns True. `key` must not
    point into the store.
    """
    cdef uint8_t space[HIST_KEY_BYTES]
    cdef uint32_t chunk
    cdef IndexEntry entry
    # The entry goes only with a tombstone to which it still points. If the key was put again since,
    # the entry belongs to that version (invariant 1).
    cdef bint is_last = (
        record.flags & REC_TOMBSTONE != 0
        and exists(index_get(txn, key, &entry))
        and entry.mod_main == record.main
        and entry.mod_sub == record.sub
    )
    if is_last:
        must(index_remove(txn, key))  # before its record (invariant 2)
    for chunk in range(record_chunks(record)):
        must(store_delete(txn, TREE_REVS, record_key(space, record.main, record.sub, chunk)))
    if record.depth == 0:
        exists(store_delete(txn, TREE_HIST, hist_key(space, key, record.main, record.sub)))
    # A revision's commit message is stored once, and is deleted with the last of its records.
    if record.stamp.has_message:
        must(release_message(txn, record.main))
    must(free_metadata(txn, record))
    return is_last


# --- history ------------------------------------------------------------------------------------

cdef uint64_t hash64(kv_slice key) noexcept nogil:
    """Returns the hash in the keys of TREE_HIST: FNV-1a with murmur3's finalizer.

    It is part of the disk format and must never change. A client can construct collisions, but each
    only costs an extra step when reading an old revision.
    """
    cdef uint64_t state = 0xCBF29CE484222325u
    cdef size_t i
    for i in range(key.n):
        state = (state ^ key.p[i]) * <uint64_t>0x100000001B3u
    state = (state ^ (state >> 33)) * <uint64_t>0xFF51AFD7ED558CCDu
    state = (state ^ (state >> 33)) * <uint64_t>0xC4CEB9FE1A85EC53u
    return state ^ (state >> 33)


cdef kv_slice hist_key(uint8_t *space, kv_slice key, uint64_t main, uint32_t sub) noexcept nogil:
    """Builds the TREE_HIST key for a version of `key` in `space` (HIST_KEY_BYTES)."""
    kv_store_be64(space, hash64(key))
    kv_store_be64(space + 8, main)
    kv_store_be32(space + 16, sub)
    return kv_slice(space, HIST_KEY_BYTES)


cdef bint decode_hist_key(kv_slice name, uint64_t *main, uint32_t *sub) noexcept nogil:
    """Reads the revision in a key of TREE_HIST. Returns False if the key is malformed."""
    if name.n != HIST_KEY_BYTES:
        return False
    main[0] = kv_load_be64(name.p + 8)
    sub[0] = kv_load_be32(name.p + 16)
    return True


cdef Status hist_put(StoreTxn txn, kv_slice key, uint64_t main, uint32_t sub) noexcept nogil:
    """Adds a record of depth 0 to TREE_HIST."""
    cdef uint8_t space[HIST_KEY_BYTES]
    return store_put(txn, TREE_HIST, hist_key(space, key, main, sub), kv_slice(&space[0], 0))


cdef Status hist_skip(
    StoreTxn txn, kv_slice key, uint64_t at, uint64_t *main, uint32_t *sub, uint32_t *steps
) noexcept nogil:
    """Moves (*main, *sub) back to the key's first version after `at` in TREE_HIST, if any."""
    cdef uint8_t space[HIST_KEY_BYTES]
    cdef uint8_t end[HIST_KEY_BYTES]
    cdef TreeScan scan = scan_range(
        txn, TREE_HIST, hist_key(space, key, at + 1, sub=0), hist_key(end, key, main[0], sub=0)
    )
    cdef kv_slice stored_key
    cdef Record record
    cdef Status rc = STATUS_OK
    while rc == STATUS_OK and scan_next(&scan):
        if not decode_hist_key(scan.key, &record.main, &record.sub):
            rc = STATUS_CORRUPT
            break
        steps[0] += 1
        rc = read_head(txn, record.main, record.sub, &record)
        rc = rc or key_of_kv(record.kv, &stored_key)
        # Another key with the same hash64 may have entries here too. Those are skipped.
        if rc == STATUS_OK and kv_slice_cmp(stored_key, key) == 0:
            main[0] = record.main
            sub[0] = record.sub
            break
    return scan_close(&scan) or required(rc)


cdef Status index_at(
    StoreTxn txn,
    kv_slice key,
    const IndexEntry *entry,
    uint64_t at,
    uint64_t floor,
    uint64_t *main,
    uint32_t *sub,
    uint32_t *steps,
) noexcept nogil:
    """Sets (*main, *sub) to the key's version at revision `at`, starting from the key's entry.

    Returns STATUS_NOT_FOUND if the key did not exist then. GC may have deleted the records up to
    `floor`, which is at most `at`. A missing record above it is corruption. *steps grows by the
    records that were read.
    """
    cdef Record record
    cdef uint32_t hops = 0
    cdef Status rc
    main[0] = entry.mod_main
    sub[0] = entry.mod_sub
    if entry.mod_main <= at:
        return STATUS_NOT_FOUND if entry.is_tombstone else STATUS_OK
    # Follow `prev` back to the first version at or before `at`. Most reads need only a few hops, so
    # TREE_HIST is searched only after HIST_AFTER of them, and only once (invariant 4).
    while main[0] > at:
        rc = hist_skip(txn, key, at, main, sub, steps) if hops == HIST_AFTER else STATUS_OK
        rc = rc or read_head(txn, main[0], sub[0], &record)
        if rc != STATUS_OK:
            return required(rc)
        main[0] = record.prev_main
        sub[0] = record.prev_sub
        hops += 1
        steps[0] += 1
    if main[0] == 0:
        # The chain has ended, so the key was created after `at`.
        return STATUS_NOT_FOUND
    # Only the record itself tells whether this version is a tombstone.
    steps[0] += 1
    rc = read_head(txn, main[0], sub[0], &record)
    if rc == STATUS_OK and record.flags & REC_TOMBSTONE:
        return STATUS_NOT_FOUND
    # Only a tombstone at or below the floor may have been deleted by GC.
    return required(rc) if main[0] > floor else rc


# --- iteration ----------------------------------------------------------------------------------

cdef void iter_init(IndexIter *it, StoreTxn txn, kv_slice start, kv_slice end) noexcept nogil:
    it.txn = txn
    it.cursor = it.tails = NULL
    it.gaps = NULL
    it.key = it.start = start
    it.end = end
    kv_buf_init(&it.path)
    # In a request, "\0" means no end, and an empty end selects a single key. In the iterator, an
    # empty `end` means no end.
    if end.n == 1 and end.p[0] == 0:
        it.end.n = 0
    if end.n == 0:
        it.mode = ITER_SINGLE
    else:
        it.mode = ITER_SEEK if is_below(start, it.end) else ITER_DONE


cdef void iter_close(IndexIter *it) noexcept nogil:
    if it.cursor != NULL:
        it.txn.ops.cursor_close(it.cursor)
    if it.tails != NULL:
        it.txn.ops.cursor_close(it.tails)
    kv_buf_free(&it.path)


cdef inline TrieStep *last_step(const IndexIter *it) noexcept nogil:
    """Returns NULL while the iterator is in TREE_KEYS."""
    return <TrieStep *>(it.path.p + it.path.n) - 1 if it.path.n else NULL


cdef inline Status next_name(IndexIter *it, kv_slice *value) noexcept nogil:
    return it.txn.ops.cursor_next(it.tails if it.path.n else it.cursor, &it.key, value)


cdef Status first_name(IndexIter *it, kv_slice *value) noexcept nogil:
    cdef TrieNode root
    cdef EntryPosition first
    root.level = 0
    locate(&first, &root, it.start)
    it.mode = ITER_RANGE
    it.path.n = 0
    cdef Status rc = STATUS_OK if it.cursor else store_cursor_open(it.txn, TREE_KEYS, &it.cursor)
    return rc or it.txn.ops.cursor_seek(it.cursor, first.name, it.end, &it.key, value)


cdef Status seek_in_node(IndexIter *it, kv_slice name, kv_slice *value) noexcept nogil:
    """Moves to `name` in the current node, and lets the cursor end with the node or the range."""
    cdef const TrieStep *step = last_step(it)
    memset(it.node_end, 0xFF, sizeof(it.node_end))
    cdef kv_slice end_key = it.end if step.has_end else kv_slice(NULL, 0)
    cdef kv_slice end = name_in_node(it.node_end, sizeof(it.node_end), &step.node, end_key)
    if not step.has_end:
        # The node's prefix followed by 0xFF bytes is above all tree keys in the node.
        end.n = sizeof(it.node_end)
    return it.txn.ops.cursor_seek(it.tails, name, end, &it.key, value)


cdef Status enter_node(IndexIter *it, kv_slice *value) noexcept nogil:
    """Follows the current node reference, and moves to the node's first tree key in the range."""
    cdef const TrieStep *above = last_step(it)
    cdef uint32_t level = above.node.level if above else 0
    cdef EntryPosition first
    cdef TrieLink link
    cdef TrieStep step
    cdef Status rc = link_decode(value[0], level, &link)
    step.name = it.key
    step.node = link.node
    # A bound of the range applies in the new node only if all references so far lead to that bound.
    step.has_start = (above == NULL or above.has_start) and leads_to(it.key, level, it.start)
    step.has_end = (above == NULL or above.has_end) and leads_to(it.key, level, it.end)
    kv_put_bytes(&it.path, &step, sizeof(TrieStep))
    if it.path.err:
        return STATUS_NO_MEMORY
    if rc == STATUS_OK and it.tails == NULL:
        rc = store_cursor_open(it.txn, TREE_TAILS, &it.tails)
    locate(&first, &step.node, it.start if step.has_start else kv_slice(NULL, 0))
    return rc or seek_in_node(it, first.name, value)


cdef Status leave_node(IndexIter *it, kv_slice *value) noexcept nogil:
    """Moves to the tree key after the reference to the current node."""
    cdef kv_slice name = last_step(it).name
    it.path.n -= sizeof(TrieStep)
    # All nodes share the cursor `tails`, so it must first return to the reference. The cursor in
    # TREE_KEYS is still at its reference.
    cdef Status rc = required(seek_in_node(it, name, value)) if it.path.n else STATUS_OK
    return rc or next_name(it, value)


cdef Status next_entry(IndexIter *it) noexcept nogil:
    cdef kv_slice value
    if it.mode == ITER_SINGLE:
        it.mode = ITER_DONE
        return index_get(it.txn, it.start, &it.entry)
    if it.mode == ITER_DONE:
        return STATUS_NOT_FOUND
    cdef Status rc = next_name(it, &value) if it.mode == ITER_RANGE else first_name(it, &value)
    # Walk the trie depth first, until a tree key has an entry. Inside a node, STATUS_NOT_FOUND is
    # only the end of that node.
    while rc == STATUS_OK or (rc == STATUS_NOT_FOUND and it.path.n):
        if rc == STATUS_NOT_FOUND:
            rc = leave_node(it, &value)
        elif is_link(it.key, value):
            rc = enter_node(it, &value)
        elif it.path.n == 0 and not is_cut(it.key):
            # This is the common case: a short key, which is its own tree key.
            rc = entry_decode(value, &it.entry)
            break
        else:
            # The full form of a truncated key may be outside the range, at either end.
            rc = entry_decode(value, &it.entry) or read_long_key(it.txn, &it.entry, &it.key)
            if rc == STATUS_OK and kv_slice_cmp(it.key, it.start) >= 0:
                rc = STATUS_OK if is_below(it.key, it.end) else STATUS_NOT_FOUND
                break
            rc = rc or next_name(it, &value)
    it.start.n = 0  # all later keys are above it, and the caller may reuse its bytes
    return rc


cdef void jump_to(IndexIter *it, kv_slice start) noexcept nogil:
    """Continues at `start` or after its gap, and up to the next gap."""
    cdef kv_slice stop
    cdef bint goes_on = gaps_skip(it.gaps, &start, &stop) and is_below(start, it.range_end)
    it.mode = ITER_SEEK if goes_on else ITER_DONE
    it.start = start
    it.end = stop if stop.n and is_below(stop, it.range_end) else it.range_end


cdef void iter_use_gaps(IndexIter *it, Gaps *gaps) noexcept nogil:
    """Makes a new iterator leave out the compacted tombstones of a range, unless `gaps` is NULL.

    It jumps over known gaps, and adds those that it finds. Only one such iterator may be open.
    """
    if gaps != NULL and it.mode == ITER_SEEK:
        gaps_make_room(gaps)
        it.gaps = gaps
        it.range_end = it.end
        jump_to(it, it.start)


cdef Status next_outside_gaps(IndexIter *it) noexcept nogil:
    """Like next_entry, but skips compacted tombstones.

    A long run of them is remembered as a tombstone gap, which later scans jump over.
    """
    cdef kv_slice previous = it.key
    cdef bint has_previous = it.mode == ITER_RANGE  # otherwise it is the range's start
    cdef uint64_t before = work_done()
    cdef Status rc
    while True:
        rc = next_entry(it)
        if (
            rc == STATUS_NOT_FOUND
            and it.mode != ITER_DONE
            and kv_slice_cmp(it.end, it.range_end) != 0
        ):
            # The cursor has stopped at a known gap, not at the end of the range.
            jump_to(it, it.end)
        elif (
            rc != STATUS_OK
            or entry_is_live(&it.entry)
            or <int64_t>it.entry.mod_main > it.gaps.compacted
        ):
            # This is the end, a failure, or an entry that a read can still see.
            break
    # Only compacted tombstones lie between `previous` and `reached`. They become a gap if passing
    # them took more work than a jump would.
    cdef kv_slice reached = it.key if rc == STATUS_OK else it.range_end
    # Long keys take work even if nothing lies between them.
    cdef uint64_t key_work = (previous.n + reached.n) // BYTES_PER_WORK
    cdef uint64_t work_min = gap_work_min(it.gaps) * (1 + key_work)
    if rc in (STATUS_OK, STATUS_NOT_FOUND) and work_done() - before >= work_min:
        gaps_add(it.gaps, previous, has_previous, reached)
    return rc


cdef Status iter_next(IndexIter *it) noexcept nogil:
    """Moves to the next key, or returns STATUS_NOT_FOUND. Call it again only after STATUS_OK."""
    return next_entry(it) if it.gaps == NULL else next_outside_gaps(it)
