"""Inline readers and writers of protobuf fields, shared by all codecs.

A decoder lists the fields that it knows by number. All other fields are skipped:

    cdef Fields fields = fields_of(p, n)
    while next_field(&fields):
        read_bytes(&fields, FIELD_PUT_KEY, &out.key)
        read_int(&fields, FIELD_PUT_LEASE, &out.lease)
    return decode_status(&fields)

Rule 4 in kv_messages.pyx defines malformed input. The `write_*` functions fill reserved memory and
return the end, and the `put_*` functions append to a kv_buf. Both write one-byte tags, so they
only support field numbers up to 15. codec/field_numbers.pxd names the tags.
"""

from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_need,
    kv_get_bytes,
    kv_get_varint,
    kv_put_u8,
    kv_put_varint,
    kv_rd,
    kv_slice,
    kv_varint_size,
    kv_varint_write,
)
from kvnode._core.shared.codes cimport CODE_MALFORMED, CODE_OK, Code

cdef enum:
    PB_GROUP_DEPTH_MAX = 100
    FIELD_HEAD_BYTES_MAX = 11  # a one-byte tag and a varint

    # A tag is a field's number << 3 | its wire type.
    WIRE_VARINT = 0
    WIRE_FIXED64 = 1
    WIRE_DELIMITED = 2  # a length, then bytes or a message
    WIRE_GROUP_START = 3
    WIRE_GROUP_END = 4
    WIRE_FIXED32 = 5

# An iterator over the fields of a message.
cdef struct Fields "kv_fields":
    kv_rd reader
    uint32_t tag  # of the current field
    uint64_t value  # its value, if it is a varint
    kv_slice data  # its content, if it is length-delimited


# --- readers -------------------------------------------------------------------------------------

cdef inline uint32_t mark_malformed(kv_rd *reader) noexcept nogil:
    """Stops the reader and returns 0."""
    reader.bad = 1
    reader.p = reader.end
    return 0


cdef inline uint32_t short_varint(kv_rd *reader) noexcept nogil:
    """Reads a tag or a length, which has at most 5 bytes and 32 bits."""
    cdef const uint8_t *p = reader.p
    if p < reader.end and p[0] < 0x80:
        reader.p = p + 1
        return p[0]
    if reader.end - p >= 2 and p[1] < 0x80:
        reader.p = p + 2
        return p[0] & 0x7F | p[1] << 7
    cdef uint64_t value = kv_get_varint(reader)
    if value >> 32 or reader.p - p > 5:
        return mark_malformed(reader)
    return <uint32_t>value


cdef inline uint32_t next_tag(kv_rd *reader) noexcept nogil:
    """Returns the next tag, or 0 if it is malformed. Field number 0 is malformed."""
    cdef uint32_t tag = short_varint(reader)
    return tag if tag >= 8 else mark_malformed(reader)


cdef inline void next_slice(kv_rd *reader, kv_slice *out) noexcept nogil:
    cdef uint32_t n = short_varint(reader)
    if n > <size_t>(reader.end - reader.p) or n > 0x7FFFFFFF:
        n = mark_malformed(reader)
    out[0] = kv_slice(reader.p, n)
    reader.p += n


cdef inline void skip_group(kv_rd *reader, uint32_t number) noexcept nogil:
    # A group is protobuf's deprecated form of a nested message. It has no length, but ends with an
    # end tag of the same field number. Groups may nest, so their numbers form a stack.
    cdef uint32_t[PB_GROUP_DEPTH_MAX] open_numbers
    cdef int depth = 1
    cdef uint32_t tag
    open_numbers[0] = number
    while reader.p < reader.end:
        tag = next_tag(reader)
        if tag & 7 == WIRE_GROUP_START:
            if depth == PB_GROUP_DEPTH_MAX:
                break
            open_numbers[depth] = tag >> 3
            depth += 1
        elif tag & 7 == WIRE_GROUP_END:
            depth -= 1
            if open_numbers[depth] != tag >> 3:
                break
            if depth == 0:
                return
        else:
            skip_field(reader, tag)
    # The input has ended inside a group, the groups nest too deeply, or an end tag does not match.
    mark_malformed(reader)


cdef inline void skip_field(kv_rd *reader, uint32_t tag) noexcept nogil:
    """Skips the value that follows `tag`. Sets reader.bad if it is malformed."""
    cdef kv_slice s
    cdef uint32_t wire = tag & 7
    if wire == WIRE_VARINT:
        kv_get_varint(reader)
    elif wire == WIRE_FIXED64:
        kv_get_bytes(reader, 8)
    elif wire == WIRE_DELIMITED:
        next_slice(reader, &s)
    elif wire == WIRE_FIXED32:
        kv_get_bytes(reader, 4)
    elif wire == WIRE_GROUP_START:
        skip_group(reader, tag >> 3)
    else:
        mark_malformed(reader)


cdef inline Fields fields_of(const uint8_t *p, size_t n) noexcept nogil:
    return Fields(reader=kv_rd(p=p, end=p + n, bad=False), tag=0, value=0, data=kv_slice(NULL, 0))


# The compiler would not inline next_field by itself, which costs 10 ns per transaction operation.
cdef extern from *:
    """
    struct kv_fields;
    static inline __attribute__((always_inline)) int kv_next_field(struct kv_fields *);
    """


cdef inline bint next_field "kv_next_field"(Fields *fields) noexcept nogil:
    """Advances to the next field. Returns False at the end or at a malformed field."""
    if fields.reader.p >= fields.reader.end:
        return False
    fields.tag = next_tag(&fields.reader)
    if fields.tag & 7 == WIRE_VARINT:
        fields.value = kv_get_varint(&fields.reader)
    elif fields.tag & 7 == WIRE_DELIMITED:
        next_slice(&fields.reader, &fields.data)
    else:
        skip_field(&fields.reader, fields.tag)
    return not fields.reader.bad


cdef inline Code decode_status(const Fields *fields) noexcept nogil:
    return CODE_MALFORMED if fields.reader.bad else CODE_OK


cdef inline uint32_t delimited_number(const Fields *fields) noexcept nogil:
    """Returns the current field's number if it holds bytes or a message, otherwise 0."""
    return fields.tag >> 3 if fields.tag & 7 == WIRE_DELIMITED else 0


cdef inline bint next_repeated(Fields *fields, uint32_t number) noexcept nogil:
    """Advances to the next item of a repeated message field. Returns False like next_field."""
    while next_field(fields):
        if delimited_number(fields) == number:
            return True
    return False


# Each read_* stores the current field in *out if its number and wire type match.

cdef inline void read_bytes(const Fields *fields, uint32_t number, kv_slice *out) noexcept nogil:
    if fields.tag == number << 3 | WIRE_DELIMITED:
        out[0] = fields.data


cdef inline kv_slice bytes_field(kv_slice message, uint32_t number) noexcept nogil:
    """Returns one field of a message. It is empty if there is none."""
    cdef Fields fields = fields_of(message.p, message.n)
    cdef kv_slice found = kv_slice(NULL, 0)
    while next_field(&fields):
        read_bytes(&fields, number, &found)
    return found


cdef inline void read_int(const Fields *fields, uint32_t number, int64_t *out) noexcept nogil:
    if fields.tag == number << 3:
        out[0] = <int64_t>fields.value


cdef inline void read_enum(const Fields *fields, uint32_t number, int32_t *out) noexcept nogil:
    if fields.tag == number << 3:
        out[0] = <int32_t>fields.value


cdef inline void read_bool(const Fields *fields, uint32_t number, bint *out) noexcept nogil:
    if fields.tag == number << 3:
        out[0] = fields.value != 0


# --- writers ----------------------------------------------------------------------------------

cdef inline size_t bytes_field_size(size_t n) noexcept nogil:
    """Returns the encoded size of a bytes field. An empty field is omitted."""
    return 1 + kv_varint_size(n) + n if n else 0


cdef inline size_t int_field_size(uint64_t value) noexcept nogil:
    return 1 + kv_varint_size(value) if value else 0


cdef inline uint8_t *write_bytes_field(uint8_t *dst, uint8_t tag, kv_slice s) noexcept nogil:
    if s.n:
        dst[0] = tag
        dst = kv_varint_write(dst + 1, s.n)
        memcpy(dst, s.p, s.n)
        dst += s.n
    return dst


cdef inline uint8_t *write_int_field(uint8_t *dst, uint8_t tag, uint64_t value) noexcept nogil:
    if value:
        dst[0] = tag
        dst = kv_varint_write(dst + 1, value)
    return dst


cdef inline void put_int_field(kv_buf *buf, uint8_t tag, uint64_t value) noexcept nogil:
    if value:
        kv_put_u8(buf, tag)
        kv_put_varint(buf, value)


cdef inline void put_int_pair(kv_buf *buf, uint8_t tag, uint64_t x, uint64_t y) noexcept nogil:
    """Appends a nested message whose fields 1 and 2 are the integers x and y."""
    kv_put_u8(buf, tag)
    kv_put_u8(buf, <uint8_t>(int_field_size(x) + int_field_size(y)))
    put_int_field(buf, 1 << 3 | WIRE_VARINT, x)
    put_int_field(buf, 2 << 3 | WIRE_VARINT, y)


cdef inline void put_message_field(
    kv_buf *buf, uint8_t tag, const uint8_t *p, size_t n
) noexcept nogil:
    """Appends a nested message, even if it is empty."""
    cdef uint8_t *dst
    if not kv_buf_need(buf, n + FIELD_HEAD_BYTES_MAX):
        return
    dst = buf.p + buf.n
    dst[0] = tag
    dst = kv_varint_write(dst + 1, n)
    if n:
        memcpy(dst, p, n)
    buf.n = <size_t>(dst + n - buf.p)


cdef inline void put_bytes_field(kv_buf *buf, uint8_t tag, kv_slice s) noexcept nogil:
    if s.n:
        put_message_field(buf, tag, s.p, s.n)
