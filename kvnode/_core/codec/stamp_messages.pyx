"""Decodes, checks and encodes mvccpb.Stamp. The rules of kv_messages.pyx apply.

Example:

    c23e 08  0805 1202616c 1801       the field KeyValue.stamp: at 5 ms, by the user "al"

Invariant: the texts of a stored stamp are UTF-8. Otherwise protobuf libraries would refuse every
response that contains it.
"""

from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport memset

from kvnode._core.bytes.buf cimport kv_put_varint
from kvnode._core.bytes.protobuf_fields cimport (
    Fields,
    bytes_field_size,
    decode_status,
    fields_of,
    int_field_size,
    next_field,
    put_bytes_field,
    put_int_field,
    read_bytes,
    read_enum,
    read_int,
)
from kvnode._core.codec.field_numbers cimport (
    FIELD_STAMP_AUTHOR,
    FIELD_STAMP_KIND,
    FIELD_STAMP_MESSAGE,
    FIELD_STAMP_TIME_MS,
    LONG_TAG_KEY_VALUE_STAMP,
    TAG_STAMP_AUTHOR,
    TAG_STAMP_KIND,
    TAG_STAMP_MESSAGE,
    TAG_STAMP_TIME_MS,
)
from kvnode._core.shared.codes cimport CODE_MALFORMED, CODE_MESSAGE_TOO_LONG, CODE_OK

from kvnode.base.limits import MESSAGE_BYTES_MAX, NAME_BYTES_MAX

assert NAME_BYTES_MAX == AUTHOR_NAME_BYTES_MAX
cdef size_t message_bytes_max = MESSAGE_BYTES_MAX
cdef uint32_t[4] LOWEST_CODE_POINT = [0, 0x80, 0x800, 0x10000]  # by its number of further bytes


cdef bint is_utf8(kv_slice text) noexcept nogil:
    cdef size_t at = 0, more, i
    cdef uint32_t code_point
    cdef uint8_t lead
    while at < text.n:
        lead = text.p[at]
        at += 1
        if lead < 0x80:
            continue
        if lead >= 0xF0:
            more = 3
        elif lead >= 0xE0:
            more = 2
        else:
            more = 1
        # 0x80 to 0xBF can only continue a character, and UTF-8 never uses 0xF8 or above.
        if not 0xC0 <= lead < 0xF8 or more > text.n - at:
            return False
        code_point = lead & (0x3F >> more)
        for i in range(at, at + more):
            if text.p[i] & 0xC0 != 0x80:
                return False
            code_point = code_point << 6 | text.p[i] & 0x3F
        # Refuse overlong encodings, values beyond Unicode, and UTF-16's surrogates.
        if not LOWEST_CODE_POINT[more] <= code_point <= 0x10FFFF or 0xD800 <= code_point <= 0xDFFF:
            return False
        at += more
    return True


cdef bint is_author(int32_t kind, kv_slice name) noexcept nogil:
    """Returns whether a stamp may have this author."""
    if kind == AUTHOR_UNKNOWN or kind == AUTHOR_EXPIRY:
        return name.n == 0
    return (
        AUTHOR_UNKNOWN < kind < AUTHOR_EXPIRY
        and 0 < name.n <= AUTHOR_NAME_BYTES_MAX
        and is_utf8(name)
    )


cdef Code check_message(kv_slice message) noexcept nogil:
    """Returns CODE_OK, CODE_MESSAGE_TOO_LONG, or CODE_MALFORMED if the message is not UTF-8."""
    if message.n > message_bytes_max:
        return CODE_MESSAGE_TOO_LONG
    return CODE_OK if is_utf8(message) else CODE_MALFORMED


cdef Code decode_stamp(kv_slice body, StampMessage *out) noexcept nogil:
    """Decodes a Stamp. It also refuses one that no node could have written."""
    cdef Fields fields = fields_of(body.p, body.n)
    memset(out, 0, sizeof(StampMessage))
    while next_field(&fields):
        read_int(&fields, FIELD_STAMP_TIME_MS, &out.time_ms)
        read_bytes(&fields, FIELD_STAMP_AUTHOR, &out.author)
        read_enum(&fields, FIELD_STAMP_KIND, &out.kind)
        read_bytes(&fields, FIELD_STAMP_MESSAGE, &out.message)
    if out.time_ms < 0 or not is_author(out.kind, out.author):
        return CODE_MALFORMED
    return decode_status(&fields) or check_message(out.message)


cdef void put_stamp(kv_buf *buf, const StampMessage *stamp) noexcept nogil:
    put_int_field(buf, TAG_STAMP_TIME_MS, stamp.time_ms)
    put_bytes_field(buf, TAG_STAMP_AUTHOR, stamp.author)
    put_int_field(buf, TAG_STAMP_KIND, stamp.kind)
    put_bytes_field(buf, TAG_STAMP_MESSAGE, stamp.message)


cdef void put_stamp_field(kv_buf *buf, const StampMessage *stamp) noexcept nogil:
    """Appends the field KeyValue.stamp, unless the stamp is unknown."""
    cdef size_t n = (
        int_field_size(stamp.time_ms)
        + bytes_field_size(stamp.author.n)
        + int_field_size(stamp.kind)
        + bytes_field_size(stamp.message.n)
    )
    if n:
        kv_put_varint(buf, LONG_TAG_KEY_VALUE_STAMP)
        kv_put_varint(buf, n)
        put_stamp(buf, stamp)
