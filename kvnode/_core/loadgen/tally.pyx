"""Collects the outcomes of requests until another thread takes them. The GIL protects it.

Outcomes during the warm-up are dropped, except for wrong responses.
"""

from libc.stdint cimport INT64_MAX

from kvnode._core.bytes.buf cimport kv_buf_clear, kv_buf_free, kv_put_bytes

import numpy as np

cdef struct Sample:
    int64_t at_ns
    int64_t latency_ns  # negative if it is unknown
    int32_t operation
    int32_t keys  # -n stands for n requests that got no response

SAMPLE = np.dtype([("at_ns", "i8"), ("latency_ns", "i8"), ("operation", "i4"), ("keys", "i4")])
WRONG = "wrong: "
UNANSWERED = ("timed out", "not sent", "still in conflict")  # how such errors start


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
        errors, self.errors = self.errors, {}
        return np.frombuffer(samples, SAMPLE), errors

    cdef void succeed(self, int32_t operation, int64_t now, int64_t latency, int32_t keys) noexcept:
        cdef Sample sample = Sample(now - self.start_ns, latency, operation, keys)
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
        self.succeed(operation, now, waited, -count)
        self.fail(operation, now, text, count)

    cdef int wrong(self, int operation, str text) except -1:
        self.fail(operation, INT64_MAX, WRONG + text)
