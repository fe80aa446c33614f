"""Decodes responses into Python objects without the protobuf package, and encodes them again.

Each result class gets one `ResultDecoder`, which is built from the types of its fields.

As in protobuf, fields may arrive in any order and the last value wins. Unknown fields and fields
of the wrong wire type are skipped. A missing field gets its type's zero value. A missing message
becomes None if its type is optional, and an empty message otherwise. Packed fields are not
supported, because no response has any.

In a list of keys or events, the server sends a stamp only with the first key of each revision. The
decoder gives the same object to the others.
"""

from cpython.long cimport PyLong_AsUnsignedLongLongMask
from cpython.object cimport Py_TYPE, PyObject, PyTypeObject
from cpython.unicode cimport PyUnicode_DecodeUTF8
from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_buf_free, kv_slice
from kvnode._core.bytes.protobuf_fields cimport (
    WIRE_DELIMITED,
    WIRE_VARINT,
    Fields,
    delimited_number,
    fields_of,
    next_field,
    put_int_field,
    put_message_field,
)
from kvnode._core.bytes.slices cimport bytes_of, empty_buf, slice_of, take_bytes

from kvnode.base.errors import DecodeError
from kvnode.base.wire.protobuf_wire import encode_fields

cdef extern from "Python.h":
    object PyType_GenericAlloc(PyTypeObject *cls, Py_ssize_t items)
    ctypedef int (*descrsetfunc)(PyObject *descriptor, object target, object value) except -1
    void *PyType_GetSlot(PyTypeObject *cls, int slot) except? NULL
    int Py_tp_descr_set
    bint PyGC_Disable()
    bint PyGC_Enable()
    void PyObject_GC_UnTrack(void *target)

cdef enum:
    FIELDS_MAX = 16
    DEPTH_MAX = 100
    ETCD_NUMBER_MAX = 15  # fields with higher numbers are extensions

    INT = 0  # int64, also enums
    UNSIGNED = 1  # uint64
    BOOL = 2
    BYTES = 3
    TEXT = 4
    CHOICE = 5  # an enum, decoded as its name
    MESSAGE = 6
    ONE_OF = 7  # a message with one field, whose number selects the decoder of its content

KINDS = {
    "int": INT,
    "Unsigned": UNSIGNED,
    "bool": BOOL,
    "bytes": BYTES,
    "str": TEXT,
    "choice": CHOICE,
    "message": MESSAGE,
    "one of": ONE_OF,
}

cdef tuple ZEROS = (0, 0, False, b"", "")  # the zero values of the kinds INT to TEXT

cdef struct ResultField:
    uint32_t tag
    int kind
    bint many  # a repeated field, which becomes a list
    bint optional  # it becomes None if it is missing
    PyObject *descriptor  # of the attribute; `ResultDecoder.descriptors` owns it
    descrsetfunc set  # its `__set__`: with `setattr`, decoding takes 1.5 times as long


cdef int share_stamp(kv, dict stamps) except -1:
    """Remembers a key's stamp, or gives it that of an earlier key of its revision."""
    if kv.stamp is None:
        kv.stamp = stamps.get(kv.mod_revision)
    else:
        stamps[kv.mod_revision] = kv.stamp
    return 0


cdef class ResultDecoder:
    """The decoder for one class. `add` its fields in the order of their numbers."""

    cdef object cls
    cdef ResultField[FIELDS_MAX] fields
    cdef int count
    cdef bint has_list
    cdef int stamp_at  # the index of the field `stamp`, or -1
    cdef list descriptors
    cdef list details  # CHOICE: tuple of names; MESSAGE: a decoder; ONE_OF: tuple of decoders

    def __init__(self, cls not None):
        self.cls = cls
        self.stamp_at = -1
        self.descriptors = []
        self.details = []

    def add(
        self,
        str name not None,
        uint32_t number,
        int kind,
        detail=None,
        bint many=False,
        bint optional=False,
    ) -> None:
        """Adds a field. CHOICE, MESSAGE and ONE_OF need a `detail`."""
        assert self.count < FIELDS_MAX
        descriptor = getattr(self.cls, name)
        cdef void *setter = PyType_GetSlot(Py_TYPE(descriptor), Py_tp_descr_set)
        assert setter != NULL and descriptor.__objclass__  # it is one of the `__slots__`
        is_number = kind in (INT, UNSIGNED, BOOL, CHOICE)
        self.fields[self.count] = ResultField(
            number << 3 | (WIRE_VARINT if is_number else WIRE_DELIMITED),
            kind,
            many,
            optional,
            <PyObject *> descriptor,
            <descrsetfunc> setter,
        )
        self.descriptors.append(descriptor)
        self.details.append(detail)
        self.has_list |= many
        if name == "stamp" and kind == MESSAGE:
            self.stamp_at = self.count
        self.count += 1

    def decode(self, bytes data not None):
        """Returns an instance of the class. Errors: DecodeError."""
        # New results can't be garbage yet. Searching them for cycles, again and again while a long
        # list grows, would take longer than decoding it.
        cdef bint was_collecting = PyGC_Disable()
        try:
            return self.read(slice_of(data), 0, None)
        finally:
            if was_collecting:
                PyGC_Enable()

    def encode(self, result) -> bytes:
        """Returns etcd's message for an instance of the class, without kvnode's own fields."""
        cdef kv_buf buf = empty_buf()
        cdef int at
        try:
            for at in range(self.count):
                if self.fields[at].tag >> 3 > ETCD_NUMBER_MAX:
                    continue
                value = self.descriptors[at].__get__(result)
                if self.fields[at].many:
                    for item in value:
                        self.write(&buf, at, item)
                elif value is not None:
                    self.write(&buf, at, value)
            return take_bytes(&buf)
        finally:
            kv_buf_free(&buf)

    cdef int write(self, kv_buf *buf, int at, value) except -1:
        """Appends one value of a field. A zero value is left out, unless it is in a list."""
        cdef ResultField *field = &self.fields[at]
        cdef bytes data
        if field.kind == CHOICE:
            value = self.details[at].index(value)
        if field.tag & 7 == WIRE_VARINT:
            put_int_field(buf, field.tag, PyLong_AsUnsignedLongLongMask(value))
            return 0
        if field.kind == MESSAGE:
            data = self.details[at].encode(value)
        elif field.kind == ONE_OF:
            number = [(<ResultDecoder> one).cls for one in self.details[at]].index(type(value))
            data = encode_fields([(number + 1, self.details[at][number].encode(value))])
        else:
            data = value.encode() if field.kind == TEXT else value
        if data or field.many:
            put_message_field(buf, field.tag, data, len(data))
        return 0

    cdef object read(self, kv_slice data, int depth, dict stamps):
        """`stamps` are those in the enclosing list so far, by revision. None: there is no list."""
        cdef Fields fields = fields_of(data.p, data.n)
        cdef PyObject *seen[FIELDS_MAX]  # the values so far, which `result` owns
        cdef int i, at = 0
        if depth > DEPTH_MAX:
            raise DecodeError("the response is nested too deeply")
        if self.has_list:
            stamps = {}
        # This skips `__init__`. Each attribute is set below, to its value or to its zero value.
        result = PyType_GenericAlloc(<PyTypeObject *> self.cls, 0)
        for i in range(self.count):
            seen[i] = NULL
        while next_field(&fields):
            # Fields usually arrive in order, so the search starts at the previous match.
            for _ in range(self.count):
                if self.fields[at].tag == fields.tag:
                    break
                at = at + 1 if at + 1 < self.count else 0
            else:
                continue  # an unknown field, or one of the wrong wire type
            if fields.tag & 7 == WIRE_VARINT:
                value = self.number(at, fields.value)
            else:
                value = self.content(at, fields.data, depth, stamps)
            if self.fields[at].many:
                if seen[at] != NULL:
                    (<list> seen[at]).append(value)
                    continue
                value = [value]
            self.fields[at].set(self.fields[at].descriptor, result, value)
            seen[at] = <PyObject *> value
        if fields.reader.bad:
            raise DecodeError(f"not a {self.cls.__name__}")
        for i in range(self.count):
            if seen[i] == NULL:
                self.fields[i].set(self.fields[i].descriptor, result, self.zero(i, depth))
        # Keys in a list share stamps. There is nothing to do until the first key that has one.
        if self.stamp_at >= 0 and stamps is not None and (stamps or seen[self.stamp_at] != NULL):
            share_stamp(result, stamps)
        if self.stamp_at >= 0:
            PyObject_GC_UnTrack(<void *> result)  # keys come in thousands, and are in no cycle
        return result

    cdef object number(self, int at, uint64_t value):
        cdef int kind = self.fields[at].kind
        if kind == INT:
            return <int64_t> value
        if kind == BOOL:
            return value != 0
        if kind == CHOICE:
            names = <tuple> self.details[at]
            return names[value] if value < <uint64_t> len(names) else str(value)
        return value

    cdef object content(self, int at, kv_slice data, int depth, dict stamps):
        cdef int kind = self.fields[at].kind
        if kind == BYTES:
            return bytes_of(data)
        if kind == TEXT:
            return PyUnicode_DecodeUTF8(<const char *> data.p, data.n, "replace")
        if kind == MESSAGE:
            return (<ResultDecoder> self.details[at]).read(data, depth + 1, stamps)
        # The kind is ONE_OF, such as a ResponseOp.
        decoders = <tuple> self.details[at]
        cdef Fields fields = fields_of(data.p, data.n)
        cdef Py_ssize_t number = delimited_number(&fields) if next_field(&fields) else 0
        if not 1 <= number <= len(decoders):
            raise DecodeError(f"{self.descriptors[at].__name__}: unknown content")
        return (<ResultDecoder> decoders[number - 1]).read(fields.data, depth + 1, None)

    cdef object zero(self, int at, int depth):
        cdef ResultField *field = &self.fields[at]
        if field.many:
            return []
        if field.optional:
            return None
        if field.kind == CHOICE:
            return self.details[at][0]
        if field.kind == MESSAGE:
            return (<ResultDecoder> self.details[at]).read(kv_slice(NULL, 0), depth + 1, None)
        return ZEROS[field.kind]
