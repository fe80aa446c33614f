"""The tables from which JSON is read and written. See json_schema.pyx."""

cimport cython
from libc.stdint cimport uint32_t

cdef enum FieldType:
    TYPE_INT32
    TYPE_INT64
    TYPE_UINT32
    TYPE_UINT64
    TYPE_ENUM
    TYPE_BOOL
    # These three are length-delimited, and the others are varints.
    TYPE_BYTES
    TYPE_STRING
    TYPE_MESSAGE

cdef enum:
    DEPTH_MAX = 100  # of nested messages, as in protobuf's parsers


@cython.final
cdef class Field:
    cdef uint32_t number
    cdef FieldType type
    cdef bint is_repeated
    cdef bint has_presence  # its default value is written too
    cdef bytes key  # its quoted name, and a colon
    cdef str json_name
    cdef str type_name
    cdef str oneof  # the full name, or None
    cdef MessageTable message
    cdef dict enum_names  # quoted, by number
    cdef dict enum_numbers  # by name

    cdef inline bint is_varint(self) noexcept:
        return self.type < TYPE_BYTES


@cython.final
cdef class MessageTable:
    cdef list fields  # in the order of their numbers
    cdef dict by_name  # under both spellings
