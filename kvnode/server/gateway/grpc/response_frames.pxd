# distutils: language = c++
"""Hands a stream's response to nghttp2. See response_frames.pyx."""

from libc.stdint cimport int32_t

from kvnode.net.nghttp2 cimport (
    NGHTTP2_DATA,
    NGHTTP2_FLAG_END_STREAM,
    NGHTTP2_HEADERS,
    nghttp2_frame,
    nghttp2_session,
    nghttp2_session_get_stream_user_data,
)
from kvnode.server.gateway.grpc.stream_state cimport Stream


cdef inline Stream *stream_of(nghttp2_session *session, int32_t stream_id) noexcept:
    return <Stream *> nghttp2_session_get_stream_user_data(session, stream_id)


cdef inline bint ends_stream(const nghttp2_frame *frame) noexcept:
    if frame.hd.type != NGHTTP2_DATA and frame.hd.type != NGHTTP2_HEADERS:
        return False
    return (frame.hd.flags & NGHTTP2_FLAG_END_STREAM) != 0


cdef bint submit_output(nghttp2_session *session, Stream *stream) noexcept
cdef int submit_web_headers(nghttp2_session *session, Stream *stream, list headers) except -1
cdef int cb_sent(nghttp2_session *session, const nghttp2_frame *frame, void *user) noexcept
