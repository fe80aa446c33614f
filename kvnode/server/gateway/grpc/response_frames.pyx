# distutils: language = c++
"""Hands a stream's response to nghttp2: its headers, the sizes of its DATA frames, its trailers.

nghttp2 pulls a response: whenever flow control allows a frame, it asks `size_data` for its size. A
stream without queued bytes is deferred, and nghttp2 stops asking until `submit_output` resumes
it. All this runs while the gateway writes to its connections. The caller copies the bytes of each
frame itself, which saves a copy into nghttp2's buffer.

Invariants:
  1. A call that ends without a message gets one HEADERS frame, which includes the trailers.
  2. A response that its method ends inside a message gets RST_STREAM instead of trailers. If the
     server refuses the call there, as at its deadline, trailers with that error follow instead.
"""

from libc.stdint cimport uint8_t, uint32_t
from libc.string cimport strlen
from libcpp.vector cimport vector

from kvnode.net.nghttp2 cimport *
from kvnode.server.gateway.grpc.calls cimport GRPC_CODES, GRPC_UNKNOWN
from kvnode.server.gateway.grpc.stream_state cimport (
    CALL_FINISHED,
    CALL_TRUNCATED,
    DEFERRED,
    NOT_SUBMITTED,
    SUBMITTED,
    has_finished,
)

cdef const char **STATUS_TEXT = [
    b"0",
    b"1",
    b"2",
    b"3",
    b"4",
    b"5",
    b"6",
    b"7",
    b"8",
    b"9",
    b"10",
    b"11",
    b"12",
    b"13",
    b"14",
    b"15",
    b"16",
]


cdef inline nghttp2_nv static_field(const char *name, const char *value) noexcept:
    return nghttp2_nv(
        <uint8_t *> name,
        <uint8_t *> value,
        strlen(name),
        strlen(value),
        NGHTTP2_NV_FLAG_NO_COPY_NAME | NGHTTP2_NV_FLAG_NO_COPY_VALUE,
    )


cdef size_t fill_trailers(nghttp2_nv *fields, Stream *stream) noexcept:
    """Fills in two fields and returns how many of them to send."""
    cdef int status = stream.status if 0 <= stream.status < GRPC_CODES else GRPC_UNKNOWN
    cdef const char *name = b"grpc-message"
    fields[0] = static_field(b"grpc-status", STATUS_TEXT[status])
    fields[1] = nghttp2_nv(
        name=<uint8_t *> name,
        value=stream.text.p,
        namelen=strlen(name),
        valuelen=stream.text.n,
        flags=NGHTTP2_NV_FLAG_NO_COPY_NAME | NGHTTP2_NV_FLAG_NO_INDEX,
    )
    return 2 if stream.text.n else 1


cdef ssize_t size_data(
    nghttp2_session *session,
    int32_t stream_id,
    uint8_t *buf,
    size_t length,
    uint32_t *flags,
    nghttp2_data_source *source,
    void *user,
) noexcept:
    """Returns the size of a stream's next DATA frame. `session.send_data` copies its bytes."""
    cdef Stream *stream = stream_of(session, stream_id)
    cdef nghttp2_nv trailers[2]
    # `queued` counts the unsent bytes. A truncated call has ended in the middle of a message.
    if stream == NULL or (stream.phase == CALL_TRUNCATED and stream.queued == 0):
        # This error makes nghttp2 reset the stream (invariant 2).
        return NGHTTP2_ERR_TEMPORAL_CALLBACK_FAILURE
    length = min(length, stream.queued)
    flags[0] = NGHTTP2_DATA_FLAG_NO_COPY
    if length == stream.queued and stream.phase == CALL_FINISHED:
        # This is the last DATA frame. For gRPC, the trailers after it end the stream.
        flags[0] |= NGHTTP2_DATA_FLAG_EOF
        if not stream.route.raw:  # a plain HTTP response has no trailers
            flags[0] |= NGHTTP2_DATA_FLAG_NO_END_STREAM
            nghttp2_submit_trailer(session, stream.id, trailers, fill_trailers(trailers, stream))
    elif length == 0:
        stream.response = DEFERRED
        return NGHTTP2_ERR_DEFERRED
    return length


cdef nghttp2_data_provider provider
provider.read_callback = size_data


cdef bint submit_output(nghttp2_session *session, Stream *stream) noexcept:
    """Notifies nghttp2 of a stream's new output. Returns False if the response has not begun."""
    cdef nghttp2_nv fields[4]
    cdef size_t count = 2
    if stream.response == NOT_SUBMITTED:
        fields[0] = static_field(b":status", stream.http_status)
        fields[1] = static_field(b"content-type", b"application/grpc")
        if stream.queued:
            nghttp2_submit_response(session, stream.id, fields, count, &provider)
        elif has_finished(stream):
            # The call has ended without a message (invariant 1).
            count += fill_trailers(&fields[count], stream)
            nghttp2_submit_response(session, stream.id, fields, count, NULL)
        else:
            return False
    elif stream.response == DEFERRED:
        nghttp2_session_resume_data(session, stream.id)
    stream.response = SUBMITTED
    return True


cdef int submit_web_headers(nghttp2_session *session, Stream *stream, list headers) except -1:
    """Starts the response to a web request with these (name, value) pairs.

    The first is the status. With 1xx they are an interim response, and the final one follows.
    """
    cdef vector[nghttp2_nv] fields
    cdef bytes name, value
    for name, value in headers:
        fields.push_back(nghttp2_nv(name, value, len(name), len(value), NGHTTP2_NV_FLAG_NONE))
    _, status = headers[0]
    if status.startswith(b"1"):
        nghttp2_submit_headers(
            session, NGHTTP2_FLAG_NONE, stream.id, NULL, fields.data(), fields.size(), NULL
        )
    else:
        nghttp2_submit_response(session, stream.id, fields.data(), fields.size(), &provider)
        stream.response = SUBMITTED
    return 0


cdef int cb_sent(nghttp2_session *session, const nghttp2_frame *frame, void *user) noexcept:
    """Resets a stream whose response is complete while its client is still sending.

    This cannot happen earlier, because nghttp2 sends no headers on a stream with a pending reset.
    """
    if ends_stream(frame):
        stream = stream_of(session, frame.hd.stream_id)
        if stream != NULL and not stream.half_closed:
            nghttp2_submit_rst_stream(session, NGHTTP2_FLAG_NONE, stream.id, NGHTTP2_NO_ERROR)
    return 0
