# distutils: language = c++
"""An event batch: its events, the watched ranges that they match, and the responses.

While the hub reads, each event is encoded once into a single buffer. Each watched range collects a
linked list of its matching events (`Hit`), and is `touched` once it has one. While the hub sends, a
range's events are copied into SharedBytes, which are reused for the next watcher with the same
options. So 1,000 watchers of a prefix cost one copy of the events.

Watchers with W_STAMPS also get each revision's stamp (see the glossary). Those with W_METADATA get
the metadata of each key.

With W_BY_REVISION, each revision gets its own response, as in etcd. Many programs read only the
first event of a response. If 20 leases expired together, they would otherwise miss 19 of them.

Invariants:
1. Events are in (main, sub) order, and so are a range's matching events.
2. prev_kv is what a read at mod_revision - 1 would return. It is omitted if that revision is below
   the compact revision.
3. Fragments are cut where etcd cuts them. A part has at least one event, and as many as keep the
   whole message, including its fragment field, below fragment_bytes.
4. A batch holds each stamp once. So does each message, in the first key of that revision.
5. `hits` grows with the events, not with events times ranges. If too many intervals overlap, they
   stop collecting matching events (`must_search`). Each searches the events when it is served.
"""

from libc.stdint cimport INT64_MAX, uint8_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport (
    kv_buf_clear,
    kv_buf_free,
    kv_buf_trim,
    kv_put_bytes,
    kv_slice_cmp,
)
from kvnode._core.mvcc.key_metadata cimport append_metadata
from kvnode._core.mvcc.records cimport REC_TOMBSTONE, finish_record, key_of_kv, must, read_head
from kvnode._core.mvcc.stamps cimport append_stamp
from kvnode._core.storage.store cimport STATUS_NOT_FOUND, STATUS_OK
from kvnode.server.gateway.grpc.calls cimport shared_drop, shared_new
from kvnode.server.gateway.watches.watch_messages cimport put_watch_event
from kvnode.server.gateway.watches.watch_structs cimport (
    FROM_KEY,
    SINGLE_KEY,
    W_BY_REVISION,
    W_FRAGMENT,
    W_METADATA,
    W_NODELETE,
    W_NOPUT,
    W_PREV,
    W_STAMPS,
    W_VARIANTS,
)

cdef enum:
    BYTES_KEPT = 1 << 20  # larger buffers are freed between batches
    ITEMS_KEPT = 16384
    HITS_PER_EVENT = 8  # a batch collects this many, and SPARE_HITS more
    SPARE_HITS = 1 << 20
    HITS_PER_WORK = 16  # skipping this many is one unit of work
    FRAGMENT_FIELD_BYTES = 2
    SEPARATE_REVISIONS_MAX = 128  # etcd queues as many responses for a stream, and then merges


cdef inline bint interval_contains(const Interest *interest, kv_slice key) noexcept:
    if kv_slice_cmp(key, interest.key) < 0:
        return False
    return interest.kind == FROM_KEY or kv_slice_cmp(key, interest.end) < 0


cdef void clear_response(SharedResponse *response) noexcept:
    for part in response.parts:
        shared_drop(part.events)
    response.parts.clear()
    response.cached = False


cdef BatchSpan encode_event(kv_buf *out, bint deleted, kv_slice kv, kv_slice prev) noexcept nogil:
    """Appends an event. It has no prev_kv if `prev` is empty."""
    cdef size_t at = out.n
    put_watch_event(out, deleted, kv, prev if prev.n else kv_slice(NULL, 0))
    return BatchSpan(at, out.n - at)


cdef kv_slice message_of(const kv_buf *encoded, const EventVersion *version) noexcept nogil:
    """Returns the version's KeyValue message."""
    cdef const uint8_t *end = encoded.p + version.event.at + version.event.n
    return kv_slice(end - version.kv_bytes, version.kv_bytes)


cdef Status read_before(
    StoreTxn txn, const Record *rec, Record *before, kv_buf *scratch, bint *has_prev
) noexcept nogil:
    """Reads the record of prev_kv, if there is one. It skips changes in the same revision."""
    cdef Status rc = STATUS_OK
    before[0] = rec[0]
    while rc == STATUS_OK and before.main == rec.main:
        if before.prev_main == 0:
            return STATUS_OK
        rc = read_head(txn, before.prev_main, before.prev_sub, before)
    if rc != STATUS_OK:
        return STATUS_OK if rc == STATUS_NOT_FOUND else rc  # a tombstone that was freed
    has_prev[0] = not before.flags & REC_TOMBSTONE
    return finish_record(txn, before, scratch) if has_prev[0] else STATUS_OK


cdef class EventBatch:
    """Responses of `fragment_bytes` or more are split for `fragment` watchers."""

    def __cinit__(self, size_t fragment_bytes):
        self.fragment_bytes = fragment_bytes
        self.responses.resize(W_VARIANTS)

    def __dealloc__(self):
        self.clear_responses()
        kv_buf_free(&self.bytes)
        kv_buf_free(&self.scratch)
        kv_buf_free(&self.scratch_prev)
        kv_buf_free(&self.extended)

    cdef void clear_responses(self) noexcept:
        for response in self.used_responses:
            clear_response(response)
        self.used_responses.clear()

    cdef void clear(self, InterestIndex index) noexcept:
        """Empties the batch and releases its watched ranges."""
        self.clear_responses()
        for interest in self.touched:
            interest.touched = False
            interest.must_search = False
            index.release(interest)
        self.touched.clear()
        self.events.clear()
        self.hits.clear()
        self.searched = NULL
        self.stamps.clear()
        self.selected.clear()
        # Keep the memory for the next batch, unless this one was unusually large.
        if self.events.capacity() > ITEMS_KEPT or self.hits.capacity() > ITEMS_KEPT * 4:
            self.touched.shrink_to_fit()
            self.events.shrink_to_fit()
            self.hits.shrink_to_fit()
            self.selected.shrink_to_fit()
        kv_buf_trim(&self.bytes, BYTES_KEPT)
        kv_buf_trim(&self.scratch, BYTES_KEPT)
        kv_buf_trim(&self.scratch_prev, BYTES_KEPT)
        kv_buf_trim(&self.extended, BYTES_KEPT)

    # --- reading --------------------------------------------------------------------------------

    cdef Status add(
        self,
        StoreTxn txn,
        Record *rec,
        bint prevs,
        bint stamps,
        bint metadata,
        int64_t oldest_readable,
    ) except STATUS_RAISED nogil:
        """Adds a record, one stored version of a key, as an event, with the parts that are wanted.

        `rec` may have only the first chunk of a large record. finish_record reads the others.
        """
        cdef Record before
        cdef BatchEvent event
        cdef bint has_prev = False
        cdef Status rc = finish_record(txn, rec, &self.scratch)
        # prev_kv is omitted if the revision before this one is no longer readable (invariant 2).
        if rc == STATUS_OK and prevs and <int64_t> rec.main - 1 >= oldest_readable:
            rc = read_before(txn, rec, &before, &self.scratch_prev, &has_prev)
        if rc != STATUS_OK:
            return rc
        event.main = rec.main
        event.deleted = (rec.flags & REC_TOMBSTONE) != 0
        # The event is encoded without prev_kv, and again with it if there is one. Otherwise both
        # kinds of watchers share the first encoding.
        cdef BatchSpan encoded = encode_event(&self.bytes, event.deleted, rec.kv, kv_slice(NULL, 0))
        event.kv = EventVersion(event=encoded, stamp=NULL, kv_bytes=rec.kv.n, metadata_bytes=0)
        event.prev = EventVersion(event=encoded, stamp=NULL, kv_bytes=0, metadata_bytes=0)
        if metadata:
            rc = self.add_metadata(txn, rec, &event.kv)
        if has_prev:
            event.prev.event = encode_event(&self.bytes, event.deleted, rec.kv, before.kv)
            event.prev.kv_bytes = before.kv.n
            if metadata:
                rc = rc or self.add_metadata(txn, &before, &event.prev)
        if stamps:
            rc = rc or self.add_stamp(txn, rec, &event.kv)
            if rc == STATUS_OK and has_prev:
                rc = self.add_stamp(txn, &before, &event.prev)
        self.events.push_back(event)
        self.read_bytes = self.bytes.n
        self.read_hits = self.hits.size()
        return rc

    cdef Status add_metadata(
        self, StoreTxn txn, const Record *rec, EventVersion *version
    ) noexcept nogil:
        """Encodes the record's metadata. `bytes` must end with the version's event."""
        cdef size_t at = self.bytes.n
        cdef Status rc = append_metadata(txn, rec, &self.bytes)
        version.metadata_bytes = self.bytes.n - at
        return rc

    cdef Status add_stamp(
        self, StoreTxn txn, const Record *rec, EventVersion *version
    ) except STATUS_RAISED nogil:
        """Points `version` to the record's stamp, and encodes that if it is new."""
        version.stamp = &self.stamps[rec.main]
        if version.stamp.field.n:
            return STATUS_OK
        cdef size_t at = self.bytes.n
        cdef Status rc = append_stamp(txn, rec, &self.bytes)
        version.stamp.field = BatchSpan(at, self.bytes.n - at)
        return rc

    cdef int touch(self, Interest *interest) except -1 nogil:
        """Records that the next event to be added matches this watched range."""
        cdef uint32_t hit = <uint32_t> self.hits.size()
        if hit == NO_HIT:
            raise MemoryError
        if interest.must_search:
            return 0
        # Invariant 5. A range always gets its first matching event, which puts it into `touched`.
        # Single keys are exempt, because an event matches at most one of them.
        cdef bint too_many = hit > SPARE_HITS + HITS_PER_EVENT * self.events.size()
        if too_many and interest.touched and interest.kind != SINGLE_KEY:
            interest.must_search = True
            return 0
        self.hits.push_back(Hit(<uint32_t> self.events.size(), NO_HIT))
        if interest.touched:
            self.hits[interest.hit_last].next = hit
        else:
            self.touched.push_back(interest)
            interest.touched = True
            # Its last watcher may be canceled before the batch ends. `clear` releases this.
            interest.refs += 1
            interest.hit_first = hit
        interest.hit_last = hit
        return 0

    cdef size_t memory_bytes(self) noexcept:
        return self.bytes.n + self.events.size() * sizeof(BatchEvent)

    cdef size_t bytes_of(self, const Interest *interest, bint prevs) noexcept:
        """Returns the size of the matching events that a watched range has collected so far."""
        cdef uint32_t hit = interest.hit_first
        cdef size_t size = 0
        cdef BatchEvent *event
        while hit != NO_HIT:
            event = &self.events[self.hits[hit].event]
            size += event.prev.event.n if prevs else event.kv.event.n
            hit = self.hits[hit].next
        return size

    # --- sending --------------------------------------------------------------------------------

    cdef void end_reading(self, int64_t last_revision, int64_t store_revision) noexcept:
        self.last_revision = last_revision
        self.later_revisions = store_revision - last_revision

    cdef int search_hits(self, Interest *interest, uint64_t *work_spent) except -1:
        """Finds the events of a `touched` interval. They replace those of the last search."""
        cdef kv_slice key
        self.clear_responses()
        self.searched = interest
        self.hits.resize(self.read_hits)
        interest.hit_first = self.read_hits
        for i in range(self.events.size()):
            must(key_of_kv(message_of(&self.bytes, &self.events[i].kv), &key))
            if interval_contains(interest, key):
                self.hits.push_back(Hit(i, self.hits.size() + 1))
            work_spent[0] += 1 + key.n // WORK_BYTES
        self.hits[self.hits.size() - 1].next = NO_HIT
        return 0

    cdef uint32_t first_hit(
        self, Interest *interest, int64_t since, uint64_t *work_spent
    ) except? 0:
        """Returns the range's first matching event at revision `since` or later, or NO_HIT."""
        if interest.must_search and interest != self.searched:
            self.search_hits(interest, work_spent)
        cdef uint32_t hit = interest.hit_first, steps = 0
        while self.revision_of(hit) < since:
            hit = self.hits[hit].next
            steps += 1
        work_spent[0] += steps // HITS_PER_WORK
        return hit

    cdef SharedResponse *response(
        self, uint32_t hit, uint16_t flags, size_t head_bytes, uint64_t *work_spent
    ) except NULL:
        """Returns the events from `hit` on for a watcher with these flags.

        `head_bytes` is the size of the fields before the events. The result is valid until the next
        call.
        """
        # Watchers of one range are served in a row, so the last response with these options can
        # often be reused. A `Hit` belongs to one range, so the same `hit` means the same events.
        cdef SharedResponse *response = &self.responses[flags % W_VARIANTS]
        cdef bint same_fragments = response.head_bytes == head_bytes or not flags & W_FRAGMENT
        if response.cached and response.start == hit and same_fragments:
            return response
        if not response.cached:
            self.used_responses.push_back(response)
        clear_response(response)
        response.start = hit
        response.head_bytes = head_bytes
        response.events = 0
        cdef bint separate = flags & W_BY_REVISION and not self.is_far_behind(hit)
        cdef int64_t last
        while hit != NO_HIT:
            last = self.revision_of(hit) if separate else self.last_revision
            self.add_parts(response, &hit, last, flags, work_spent)
        response.cached = True
        return response

    cdef int64_t revision_of(self, uint32_t hit) noexcept:
        """NO_HIT comes after all revisions."""
        return INT64_MAX if hit == NO_HIT else self.events[self.hits[hit].event].main

    cdef bint is_far_behind(self, uint32_t hit) noexcept:
        """Returns whether too many revisions wait for a watcher to send each by itself.

        One merged response is cheaper, so it helps the watcher to catch up. Within the batch, only
        the revisions with its events count: two changes of its key among 1,000 others are still
        sent separately. The revisions after the batch have not been read, so they all count.
        """
        cdef int64_t waiting = self.later_revisions, revision = 0
        while hit != NO_HIT and waiting <= SEPARATE_REVISIONS_MAX:
            if self.revision_of(hit) != revision:
                revision = self.revision_of(hit)
                waiting += 1
            hit = self.hits[hit].next
        return waiting > SEPARATE_REVISIONS_MAX

    cdef int add_parts(
        self,
        SharedResponse *response,
        uint32_t *hit,
        int64_t last,
        uint16_t flags,
        uint64_t *work_spent,
    ) except -1:
        """Adds the events up to revision `last` as one message or as fragments, and moves *hit."""
        cdef uint32_t start = hit[0]
        cdef size_t head_bytes = response.head_bytes
        cdef size_t size = self.select(hit, last, flags, head_bytes, work_spent)
        cdef bint fragment = self.revision_of(hit[0]) <= last
        # The events need several messages. Those have the field `fragment`, which leaves less room
        # for events, so the first message is selected again.
        if fragment:
            hit[0] = start
            head_bytes += FRAGMENT_FIELD_BYTES
            size = self.select(hit, last, flags, head_bytes, work_spent)
        while size:
            fragment = self.revision_of(hit[0]) <= last
            response.parts.push_back(ResponsePart(self.join(size), last, fragment))
            response.events += self.selected.size()
            work_spent[0] += size // WORK_BYTES
            size = self.select(hit, last, flags, head_bytes, work_spent)
        return 0

    cdef size_t select(
        self, uint32_t *hit, int64_t last, uint16_t flags, size_t head_bytes, uint64_t *work_spent
    ) except? 0:
        """Selects one message's events up to revision `last`, and moves *hit. Returns the bytes."""
        cdef size_t size = 0
        cdef BatchEvent *event
        cdef BatchSpan span
        self.message += 1
        self.selected.clear()
        # Drop the events that `encoding` has encoded again for the previous message.
        self.bytes.n = self.read_bytes
        while self.revision_of(hit[0]) <= last:
            event = &self.events[self.hits[hit[0]].event]
            if not flags & (W_NODELETE if event.deleted else W_NOPUT):
                span = self.encoding(event, flags)
                if self.bytes.err or self.extended.err:
                    raise MemoryError
                # An event that would make the message too large starts the next fragment. The first
                # event of a message is always taken (invariant 3).
                if (
                    flags & W_FRAGMENT
                    and size
                    and head_bytes + size + span.n >= self.fragment_bytes
                ):
                    break
                self.selected.push_back(span)
                size += span.n
            else:
                work_spent[0] += 1
            hit[0] = self.hits[hit[0]].next
        return size

    cdef BatchSpan encoding(self, const BatchEvent *event, uint16_t flags) noexcept:
        """Returns an event for the current message. A stamp or metadata needs a new encoding."""
        cdef const EventVersion *last = &event.prev if flags & W_PREV else &event.kv
        if not flags & (W_STAMPS | W_METADATA):
            return last.event
        if not (self.needs_copy(&event.kv, flags) or self.needs_copy(last, flags)):
            return last.event
        cdef kv_buf *both = &self.extended
        kv_buf_clear(both)
        self.copy_version(&event.kv, flags)
        cdef size_t n = both.n
        if flags & W_PREV:
            self.copy_version(&event.prev, flags)
        return encode_event(
            &self.bytes, event.deleted, kv_slice(both.p, n), kv_slice(both.p + n, both.n - n)
        )

    cdef bint lacks_stamp(self, const EventVersion *version) noexcept:
        """Returns whether the current message still lacks the version's stamp."""
        return version.stamp != NULL and version.stamp.message != self.message

    cdef bint needs_copy(self, const EventVersion *version, uint16_t flags) noexcept:
        """Returns whether copy_version would add a field."""
        if flags & W_METADATA and version.metadata_bytes:
            return True
        return flags & W_STAMPS and self.lacks_stamp(version)

    cdef void copy_version(self, const EventVersion *version, uint16_t flags) noexcept:
        """Appends a KeyValue to `extended`, with kvnode's own fields that the watcher needs."""
        cdef kv_slice kv = message_of(&self.bytes, version)
        cdef EncodedStamp *stamp = version.stamp
        kv_put_bytes(&self.extended, kv.p, kv.n)
        if flags & W_STAMPS and self.lacks_stamp(version):
            kv_put_bytes(&self.extended, self.bytes.p + stamp.field.at, stamp.field.n)
            stamp.message = self.message
        if flags & W_METADATA:
            kv_put_bytes(&self.extended, kv.p + kv.n, version.metadata_bytes)

    cdef SharedBytes *join(self, size_t n) except NULL:
        """Concatenates the selected events, which are n bytes long."""
        cdef SharedBytes *part = shared_new(n)
        cdef uint8_t *dst = part.data
        for span in self.selected:
            memcpy(dst, self.bytes.p + span.at, span.n)
            dst += span.n
        return part
