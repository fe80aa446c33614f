"""The envelope: how requests travel from a gateway into the Raft log, and results back.

A gateway packs requests into a batch, the leader merges batches into one log entry, and the applier
answers each request group in it with results. A group is executed whole, in one transaction, and
has one outcome. Its session and sequence identify it, so that a resent group is executed only once
(_core/state defines these terms). All integers are little-endian.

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
    32 u64 lowest        the session's lowest sequence that is still unanswered
    40 u64 member        origin member
    48 u64 incarnation   of the origin gateway; it changes when that process restarts
    56 u32 slot          the gateway's number of the group, echoed in its result
    60 u32 zero
    64 u64 time_ms       the leader's clock, which `merge` sets; 0 = unknown
    72 u64 stored_max    the quota as a bound on logical bytes (state/quota); 0 = none
    80 requests, each { u8 kind, u8 flags, u16 author's length, u32 body's length }, the author
       (base/connections/authors) and the body, a client's bytes

Results (applier to gateway), groups one after the other, 24 bytes and the results:

     0 u32 slot
     4 u32 count
     8 u64 incarnation
    16 u32 bytes         length of what follows
    20 u8  state         0 executed now, 1 repeated, 2 refused whole
    21 u8  code          for state 2
    22 u16 zero
    24 results, each { u8 code, u8 kind, u16 work, u32 length } and the encoded response

`work` is what the request has cost this applier, in multiples of 256 units (shared/work), rounded
down. It differs between members, so it is no part of an outcome. A repeated result has none.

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
2. Flags that a version does not know are refused (ITEM_UNKNOWN_FLAGS), never skipped.
3. Readers yield slices that are valid as long as their input is.

Readers check every length, and return an ItemStatus. Writers append to a kv_buf, whose owner checks
`err` once at the end. Neither touches Python objects.

The envelope has no checksums, because WAL records and transports have their own. Request bodies
are validated by request_checks.inspect_request.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport UINT16_MAX, UINT32_MAX, uint16_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_buf_free, kv_get_bytes, kv_put_bytes, kv_rd_init, kv_rd_left
from kvnode._core.bytes.slices cimport empty_buf, slice_of, take_bytes
from kvnode._core.shared.codes cimport (
    CODE_MALFORMED,
    CODE_OK,
    CODE_UNKNOWN_FLAGS,
    ITEM_END,
    ITEM_MALFORMED,
    ITEM_READ,
    ITEM_UNKNOWN_FLAGS,
    ITEM_UNKNOWN_VERSION,
)

from kvnode.base.errors import DecodeError

cdef enum:
    RESULT_WORK_STEP = 256

cdef packed struct RequestHeader:
    uint8_t kind, flags
    uint16_t author_bytes
    uint32_t body_bytes

cdef packed struct ResultHeader:
    uint8_t code, kind
    uint16_t work_steps
    uint32_t body_bytes

cdef packed struct ResultGroupHeader:
    uint32_t slot, count
    uint64_t incarnation
    uint32_t size
    uint8_t state, code
    uint16_t zero


cdef inline size_t append(kv_buf *buf, const void *p, size_t n) noexcept nogil:
    """Appends n bytes and returns their offset."""
    cdef size_t at = buf.n
    kv_put_bytes(buf, p, n)
    return at


cdef inline ItemStatus read_body(kv_rd *reader, size_t n, kv_slice *body) noexcept nogil:
    body[0] = kv_slice(kv_get_bytes(reader, n), n)
    return ITEM_MALFORMED if body.p == NULL else ITEM_READ


# --- batches: writing ---------------------------------------------------------------------------

cdef size_t envelope_begin_batch(kv_buf *buf, uint32_t groups, uint8_t format) noexcept nogil:
    """Writes a batch header and returns its offset.

    envelope_set_groups can correct the count later.
    """
    cdef BatchHeader header = BatchHeader(format=format, zero1=0, zero2=0, groups=groups)
    return append(buf, &header, ENVELOPE_HEAD_BYTES)


cdef void envelope_set_groups(kv_buf *buf, size_t at, uint32_t groups) noexcept nogil:
    if not buf.err:
        (<BatchHeader *>(buf.p + at)).groups = groups


cdef size_t envelope_open_group(kv_buf *buf, const RequestGroup *group) noexcept nogil:
    """Writes a group header and returns its offset.

    group.count and group.body are ignored, because envelope_add_request maintains the count and the
    length.
    """
    cdef GroupHeader header = GroupHeader(
        version=ENVELOPE_VERSION,
        flags=group.flags,
        zero2=0,
        count=0,
        size=0,
        user=group.user,
        session=group.session,
        sequence=group.sequence,
        lowest=group.lowest,
        member=group.member,
        incarnation=group.incarnation,
        slot=group.slot,
        zero60=0,
        time_ms=group.time_ms,
        stored_max=group.stored_max,
    )
    return append(buf, &header, ENVELOPE_GROUP_BYTES)


cdef void envelope_put_request(kv_buf *buf, const EnvelopeRequest *request) noexcept nogil:
    """Writes a request whose group has no header yet."""
    cdef RequestHeader header = RequestHeader(
        kind=request.kind,
        flags=request.flags,
        author_bytes=request.author.n,
        body_bytes=request.body.n,
    )
    append(buf, &header, ENVELOPE_REQUEST_BYTES)
    append(buf, request.author.p, request.author.n)
    append(buf, request.body.p, request.body.n)


cdef void envelope_fill_group(
    kv_buf *buf, size_t group_at, kv_slice requests, uint32_t count
) noexcept nogil:
    """Appends all requests of a group that was just opened.

    envelope_put_request has written them.
    """
    if buf.err:
        return
    cdef GroupHeader *header = <GroupHeader *>(buf.p + group_at)
    header.count = count
    header.size = requests.n
    kv_put_bytes(buf, requests.p, requests.n)


cdef void envelope_add_request(
    kv_buf *buf, size_t group_at, const EnvelopeRequest *request
) noexcept nogil:
    envelope_put_request(buf, request)
    if not buf.err:
        group = <GroupHeader *>(buf.p + group_at)
        group.count += 1
        group.size = buf.n - group_at - ENVELOPE_GROUP_BYTES


# --- batches: reading ---------------------------------------------------------------------------

cdef ItemStatus envelope_read_head(kv_rd *reader, uint32_t *left) noexcept nogil:
    """Starts to read a batch, and sets *left to the number of its groups.

    Then call envelope_next_group until ITEM_END.
    """
    cdef const BatchHeader *header = <const BatchHeader *>kv_get_bytes(reader, ENVELOPE_HEAD_BYTES)
    left[0] = 0
    if header == NULL or header.format < ENVELOPE_FORMAT_FIRST or header.zero1 or header.zero2:
        return ITEM_MALFORMED
    left[0] = header.groups
    return ITEM_READ


cdef ItemStatus envelope_next_group(
    kv_rd *reader, uint32_t *left, RequestGroup *group
) noexcept nogil:
    """Reads the next of *left remaining groups. Missing groups and trailing bytes are errors."""
    cdef kv_slice body
    if left[0] == 0:
        return ITEM_END if kv_rd_left(reader) == 0 else ITEM_MALFORMED
    cdef const GroupHeader *header = <const GroupHeader *>kv_get_bytes(reader, ENVELOPE_GROUP_BYTES)
    if header == NULL:
        return ITEM_MALFORMED
    if header.version != ENVELOPE_VERSION:
        return ITEM_UNKNOWN_VERSION
    if header.flags & ~ENVELOPE_GROUP_FLAGS:
        return ITEM_UNKNOWN_FLAGS
    if header.zero2 or header.zero60 or read_body(reader, header.size, &body) != ITEM_READ:
        return ITEM_MALFORMED
    group[0] = RequestGroup(
        header.flags,
        header.count,
        header.user,
        header.session,
        header.sequence,
        header.lowest,
        header.member,
        header.incarnation,
        header.slot,
        header.time_ms,
        header.stored_max,
        body,
    )
    left[0] -= 1
    return ITEM_READ


cdef void envelope_requests(
    const RequestGroup *group, kv_rd *reader, uint32_t *left
) noexcept nogil:
    """Prepares *reader and *left for envelope_next_request."""
    kv_rd_init(reader, group.body.p, group.body.n)
    left[0] = group.count


cdef ItemStatus envelope_next_request(
    kv_rd *reader, uint32_t *left, EnvelopeRequest *request
) noexcept nogil:
    request.flags = 0
    if left[0] == 0:
        return ITEM_END if kv_rd_left(reader) == 0 else ITEM_MALFORMED
    cdef const RequestHeader *header = <const RequestHeader *>kv_get_bytes(
        reader, ENVELOPE_REQUEST_BYTES
    )
    if header == NULL or read_body(reader, header.author_bytes, &request.author) != ITEM_READ:
        return ITEM_MALFORMED
    request.kind = header.kind
    request.flags = header.flags
    left[0] -= 1
    cdef ItemStatus status = read_body(reader, header.body_bytes, &request.body)
    return ITEM_UNKNOWN_FLAGS if request.flags & ~ENVELOPE_REQUEST_FLAGS else status


cdef ItemStatus envelope_check_batch(
    const uint8_t *p, size_t n, uint32_t *groups, uint64_t *requests
) noexcept nogil:
    """Checks the framing of every group and request. Returns ITEM_READ or an error."""
    cdef kv_rd items, reader = kv_rd(p, p + n, 0)
    cdef uint32_t left, items_left
    cdef RequestGroup group
    cdef EnvelopeRequest request
    cdef ItemStatus status
    groups[0] = requests[0] = 0
    if envelope_read_head(&reader, &left) != ITEM_READ:
        return ITEM_MALFORMED
    while (status := envelope_next_group(&reader, &left, &group)) == ITEM_READ:
        groups[0] += 1
        envelope_requests(&group, &items, &items_left)
        while (status := envelope_next_request(&items, &items_left, &request)) == ITEM_READ:
            requests[0] += 1
        # Stop at a malformed request, or the next group would overwrite its status.
        if status != ITEM_END:
            break
    return ITEM_READ if status == ITEM_END else status


cdef const GroupHeader *envelope_next_header(const uint8_t *p, size_t n, size_t *at) noexcept nogil:
    """Walks the group headers of a malformed batch, without checking them.

    Start with *at = 0. Returns NULL if no further header fits.
    """
    cdef size_t start = ENVELOPE_HEAD_BYTES + at[0]
    if n < start or n - start < ENVELOPE_GROUP_BYTES:
        return NULL
    cdef const GroupHeader *header = <const GroupHeader *>(p + start)
    at[0] += ENVELOPE_GROUP_BYTES + <uint64_t>header.size
    return header


cdef Code envelope_code(ItemStatus status) noexcept nogil:
    """Converts a reader's return value to a Code."""
    if status in (ITEM_READ, ITEM_END):
        return CODE_OK
    return CODE_UNKNOWN_FLAGS if status == ITEM_UNKNOWN_FLAGS else CODE_MALFORMED


# --- results ------------------------------------------------------------------------------------

cdef size_t res_open_group(
    kv_buf *buf, uint32_t slot, uint64_t incarnation, uint8_t state, Code code
) noexcept nogil:
    cdef ResultGroupHeader header = ResultGroupHeader(
        slot=slot, count=0, incarnation=incarnation, size=0, state=state, code=code, zero=0
    )
    return append(buf, &header, RES_GROUP_BYTES)


cdef size_t res_open(kv_buf *buf, size_t group_at, uint8_t kind) noexcept nogil:
    """Starts a result. Append its body, and then pass the returned offset to res_close."""
    cdef ResultHeader header = ResultHeader(code=CODE_OK, kind=kind, work_steps=0, body_bytes=0)
    return append(buf, &header, RES_REQUEST_BYTES)


cdef void res_close(kv_buf *buf, size_t group_at, size_t open_at, Code code) noexcept nogil:
    if not buf.err:
        result = <ResultHeader *>(buf.p + open_at)
        result.code = code
        result.body_bytes = buf.n - open_at - RES_REQUEST_BYTES
        group = <ResultGroupHeader *>(buf.p + group_at)
        group.count += 1
        group.size = buf.n - group_at - RES_GROUP_BYTES


cdef void res_set_work(kv_buf *buf, size_t open_at, uint64_t work) noexcept nogil:
    if not buf.err:
        result = <ResultHeader *>(buf.p + open_at)
        result.work_steps = min(work // RESULT_WORK_STEP, <uint64_t>UINT16_MAX)


cdef void res_refuse_group(
    kv_buf *buf, uint32_t slot, uint64_t incarnation, uint32_t count, Code code
) noexcept nogil:
    """Writes a refused group. It has no results, and `code` applies to all its `count` requests."""
    cdef ResultGroupHeader header = ResultGroupHeader(
        slot=slot,
        count=count,
        incarnation=incarnation,
        size=0,
        state=STATE_REFUSED,
        code=code,
        zero=0,
    )
    append(buf, &header, RES_GROUP_BYTES)


cdef ItemStatus res_next_group(kv_rd *reader, ResultGroup *group) noexcept nogil:
    if kv_rd_left(reader) == 0:
        return ITEM_END
    cdef const ResultGroupHeader *header = <const ResultGroupHeader *>kv_get_bytes(
        reader, RES_GROUP_BYTES
    )
    if header == NULL or header.zero or header.state > STATE_REFUSED:
        return ITEM_MALFORMED
    # A refused group has a code and no results. Other groups have no code.
    if header.state == STATE_REFUSED:
        if header.code == CODE_OK or header.size:
            return ITEM_MALFORMED
    elif header.code != CODE_OK:
        return ITEM_MALFORMED
    group[0] = ResultGroup(
        slot=header.slot,
        count=header.count,
        incarnation=header.incarnation,
        state=header.state,
        code=<Code>header.code,
        body=kv_slice(NULL, 0),
    )
    return read_body(reader, header.size, &group.body)


cdef void res_results(const ResultGroup *group, kv_rd *reader, uint32_t *left) noexcept nogil:
    kv_rd_init(reader, group.body.p, group.body.n)
    left[0] = 0 if group.state == STATE_REFUSED else group.count


cdef ItemStatus res_next(kv_rd *reader, uint32_t *left, RequestResult *result) noexcept nogil:
    if left[0] == 0:
        return ITEM_END if kv_rd_left(reader) == 0 else ITEM_MALFORMED
    cdef const ResultHeader *header = <const ResultHeader *>kv_get_bytes(reader, RES_REQUEST_BYTES)
    if header == NULL:
        return ITEM_MALFORMED
    result.work = header.work_steps * RESULT_WORK_STEP
    result.code = <Code>header.code
    result.kind = header.kind
    left[0] -= 1
    return read_body(reader, header.body_bytes, &result.body)


# --- Python interface ---------------------------------------------------------------------------

def encode_group(
    requests,
    flags=0,
    user=0,
    session=0,
    sequence=0,
    lowest=0,
    member=0,
    incarnation=0,
    slot=0,
    stored_max=0,
    time_ms=0,
    bytes author not None=b"",
):
    """Encodes a group. `requests` is a sequence of (kind, body), all by the same author."""
    cdef RequestGroup group = RequestGroup(
        flags=flags,
        count=0,
        user=user,
        session=session,
        sequence=sequence,
        lowest=lowest,
        member=member,
        incarnation=incarnation,
        slot=slot,
        time_ms=time_ms,
        stored_max=stored_max,
        body=kv_slice(NULL, 0),
    )
    cdef EnvelopeRequest request
    cdef kv_buf buf = empty_buf()
    try:
        envelope_open_group(&buf, &group)
        for kind, body in requests:
            request = EnvelopeRequest(
                kind=kind, flags=0, author=slice_of(author), body=slice_of(<bytes?>body)
            )
            envelope_add_request(&buf, 0, &request)
        return take_bytes(&buf)
    finally:
        kv_buf_free(&buf)


def build_batch(groups, uint8_t format=ENVELOPE_FORMAT_FIRST):
    """Encodes a batch from dicts of encode_group's arguments. Meant for rare proposals."""
    cdef kv_buf buf = empty_buf()
    encoded = [encode_group(**group) for group in groups]
    envelope_begin_batch(&buf, len(encoded), format)
    return take_bytes(&buf) + b"".join(encoded)


def is_batch(bytes data not None):
    """Returns whether `data` is a whole batch of well-formed groups."""
    cdef uint32_t groups
    cdef uint64_t requests
    return envelope_check_batch(data, len(data), &groups, &requests) == ITEM_READ


cdef void set_group_times(
    uint8_t *batch, size_t size, uint64_t time_ms, uint64_t stored_max
) noexcept nogil:
    """Sets the leader's fields in each group. The state machine refuses a malformed batch."""
    cdef kv_rd reader = kv_rd(batch, batch + size, 0)
    cdef uint32_t left
    cdef RequestGroup group
    cdef GroupHeader *header
    envelope_read_head(&reader, &left)
    while envelope_next_group(&reader, &left, &group) == ITEM_READ:
        header = <GroupHeader *>(group.body.p - ENVELOPE_GROUP_BYTES)
        header.time_ms = time_ms
        # A member that lags has not seen the latest compaction, so its bound may be too low.
        if header.stored_max > QUOTA_WITHOUT_ROOM:
            header.stored_max = max(header.stored_max, stored_max)


def batch_format(bytes batch not None):
    """Returns the format of a batch that `is_batch` has accepted."""
    return envelope_format(batch)


def merge(batches, uint64_t time_ms=0, uint8_t format=ENVELOPE_FORMAT_FIRST, uint64_t stored_max=0):
    """Returns one batch with the groups of all `batches`, in order.

    A leader turns proposals into an entry this way. It passes its clock, the format in force, and
    its own `stored_max`, to which it raises the groups' quotas.
    Only the batch headers are checked here.
    Errors: DecodeError, TypeError.
    """
    cdef size_t size = ENVELOPE_HEAD_BYTES
    cdef kv_rd reader
    cdef uint32_t count
    cdef BatchHeader header = BatchHeader(format=format, zero1=0, zero2=0, groups=0)
    cdef bytes batch
    # A follower merges the proposals that it forwards, and passes no time. A single one then needs
    # no change.
    if len(batches) == 1 and not time_ms:
        return batches[0]
    for batch in batches:
        kv_rd_init(&reader, <const uint8_t *>batch, len(batch))
        status = envelope_read_head(&reader, &count)
        if status != ITEM_READ or count > UINT32_MAX - header.groups:
            raise DecodeError("batch to merge: malformed")
        header.groups += count
        # To apply the entry, a member needs the newest format that any of its batches needs.
        header.format = max(header.format, (<const uint8_t *>batch)[0])
        size += kv_rd_left(&reader)
    cdef bytes merged = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t *out = <uint8_t *>PyBytes_AS_STRING(merged)
    cdef size_t at = ENVELOPE_HEAD_BYTES
    memcpy(out, &header, ENVELOPE_HEAD_BYTES)
    for batch in batches:
        memcpy(
            out + at, <const uint8_t *>batch + ENVELOPE_HEAD_BYTES, len(batch) - ENVELOPE_HEAD_BYTES
        )
        at += len(batch) - ENVELOPE_HEAD_BYTES
    if time_ms:
        set_group_times(out, size, time_ms, stored_max)
    return merged
