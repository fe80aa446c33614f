# distutils: language = c++
"""Reads and validates the headers of HTTP/2 requests, with grpc-go's checks, codes and texts.

A connection receives one header block at a time, so it has one RequestHeaders. `session` passes
in each header that nghttp2 has decoded. The route and the metadata go into the request's stream.

This module also refuses what RFC 9113, section 8, calls malformed. As etcd does, it accepts spaces
around a value, and any text as :authority, where older Go clients send a path or a list of URLs.
nghttp2 can't make an exception for :authority, so its own checks of requests are switched off.
"""

import re

from libc.stdint cimport uint8_t
from libc.string cimport memchr, strlen

from kvnode._core.bytes.buf cimport kv_slice_cmp
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode.net.nghttp2 cimport *
from kvnode.server.gateway.grpc.calls cimport (
    GRPC_DEADLINE_EXCEEDED,
    GRPC_INTERNAL,
    GRPC_INVALID_ARGUMENT,
    GRPC_UNIMPLEMENTED,
)
from kvnode.server.gateway.grpc.stream_state cimport (
    CALL_RESET,
    add_metadata,
    equals,
    metadata_of,
    starts_with,
)

cdef enum:
    FIELD_OVERHEAD_BYTES = 32  # HTTP/2 adds this to the size of each header
    LENGTH_DIGITS_MAX = 18  # this many fit into an int64
    QUOTED_BYTES_MAX = 1024  # of a value in the text of a fault
    BAD_TIMEOUT = -1

# The kinds of headers, as bits. Only OTHER may be repeated.
cdef enum:
    INVALID = 0
    METHOD = 1
    SCHEME = 2
    PATH = 4
    AUTHORITY = 8
    HOST = 16
    CONTENT_LENGTH = 32
    OTHER = 64
    OPTIONS = 128  # set with METHOD
    ASTERISK = 256  # set with PATH
    REQUIRED = METHOD | SCHEME | PATH
    PSEUDO = REQUIRED | AUTHORITY
    REGULAR = HOST | CONTENT_LENGTH | OTHER

is_token = re.compile(rb"[\w!#$%&'*+.^`|~-]+").fullmatch
is_scheme = re.compile(rb"[A-Za-z][A-Za-z\d+.-]*").fullmatch
is_host = re.compile(rb"[\w!$%&'()*+,.:;=@\[\]~-]+").fullmatch


cdef inline bint is_http1_only(kv_slice name) noexcept:
    return (
        equals(name, b"connection")
        or equals(name, b"keep-alive")
        or equals(name, b"proxy-connection")
        or equals(name, b"transfer-encoding")
        or equals(name, b"upgrade")
    )


cdef int kind_of(kv_slice name, kv_slice value) except -1:
    """Returns the kind of a header, or INVALID if no request may have it."""
    if not nghttp2_check_header_value(value.p, value.n):
        return INVALID
    if equals(name, b":authority"):
        return AUTHORITY
    if equals(name, b":method"):
        if equals(value, b"CONNECT"):  # it may have no path, and every route needs one
            return INVALID
        if equals(value, b"OPTIONS"):
            return METHOD | OPTIONS
        return METHOD if equals(value, b"POST") or is_token(bytes_of(value)) else INVALID
    if equals(name, b":scheme"):
        is_usual = equals(value, b"http") or equals(value, b"https")
        return SCHEME if is_usual or is_scheme(bytes_of(value)) else INVALID
    if equals(name, b":path"):
        if memchr(value.p, c' ', value.n) or memchr(value.p, c'\t', value.n):
            return INVALID
        if equals(value, b"*"):
            return PATH | ASTERISK
        return PATH if starts_with(value, b"/") else INVALID
    if equals(name, b"host"):
        return HOST if is_host(bytes_of(value).strip()) else INVALID
    if equals(name, b"content-length"):
        is_number = value.n <= LENGTH_DIGITS_MAX and bytes_of(value).strip().isdigit()
        return CONTENT_LENGTH if is_number else INVALID
    # HTTP/2 allows only this value. The exact spelling needs no copy, and passes further down.
    if equals(name, b"te") and not equals(value, b"trailers"):
        return OTHER if bytes_of(value).strip().lower() == b"trailers" else INVALID
    if is_http1_only(name):
        return INVALID
    if starts_with(name, b":") or not nghttp2_check_header_name(name.p, name.n):
        return INVALID
    return OTHER


cdef inline int64_t parse_timeout(kv_slice text) noexcept:
    """Returns a grpc-timeout in microseconds, or BAD_TIMEOUT if it is malformed."""
    cdef const char *units = b"HMSmu"
    cdef int64_t[5] unit_us = [3_600_000_000LL, 60_000_000, 1_000_000, 1000, 1]
    cdef int64_t count = 0
    cdef size_t i
    # A timeout has one to eight digits and a unit, as in "500m" for 500 milliseconds.
    if text.n < 2 or text.n > 9:
        return BAD_TIMEOUT
    for i in range(text.n - 1):
        if not c'0' <= text.p[i] <= c'9':
            return BAD_TIMEOUT
        count = count * 10 + text.p[i] - c'0'
    for i in range(5):
        if text.p[text.n - 1] == units[i]:
            return count * unit_us[i]
    # Nanoseconds are rounded up, because a timeout of 0 would refuse the call at once.
    return (count + 999) // 1000 if text.p[text.n - 1] == c'n' else BAD_TIMEOUT


cdef inline bint is_base64(kv_slice text) noexcept:
    cdef uint8_t c
    for c in text.p[:text.n]:
        if not (c'A' <= c <= c'Z' or c'a' <= c <= c'z' or c'0' <= c <= c'9' or c in b"+/=,"):
            return False
    return True


cdef inline bint is_grpc_type(kv_slice content_type) noexcept:
    cdef const char *prefix = b"application/grpc"
    if not starts_with(content_type, prefix):
        return False
    return content_type.n == strlen(prefix) or content_type.p[strlen(prefix)] in b"+;"


cdef inline bint is_binary(kv_slice name) noexcept:
    return name.n > 4 and equals(kv_slice(name.p + name.n - 4, 4), b"-bin")


cdef inline bint is_reserved(kv_slice name) noexcept:
    """Whether a header belongs to gRPC itself, and so is not metadata."""
    return (name.n > 5 and starts_with(name, b"grpc-")) or equals(name, b"te")


cdef class RequestHeaders:
    """The headers of one connection's newest request. `size_max` limits them, in bytes."""

    def __cinit__(self, CallInput call_input not None, size_t size_max):
        self.call_input = call_input
        self.streams = call_input.streams
        self.size_max = size_max

    cdef void begin(self, Stream *stream) noexcept:
        self.stream = stream
        self.size = 0
        self.seen = 0 if stream != NULL else PSEUDO | REGULAR  # trailers may have only OTHER
        self.is_post = self.is_grpc = self.malformed = self.has_timeout = False
        self.fault = self.bad_content_type = self.bad_encoding = b""

    cdef int add(self, kv_slice name, kv_slice value) except -1:
        """Handles one header.

        Returns NGHTTP2_NO_ERROR, or the code with which to reset the stream.
        """
        self.size += name.n + value.n + FIELD_OVERHEAD_BYTES
        if self.size > self.size_max:
            return NGHTTP2_FRAME_SIZE_ERROR
        cdef int kind = kind_of(name, value)
        cdef bint is_repeated = kind != OTHER and self.seen & kind
        # Pseudo-headers, such as :path, must come before all regular headers.
        cdef bint is_misplaced = kind & PSEUDO and self.seen & REGULAR
        if kind == INVALID or is_repeated or is_misplaced:
            return NGHTTP2_PROTOCOL_ERROR
        self.seen |= kind
        if self.stream == NULL or self.stream.phase == CALL_RESET:
            return NGHTTP2_NO_ERROR  # the block is ignored, as trailers are
        if kind & PSEUDO:
            self.on_pseudo_header(self.stream, kind, name, value)
        else:
            self.on_header(self.stream, name, value)
        return NGHTTP2_NO_ERROR

    cdef bint allow_frame(self, const Stream *stream, int kind, bint last) noexcept:
        """Whether the request is still well-formed after a whole frame.

        `last` says that the frame ends the stream.
        """
        if last and stream.has_content_length and stream.content_left:
            return False
        if kind != NGHTTP2_HEADERS:
            return True
        if stream != self.stream:
            return last  # trailers must end the stream
        # Only an OPTIONS request may have the path "*".
        if self.seen & ASTERISK and not self.seen & OPTIONS:
            return False
        return (self.seen & REQUIRED) == REQUIRED and (self.seen & (AUTHORITY | HOST)) != 0

    cdef int on_pseudo_header(
        self, Stream *stream, int kind, kv_slice name, kv_slice value
    ) except -1:
        if kind & PATH:
            if self.last_route == NULL or kv_slice_cmp(value, slice_of(self.last_path)):
                self.last_path = bytes_of(value)
                self.last_route = self.streams.routes.find(self.last_path)
            stream.route = self.last_route
            if stream.route == NULL:
                # A web request needs its path, and so does the error for an unknown method.
                add_metadata(stream, name, value)
        elif kind & METHOD:
            self.is_post = equals(value, b"POST")
            if not self.is_post:
                add_metadata(stream, name, value)
                self.note_fault(
                    b'Received a HEADERS frame with :method "%s" which should be POST', value
                )
        return 0

    cdef int on_header(self, Stream *stream, kv_slice name, kv_slice value) except -1:
        if stream.route == NULL:
            add_metadata(stream, name, value)  # a web request needs all of its headers
        if equals(name, b"content-length"):
            length = int(bytes_of(value))
            stream.has_content_length = True
            stream.content_left = length
        if equals(name, b"content-type"):
            self.is_grpc = is_grpc_type(value)
            if not self.is_grpc:
                self.bad_content_type = bytes_of(value)
        elif equals(name, b"grpc-timeout"):
            self.has_timeout = True
            self.timeout_us = parse_timeout(value)
            if self.timeout_us == BAD_TIMEOUT:
                self.malformed = True
                self.note_fault(b'malformed grpc-timeout: transport: not a timeout: "%s"', value)
        elif equals(name, b"grpc-encoding"):
            stream.gzip = equals(value, b"gzip")
            is_known = stream.gzip or equals(value, b"identity")
            self.bad_encoding = b"" if is_known else bytes_of(value)
        elif is_binary(name) and not is_base64(value):
            self.malformed = True
            self.note_fault(b'malformed binary metadata "%s"', value)
        elif not is_reserved(name):
            self.call_input.on_metadata(stream, name, value)
        return 0

    cdef int note_fault(self, bytes template, kv_slice value) except -1:
        """Records a fault in the headers. Only the first is reported."""
        if not self.fault:
            self.fault = template % bytes_of(value)[:QUOTED_BYTES_MAX]
        return 0

    cdef bint refuse_invalid(self, Stream *stream) except -1:
        """Refuses the call unless the headers are valid for gRPC.

        Returns whether it has refused.
        """
        if not self.is_grpc:
            stream.http_status = b"415"
            text = b'invalid gRPC request content-type "%s"' % self.bad_content_type
            self.streams.refuse(stream, GRPC_INVALID_ARGUMENT, text)
        elif self.malformed:
            stream.http_status = b"400"
            self.streams.refuse(stream, GRPC_INTERNAL, self.fault)
        elif not self.is_post:
            stream.http_status = b"405"
            self.streams.refuse(stream, GRPC_INTERNAL, self.fault)
        elif self.has_timeout and self.timeout_us == 0:
            self.streams.refuse(stream, GRPC_DEADLINE_EXCEEDED, b"context deadline exceeded")
        elif stream.route == NULL:
            self.streams.refuse_unknown(stream, dict(metadata_of(stream)).get(b":path", b""))
        elif self.bad_encoding:
            text = b'grpc: Decompressor is not installed for grpc-encoding "%s"' % self.bad_encoding
            self.streams.refuse(stream, GRPC_UNIMPLEMENTED, text)
        else:
            return False
        return True
