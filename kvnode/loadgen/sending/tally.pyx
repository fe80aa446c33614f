"""Collects the outcomes of requests until another thread takes them. The GIL protects it.

The load's thread records each outcome. A request without a response counts as an error, and its
wait counts as a latency too. Otherwise a server would look faster for dropping its slowest
requests. A response is wrong if it has failed a check of its content.

Outcomes during the warm-up are dropped, except for wrong responses.
"""

from libc.stdint cimport INT64_MAX

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_put_bytes

import numpy as np

cdef struct Sample:
    int64_t at_ns
    int64_t latency_ns  # or UNKNOWN_LATENCY
    int32_t operation
    int32_t keys
    int64_t unanswered  # it stands for so many requests without a response; 0 for a success

SAMPLE = np.dtype(
    [
        ("at_ns", "i8"),
        ("latency_ns", "i8"),
        ("operation", "i4"),
        ("keys", "i4"),
        ("unanswered", "i8"),
    ]
)
WRONG = "wrong: "
TIMED_OUT = "timed out"
NOT_SENT = "not sent"
IN_CONFLICT = "still in conflict"
UNANSWERED = (TIMED_OUT, NOT_SENT, IN_CONFLICT)  # how such errors start


cdef class Tally:
    """One sample for each success or long wait, and a count for each kind of error."""

    def __init__(self):
        self.start_ns = INT64_MAX
        self.errors = {}

    def __dealloc__(self):
        kv_buf_free(&self.samples)

    def take(self):
        """Returns and forgets an array of SAMPLE, and the errors as {(operation, text): count}."""
        if self.samples.err:
            raise MemoryError
        samples = (<char *> self.samples.p)[:self.samples.n]
        kv_buf_clear(&self.samples)
        errors = self.errors
        self.errors = {}
        return np.frombuffer(samples, SAMPLE), errors

    cdef void end_warm_up_by(self, int64_t time_ns) noexcept:
        self.start_ns = min(self.start_ns, time_ns)

    cdef void succeed(self, int32_t operation, int64_t now, int64_t latency, int32_t keys) noexcept:
        cdef Sample sample = Sample(now - self.start_ns, latency, operation, keys, unanswered=0)
        if now >= self.start_ns:
            kv_put_bytes(&self.samples, &sample, sizeof(Sample))

    cdef int fail(self, int operation, int64_t now, str text, int64_t count=1) except -1:
        kind = operation, text
        if now >= self.start_ns:
            self.errors[kind] = self.errors.get(kind, 0) + count

    cdef int give_up(
        self, int operation, int64_t now, int64_t waited, str text, int32_t count=1
    ) except -1:
        """Records errors whose wait belongs in the latencies, because no response ended it."""
        assert text.startswith(UNANSWERED)
        cdef Sample sample = Sample(
            now - self.start_ns, waited, operation, keys=0, unanswered=count
        )
        if now >= self.start_ns:
            kv_put_bytes(&self.samples, &sample, sizeof(Sample))
        self.fail(operation, now, text, count)

    cdef int report_wrong(self, int operation, str text) except -1:
        """Records a wrong response, also during the warm-up."""
        kind = operation, WRONG + text
        self.errors[kind] = self.errors.get(kind, 0) + 1
