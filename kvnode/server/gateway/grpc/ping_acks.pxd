"""Acknowledges the pings of one HTTP/2 connection.

grpc-go sizes its flow-control windows with *bandwidth pings*. It sends one whenever data arrives
and the previous one has been acknowledged. So each small response would cost another read, another
write and two TLS records. Small responses need no larger window, so that ACK is delayed, and the
client sends no further bandwidth ping meanwhile.

Invariants:
  1. Every ping is acknowledged, in order. Only the ACK of a bandwidth ping is ever delayed.
  2. It is delayed only if the ping arrives within FREQUENT_PING_US of the previous ACK. That takes
     a round trip, so grpc-go's measurements of a link with a longer round trip are not affected.
  3. It is sent ahead of the output that reaches SAMPLE_BYTES, so that the client measures a large
     response from its start. Otherwise the connection's timer sends it.
"""

from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcmp

from kvnode.net.nghttp2 cimport NGHTTP2_FLAG_ACK, nghttp2_session, nghttp2_submit_ping

cdef enum:
    PING_PAYLOAD_BYTES = 8
    FREQUENT_PING_US = 20000
    SAMPLE_BYTES = 8192  # grpc-go enlarges its windows only after a sample of at least 42 KiB

cdef struct PingAcks:
    bint is_delayed  # a bandwidth ping has not been acknowledged yet
    uint64_t acked_us  # when the previous one was
    int64_t sent_bytes  # of DATA since then


cdef inline const uint8_t *bandwidth_ping() noexcept:
    return b"\x02\x04\x10\x10\x09\x0e\x07\x07"


cdef inline int ack_ping(
    PingAcks *acks, nghttp2_session *session, const uint8_t *payload, uint64_t now_us
) noexcept:
    """Queues or delays an ACK. Returns 0, or nghttp2's error if too many ACKs are unsent."""
    cdef int error = send_delayed_ack(acks, session, now_us)
    if error:
        return error
    if memcmp(payload, bandwidth_ping(), PING_PAYLOAD_BYTES) != 0:
        return nghttp2_submit_ping(session, NGHTTP2_FLAG_ACK, payload)
    acks.is_delayed = True
    if now_us - acks.acked_us < FREQUENT_PING_US:
        return 0
    return send_delayed_ack(acks, session, now_us)


cdef inline bint is_ack_due(const PingAcks *acks, int64_t queued_bytes) noexcept:
    """Whether a delayed ACK must precede the connection's queued output (invariant 3)."""
    return acks.is_delayed and acks.sent_bytes + queued_bytes >= SAMPLE_BYTES


cdef inline int send_delayed_ack(
    PingAcks *acks, nghttp2_session *session, uint64_t now_us
) noexcept:
    """Queues the delayed ACK, if any. Returns 0 or nghttp2's error, and then it stays delayed."""
    if not acks.is_delayed:
        return 0
    cdef int error = nghttp2_submit_ping(session, NGHTTP2_FLAG_ACK, bandwidth_ping())
    if not error:
        acks[0] = PingAcks(is_delayed=False, acked_us=now_us, sent_bytes=0)
    return error
