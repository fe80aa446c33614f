"""The envelope: how requests travel from a gateway into the log, and results back.

Callers: gateways build batches and read results, consensus merges batches into log entries, the
applier reads entries and writes results. A group is one (session, sequence) unit: it is executed
whole, in one transaction, and has one outcome. All integers are little-endian.

Batch (a proposal, and the data of a log entry of type NORMAL):

     0 u8  format        the format needed to apply it (base/versions), at least 2
     1 u8  zero
     2 u16 zero
     4 u32 groups
     8 groups, one after the other

Group, 80 bytes and its requests:

     0 u8  version = 1
     1 u8  flags         bit 0 FLAG_CLIENT_SESSION: session is a client's, not the gateway's
     2 u16 zero
     4 u32 count         requests
     8 u32 bytes         length of all requests, headers and bodies
    12 u32 user          0 = none
    16 u64 session       0 = none
    24 u64 sequence
    32 u64 lowest        lowest open sequence of the session
    40 u64 member        origin member
    48 u64 incarnation   of the origin gateway
    56 u32 slot          the gateway's number of the group, echoed in its result
    60 u32 zero
    64 u64 time_ms       the leader's clock, which `merge` sets; 0 = unknown
    72 u64 stored_max    the quota as a bound on logical bytes (state/quota); 0 = none
    80 requests, each { u8 kind, u8 flags, u16 author's length, u32 body's length }, the author
       (base/authors) and the body, a client's bytes

Results (applier to gateway), groups one after the other, 24 bytes and the results:

     0 u32 slot
     4 u32 count
     8 u64 incarnation
    16 u32 bytes         length of what follows
    20 u8  state         0 executed now, 1 repeated, 2 refused whole
    21 u8  code          for state 2
    22 u16 zero
    24 results, each { u8 code, u8 kind, u16 zero, u32 length } and the encoded response

A batch of one group with one request, kind PUT, body 0a 01 61 (session 7, sequence 1, lowest 1,
member 9, incarnation 3, slot 5):

    02000000 01000000
    01010000 01000000 0b000000 00000000 0700000000000000 0100000000000000
    0100000000000000 0900000000000000 0300000000000000 05000000 00000000
    0000000000000000 0000000000000000
    01000000 03000000 0a0161

Invariants:

1. Every byte is accounted for: zero fields are zero, counts and lengths agree to the byte. A
   reader refuses anything else, so that a later version can give those bytes a meaning.
2. Flags that a version does not know are refused (ENV_BAD_FLAGS), never skipped.
3. Readers yield slices that are valid as long as their input is.

The envelope has no checksums, because log records and transports have their own. Request bodies
are validated by request_checks.inspect_request.
"""

from libc.stdint cimport uint16_t

from kvnode._core.bytes.buf cimport kv_buf_free, kv_get_bytes, kv_put_bytes, kv_rd_init, kv_rd_left
from kvnode._core.bytes.slices cimport empty_buf, slice_of, take_bytes
from kvnode._core.shared.codes cimport CODE_MALFORMED, CODE_OK, CODE_UNKNOWN_FLAGS

from kvnode.base.errors import DecodeError

# The header of a batch, a request or a result.
cdef packed struct ShortHeader:
    uint8_t first, second      # (format, zero), (kind, flags) or (code, kind)
    uint16_t author_bytes      # of a request, otherwise zero
    uint32_t size              # groups of a batch, otherwise bytes of the body

cdef packed struct ResultsHeader:
    uint32_t slot, count
    uint64_t incarnation
    uint32_t size
    uint8_t state, code
    uint16_t zero


cdef inline size_t append(kv_buf *b, const void *p, size_t n) noexcept nogil:
    """Appends n bytes and returns their offset."""
    cdef size_t at = b.n
    kv_put_bytes(b, p, n)
    return at


cdef inline int read_body(kv_rd *r, size_t n, kv_slice *body) noexcept nogil:
    body[0] = kv_slice(kv_get_bytes(r, n), n)
    return ENV_BAD if body.p == NULL else ENV_ITEM


# --- batches: writing ---------------------------------------------------------------------------

cdef size_t env_begin_batch(kv_buf *b, uint32_t groups, uint8_t format) noexcept nogil:
    cdef ShortHeader h = ShortHeader(format, 0, 0, groups)
    return append(b, &h, ENV_HEAD_BYTES)


cdef void env_set_groups(kv_buf *b, size_t at, uint32_t groups) noexcept nogil:
    if not b.err:
        (<ShortHeader *>(b.p + at)).size = groups


cdef size_t env_open_group(kv_buf *b, const Group *g) noexcept nogil:
    cdef GroupHeader h = GroupHeader(
        version=ENV_VERSION, flags=g.flags, zero2=0, count=0, size=0, user=g.user,
        session=g.session, sequence=g.sequence, lowest=g.lowest, member=g.member,
        incarnation=g.incarnation, slot=g.slot, zero60=0, time_ms=g.time_ms,
        stored_max=g.stored_max)
    return append(b, &h, ENV_GROUP_BYTES)


cdef void env_put_request(kv_buf *b, const Request *q) noexcept nogil:
    cdef ShortHeader h = ShortHeader(q.kind, q.flags, q.author.n, q.body.n)
    append(b, &h, ENV_REQUEST_BYTES)
    append(b, q.author.p, q.author.n)
    append(b, q.body.p, q.body.n)


cdef void env_add_request(kv_buf *b, size_t group_at, const Request *q) noexcept nogil:
    env_put_request(b, q)
    if not b.err:
        group = <GroupHeader *>(b.p + group_at)
        group.count += 1
        group.size = b.n - group_at - ENV_GROUP_BYTES


# --- batches: reading ---------------------------------------------------------------------------

cdef int env_read_head(kv_rd *r, uint32_t *left) noexcept nogil:
    cdef const ShortHeader *h = <const ShortHeader *>kv_get_bytes(r, ENV_HEAD_BYTES)
    left[0] = 0
    if h == NULL or h.first < ENV_FORMAT_FIRST or h.second or h.author_bytes:
        return ENV_BAD
    left[0] = h.size
    return ENV_ITEM


cdef int env_next_group(kv_rd *r, uint32_t *left, Group *g) noexcept nogil:
    cdef kv_slice body
    if left[0] == 0:
        return ENV_END if kv_rd_left(r) == 0 else ENV_BAD
    cdef const GroupHeader *h = <const GroupHeader *>kv_get_bytes(r, ENV_GROUP_BYTES)
    if h == NULL:
        return ENV_BAD
    if h.version != ENV_VERSION:
        return ENV_BAD_VERSION
    if h.flags & ~ENV_GROUP_FLAGS:
        return ENV_BAD_FLAGS
    if h.zero2 or h.zero60 or read_body(r, h.size, &body) != ENV_ITEM:
        return ENV_BAD
    g[0] = Group(h.flags, h.count, h.user, h.session, h.sequence, h.lowest, h.member,
                 h.incarnation, h.slot, h.time_ms, h.stored_max, body)
    left[0] -= 1
    return ENV_ITEM


cdef void env_requests(const Group *g, kv_rd *r, uint32_t *left) noexcept nogil:
    kv_rd_init(r, g.body.p, g.body.n)
    left[0] = g.count


cdef inline int next_item(kv_rd *r, uint32_t *left, uint8_t *first, uint8_t *second,
                          kv_slice *author, kv_slice *body) noexcept nogil:
    """Reads a request or a result."""
    if left[0] == 0:
        return ENV_END if kv_rd_left(r) == 0 else ENV_BAD
    cdef const ShortHeader *h = <const ShortHeader *>kv_get_bytes(r, sizeof(ShortHeader))
    if h == NULL or read_body(r, h.author_bytes, author) != ENV_ITEM:
        return ENV_BAD
    first[0] = h.first
    second[0] = h.second
    left[0] -= 1
    return read_body(r, h.size, body)


cdef int env_next_request(kv_rd *r, uint32_t *left, Request *q) noexcept nogil:
    q.flags = 0
    cdef int status = next_item(r, left, &q.kind, &q.flags, &q.author, &q.body)
    return ENV_BAD_FLAGS if q.flags & ~ENV_REQUEST_FLAGS else status


cdef int env_check_batch(const uint8_t *p, size_t n, uint32_t *groups,
                         uint64_t *requests) noexcept nogil:
    cdef kv_rd items, r = kv_rd(p, p + n, 0)
    cdef uint32_t left, items_left
    cdef Group g
    cdef Request q
    cdef int status
    groups[0] = requests[0] = 0
    if env_read_head(&r, &left) != ENV_ITEM:
        return ENV_BAD
    while (status := env_next_group(&r, &left, &g)) == ENV_ITEM:
        groups[0] += 1
        env_requests(&g, &items, &items_left)
        while (status := env_next_request(&items, &items_left, &q)) == ENV_ITEM:
            requests[0] += 1
        if status != ENV_END:
            break
    return ENV_ITEM if status == ENV_END else status


cdef int env_code(int status) noexcept nogil:
    if status >= 0:
        return CODE_OK
    return CODE_UNKNOWN_FLAGS if status == ENV_BAD_FLAGS else CODE_MALFORMED


# --- results ------------------------------------------------------------------------------------

cdef size_t res_open_group(kv_buf *b, uint32_t slot, uint64_t incarnation, uint8_t state,
                           uint8_t code) noexcept nogil:
    cdef ResultsHeader h = ResultsHeader(slot, 0, incarnation, 0, state, code, 0)
    return append(b, &h, RES_GROUP_BYTES)


cdef size_t res_open(kv_buf *b, size_t group_at, uint8_t kind) noexcept nogil:
    cdef ShortHeader h = ShortHeader(CODE_OK, kind, 0, 0)
    return append(b, &h, RES_REQUEST_BYTES)


cdef void res_close(kv_buf *b, size_t group_at, size_t open_at, uint8_t code) noexcept nogil:
    if not b.err:
        result = <ShortHeader *>(b.p + open_at)
        result.first = code
        result.size = b.n - open_at - RES_REQUEST_BYTES
        group = <ResultsHeader *>(b.p + group_at)
        group.count += 1
        group.size = b.n - group_at - RES_GROUP_BYTES


cdef void res_refuse_group(kv_buf *b, uint32_t slot, uint64_t incarnation, uint32_t count,
                           uint8_t code) noexcept nogil:
    cdef ResultsHeader h = ResultsHeader(slot, count, incarnation, 0, STATE_REFUSED, code, 0)
    append(b, &h, RES_GROUP_BYTES)


cdef int res_next_group(kv_rd *r, ResultGroup *g) noexcept nogil:
    if kv_rd_left(r) == 0:
        return ENV_END
    cdef const ResultsHeader *h = <const ResultsHeader *>kv_get_bytes(r, RES_GROUP_BYTES)
    if h == NULL or h.zero or h.state > STATE_REFUSED:
        return ENV_BAD
    # A refused group has a code and no results. Other groups have no code.
    if (h.state == STATE_REFUSED) != (h.code != CODE_OK) or (h.state == STATE_REFUSED and h.size):
        return ENV_BAD
    g[0] = ResultGroup(h.slot, h.count, h.incarnation, h.state, h.code, kv_slice(NULL, 0))
    return read_body(r, h.size, &g.body)


cdef void res_results(const ResultGroup *g, kv_rd *r, uint32_t *left) noexcept nogil:
    kv_rd_init(r, g.body.p, g.body.n)
    left[0] = 0 if g.state == STATE_REFUSED else g.count


cdef int res_next(kv_rd *r, uint32_t *left, Result *q) noexcept nogil:
    cdef kv_slice author = kv_slice(NULL, 0)
    cdef int status = next_item(r, left, &q.code, &q.kind, &author, &q.body)
    return ENV_BAD if author.n else status


# --- Python interface ---------------------------------------------------------------------------

def encode_group(requests, flags=0, user=0, session=0, sequence=0, lowest=0, member=0,
                 incarnation=0, slot=0, stored_max=0, time_ms=0, bytes author not None=b""):
    """Encodes a group. `requests` is a sequence of (kind, body), all by the same author."""
    cdef Group g = Group(flags, 0, user, session, sequence, lowest, member, incarnation, slot,
                         time_ms, stored_max, kv_slice(NULL, 0))
    cdef Request q
    cdef kv_buf b = empty_buf()
    try:
        env_open_group(&b, &g)
        for kind, body in requests:
            q = Request(kind, 0, slice_of(author), slice_of(<bytes?>body))
            env_add_request(&b, 0, &q)
        return take_bytes(&b)
    finally:
        kv_buf_free(&b)


def build_batch(groups, uint8_t format=ENV_FORMAT_FIRST):
    """Encodes a batch from dicts of encode_group's arguments. Meant for rare proposals."""
    cdef kv_buf b = empty_buf()
    encoded = [encode_group(**group) for group in groups]
    env_begin_batch(&b, len(encoded), format)
    return take_bytes(&b) + b"".join(encoded)


def is_batch(bytes data not None):
    """Returns whether `data` is a whole batch of well-formed groups."""
    cdef uint32_t groups
    cdef uint64_t requests
    return env_check_batch(data, len(data), &groups, &requests) == ENV_ITEM


cdef void set_times(kv_buf *batch, uint64_t time_ms) noexcept nogil:
    """Sets the time of each group. The state machine refuses a batch with a malformed one."""
    cdef kv_rd r = kv_rd(batch.p, batch.p + batch.n, 0)
    cdef uint32_t left
    cdef Group g
    env_read_head(&r, &left)
    while env_next_group(&r, &left, &g) == ENV_ITEM:
        (<GroupHeader *>(g.body.p - ENV_GROUP_BYTES)).time_ms = time_ms


def merge(batches, uint64_t time_ms=0, uint8_t format=ENV_FORMAT_FIRST):
    """Returns one batch with the groups of all `batches`, in order.

    A leader turns proposals into an entry this way, and passes its clock and the format in force.
    Only the batch headers are checked here.
    Errors: DecodeError, TypeError.
    """
    cdef kv_buf b = empty_buf()
    cdef kv_rd r
    cdef uint32_t count
    cdef ShortHeader h = ShortHeader(format, 0, 0, 0)
    cdef bytes batch
    if len(batches) == 1 and not time_ms:
        return batches[0]
    try:
        append(&b, &h, ENV_HEAD_BYTES)
        for batch in batches:
            kv_rd_init(&r, <const uint8_t *>batch, len(batch))
            if env_read_head(&r, &count) != ENV_ITEM or (<uint64_t>h.size + count) >> 32:
                raise DecodeError("batch to merge: malformed")
            h.size += count
            h.first = max(h.first, (<const uint8_t *>batch)[0])
            append(&b, r.p, kv_rd_left(&r))
        if not b.err:
            (<ShortHeader *>b.p)[0] = h
            if time_ms:
                set_times(&b, time_ms)
        return take_bytes(&b)
    finally:
        kv_buf_free(&b)
