# cython: boundscheck=True, wraparound=True
"""Splits the input of an HTTP/1.1 connection into requests (RFC 9112). It does no I/O.

A request head is the request line and the headers. The input is untrusted. A head is read through a
`kv_rd`, and everything else through Python's checked operations.

h11 needs 45 microseconds for a small request, which is a third of all that etcd spends on it. It is
the reference in the tests. httptools loses the body of a request that offers `Upgrade: h2c`.

Invariants:
  1. A body ends where etcd ends it. `Transfer-Encoding: chunked` wins over Content-Length, other
     encodings are refused, and an Upgrade has no effect.
  2. A head, a chunk's size line and the trailers are each limited to HTTP_HEADER_BYTES_MAX.
  3. The work is linear in the input, however it is split.
"""

import re

from libc.stdint cimport uint8_t

from kvnode._core.bytes.buf cimport kv_rd, kv_rd_init, kv_rd_left

from kvnode.base.errors import PeerError
from kvnode.base.limits import HTTP_HEADER_BYTES_MAX, HTTP_HEADER_LINES_MAX

cdef enum:
    TOKEN = 1  # a method, or a header's name
    VISIBLE = 2
    VALUE = 4
    BLANK = 8

cdef uint8_t classes[256]
for _class, _pattern in [
    (TOKEN, rb"[-!#$%&'*+.^_`|~0-9A-Za-z]"),
    (VISIBLE, rb"[!-~]"),
    (VALUE, rb"[^\0\n-\r]"),
    (BLANK, rb"[ \t]"),
]:
    for _byte in b"".join(re.findall(_pattern, bytes(range(256)))):
        classes[_byte] |= _class

cdef match_version = re.compile(rb"HTTP/\d\.\d").fullmatch
# The digits of the longest sizes here just fit into 63 bits.
cdef match_chunk_size = re.compile(rb"0{0,5}([0-9A-Fa-f]{1,15})(?:;.*|[ \t]*)\r\n").fullmatch
cdef match_length = re.compile(rb"0{0,2}(\d{1,18})").fullmatch
cdef find_blank_line = re.compile(rb"\n\r?\n").search
cdef match_blank_line = re.compile(rb"\r?\n").match
cdef find_line_end = re.compile(rb"\r\n").search
_LINE_BREAKS = re.compile(rb"[\r\n]+")
# The start of an absolute request target, as clients send it to a proxy.
_ORIGIN = re.compile(rb"https?://[^/?]*", re.IGNORECASE)


class HttpError(PeerError):
    """A request is malformed or unsupported. `status` is for the response."""

    def __init__(self, status, text):
        super().__init__(text)
        self.status = status


cpdef dict join_headers(list pairs):
    """Returns each header's value. The values of a repeated header are joined by commas."""
    cdef dict headers = {}
    for name, value in pairs:
        headers[name] = headers[name] + b"," + value if name in headers else value
    return headers


cdef inline bint is_at(const kv_rd *reader, uint8_t byte_class) noexcept:
    return kv_rd_left(reader) and classes[reader.p[0]] & byte_class


cdef bytes read_run(kv_rd *reader, uint8_t byte_class):
    """Returns the next bytes, as long as they are of this class."""
    cdef const uint8_t *start = reader.p
    while is_at(reader, byte_class):
        reader.p += 1
    return start[: reader.p - start]


cdef inline bint skip(kv_rd *reader, uint8_t byte) noexcept:
    """Advances if this is the next byte, and returns whether it is."""
    cdef bint is_next = kv_rd_left(reader) and reader.p[0] == byte
    reader.p += is_next
    return is_next


cdef inline bint skip_line_end(kv_rd *reader) noexcept:
    skip(reader, c"\r")
    return skip(reader, c"\n")


cdef bytes read_value(kv_rd *reader):
    """Returns the rest of a header's line, without the blanks around it."""
    cdef bytes value = read_run(reader, VALUE)
    if not skip_line_end(reader):
        raise HttpError(400, "malformed header")
    return value.strip()


cdef dict read_headers(kv_rd *reader):
    """Returns the headers up to the blank line, by lower-case name."""
    cdef list pairs = []
    # A parsed line takes hundreds of bytes. The blank line does not count.
    for _ in range(<int> HTTP_HEADER_LINES_MAX + 1):
        if is_at(reader, TOKEN):
            name = read_run(reader, TOKEN).lower()
            if not skip(reader, c":"):
                raise HttpError(400, "malformed header")
            pairs.append((name, read_value(reader)))
        elif is_at(reader, BLANK) and pairs:  # it continues the previous line
            name, value = pairs.pop()
            pairs.append((name, (value + b" " + read_value(reader)).strip()))
        elif skip_line_end(reader):
            return join_headers(pairs)
        else:
            raise HttpError(400, "malformed header")
    raise HttpError(431, "too many headers")


cdef list tokens_of(dict headers, bytes name):
    """Splits a comma-separated header."""
    value = headers.get(name)
    return [] if value is None else [token.strip() for token in value.lower().split(b",")]


def expects_continue(dict headers not None) -> bool:
    """Returns whether a client asks for `100 Continue` before it sends the body."""
    return b"100-continue" in tokens_of(headers, b"expect")


cdef bytes without_origin(bytes target):
    """Removes the scheme and the host from a request target."""
    if not target.startswith(b"/"):
        target = _ORIGIN.sub(b"", target, count=1)
        if target[:1] not in (b"", b"/", b"?") and target != b"*":
            raise HttpError(400, "invalid target")
    return target


cdef class RequestHead:
    """A checked head. Creating it from its `text` raises HttpError."""

    def __cinit__(self, bytes text not None):
        cdef kv_rd reader
        kv_rd_init(&reader, <char *> text, len(text))
        method = read_run(&reader, TOKEN)
        target = read_run(&reader, VISIBLE) if skip(&reader, c" ") else b""
        version = read_run(&reader, VISIBLE) if skip(&reader, c" ") else b""
        has_version = version == b"HTTP/1.1" or match_version(version)
        if not (method and target and has_version and skip_line_end(&reader)):
            raise HttpError(400, "malformed request line")
        self.method = method.decode()
        self.headers = read_headers(&reader)
        if not version.startswith(b"HTTP/1."):
            raise HttpError(505, "unsupported version")
        self.is_http10 = version == b"HTTP/1.0"
        self.target = without_origin(target)
        self.read_framing()
        host = self.headers.get(b"host", b"" if self.is_http10 else None)
        if host is None or c"," in <bytes> host:
            raise HttpError(400, "a request needs exactly one Host")
        connection = tokens_of(self.headers, b"connection")
        if self.is_http10:
            self.keep_alive = b"keep-alive" in connection
        else:
            self.keep_alive = b"close" not in connection
        if b"upgrade" in connection:
            self.wants_websocket = b"websocket" in tokens_of(self.headers, b"upgrade")
        if self.headers.get(b"expect"):
            if not expects_continue(self.headers):
                raise HttpError(417, "unknown expectation")
            self.awaits_continue = self.has_body and not self.is_http10

    @property
    def has_body(self) -> bool:
        return self.is_chunked or self.content_length > 0

    cdef int read_framing(self) except -1:
        encoding = self.headers.get(b"transfer-encoding")
        self.is_chunked = encoding is not None
        if self.is_chunked and encoding.lower() != b"chunked":
            raise HttpError(501, "unsupported Transfer-Encoding")
        if self.is_chunked and self.is_http10:
            # Servers disagree on whether the chunks or the Content-Length end such a body.
            raise HttpError(400, "chunked HTTP/1.0")
        if lengths := tokens_of(self.headers, b"content-length"):
            length = match_length(lengths[0])
            if length is None or len(set(lengths)) > 1:
                raise HttpError(400, "invalid Content-Length")
            self.content_length = 0 if self.is_chunked else int(length[1])
        return 0


cdef class RequestParser:
    """Call `read_head`, and then `read_body` while `in_body`. Both raise HttpError."""

    def __cinit__(self):
        self.input = bytearray()

    @property
    def unparsed_bytes(self) -> int:
        return len(self.input)

    @property
    def in_body(self) -> bool:
        return self.stage != HEAD

    cpdef feed(self, data):
        self.input += data

    cpdef RequestHead read_head(self):
        """Returns the next request's head, or None if it has not arrived yet."""
        if self.input and self.input[0] in b"\r\n":  # old clients send a blank line after a body
            self.take(_LINE_BREAKS.match(self.input).end())
        if self.input and self.input[0] <= ord(" "):  # a TLS client would wait for a response
            raise HttpError(400, "malformed request line")
        text = self.take_through(find_blank_line)
        if text is None:
            return None
        cdef RequestHead head = RequestHead(text)
        self.bytes_left = head.content_length
        self.stage = CHUNK_SIZE if head.is_chunked else FIXED_BODY if self.bytes_left else HEAD
        return head

    cpdef bytes read_body(self):
        """Returns the part of the body that has arrived since the last call."""
        cdef list parts = []
        while self.input and self.stage != HEAD:
            if self.stage == FIXED_BODY or self.stage == CHUNK_DATA:
                parts.append(self.take_data())
            elif not self.read_chunk_framing():
                break
        return b"".join(parts)

    cdef bytes take_data(self):
        cdef bytes data = self.take(min(self.bytes_left, len(self.input)))
        self.bytes_left -= len(data)
        if self.bytes_left == 0:
            self.stage = HEAD if self.stage == FIXED_BODY else CHUNK_END
        return data

    cdef bint read_chunk_framing(self) except -1:
        """Reads what lies between the data of chunks. Returns False if it is incomplete."""
        if self.stage == CHUNK_END and not b"\r\n".startswith(self.input[:2]):
            raise HttpError(400, "a chunk is longer than its size")
        cdef kv_rd trailers
        find_end = find_line_end
        if self.stage == TRAILERS:
            find_end = match_blank_line if match_blank_line(self.input) else find_blank_line
        cdef bytes text = self.take_through(find_end)
        if text is None:
            return False
        if self.stage == CHUNK_SIZE:
            size = match_chunk_size(text)
            if size is None:
                raise HttpError(400, "malformed chunk size")
            self.bytes_left = int(size[1], 16)
            self.stage = CHUNK_DATA if self.bytes_left else TRAILERS
        elif self.stage == CHUNK_END:
            self.stage = CHUNK_SIZE
        else:
            kv_rd_init(&trailers, <char *> text, len(text))
            read_headers(&trailers)  # only to check them
            self.stage = HEAD
        return True

    cdef bytes take_through(self, find_end):
        """Removes the input up to the end of a match. Returns None if there is no match yet."""
        match = find_end(self.input, self.searched)
        cdef Py_ssize_t size = len(self.input) if match is None else match.end()
        if size > HTTP_HEADER_BYTES_MAX:
            raise HttpError(431, "headers too large")
        if match is None:
            self.searched = max(size - len(b"\n\r"), 0)  # a match may have begun
            return None
        return self.take(size)

    cdef bytes take(self, Py_ssize_t size):
        assert 0 <= size <= len(self.input)
        cdef bytes data = (<char *> self.input)[:size]
        del self.input[:size]
        self.searched = 0
        return data
