"""Decodes WatchRequest and encodes WatchResponse without creating Python objects.

    0a 05  0a 01 61  18 02        WatchRequest{create_request{key: "a", start_revision: 2}}

1. Decoding follows rules 1 to 4 in kv_messages.pyx. Filters may be packed or unpacked.
2. The output is byte for byte what Go's marshaller writes.
"""

from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_get_varint, kv_put_u8, kv_put_varint, kv_rd, kv_varint_size
from kvnode._core.bytes.protobuf_fields cimport (
    Fields,
    decode_status,
    delimited_number,
    fields_of,
    next_field,
    put_bytes_field,
    put_int_field,
    put_message_field,
    read_bool,
    read_bytes,
    read_int,
)
from kvnode._core.codec.field_numbers cimport (
    FIELD_WATCH_CANCEL_WATCH_ID,
    FIELD_WATCH_CREATE_FILTERS,
    FIELD_WATCH_CREATE_FRAGMENT,
    FIELD_WATCH_CREATE_KEY,
    FIELD_WATCH_CREATE_METADATA,
    FIELD_WATCH_CREATE_PREV_KV,
    FIELD_WATCH_CREATE_PROGRESS_NOTIFY,
    FIELD_WATCH_CREATE_RANGE_END,
    FIELD_WATCH_CREATE_STAMPS,
    FIELD_WATCH_CREATE_START_REVISION,
    FIELD_WATCH_CREATE_WATCH_ID,
    TAG_EVENT_KV,
    TAG_EVENT_PREV_KV,
    TAG_EVENT_TYPE,
    TAG_WATCH_CREATE_FILTERS,
    TAG_WATCH_RESPONSE_CANCELED,
    TAG_WATCH_RESPONSE_CANCEL_REASON,
    TAG_WATCH_RESPONSE_COMPACT_REVISION,
    TAG_WATCH_RESPONSE_CREATED,
    TAG_WATCH_RESPONSE_EVENTS,
    TAG_WATCH_RESPONSE_FRAGMENT,
    TAG_WATCH_RESPONSE_WATCH_ID,
)
from kvnode._core.codec.kv_messages cimport put_header
from kvnode._core.shared.codes cimport CODE_MALFORMED, CODE_OK


cdef inline void add_filter(WatchReq *out, uint64_t number) noexcept nogil:
    # An enum is the low 32 bits of its varint.
    if <uint32_t>number == 0:
        out.filters |= FILTER_NOPUT
    elif <uint32_t>number == 1:
        out.filters |= FILTER_NODELETE


cdef void read_create_field(Fields *fields, WatchReq *out) noexcept nogil:
    cdef kv_rd packed
    read_bytes(fields, FIELD_WATCH_CREATE_KEY, &out.key)
    read_bytes(fields, FIELD_WATCH_CREATE_RANGE_END, &out.range_end)
    read_int(fields, FIELD_WATCH_CREATE_START_REVISION, &out.start_revision)
    read_bool(fields, FIELD_WATCH_CREATE_PROGRESS_NOTIFY, &out.progress_notify)
    read_bool(fields, FIELD_WATCH_CREATE_PREV_KV, &out.prev_kv)
    read_int(fields, FIELD_WATCH_CREATE_WATCH_ID, &out.watch_id)
    read_bool(fields, FIELD_WATCH_CREATE_FRAGMENT, &out.fragment)
    read_bool(fields, FIELD_WATCH_CREATE_STAMPS, &out.stamps)
    read_bool(fields, FIELD_WATCH_CREATE_METADATA, &out.metadata)
    # A repeated enum comes either as one varint field for each item, or packed into one field.
    if fields.tag == TAG_WATCH_CREATE_FILTERS:
        add_filter(out, fields.value)
    elif delimited_number(fields) == FIELD_WATCH_CREATE_FILTERS:
        packed = kv_rd(fields.data.p, fields.data.p + fields.data.n, 0)
        while packed.p < packed.end:
            add_filter(out, kv_get_varint(&packed))
        fields.reader.bad |= packed.bad


cdef Code decode_watch(const uint8_t *p, size_t n, WatchReq *out) noexcept nogil:
    """Decodes a WatchRequest. Returns CODE_OK or CODE_MALFORMED."""
    cdef Fields member, fields = fields_of(p, n)
    cdef int kind
    memset(out, 0, sizeof(WatchReq))
    while next_field(&fields):
        kind = delimited_number(&fields)
        if not WATCH_CREATE <= kind <= WATCH_PROGRESS:
            continue
        # Another member of the oneof discards the previous one. The same member is merged with it.
        if out.kind != kind:
            memset(out, 0, sizeof(WatchReq))
            out.kind = kind
        member = fields_of(fields.data.p, fields.data.n)
        while next_field(&member):
            if kind == WATCH_CREATE:
                read_create_field(&member, out)
            elif kind == WATCH_CANCEL:
                read_int(&member, FIELD_WATCH_CANCEL_WATCH_ID, &out.watch_id)
        if decode_status(&member) != CODE_OK:
            return CODE_MALFORMED
    return decode_status(&fields)


cdef void put_watch_head(
    kv_buf *buf, const RespHeader *header, const WatchHead *head
) noexcept nogil:
    put_header(buf, header)
    put_int_field(buf, TAG_WATCH_RESPONSE_WATCH_ID, <uint64_t>head.watch_id)
    put_int_field(buf, TAG_WATCH_RESPONSE_CREATED, head.created != 0)
    put_int_field(buf, TAG_WATCH_RESPONSE_CANCELED, head.canceled != 0)
    put_int_field(buf, TAG_WATCH_RESPONSE_COMPACT_REVISION, <uint64_t>head.compact_revision)
    if head.reason.p != NULL:
        put_bytes_field(buf, TAG_WATCH_RESPONSE_CANCEL_REASON, head.reason)
    put_int_field(buf, TAG_WATCH_RESPONSE_FRAGMENT, head.fragment != 0)


cdef void put_watch_event(kv_buf *buf, bint deleted, kv_slice kv, kv_slice prev) noexcept nogil:
    """Appends an event to a WatchResponse. prev.p is NULL if there is no previous value."""
    cdef size_t n = 1 + kv_varint_size(kv.n) + kv.n
    if deleted:
        n += 2  # the type's tag and value; a put has type 0, which is omitted
    if prev.p != NULL:
        n += 1 + kv_varint_size(prev.n) + prev.n
    kv_put_u8(buf, TAG_WATCH_RESPONSE_EVENTS)
    kv_put_varint(buf, n)
    put_int_field(buf, TAG_EVENT_TYPE, deleted != 0)
    put_message_field(buf, TAG_EVENT_KV, kv.p, kv.n)
    if prev.p != NULL:
        put_message_field(buf, TAG_EVENT_PREV_KV, prev.p, prev.n)
