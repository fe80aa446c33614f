# distutils: language = c++
"""Checks the syntax of JSON byte by byte, and finds where each value of a stream ends.

Python's `json` builds the values, but it can't tell an invalid text from an incomplete one, and
words its errors differently from etcd. The scanner does both, and builds nothing.

Invariants:
  1. It never looks ahead or back. So the result is the same however the text is split.
  2. It accepts what `json` accepts, except NaN and Infinity. It doesn't check UTF-8.
  3. The work is linear in the text, and the memory is one byte for each open bracket.
"""

from libc.stdint cimport uint8_t
from libcpp.vector cimport vector

from kvnode.base.errors import DecodeError

cdef enum:
    ESCAPE_DIGITS = 4  # after \u

# What the next byte may be.
cdef enum State:
    VALUE
    FIRST_ITEM  # a value, or `]`
    KEY
    FIRST_KEY  # a key, or `}`
    COLON
    AFTER_VALUE
    STRING
    ESCAPE  # after a backslash
    HEX_DIGIT
    LITERAL  # true, false or null
    FIRST_DIGIT
    INTEGER
    AFTER_INTEGER
    FIRST_DECIMAL
    FRACTION
    EXPONENT_SIGN
    FIRST_EXPONENT_DIGIT
    EXPONENT


class JsonError(DecodeError):
    """The body is not valid JSON, or does not match the message type."""

    def __init__(self, text):
        # Bytes of the body that are not UTF-8 appear in the text as unpaired surrogates.
        super().__init__(text.encode(errors="replace").decode())


class ValueTooLargeError(DecodeError):
    """A value in a stream exceeds the limit."""


cdef inline bint is_blank(uint8_t c) noexcept:
    return c in b" \t\r\n"


cdef inline bint is_digit(uint8_t c) noexcept:
    return c'0' <= c <= c'9'


cdef int refuse(uint8_t c, str context) except -1:
    """Raises JsonError in the words of Go's decoder."""
    quoted = r"'\''" if c == c"'" else repr(chr(c))
    raise JsonError(f"invalid character {quoted} {context}")


cdef class Scanner:
    """The position within one value. It starts before the value."""

    cdef State state
    cdef vector[uint8_t] closers  # the closing bracket of each open object and array
    cdef bint in_key
    cdef bytes literal
    cdef int index  # of the next letter of `literal`, or the next digit of an escape

    cdef inline bint is_complete(self) noexcept:
        """Whether the value has ended. A bare number ends only with the byte after it."""
        return self.state == AFTER_VALUE and self.closers.empty()

    cdef inline int step(self, uint8_t c) except -1:
        """Takes the next byte of an incomplete value. Raises JsonError."""
        if self.state in (STRING, ESCAPE, HEX_DIGIT):
            return self.step_string(c)
        if self.state in (VALUE, FIRST_ITEM, KEY, FIRST_KEY, COLON, AFTER_VALUE):
            return self.step_between_tokens(c)
        if self.state == LITERAL:
            return self.step_literal(c)
        return self.step_number(c)

    cdef int step_between_tokens(self, uint8_t c) except -1:
        if is_blank(c):
            return 0
        if self.state in (FIRST_ITEM, FIRST_KEY, AFTER_VALUE) and c == self.closers.back():
            self.closers.pop_back()
            self.state = AFTER_VALUE
        elif self.state in (VALUE, FIRST_ITEM):
            self.start_value(c)
        elif self.state in (KEY, FIRST_KEY):
            if c != c'"':
                refuse(c, "looking for beginning of object key string")
            self.in_key = True
            self.state = STRING
        elif self.state == COLON:
            if c != c':':
                refuse(c, "after object key")
            self.in_key = False
            self.state = VALUE
        else:
            in_array = self.closers.back() == c']'
            if c != c',':
                refuse(c, "after array element" if in_array else "after object key:value pair")
            self.state = VALUE if in_array else KEY
        return 0

    cdef int start_value(self, uint8_t c) except -1:
        if c == c'"':
            self.state = STRING
        elif c == c'{':
            self.closers.push_back(c'}')
            self.state = FIRST_KEY
        elif c == c'[':
            self.closers.push_back(c']')
            self.state = FIRST_ITEM
        elif c in b"tfn":
            self.literal = b"true" if c == c't' else b"false" if c == c'f' else b"null"
            self.index = 1
            self.state = LITERAL
        elif c == c'-':
            self.state = FIRST_DIGIT
        elif is_digit(c):
            self.state = FIRST_DIGIT
            self.step_number(c)
        else:
            refuse(c, "looking for beginning of value")
        return 0

    cdef inline int step_string(self, uint8_t c) except -1:
        if self.state == STRING:
            if c == c'"':
                self.state = COLON if self.in_key else AFTER_VALUE
            elif c == c'\\':
                self.state = ESCAPE
            elif c < c' ':
                refuse(c, "in string")
        elif self.state == ESCAPE:
            if c not in b'"\\/bfnrtu':
                refuse(c, "in string escape code")
            self.index = 0
            self.state = HEX_DIGIT if c == c'u' else STRING
        else:
            if not (is_digit(c) or c in b"abcdefABCDEF"):
                refuse(c, "in string escape code")
            self.index += 1
            if self.index == ESCAPE_DIGITS:
                self.state = STRING
        return 0

    cdef int step_literal(self, uint8_t c) except -1:
        cdef uint8_t expected = self.literal[self.index]
        if c != expected:
            refuse(c, f"in literal {self.literal.decode()} (expecting '{chr(expected)}')")
        self.index += 1
        if self.index == len(self.literal):
            self.state = AFTER_VALUE
        return 0

    cdef int step_number(self, uint8_t c) except -1:
        if self.state == EXPONENT_SIGN and c in b"+-":
            self.state = FIRST_EXPONENT_DIGIT
        elif self.state in (FIRST_DIGIT, FIRST_DECIMAL, EXPONENT_SIGN, FIRST_EXPONENT_DIGIT):
            if not is_digit(c):
                refuse(c, "in numeric literal")
            if self.state == FIRST_DIGIT:
                self.state = AFTER_INTEGER if c == c'0' else INTEGER  # no digit follows a first 0
            else:
                self.state = FRACTION if self.state == FIRST_DECIMAL else EXPONENT
        elif self.state in (INTEGER, AFTER_INTEGER) and c == c'.':
            self.state = FIRST_DECIMAL
        elif self.state != EXPONENT and c in b"eE":
            self.state = EXPONENT_SIGN
        elif self.state == AFTER_INTEGER or not is_digit(c):
            # The number has ended, and this byte belongs to what surrounds it.
            self.state = AFTER_VALUE
            if not self.is_complete():
                self.step_between_tokens(c)
        return 0


def check_syntax(bytes text not None) -> None:
    """Raises JsonError unless the text starts with a complete value."""
    cdef Scanner scanner = Scanner()
    cdef uint8_t c
    for c in text:
        scanner.step(c)
        if scanner.is_complete():
            return
    raise JsonError("unexpected EOF")


cdef class JsonSplitter:
    """Splits a stream into values of at most `value_bytes_max`, without whitespace between them."""

    cdef Py_ssize_t value_bytes_max
    cdef Scanner scanner
    cdef bytearray value  # as much of it as has arrived

    def __cinit__(self, Py_ssize_t value_bytes_max):
        self.value_bytes_max = value_bytes_max
        self.scanner = Scanner()
        self.value = bytearray()

    @property
    def is_inside_value(self) -> bool:
        return len(self.value) > 0

    def split(self, bytes data not None):
        """Yields the text of each value that the stream's next bytes complete.

        Raises JsonError or ValueTooLargeError after the values before the fault.
        """
        cdef uint8_t c
        for c in data:
            if not self.value and is_blank(c):
                continue
            if len(self.value) == self.value_bytes_max:
                raise ValueTooLargeError(f"a message exceeds the limit of {len(self.value)} bytes")
            self.scanner.step(c)
            self.value.append(c)
            if self.scanner.is_complete():
                text, self.value = bytes(self.value), bytearray()
                self.scanner.state = VALUE
                yield text
