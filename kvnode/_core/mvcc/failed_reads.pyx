"""Counts a failed read of the store, so that the scrubber looks for its cause."""

from kvnode._core.mvcc.records cimport REC_CORRUPT, REC_NOMEM
from kvnode._core.shared.codes cimport CODE_CORRUPT, CODE_UNAVAILABLE

from kvnode._core.shared import metrics


cdef int fail_read(int rc) noexcept with gil:
    """Counts a read that has failed with this REC_*, and returns the CODE_* for its client."""
    if rc != REC_NOMEM:
        metrics.FAILED_READS.add()
    return CODE_CORRUPT if rc == REC_CORRUPT else CODE_UNAVAILABLE
