"""The requests of each kind of operation. See requests.pyx."""

from libc.stdint cimport int64_t, uint64_t

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode.loadgen.sending.history cimport Invocation
from kvnode.loadgen.sending.key_set cimport KeySet

# What one request of an operation does. Each of KINDS begins with the value at its position.
# REVOKE comes last, because no operation begins with it.
cdef enum Step:
    PUT, BATCH, SWAP, DELETE, READ_BEFORE_PUT, RANGE, LIST, COUNT, KEEP_ALIVE, GRANT, COMPACT
    REVOKE

cdef enum Outcome:
    DONE
    NEXT_PAGE  # the page counts as a request, and another one follows
    NEXT_STEP  # the operation needs another request
    CONFLICT  # the key had changed, so the request must be sent again
    WRONG  # `problem` says why
    FAILED
    NO_WORK  # it is neither a sample nor an error


# The state of a negative test, which is a request that the server must refuse.
cdef enum ProbeState:
    NO_PROBE
    PROBE_DUE  # the operation ends with a negative test, if its kind has one
    PROBING  # the current request is the negative test


cdef class RequestTemplate:
    cdef int number  # of the operation in the tally
    cdef Step first_step
    cdef KeySet keys
    cdef bint new_keys  # each request takes keys that were never used
    cdef bint latest_keys  # a request's key number counts back from the newest key
    cdef bint serializable
    cdef bint keys_only
    cdef bint physical  # a compaction responds only when its work is done
    cdef int64_t txn_ops
    cdef int64_t limit_min
    cdef int64_t limit_max  # 0 if its reads have no limit
    cdef int64_t compact_at  # the revision of the next compaction
    cdef int64_t begun  # verified requests so far
    cdef kv_buf body  # the request that is being encoded
    cdef kv_buf part  # one comparison or operation of a transaction, before it moves to `body`

    cdef int64_t take_compact_revision(self) noexcept
    cdef int64_t take_request_number(self) noexcept


cdef class LoadRequest:
    cdef RequestTemplate template
    cdef KeySet keys
    cdef Step step  # what the current request does
    cdef int64_t planned  # when the schedule wants it sent, in nanoseconds
    cdef int64_t index  # of its first key
    cdef uint64_t random  # selects the sizes of values, and the limit of a read
    cdef int64_t key_count  # the keys to write; after a response, those written or returned
    cdef int64_t compared_revision  # of a swap's or a delete's key; 0 if the key is absent
    cdef int64_t list_revision  # 0 until the first page has arrived
    cdef int64_t compact_revision
    cdef Invocation invocation
    cdef bint has_invocation
    cdef int64_t unlisted  # keys that the later pages of a list must have
    cdef ProbeState probe
    cdef int64_t lease
    cdef bytes start  # of the range, or None for a single key
    cdef int kind  # of the encoded request
    cdef int64_t stored_bytes  # an estimate of the space that it takes in the store
    cdef str problem  # what was wrong with the response, after the outcome WRONG

    cdef int begin(self, RequestTemplate template, int64_t index, uint64_t random) except -1
    cdef void plan_probe(self) noexcept
    cdef bint is_write(self) noexcept
    cdef int64_t planned_ns(self) noexcept
    cdef bytes encode(self)
    cdef int encode_txn(self, kv_buf *body, kv_buf *part) except -1
    cdef int encode_range(self, kv_buf *body) except -1
    cdef int64_t limit(self) noexcept
    cdef int on_response(self, bytes response) except -1
    cdef int on_error(self, bytes text) except -1
    cdef int report_wrong(self, str problem) except -1
    cdef void end(self) noexcept
    cdef void on_unknown_outcome(self) noexcept
    cdef int on_lease(self, kv_slice response) except -1
    cdef int on_write(self, kv_slice response) except -1
    cdef int on_range(self, kv_slice response) except -1
    cdef str check_write(self, kv_slice response)
    cdef str check_results(self, kv_slice response, bint succeeded, kv_slice *last)
    cdef int claim_write(self, int64_t revision) except -1
    cdef str check_range(self, kv_slice response, int64_t revision, int64_t returned)
    cdef int claim_absent(self, int64_t revision) except -1
    cdef str check_records(self, kv_slice response, int64_t revision, int64_t returned)
    cdef str check_count(self, kv_slice response, int64_t returned)
