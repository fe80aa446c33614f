# distutils: language = c++
"""Flow control for the requests of one HTTP/2 connection: a client with many large ones waits.

`connection` reports each DATA frame. This module decides when a stream's window is extended.

Invariants:
  1. A stream's window covers the rest of a large message only after that message is reserved.
  2. A connection makes no further reservation above a quarter of its client's limit.
  3. While streams wait for a reservation, all windows are narrow, so that only small requests pass.
"""

from cython.operator cimport dereference

from kvnode._core.admission.memory_accounts cimport Account, MemoryAccounts
from kvnode._core.http2.nghttp2 cimport *
from kvnode._core.http2.response_frames cimport stream_of
from kvnode._core.http2.stream_state cimport is_open, missing_input

cdef enum:
    NARROW_WINDOW = 2048


cdef void grant(nghttp2_session *session, Stream *stream, int64_t position) noexcept:
    cdef int32_t increment = <int32_t> (position - stream.granted)
    nghttp2_submit_window_update(session, NGHTTP2_FLAG_NONE, stream.id, increment)
    stream.granted = position


cdef class RequestWindows:
    """The windows of the connection that owns `holder`."""

    def __cinit__(self, AccountHolder holder not None):
        self.holder = holder

    cdef void cover(self, nghttp2_session *session, Stream *stream, int64_t data_bytes) noexcept:
        """Allows the data that a call has sent while it was queued, maybe with a wider window."""
        if data_bytes > NARROW_WINDOW:
            grant(session, stream, data_bytes)

    cdef int extend(self, nghttp2_session *session, Stream *stream) except -1:
        """Lets the client continue after a DATA frame, or makes the stream wait."""
        if stream.received < stream.granted:
            return 0  # inside a reserved message
        self.end_reservation(stream)
        if missing_input(stream) > NARROW_WINDOW:
            stream.wants_window = True
            self.waiting.insert(stream.id)
            self.reserve(session)
        elif stream.received - stream.granted >= NARROW_WINDOW // 2:
            grant(session, stream, stream.received)
        return 0

    cdef void end_reservation(self, Stream *stream) noexcept:
        self.reserved -= stream.reserved
        stream.reserved = 0
        if stream.wants_window:
            stream.wants_window = False
            self.waiting.erase(stream.id)

    cdef void reserve(self, nghttp2_session *session) noexcept:
        """Reserves the messages of the oldest waiting streams, and sets the others' windows."""
        cdef MemoryAccounts accounts = self.holder.accounts
        cdef Account *account = self.holder.account
        cdef int64_t quarter = accounts.one_max // 4
        cdef int64_t reserved_max = 0 if accounts.congested() else quarter
        cdef bint backlog = not account.waiting.empty() and account.in_bytes > quarter
        cdef nghttp2_settings_entry window
        while not self.waiting.empty() and self.reserved <= reserved_max and not backlog:
            stream = stream_of(session, dereference(self.waiting.begin()))
            self.end_reservation(stream)
            if is_open(stream):
                stream.reserved = stream.input.n + missing_input(stream)
                self.reserved += stream.reserved
                grant(session, stream, stream.received + missing_input(stream))
        cdef bint narrow = backlog or not self.waiting.empty()
        if narrow != self.narrow:
            self.narrow = narrow
            window = nghttp2_settings_entry(
                NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE,
                NARROW_WINDOW if self.narrow else STREAM_WINDOW,
            )
            nghttp2_submit_settings(session, NGHTTP2_FLAG_NONE, &window, 1)

    cdef int check(self, Stream *first) except -1:
        """Asserts that the totals match the connection's list of streams. For tests."""
        cdef Stream *stream = first
        cdef int64_t reserved = 0
        waiting = set()
        while stream != NULL:
            reserved += stream.reserved
            if stream.wants_window:
                waiting.add(stream.id)
            stream = stream.next
        assert reserved == self.reserved
        assert waiting == {stream_id for stream_id in self.waiting}
        return 0
