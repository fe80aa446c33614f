# distutils: language = c++
"""Writes protobuf's bytes as JSON, using the proto3 mapping of etcd's JSON gateway.

The output has the schema's field names (`create_revision`), strings for 64-bit numbers, standard
base64 for bytes, and names for known enum values. Unknown fields, and those with their default
value, are omitted.

A message's fields may be encoded in any order, and the items of a list need not be adjacent. So
the encoder first scans a message for each field's extent (`spans`): the bytes from its first
occurrence to its last. It then writes the fields in the order of their numbers, as etcd does.

Invariants:
  1. Parsing the output with `google.protobuf.json_format` yields the original message.
  2. A chunk exceeds CHUNK_BYTES by at most one value, so that other requests can run while a
     response with a million keys is written.
  3. A chunk ends only before a field or an item. So the final brackets are all in the last chunk.
"""

from json.encoder import encode_basestring

from libc.stdint cimport int32_t, int64_t, uint8_t, uint32_t, uint64_t
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport (
    kv_buf,
    kv_buf_free,
    kv_buf_grow,
    kv_get_varint,
    kv_put_bytes,
    kv_put_u8,
    kv_rd,
    kv_rd_init,
    kv_rd_left,
    kv_slice,
)
from kvnode._core.bytes.protobuf_fields cimport (
    WIRE_DELIMITED,
    WIRE_VARINT,
    Fields,
    fields_of,
    next_field,
    next_repeated,
)
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode.server.gateway.http.json_schema cimport *

from kvnode.base.errors import DecodeError

cpdef enum:
    CHUNK_BYTES = 128 << 10

cdef enum:
    DIGITS_MAX = 20  # of 64 bits

cdef const char *BASE64 = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

# A message whose closing brace is not written yet.
cdef struct OpenMessage:
    void *table  # its MessageTable
    size_t first_span
    Py_ssize_t index  # of the field that is being written
    bint in_list


cdef inline void put_text(kv_buf *out, bytes text) noexcept:
    kv_put_bytes(out, <char *> text, len(text))


cdef void put_integer(kv_buf *out, uint64_t value, bint is_signed) noexcept:
    cdef uint8_t digits[DIGITS_MAX]
    cdef size_t at = DIGITS_MAX
    if is_signed and <int64_t> value < 0:
        kv_put_u8(out, c"-")
        value = -value
    while value or at == DIGITS_MAX:
        at -= 1
        digits[at] = c"0" + value % 10
        value //= 10
    kv_put_bytes(out, digits + at, DIGITS_MAX - at)


cdef inline void write_base64_group(uint8_t *dst, uint32_t bits) noexcept:
    dst[0] = BASE64[bits >> 18]
    dst[1] = BASE64[bits >> 12 & 63]
    dst[2] = BASE64[bits >> 6 & 63]
    dst[3] = BASE64[bits & 63]


cdef inline size_t base64_size(size_t size) noexcept:
    return (size + 2) // 3 * 4


cdef void put_base64(kv_buf *out, kv_slice data) noexcept:
    cdef uint8_t *dst = kv_buf_grow(out, base64_size(data.n))
    cdef const uint8_t *p = data.p
    if dst == NULL:
        return
    for _ in range(data.n // 3):
        write_base64_group(dst, p[0] << 16 | p[1] << 8 | p[2])
        p += 3
        dst += 4
    if data.n % 3 == 2:
        write_base64_group(dst, p[0] << 16 | p[1] << 8)
        dst[3] = c"="
    elif data.n % 3 == 1:
        write_base64_group(dst, p[0] << 16)
        dst[2] = dst[3] = c"="


cdef int put_varint_value(kv_buf *out, Field field, uint64_t value) except -1:
    if field.type == TYPE_INT64 or field.type == TYPE_UINT64:
        kv_put_u8(out, c'"')
        put_integer(out, value, is_signed=field.type == TYPE_INT64)
        kv_put_u8(out, c'"')
    elif field.type == TYPE_BOOL:
        put_text(out, b"true" if value else b"false")
    elif field.type == TYPE_UINT32:
        put_integer(out, <uint32_t> value, is_signed=False)
    elif field.type == TYPE_ENUM and <int32_t> value in field.enum_names:
        put_text(out, field.enum_names[<int32_t> value])
    else:
        put_integer(out, <int32_t> value, is_signed=True)
    return 0


cdef inline bint belongs_to(const Fields *fields, Field field) noexcept:
    """Whether the current field has this one's number, and a wire type that it may have."""
    if fields.tag == field.number << 3 | WIRE_DELIMITED:
        return field.is_repeated or not field.is_varint()  # a list of varints may be packed
    return fields.tag == field.number << 3 | WIRE_VARINT and field.is_varint()


cdef class JsonEncoder:
    """Iterates over the JSON of an encoded message, in chunks. Raises DecodeError.

    The text starts with `prefix` and ends with `suffix`.
    """

    cdef list inputs  # the bytes that `spans` point into
    cdef bytes suffix
    cdef vector[OpenMessage] stack
    cdef vector[kv_slice] spans  # the unwritten part of each field of the open messages
    cdef kv_buf out
    cdef bint needs_comma
    cdef bint is_skipping
    cdef size_t skipped_bytes  # the base64 that `out` lacks

    def __cinit__(
        self,
        MessageTable table not None,
        bytes message not None,
        bytes prefix not None=b"",
        bytes suffix not None=b"",
    ):
        self.inputs = [message]
        self.suffix = suffix
        put_text(&self.out, prefix)
        self.open_message(table, slice_of(message))

    def __dealloc__(self):
        kv_buf_free(&self.out)

    @property
    def done(self) -> bool:
        """Whether the last chunk has been returned."""
        return self.stack.empty()

    def __iter__(self):
        return self

    def __next__(self) -> bytes:
        if self.stack.empty():
            raise StopIteration
        self.write_chunk()
        chunk = self.out.p[: self.out.n]
        kv_buf_free(&self.out)  # nobody is charged for it while the client reads
        return chunk

    def skip(self) -> int:
        """Skips one or more chunks, and returns their size. That is faster than writing them."""
        if self.stack.empty():
            return 0
        self.is_skipping = True
        self.skipped_bytes = 0
        self.write_chunk()
        self.is_skipping = False
        size = self.out.n + self.skipped_bytes
        kv_buf_free(&self.out)
        return size

    cdef int write_chunk(self) except -1:
        while not self.stack.empty() and self.write_next():
            pass
        if self.stack.empty():
            put_text(&self.out, self.suffix)
        if self.out.err:
            raise MemoryError
        return 0

    cdef int open_message(self, MessageTable table, kv_slice message) except -1:
        """Finds the extents of a message's fields, and starts its object."""
        cdef size_t first_span = self.spans.size()
        cdef Py_ssize_t count = len(table.fields), index = 0
        cdef Fields fields = fields_of(message.p, message.n)
        cdef const uint8_t *start = message.p
        cdef kv_slice *span
        if self.stack.size() > DEPTH_MAX:
            raise DecodeError("the message is nested too deeply")
        self.spans.resize(first_span + count, kv_slice(NULL, 0))
        while next_field(&fields):
            # Fields are usually in order, so the search starts at the previous one.
            for _ in range(count):
                if belongs_to(&fields, <Field> table.fields[index]):
                    span = &self.spans[first_span + index]
                    if span.p == NULL:
                        span.p = start
                    span.n = fields.reader.p - span.p
                    break
                index = index + 1 if index + 1 < count else 0
            start = fields.reader.p
        if fields.reader.bad:
            raise DecodeError("the message is malformed")
        self.stack.push_back(OpenMessage(<void *> table, first_span, index=0, in_list=False))
        self.open_bracket(c"{")
        return 0

    cdef bint write_next(self) except -1:
        """Writes the next field or item of the innermost open message, or a closing bracket.

        Returns False instead if the chunk is full.
        """
        cdef OpenMessage *message = &self.stack.back()
        cdef list table = (<MessageTable> message.table).fields
        cdef kv_slice *spans = self.spans.data() + message.first_span
        while message.index < len(table) and spans[message.index].n == 0:
            message.index += 1
            if message.in_list:
                message.in_list = False
                self.close_bracket(c"]")
        if message.index == len(table):
            self.spans.resize(message.first_span)
            self.stack.pop_back()
            self.close_bracket(c"}")
        elif self.out.n >= CHUNK_BYTES:
            return False
        elif (<Field> table[message.index]).is_repeated:
            self.write_item(message, <Field> table[message.index], &spans[message.index])
        else:
            self.write_singular(<Field> table[message.index], &spans[message.index])
        return True

    cdef int write_item(self, OpenMessage *message, Field field, kv_slice *span) except -1:
        """Writes the first occurrence that is left in the extent of a list, and removes it."""
        cdef Fields fields = fields_of(span.p, span.n)
        cdef kv_rd packed
        while next_field(&fields) and not belongs_to(&fields, field):
            pass
        span[0] = kv_slice(fields.reader.p, kv_rd_left(&fields.reader))
        cdef bint is_packed = field.is_varint() and fields.tag & 7 == WIRE_DELIMITED
        if is_packed and fields.data.n == 0:
            return 0
        if not message.in_list:
            message.in_list = True
            self.write_key(field)
            self.open_bracket(c"[")
        if not is_packed:
            self.separate()
            return self.write_value(field, fields.value, fields.data)
        kv_rd_init(&packed, fields.data.p, fields.data.n)
        while kv_rd_left(&packed):
            self.separate()
            self.write_value(field, kv_get_varint(&packed), fields.data)
        if packed.bad:
            raise DecodeError("a packed list is malformed")
        return 0

    cdef int write_singular(self, Field field, kv_slice *span) except -1:
        """Writes a field that is no list. As in protobuf, a scalar's last occurrence counts."""
        cdef Fields fields = fields_of(span.p, span.n)
        span.n = 0
        next_field(&fields)
        if field.type == TYPE_MESSAGE and kv_rd_left(&fields.reader):
            fields.data = self.merge_occurrences(field, &fields)
        while next_field(&fields):
            pass
        if not field.has_presence and (fields.value if field.is_varint() else fields.data.n) == 0:
            return 0
        self.write_key(field)
        return self.write_value(field, fields.value, fields.data)

    cdef kv_slice merge_occurrences(self, Field field, Fields *fields) except *:
        """Returns the current occurrence of a message and the later ones as a single message."""
        parts = [fields.data.p[: fields.data.n]]
        while next_field(fields):
            if belongs_to(fields, field):
                parts.append(fields.data.p[: fields.data.n])
        self.inputs.append(b"".join(parts))
        return slice_of(self.inputs[len(self.inputs) - 1])

    cdef int write_value(self, Field field, uint64_t value, kv_slice data) except -1:
        """Writes `value` or `data`, depending on the type. A message is only opened."""
        self.needs_comma = True
        if field.type == TYPE_MESSAGE:
            self.open_message(field.message, data)
        elif field.type == TYPE_STRING:
            text = (<const char *> data.p)[: data.n].decode("utf-8", "replace")
            put_text(&self.out, encode_basestring(text).encode())
        elif field.type == TYPE_BYTES:
            kv_put_u8(&self.out, c'"')
            if self.is_skipping:
                self.skipped_bytes += base64_size(data.n)
            else:
                put_base64(&self.out, data)
            kv_put_u8(&self.out, c'"')
        else:
            put_varint_value(&self.out, field, value)
        return 0

    cdef inline void separate(self) noexcept:
        if self.needs_comma:
            kv_put_u8(&self.out, c",")

    cdef inline void write_key(self, Field field) noexcept:
        self.separate()
        put_text(&self.out, field.key)

    cdef inline void open_bracket(self, char bracket) noexcept:
        kv_put_u8(&self.out, bracket)
        self.needs_comma = False

    cdef inline void close_bracket(self, char bracket) noexcept:
        kv_put_u8(&self.out, bracket)
        self.needs_comma = True


def encode(MessageTable table not None, bytes message not None) -> bytes:
    """Returns the JSON of an encoded message, without whitespace. Raises DecodeError."""
    return b"".join(JsonEncoder(table, message))


def nested_message(bytes message not None, uint32_t number) -> bytes | None:
    """Returns the first occurrence of an encoded message's field, if it has one."""
    cdef Fields fields = fields_of(message, len(message))
    return bytes_of(fields.data) if next_repeated(&fields, number) else None


def split_message(bytes message not None, uint32_t number) -> tuple:
    """Returns two encoded messages: one with only this length-delimited field, and one without."""
    cdef Fields fields = fields_of(message, len(message))
    cdef const uint8_t *start = fields.reader.p
    chosen, others = bytearray(), bytearray()
    while next_field(&fields):
        target = chosen if fields.tag == number << 3 | WIRE_DELIMITED else others
        target.extend(start[: fields.reader.p - start])
        start = fields.reader.p
    return bytes(chosen), bytes(others)
