# distutils: language = c++
"""One slice of the watch hub: the events read in one pass, their nodes, and the responses.

While the hub reads, each event is encoded once into a single buffer, and each node collects a
linked list of its events, called *hits*. While the hub sends, a node's events are copied into
Shared bytes, which are reused for the next watcher with the same options. So 1,000 watchers of a
prefix cost one copy of the events.

Invariants:
1. Events are in (main, sub) order, and so are a node's hits.
2. prev_kv is what a read at mod_revision - 1 would return. It is omitted if that revision is below
   the compact revision.
3. Fragments are cut where etcd cuts them. A part has at least one event, and as many as keep the
   whole message, including its fragment field, below fragment_bytes.
"""

from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_buf_trim, kv_put_bytes
from kvnode._core.codec.watch_messages cimport put_watch_event
from kvnode._core.http2.calls cimport shared_drop, shared_new
from kvnode._core.mvcc.records cimport (
    REC_NOMEM, REC_NONE, REC_OK, REC_TOMBSTONE, finish_record, read_head,
)
from kvnode._core.mvcc.stamps cimport append_stamp
from kvnode._core.watch.watch_group cimport (
    W_FRAGMENT, W_NODELETE, W_NOPUT, W_PREV, W_STAMPS, W_VARIANTS,
)

cdef enum:
    BYTES_KEPT = 1 << 20     # larger buffers are freed between slices
    ITEMS_KEPT = 16384


cdef void clear_response(Response *r) noexcept:
    for part in r.parts:
        shared_drop(part)
    r.parts.clear()
    r.cached = False


cdef void encode_event(kv_buf *out, bint deleted, kv_slice kv, kv_slice prev,
                       Span *spans) noexcept nogil:
    """Encodes spans[0] without prev_kv, and spans[1] with it unless `prev` is empty."""
    cdef size_t at = out.n
    put_watch_event(out, deleted, kv, kv_slice(NULL, 0))
    spans[0] = spans[1] = Span(at, out.n - at)
    if prev.n:
        at = out.n
        put_watch_event(out, deleted, kv, prev)
        spans[1] = Span(at, out.n - at)


cdef int read_before(const kv_store *ops, void *txn, const Record *rec, Record *before,
                     kv_buf *scratch, bint *found) noexcept nogil:
    """Reads the record of prev_kv, if there is one. It skips changes in the same revision."""
    cdef int rc = REC_OK
    before[0] = rec[0]
    while rc == REC_OK and before.main == rec.main:
        if before.prev_main == 0:
            return REC_OK
        rc = read_head(ops, txn, before.prev_main, before.prev_sub, before)
    if rc != REC_OK:
        return REC_OK if rc == REC_NONE else rc       # a tombstone that was freed
    found[0] = not before.flags & REC_TOMBSTONE
    return finish_record(ops, txn, before, scratch) if found[0] else REC_OK


cdef class Slice:
    """Responses of `fragment_bytes` or more are split for `fragment` watchers."""

    def __cinit__(self, size_t fragment_bytes):
        self.fragment_bytes = fragment_bytes
        self.responses.resize(W_VARIANTS)

    def __dealloc__(self):
        for i in range(self.responses.size()):
            clear_response(&self.responses[i])
        kv_buf_free(&self.bytes)
        kv_buf_free(&self.scratch)
        kv_buf_free(&self.scratch_prev)
        kv_buf_free(&self.stamped)

    cdef void clear(self, Index index) noexcept:
        """Empties the slice and releases its nodes."""
        for i in range(self.responses.size()):
            clear_response(&self.responses[i])
        for node in self.touched:
            node.touched = False
            index.release(node)
        self.touched.clear()
        self.events.clear()
        self.hits.clear()
        self.selected.clear()
        if self.events.capacity() > ITEMS_KEPT or self.hits.capacity() > ITEMS_KEPT * 4:
            self.touched.shrink_to_fit()
            self.events.shrink_to_fit()
            self.hits.shrink_to_fit()
            self.selected.shrink_to_fit()
        kv_buf_trim(&self.bytes, BYTES_KEPT)
        kv_buf_trim(&self.scratch, BYTES_KEPT)
        kv_buf_trim(&self.scratch_prev, BYTES_KEPT)
        kv_buf_trim(&self.stamped, BYTES_KEPT)

    # --- reading --------------------------------------------------------------------------------

    cdef int add(self, const kv_store *ops, void *txn, Record *rec, bint prevs, bint stamps,
                 int64_t compacted) except? -1 nogil:
        """Adds a record as an event, also with prev_kv or stamps if wanted. Returns REC_*."""
        cdef Record before
        cdef Event event
        cdef bint has_prev = False
        cdef int rc = finish_record(ops, txn, rec, &self.scratch)
        if rc == REC_OK and prevs and <int64_t> rec.main - 1 >= compacted:
            rc = read_before(ops, txn, rec, &before, &self.scratch_prev, &has_prev)
        if rc != REC_OK:
            return rc
        event.main = rec.main
        event.deleted = (rec.flags & REC_TOMBSTONE) != 0
        encode_event(&self.bytes, event.deleted, rec.kv,
                     before.kv if has_prev else kv_slice(NULL, 0), event.encoded[0])
        event.encoded[1] = event.encoded[0]
        if stamps:
            rc = self.encode_stamped(ops, txn, rec, &before if has_prev else NULL, &event)
        self.events.push_back(event)
        return rc

    cdef int encode_stamped(self, const kv_store *ops, void *txn, const Record *rec,
                            const Record *before, Event *event) noexcept nogil:
        """Encodes the event with stamps. `before` may be NULL."""
        cdef kv_buf *both = &self.stamped
        kv_buf_clear(both)
        kv_put_bytes(both, rec.kv.p, rec.kv.n)
        cdef int rc = append_stamp(ops, txn, rec, both)
        cdef size_t n = both.n
        if rc == REC_OK and before != NULL:
            kv_put_bytes(both, before.kv.p, before.kv.n)
            rc = append_stamp(ops, txn, before, both)
        if rc != REC_OK or both.err:
            return rc or REC_NOMEM
        encode_event(&self.bytes, event.deleted, kv_slice(both.p, n),
                     kv_slice(both.p + n, both.n - n), event.encoded[1])
        return REC_OK

    cdef int touch(self, Node *node) except -1 nogil:
        """Records that the next event to be added matches this node."""
        cdef uint32_t hit = <uint32_t> self.hits.size()
        if hit == NO_HIT:
            raise MemoryError
        self.hits.push_back(Hit(<uint32_t> self.events.size(), NO_HIT))
        if node.touched:
            self.hits[node.hit_last].next = hit
        else:
            self.touched.push_back(node)
            node.touched = True
            node.refs += 1
            node.hit_first = hit
        node.hit_last = hit
        return 0

    # --- sending --------------------------------------------------------------------------------

    cdef uint32_t first_hit(self, const Node *node, int64_t since, uint64_t *spent) noexcept:
        """Returns the node's first hit at revision `since` or later, or NO_HIT."""
        cdef uint32_t hit = node.hit_first, steps = 0
        while hit != NO_HIT and self.events[self.hits[hit].event].main < since:
            hit = self.hits[hit].next
            steps += 1
        spent[0] += steps // 16
        return hit

    cdef Response *response(self, uint32_t hit, uint8_t flags, size_t head_n,
                            uint64_t *spent) except NULL:
        """Returns the events from `hit` on for a watcher with these flags.

        `head_n` is the size of the fields before the events. The result is valid until the next
        call.
        """
        cdef Response *r = &self.responses[flags % W_VARIANTS]
        cdef size_t i, first = 0, total = 0, size = 0
        cdef Event *e
        if r.cached and r.start == hit and (r.head_n == head_n or not flags & W_FRAGMENT):
            return r
        clear_response(r)
        r.start = hit
        r.head_n = head_n
        self.selected.clear()
        while hit != NO_HIT:
            e = &self.events[self.hits[hit].event]
            if not flags & (W_NODELETE if e.deleted else W_NOPUT):
                self.selected.push_back(e.encoded[flags & W_STAMPS != 0][flags & W_PREV != 0])
                total += self.selected.back().n
            else:
                spent[0] += 1
            hit = self.hits[hit].next
        r.events = self.selected.size()
        cdef bint split = flags & W_FRAGMENT and head_n + total >= self.fragment_bytes
        for i in range(r.events):
            size += self.selected[i].n
            if i + 1 == r.events or (
                    split and head_n + 2 + size + self.selected[i + 1].n >= self.fragment_bytes):
                r.parts.push_back(self.join(first, i + 1, size))
                first = i + 1
                size = 0
        spent[0] += total // WORK_BYTES
        r.cached = True
        return r

    cdef Shared *join(self, size_t first, size_t stop, size_t n) except NULL:
        """Concatenates selected[first:stop], which is n bytes long."""
        cdef Shared *part = shared_new(n)
        cdef uint8_t *d = part.data
        cdef size_t i
        for i in range(first, stop):
            memcpy(d, self.bytes.p + self.selected[i].at, self.selected[i].n)
            d += self.selected[i].n
        return part
