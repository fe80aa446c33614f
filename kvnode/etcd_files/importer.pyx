"""Imports the records, leases and sessions of an etcd database file into an empty store.

kvnode/etcd_files/buckets imports the rest, such as users and alarms. See bolt_format.pxd and
exporter.pyx for the file's format.

Records keep their revisions, versions and leases. Each key's index entry and each record's
predecessor are derived from the order of the records. A record's stamp is the one in its KeyValue,
or else the one in the bucket of stamps. Its metadata is in a bucket too, or in the KeyValue if the
record does not come from the file.

Invariants:
1. The same file yields the same store and the same state hash on every member.
2. Memory is bounded by one transaction of about STEP_BYTES and one KeyTable. The import takes many
   transactions, so the caller must only publish the store once it is complete.
3. The index of the short keys is written once, in key order. Records arrive in revision order, so
   their keys are scattered. If each transaction updated the index, each would rewrite nearly all
   its pages, and the time would be quadratic. So the entries wait in a KeyTable (key_sorter.pyx).
"""

from libc.stdint cimport INT64_MAX, UINT32_MAX, UINT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memset

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_clear, kv_buf_free, kv_put_bytes, kv_slice
from kvnode._core.bytes.protobuf_fields cimport (
    Fields,
    bytes_field,
    fields_of,
    next_field,
    read_bytes,
    read_int,
)
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.codec.bucket_keys cimport (
    ETCD_REVISION_BYTES,
    NUMBER_NAME_BYTES,
    decode_number_name,
    decode_record_name,
    etcd_record_name,
    is_tombstone_name,
    key_of_session_name,
    main_of_name,
)
from kvnode._core.codec.changes cimport EncodedEvent, next_change
from kvnode._core.codec.field_numbers cimport FIELD_KEY_VALUE_METADATA, FIELD_KEY_VALUE_STAMP
from kvnode._core.codec.kv_messages cimport KeyValue, decode_kv
from kvnode._core.codec.stamp_messages cimport StampMessage, decode_stamp
from kvnode._core.lease.leases cimport Lease, lease_get, lease_put, lease_ttl_max
from kvnode._core.lease.owners cimport owner_delete, owner_put
from kvnode._core.mvcc.counts cimport counter_build
from kvnode._core.mvcc.key_index cimport (
    HIST_STRIDE,
    SHORT_KEY_MAX,
    IndexEntry,
    head_of_version,
    hist_put,
    index_get,
    index_write,
    size_code,
)
from kvnode._core.mvcc.key_metadata cimport NewMetadata, write_metadata
from kvnode._core.mvcc.lease_keys cimport (
    LEASE_KEY_BYTES,
    decode_lease_entry,
    lease_attach,
    lease_detach,
    lease_entry,
)
from kvnode._core.mvcc.meta_values cimport read_layout_format
from kvnode._core.mvcc.records cimport RecordHead, Stamp, append_record, check_memory
from kvnode._core.mvcc.revision_times cimport intervals_add, intervals_store
from kvnode._core.mvcc.stamps cimport hold_message, number_author
from kvnode._core.shared.codes cimport CODE_OK
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    STATUS_FAILED,
    STATUS_NOT_FOUND,
    STATUS_NO_MEMORY,
    STATUS_OK,
    STATUS_RAISED,
    TREE_LEASES,
    TREE_LEASE_KEYS,
    TREE_METADATA,
    TREE_REVS,
    TREE_SESSIONS,
    TREE_STAMPS,
    Status,
    Store,
    kv_store,
    store_cursor_open,
    store_put,
)
from kvnode._core.storage.store_txn cimport WriteTxn
from kvnode._core.txn.state_hash cimport EVENT_METADATA, fold_crc, fold_event_with_data
from kvnode._core.txn.writer cimport KeyWriter, writer_free, writer_init
from kvnode.etcd_files.history_filter cimport HistoryFilter
from kvnode.etcd_files.lease_fields cimport (
    FIELD_LEASE_OWNER,
    FIELD_LEASE_REMAINING_TTL,
    FIELD_LEASE_TTL,
)
from kvnode.etcd_snapshot.bolt_reader cimport BoltReader, BucketWalk
from kvnode.etcd_snapshot.key_sorter cimport KeyTable

from kvnode._core.lease.leases import count_attached
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.limits import ENDED_LEASE_SECONDS, MISSING_LEASE_SECONDS
from kvnode.base.trees import BUCKETS

cdef enum:
    STEP_BYTES = 8 << 20

# Imports one entry of a bucket.
ctypedef Status (*AddEntry)(Importer, kv_slice, kv_slice) except STATUS_RAISED nogil


cdef class SideBucket:
    """Reads a file's stamps or its metadata in step with its records. See exporter.pyx."""

    cdef BucketWalk walk
    cdef size_t name_bytes  # of each entry; it is the start of a record's name
    cdef kv_buf current  # the value of the last entry that `advance` has reached
    cdef kv_slice name, value  # of the next entry
    cdef bint more

    def __cinit__(self, BoltReader file not None, int tree, size_t name_bytes):
        self.walk = file.walk(BUCKETS[tree])
        self.name_bytes = name_bytes
        self.more = self.walk.next(&self.name, &self.value)

    def __dealloc__(self):
        kv_buf_free(&self.current)

    cdef bint advance(self, kv_slice record) except -1 nogil:
        """Moves to the last entry up to a record's name, and returns whether it has that name.

        The names must ascend.
        """
        cdef int order = -1
        while self.more and order < 0:
            if self.name.n != self.name_bytes:
                self.walk.raise_corruption()
            order = memcmp(self.name.p, record.p, self.name_bytes)
            if order <= 0:
                kv_buf_clear(&self.current)  # it is a copy, because the walk may reuse its page
                kv_put_bytes(&self.current, self.value.p, self.value.n)
                check_memory(self.current.err)
                self.more = self.walk.next(&self.name, &self.value)
        return order == 0


cdef class ChangeWalk:
    """Yields the events of a backup archive as if they were further records of the file."""

    cdef object files  # an iterator of `ArchivedEvents`, see etcd_files/without_history
    cdef object current  # owns the bytes of `message`
    cdef Fields message
    cdef int64_t first, last, revision
    cdef uint64_t sub
    cdef uint8_t name[ETCD_REVISION_BYTES + 1]
    cdef dict leases  # the TTL in seconds by ID; 0 if it is unknown

    def __cinit__(self, files):
        self.files = iter(files)
        self.leases = {}

    cdef bint next_file(self) except -1 with gil:
        self.current = next(self.files, None)
        if self.current is None:
            return False
        cdef kv_slice data = slice_of(self.current.data)
        self.message = fields_of(data.p, data.n)
        self.first = self.current.first
        self.last = self.current.last
        for id, ttl in self.current.leases.items():
            self.leases[id] = ttl or self.leases.get(id, 0)
        return True

    cdef bint next(self, kv_slice *name, kv_slice *value) except -1 nogil:
        cdef EncodedEvent change
        while True:
            if not next_change(&self.message, &change):
                if not self.next_file():
                    return False
            elif self.first <= change.revision <= self.last:
                break
        # An event has no sub-revision, so number the events of each revision from 0.
        self.sub = self.sub + 1 if change.revision == self.revision else 0
        self.revision = change.revision
        name[0] = etcd_record_name(self.name, change.revision, self.sub, change.deleted)
        value[0] = change.kv
        return True


cdef class RecordWalk(ChangeWalk):
    """Yields the records that `Importer.rebuild` is given."""

    cdef object records

    def __cinit__(self, records):
        self.records = iter(records)

    cdef bint next(self, kv_slice *name, kv_slice *value) except -1 nogil:
        with gil:
            record = next(self.records, None)
            if record is None:
                return False
            (main, sub), is_tombstone, self.current = record
            name[0] = etcd_record_name(self.name, main, sub, is_tombstone)
            value[0] = slice_of(self.current)
        return True


cdef class Importer:
    """Fills a store with the records that `history` keeps.

    The index entries wait in `key_file`, an empty temporary file.
    """

    cdef Store store
    cdef HistoryFilter history
    cdef KeyWriter writer
    cdef KeyTable keys  # index entries that are not in the store yet
    cdef BucketWalk walk
    cdef SideBucket stamps, metadata  # None without a file
    cdef uint64_t stamped_revision  # the revision that writer.stamp belongs to
    cdef ChangeWalk changes  # is read instead of `walk` if that is None
    cdef uint64_t revision  # the newest revision read, even if its records were skipped
    cdef uint64_t upto  # the last revision to import; UINT64_MAX for all
    cdef dict replaced  # by missing lease, the positions of its keys that change after `upto`

    def __cinit__(self, Store store not None, key_file, HistoryFilter history not None):
        self.history = history
        self.store = store
        writer_init(&self.writer, &store.ops)
        self.keys = KeyTable(key_file, sizeof(IndexEntry))

    def __dealloc__(self):
        writer_free(&self.writer)

    def run(self, BoltReader file not None, uint64_t upto, changes=()):
        """Imports the file, and then the `changes`. Returns (the newest revision, the state hash).

        Records after revision `upto` are skipped, unless it is 0. Blocking, mostly without the GIL.
        Errors: CorruptionError, DiskError, OSError.
        """
        # A bucket that is exported, but not read below, would be lost in every restore.
        assert set(BUCKETS) == {TREE_STAMPS, TREE_METADATA, TREE_LEASES, TREE_REVS, TREE_SESSIONS}
        self.upto = upto or UINT64_MAX
        self.stamps = SideBucket(file, TREE_STAMPS, NUMBER_NAME_BYTES)
        self.metadata = SideBucket(file, TREE_METADATA, ETCD_REVISION_BYTES)
        self.add_bucket(file.walk(BUCKETS[TREE_LEASES]), Importer.add_lease)
        self.add_bucket(file.walk(BUCKETS[TREE_REVS], "restoring"), Importer.add_record)
        # The changes continue the file's records. Given None, `add_bucket` reads `self.changes`.
        self.changes = ChangeWalk(changes)
        self.add_bucket(None, Importer.add_record)
        file.progress("indexing", 0, None)
        self.write_index()
        if self.revision > self.upto:
            self.find_ended_leases(file)
        self.finish_records()
        self.add_bucket(file.walk(BUCKETS[TREE_SESSIONS]), Importer.add_session)
        return self.revision, self.writer.hash

    def rebuild(self, records):
        """Imports records without a file, and builds their indexes, for server/offline/salvage.

        `records` yields ((main, sub), whether it is a tombstone, the KeyValue message with its
        stamp and metadata), in the order of revisions. The store must have its leases already.
        Blocking. Errors: CorruptionError, DiskError, OSError.
        """
        self.upto = UINT64_MAX
        self.changes = RecordWalk(records)
        self.add_bucket(None, Importer.add_record)
        self.write_index()
        self.finish_records()

    cdef finish_records(self):
        """Writes what is derived from the records and their index."""
        with self.begin() as txn:
            if not self.add_missing_leases():
                raise DiskError("cannot store the leases")
            self.raise_if_failed(intervals_store(&self.writer.intervals, self.writer.txn))
            with nogil:
                counter_build(&self.writer.counter, self.writer.txn, min(self.revision, self.upto))
            txn.commit()

    def carry_time_over(self, WriteTxn txn not None, uint64_t revision, int64_t raised):
        """Gives the bumped revision the time of `revision`, the last one imported.

        A restore may bump the revision to `raised`, which then has no record. A read finds the
        revision of a time by the clock intervals (mvcc/revision_times).
        """
        if revision != self.stamped_revision:  # it has no record, so its time is unknown
            intervals_add(&self.writer.intervals, revision, time_ms=0, compacted=0)
        elif raised != <int64_t>revision:
            # A revision that equals `compacted` takes the latest time, and ignores `time_ms`.
            intervals_add(&self.writer.intervals, raised, time_ms=0, compacted=raised)
        self.raise_if_failed(intervals_store(&self.writer.intervals, txn.txn))

    cdef WriteTxn begin(self):
        cdef WriteTxn txn = WriteTxn(self.store)
        self.writer.txn = txn.txn
        self.raise_if_failed(read_layout_format(txn.txn, &self.writer.format))
        return txn

    cdef int raise_if_failed(self, Status rc) except -1 nogil:
        return 0 if rc == STATUS_OK else self.fail(rc)

    cdef int fail(self, Status rc) except -1 with gil:
        if rc == STATUS_NO_MEMORY:
            raise MemoryError
        if rc == STATUS_FAILED:
            text = self.store.ops.last_error(self.store.ops.env)
            raise DiskError(f"cannot write to the store: {text.decode('utf-8', 'replace')}")
        if self.walk is None:
            raise CorruptionError("a change in the backup archive is malformed")
        raise CorruptionError(
            "the database has a malformed entry",
            self.walk.file.path,
            self.walk.page_number * self.walk.file.page_bytes,
        )

    cdef add_bucket(self, BucketWalk walk, AddEntry add):
        cdef bint more = True
        self.walk = walk
        while more:
            with self.begin() as txn:
                with nogil:
                    more = self.add_step(add)
                txn.commit()

    cdef bint next_entry(self, kv_slice *key, kv_slice *value) except -1 nogil:
        if self.walk is None:
            return self.changes.next(key, value)
        return self.walk.next(key, value)

    cdef bint add_step(self, AddEntry add) except -1 nogil:
        """Imports the entries of one transaction. Returns False at the end of the bucket."""
        cdef size_t spent_bytes = 0
        cdef kv_slice key, value
        while spent_bytes < STEP_BYTES:
            if not self.next_entry(&key, &value):
                return False
            self.raise_if_failed(add(self, key, value))
            spent_bytes += key.n + value.n
        return True

    cdef write_index(self):
        cdef bint more = True
        with nogil:
            self.keys.sort()
        while more:
            with self.begin() as txn:
                with nogil:
                    more = self.write_index_step()
                txn.commit()

    cdef bint write_index_step(self) except -1 nogil:
        """Writes the index entries of one transaction. Returns False after the last one."""
        cdef size_t spent_bytes = 0
        cdef kv_slice key
        cdef IndexEntry entry
        while spent_bytes < STEP_BYTES:
            if not self.keys.next(&key, &entry):
                return False
            self.raise_if_failed(index_write(self.writer.txn, key, &entry, self.writer.format))
            spent_bytes += key.n + sizeof(IndexEntry)
        return True

    cdef Status replace_entry(
        self, kv_slice key, IndexEntry *new, IndexEntry *old
    ) except STATUS_RAISED nogil:
        """Makes *new the key's index entry, and stores the previous entry in *old."""
        # For a new key, *old becomes all zeros, which means that there is no entry.
        cdef IndexEntry *waiting = NULL
        cdef Status rc
        if key.n <= SHORT_KEY_MAX:
            waiting = <IndexEntry *>self.keys.value_to_change(key)
            old[0] = waiting[0]
        else:  # long keys bypass the table: they are found by their records
            memset(old, 0, sizeof(IndexEntry))
            rc = index_get(self.writer.txn, key, old)
            if rc != STATUS_OK and rc != STATUS_NOT_FOUND:
                return rc
        new.depth = (old.depth + 1) % HIST_STRIDE
        if waiting == NULL:
            return index_write(self.writer.txn, key, new, self.writer.format)
        waiting[0] = new[0]
        return STATUS_OK

    cdef Status add_stamp(
        self, uint64_t main, kv_slice name, kv_slice kv
    ) except STATUS_RAISED nogil:
        """Sets writer.stamp for one more record. The first record of a revision decides it."""
        cdef KeyWriter *writer = &self.writer
        cdef StampMessage stamp
        cdef kv_slice encoded
        cdef Status rc = STATUS_OK
        stamp.message = kv_slice(NULL, 0)
        if main != self.stamped_revision:
            self.stamped_revision = main
            encoded = bytes_field(kv, FIELD_KEY_VALUE_STAMP)
            if encoded.n == 0 and self.stamps is not None:
                self.stamps.advance(name)  # an entry applies to all revisions up to the next one
                encoded = kv_slice(self.stamps.current.p, self.stamps.current.n)
            # etcd writes no stamps. An empty one is valid, and means an unknown time and author.
            if decode_stamp(encoded, &stamp) != CODE_OK:
                return STATUS_CORRUPT
            writer.stamp = Stamp(time_ms=stamp.time_ms, author=0, has_message=stamp.message.n != 0)
            intervals_add(&writer.intervals, main, stamp.time_ms, compacted=0)
            rc = number_author(
                &writer.authors, writer.txn, stamp.kind, stamp.author, &writer.stamp.author
            )
        # Every record counts as a reference to its revision's message. Only the first one stores
        # the text, so `stamp.message` is empty for the others.
        if rc == STATUS_OK and writer.stamp.has_message:
            rc = hold_message(writer.txn, main, stamp.message, records=1)
        return rc

    cdef Status add_record(self, kv_slice name, kv_slice value) except STATUS_RAISED nogil:
        cdef uint64_t main, sub
        cdef bint tombstone = is_tombstone_name(name)
        cdef KeyValue kv
        cdef IndexEntry new
        cdef NewMetadata metadata
        metadata.data = kv_slice(NULL, 0)
        if not decode_record_name(name, &main, &sub):
            return STATUS_CORRUPT
        if not 0 < main <= <uint64_t>INT64_MAX or sub > UINT32_MAX:
            return STATUS_CORRUPT
        self.revision = main
        if main > self.upto:
            return STATUS_OK
        if decode_kv(value.p, value.n, &kv) != CODE_OK:
            return STATUS_CORRUPT
        if kv.key.n == 0:  # the record that `etcdutl --bump-revision` leaves
            return STATUS_OK
        if not self.history.keeps(kv.key, main):
            return STATUS_OK
        kv.mod_revision = <int64_t>main  # etcd's tombstones lack this field
        memset(&new, 0, sizeof(IndexEntry))
        new.mod_main = main
        new.mod_sub = <uint32_t>sub
        if tombstone:
            new.is_tombstone = True
            kv.value.n = 0
            kv.create_revision = kv.version = kv.lease = 0
        elif <uint64_t>(kv.create_revision | kv.version) >> 62:  # negative, or about to overflow
            return STATUS_CORRUPT
        else:
            new.create = <uint64_t>kv.create_revision
            new.version = <uint64_t>kv.version
            new.lease = <uint64_t>kv.lease
            new.size_code = size_code(kv.value.n)
            if self.walk is None:
                metadata.data = bytes_field(value, FIELD_KEY_VALUE_METADATA)
            elif self.metadata.advance(name):
                metadata.data = kv_slice(self.metadata.current.p, self.metadata.current.n)
        return self.add_stamp(main, name, value) or self.store_version(&kv, &new, &metadata)

    cdef Status store_version(
        self, const KeyValue *kv, IndexEntry *new, NewMetadata *metadata
    ) except STATUS_RAISED nogil:
        """Writes a record, and updates the index, the history, the lease's keys and the hash."""
        cdef KeyWriter *writer = &self.writer
        cdef IndexEntry old
        cdef uint32_t crc
        cdef Status rc = self.replace_entry(kv.key, new, &old)
        if rc != STATUS_OK:
            return rc
        cdef RecordHead head = head_of_version(new, &old, &writer.stamp)
        if metadata.data.n:
            rc = write_metadata(writer.txn, &head, metadata)
            fold_event_with_data(&writer.hash, EVENT_METADATA, metadata.data)
        rc = rc or append_record(writer.txn, &head, kv, writer.format, &crc)
        # Every 64th version of a key is indexed, so that a read of an old revision can jump to it.
        if rc == STATUS_OK and new.depth == 0:
            rc = hist_put(writer.txn, kv.key, new.mod_main, new.mod_sub)
        # A lease lists its keys by their latest revisions. So the entry is replaced even if the key
        # keeps its lease.
        if rc == STATUS_OK and old.lease:
            rc = lease_detach(writer.txn, old.lease, old.mod_main, old.mod_sub)
        if rc == STATUS_OK and new.lease:
            rc = lease_attach(writer.txn, new.lease, new.mod_main, new.mod_sub)
        if rc == STATUS_OK:
            fold_crc(&writer.hash, crc)
        return rc

    cdef find_ended_leases(self, BoltReader file):
        """Notes the leases that keys had at `upto`, and that ended before the file was written.

        The file lacks such a lease, and all of its keys have a later record. If a key has none,
        etcd has lost the lease instead.
        """
        self.replaced = {}
        self.add_bucket(file.walk(BUCKETS[TREE_REVS]), Importer.note_later_record)
        with self.begin() as txn:
            for id, positions in self.replaced.items():
                if count_attached(txn, id, len(positions) + 1) == len(positions):
                    self.changes.leases[id] = 0

    cdef Status note_later_record(self, kv_slice name, kv_slice value) except STATUS_RAISED nogil:
        cdef KeyValue kv
        cdef IndexEntry entry
        cdef Lease lease
        if main_of_name(name) <= self.upto:
            return STATUS_OK
        if decode_kv(value.p, value.n, &kv) != CODE_OK:
            return STATUS_CORRUPT
        if kv.key.n == 0:  # as in `add_record`
            return STATUS_OK
        cdef Status rc = index_get(self.writer.txn, kv.key, &entry)
        if rc == STATUS_OK and entry.lease:
            rc = lease_get(self.writer.txn, <int64_t>entry.lease, &lease)
            if rc == STATUS_NOT_FOUND:
                with gil:
                    positions = self.replaced.setdefault(<int64_t>entry.lease, set())
                    positions.add((entry.mod_main, entry.mod_sub))
        return STATUS_OK if rc == STATUS_NOT_FOUND else rc

    cdef bint add_missing_leases(self) except -1:
        """Creates the leases that keys refer to but the file lacks. Returns False on failure.

        etcd keeps the keys of a lost lease forever, so it gets the maximum TTL. The other leases
        are in `changes.leases`.
        """
        cdef const kv_store *ops = self.writer.txn.ops
        cdef uint8_t space[LEASE_KEY_BYTES]
        cdef kv_slice key, value, next_lease
        cdef kv_slice no_key = kv_slice(NULL, 0)
        cdef uint64_t id, main
        cdef uint32_t sub
        cdef void *cursor
        cdef Status rc = STATUS_OK
        if store_cursor_open(self.writer.txn, TREE_LEASE_KEYS, &cursor) != STATUS_OK:
            return False
        cdef Status status = ops.cursor_seek(cursor, no_key, no_key, &key, &value)
        # The tree has an entry for each leased key, sorted by lease. Visit each lease once, by
        # seeking to the next ID. The largest ID has no successor.
        while status == STATUS_OK and rc == STATUS_OK and decode_lease_entry(key, &id, &main, &sub):
            rc = self.ensure_lease(<int64_t>id)
            if id == UINT64_MAX:
                status = STATUS_NOT_FOUND
            else:
                next_lease = lease_entry(space, id + 1, main=0, sub=0)
                status = ops.cursor_seek(cursor, next_lease, no_key, &key, &value)
        ops.cursor_close(cursor)
        return rc == STATUS_OK and status == STATUS_NOT_FOUND

    cdef Status ensure_lease(self, int64_t id) except STATUS_RAISED:
        """Stores the lease if it is missing, or if the changes have granted its ID again."""
        cdef Lease lease = Lease(ttl=MISSING_LEASE_SECONDS, remaining=0, granted_at=0)
        cdef Lease stored
        cdef Status rc = lease_get(self.writer.txn, id, &stored)
        # None means that no change names this lease, and 0 that its TTL is unknown.
        ttl = self.changes.leases.get(id)
        granted_again = rc == STATUS_OK and ttl is not None and ttl > 0
        if rc != STATUS_NOT_FOUND and not granted_again:
            return rc
        if granted_again and ttl != stored.ttl:  # it is certainly another lease
            self.raise_if_failed(owner_delete(self.writer.txn, id))
        if ttl is not None and 0 <= ttl < lease.ttl:
            lease.ttl = ttl or ENDED_LEASE_SECONDS
        return lease_put(&self.writer, id, &lease)

    cdef Status add_lease(self, kv_slice name, kv_slice value) except STATUS_RAISED nogil:
        cdef Fields fields = fields_of(value.p, value.n)
        cdef Lease lease
        cdef kv_slice owner = kv_slice(NULL, 0)
        cdef uint64_t id
        lease.ttl = lease.remaining = lease.granted_at = 0
        while next_field(&fields):
            read_int(&fields, FIELD_LEASE_TTL, &lease.ttl)
            read_int(&fields, FIELD_LEASE_REMAINING_TTL, &lease.remaining)
            read_bytes(&fields, FIELD_LEASE_OWNER, &owner)
        if not decode_number_name(name, &id) or fields.reader.bad or id == 0:
            return STATUS_CORRUPT
        if not 0 < lease.ttl <= lease_ttl_max() or lease.remaining < 0:
            return STATUS_CORRUPT
        lease.remaining = min(lease.remaining, lease.ttl)  # etcd extends leases at an election
        cdef Status rc = owner_put(self.writer.txn, id, owner) if owner.n else STATUS_OK
        return rc or lease_put(&self.writer, id, &lease)

    cdef Status add_session(self, kv_slice name, kv_slice value) except STATUS_RAISED nogil:
        cdef kv_slice session = key_of_session_name(name)
        if session.n == 0:
            return STATUS_OK  # not a session
        if store_put(self.writer.txn, TREE_SESSIONS, session, value) != STATUS_OK:
            return STATUS_FAILED
        return STATUS_OK
