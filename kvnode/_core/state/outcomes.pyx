"""Builds responses from outcomes. requests.pyx writes the outcomes and documents their layout.

A stored outcome answers a retry: a request group whose session and sequence arrive again. A refused
request gets the same code again. A complete outcome gives the same response, with the stored
revision and the current term. A partial one (prev_kv, ranges, lists) gives CODE_APPLIED and only a
header, with the revision at which the request was applied, and for a transaction `succeeded`. The
store is never read, so no result is computed twice.

Invariant: outcome_requests accepts exactly the outcomes that put_results can read within bounds.
"""

from libc.stdint cimport uint8_t, uint32_t

from kvnode._core.bytes.buf cimport kv_get_varint, kv_rd_init, kv_rd_left
from kvnode._core.codec.envelope cimport res_close, res_open
from kvnode._core.codec.kv_messages cimport (
    OP_DELETE_RANGE,
    OP_PUT,
    OP_TXN,
    batch_finish,
    batch_refuse,
    op_close,
    op_open,
    put_delete_response,
    put_header,
    txn_begin,
)
from kvnode._core.codec.lease_messages cimport put_lease_response
from kvnode._core.shared.codes cimport (
    CODE_APPLIED,
    CODE_OK,
    KIND_DELETE_RANGE,
    KIND_END_SESSIONS,
    KIND_LEASE_GRANT,
    KIND_PUT,
    KIND_TXN,
    Code,
)
from kvnode._core.shared.kind_properties cimport has_batch_response

cdef enum:
    TXN_DEPTH_BOUND = 256  # far deeper than kv_messages accepts


# --- validation -----------------------------------------------------------------------------------

cdef bint skip_txn(kv_rd *reader, bint *changed, int depth) noexcept nogil:
    """Skips a transaction and sets *changed if it wrote. Returns False if it is malformed."""
    cdef uint64_t _i, n, kind
    if depth > TXN_DEPTH_BOUND:
        return False
    kv_get_varint(reader)  # succeeded
    n = kv_get_varint(reader)
    for _i in range(n):
        kind = kv_get_varint(reader)
        if reader.bad:
            return False
        if kind == KIND_PUT:
            changed[0] = True
        elif kind == KIND_DELETE_RANGE:
            if kv_get_varint(reader):
                changed[0] = True
        elif kind != KIND_TXN or not skip_txn(reader, changed, depth + 1):
            return False
    return not reader.bad


cdef inline Code get_code(kv_rd *reader) noexcept nogil:
    """A code fits into a byte. A larger number yields an unknown code, and never CODE_OK."""
    return <Code>min(kv_get_varint(reader), <uint64_t>0xFF)


cdef bint skip_request(kv_rd *reader) noexcept nogil:
    cdef Code code = get_code(reader)
    cdef uint64_t kind = kv_get_varint(reader)
    # The lowest bit is the flag, and the others are the kind.
    cdef bint partial = kind & 1
    cdef bint changed = False
    cdef uint64_t _i, n
    kind >>= 1
    kv_get_varint(reader)  # revision
    if code == CODE_OK and partial and kind == KIND_TXN:
        kv_get_varint(reader)  # succeeded
    if reader.bad:
        return False
    # The outcome of a refused request ends here, and so does a partial one.
    if code != CODE_OK or partial:
        return True
    if kind in (KIND_DELETE_RANGE, KIND_END_SESSIONS):
        kv_get_varint(reader)  # how many were deleted or ended
    elif kind == KIND_LEASE_GRANT:
        kv_get_varint(reader)  # id
        kv_get_varint(reader)  # TTL
    elif kind == KIND_TXN:
        return skip_txn(reader, &changed, depth=0)
    elif has_batch_response(kind):
        kv_get_varint(reader)  # first revision
        kv_get_varint(reader)  # applied
        n = kv_get_varint(reader)
        for _i in range(n):
            kv_get_varint(reader)  # the index of a refused item
            kv_get_varint(reader)  # its code
            if reader.bad:
                return False
    return not reader.bad


cdef int64_t outcome_requests(kv_slice outcome) noexcept nogil:
    """Returns the number of requests in a group's outcome, or -1 if it is malformed."""
    cdef int64_t n = 0
    cdef kv_rd reader
    kv_rd_init(&reader, outcome.p, outcome.n)
    while kv_rd_left(&reader):
        if not skip_request(&reader):
            return -1
        n += 1
    return n


# --- responses ------------------------------------------------------------------------------------

cdef void put_txn(
    kv_rd *reader, const RespHeader *header, int64_t *seen, int64_t last, kv_buf *out
) noexcept nogil:
    """Appends a TxnResponse. Operations report *seen, which becomes `last` at the first write."""
    cdef RespHeader inner
    cdef size_t open_at
    cdef int op
    txn_begin(out, header, kv_get_varint(reader) != 0)
    cdef uint64_t _i, kind, deleted
    cdef uint64_t n = kv_get_varint(reader)
    for _i in range(n):
        kind = kv_get_varint(reader)
        if kind == KIND_PUT:
            op = OP_PUT
        elif kind == KIND_TXN:
            op = OP_TXN
        else:
            # It can't be a Range, because that would have made the outcome partial.
            op = OP_DELETE_RANGE
        inner = RespHeader(cluster_id=0, member_id=0, revision=0, raft_term=0)
        open_at = op_open(out, op)
        if op == OP_TXN:
            put_txn(reader, &inner, seen, last, out)
        else:
            deleted = kv_get_varint(reader) if op == OP_DELETE_RANGE else 0
            if op == OP_PUT or deleted:
                seen[0] = last
            inner.revision = seen[0]
            put_delete_response(out, &inner, deleted, NULL, 0)  # for a put: only the header
        op_close(out, op, open_at)


cdef void put_batch(kv_rd *reader, const RespHeader *header, kv_buf *out) noexcept nogil:
    cdef int64_t first = <int64_t>kv_get_varint(reader)
    cdef uint64_t applied = kv_get_varint(reader)
    cdef uint64_t _i, index
    cdef uint64_t n = kv_get_varint(reader)
    put_header(out, header)
    for _i in range(n):
        index = kv_get_varint(reader)
        batch_refuse(out, <uint32_t>index, get_code(reader))
    batch_finish(out, first, header.revision if first else 0, applied)


cdef void put_response(
    kv_rd *reader, uint64_t kind, const RespHeader *header, kv_buf *out
) noexcept nogil:
    """Appends the response to one request.

    `reader` is at the part of its outcome that follows the revision.
    """
    cdef int64_t seen, id
    cdef bint changed = False
    cdef kv_rd ahead = reader[0]
    if kind == KIND_TXN:
        # The outcome has only the final revision. Operations before the first write report the one
        # before it, so look ahead for a write.
        skip_txn(&ahead, &changed, depth=0)
        seen = header.revision - 1 if changed else header.revision
        put_txn(reader, header, &seen, header.revision, out)
    elif kind in (KIND_DELETE_RANGE, KIND_END_SESSIONS):  # their responses have the same fields
        put_delete_response(out, header, <int64_t>kv_get_varint(reader), NULL, 0)
    elif has_batch_response(kind):
        put_batch(reader, header, out)
    else:
        put_header(out, header)
        if kind == KIND_LEASE_GRANT:
            id = <int64_t>kv_get_varint(reader)
            put_lease_response(out, id, <int64_t>kv_get_varint(reader))


cdef void put_results(
    RespHeader header, kv_slice outcome, kv_buf *out, size_t group_at
) noexcept nogil:
    """Appends one result per request to the result group at `group_at`.

    Each has its stored revision. The outcome must have passed outcome_requests.
    """
    cdef Code code
    cdef uint64_t kind
    cdef bint partial, succeeded
    cdef size_t open_at
    cdef kv_rd reader
    kv_rd_init(&reader, outcome.p, outcome.n)
    while kv_rd_left(&reader):
        code = get_code(&reader)
        kind = kv_get_varint(&reader)
        partial = kind & 1
        kind >>= 1
        header.revision = <int64_t>kv_get_varint(&reader)
        open_at = res_open(out, group_at, <uint8_t>kind)
        if code == CODE_OK and partial:
            # The request succeeded, but the values of its response were not stored.
            code = CODE_APPLIED
            succeeded = kind == KIND_TXN and kv_get_varint(&reader) != 0
            txn_begin(out, &header, succeeded)  # for other kinds: only the header
        elif code == CODE_OK:
            put_response(&reader, kind, &header, out)
        res_close(out, group_at, open_at, code)
