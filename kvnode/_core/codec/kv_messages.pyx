"""Decodes and encodes etcd's KV messages without creating Python objects.

The input is a request body as the client sent it. The output is byte for byte what Go and
protobuf's deterministic serializer write.

Nothing here raises. Decoders return a Code from codes.pxd. Encoders append to a kv_buf, whose owner
checks `err` once at the end. Their `header` may be NULL to omit it.

A message is a sequence of fields. Each starts with a varint tag, number << 3 | wire type:

    type 0  varint, at most 10 bytes          type 2  varint length, that many bytes
    type 1  8 bytes                           type 5  4 bytes
    type 3 .. 4  a group: fields up to the end tag of the same number (obsolete, still skipped)

    0a 01 61  12 01 62  18 07      PutRequest{key: "a", value: "b", lease: 7}

Decoding follows protobuf where clients could tell the difference:

1. Unknown fields are skipped. A known number with the wrong wire type counts as unknown.
2. If a scalar occurs twice, the last value wins. An enum is the low 32 bits, a bool is != 0.
3. Occurrences of the same oneof member are merged, so a nested transaction's lists are appended.
   Setting another member discards the first, which must still be well formed.
4. Malformed: truncated fields, wire types 6 and 7, field number 0, tags over 32 bits, tags and
   lengths over 5 bytes, lengths over 2 GiB, varints over 64 bits, stray or unclosed groups, or
   groups nested over 100 deep. The tenth byte of a varint must not exceed 1. This matches etcd's
   Go decoder and is stricter than protobuf's C decoder.
5. Transactions nest at most TXN_DEPTH_MAX levels (CODE_NESTED_TOO_DEEP).
6. A transaction's lists are allocated from the caller's arena, which frees them all at once. If
   memory runs out, the arena's `err` is set and the result is CODE_UNAVAILABLE. A caller that would
   make the result part of the replicated state must check `err` and stop.

There are no UTF-8 checks, because keys and values are bytes.
"""

from libc.string cimport memmove, memset

from kvnode._core.bytes.buf cimport (
    kv_arena_alloc,
    kv_buf_grow,
    kv_put_bytes,
    kv_put_varint,
    kv_varint_size,
    kv_varint_write,
)
from kvnode._core.bytes.protobuf_fields cimport (
    WIRE_DELIMITED,
    WIRE_VARINT,
    Fields,
    bytes_field_size,
    decode_status,
    delimited_number,
    fields_of,
    int_field_size,
    next_field,
    next_repeated,
    put_int_field,
    put_int_pair,
    put_message_field,
    read_bool,
    read_bytes,
    read_enum,
    read_int,
    write_bytes_field,
    write_int_field,
)
from kvnode._core.codec.field_numbers cimport *
from kvnode._core.shared.codes cimport (
    CODE_MALFORMED,
    CODE_NESTED_TOO_DEEP,
    CODE_OK,
    CODE_UNAVAILABLE,
    ITEM_END,
    ITEM_MALFORMED,
    ITEM_READ,
)

from kvnode.base.limits import TXN_DEPTH_MAX

cdef int txn_depth_max = TXN_DEPTH_MAX
# The size of an operation's struct, indexed by OP_*.
cdef size_t[5] op_bytes = [0, sizeof(RangeReq), sizeof(PutReq), sizeof(DeleteReq), sizeof(TxnReq)]


# --- requests without repeated fields -----------------------------------------------------------

cdef Code decode_put(const uint8_t *p, size_t n, PutReq *out) noexcept nogil:
    cdef Fields fields = fields_of(p, n)
    memset(out, 0, sizeof(PutReq))
    while next_field(&fields):
        read_bytes(&fields, FIELD_PUT_KEY, &out.key)
        read_bytes(&fields, FIELD_PUT_VALUE, &out.value)
        read_int(&fields, FIELD_PUT_LEASE, &out.lease)
        read_bool(&fields, FIELD_PUT_PREV_KV, &out.prev_kv)
        read_bool(&fields, FIELD_PUT_IGNORE_VALUE, &out.ignore_value)
        read_bool(&fields, FIELD_PUT_IGNORE_LEASE, &out.ignore_lease)
        read_bytes(&fields, FIELD_PUT_METADATA, &out.metadata)
    return decode_status(&fields)


cdef Code decode_range(const uint8_t *p, size_t n, RangeReq *out) noexcept nogil:
    cdef Fields fields = fields_of(p, n)
    memset(out, 0, sizeof(RangeReq))
    while next_field(&fields):
        read_bytes(&fields, FIELD_RANGE_KEY, &out.key)
        read_bytes(&fields, FIELD_RANGE_RANGE_END, &out.range_end)
        read_int(&fields, FIELD_RANGE_LIMIT, &out.limit)
        read_int(&fields, FIELD_RANGE_REVISION, &out.revision)
        read_enum(&fields, FIELD_RANGE_SORT_ORDER, &out.sort_order)
        read_enum(&fields, FIELD_RANGE_SORT_TARGET, &out.sort_target)
        read_bool(&fields, FIELD_RANGE_SERIALIZABLE, &out.serializable)
        read_bool(&fields, FIELD_RANGE_KEYS_ONLY, &out.keys_only)
        read_bool(&fields, FIELD_RANGE_COUNT_ONLY, &out.count_only)
        read_int(&fields, FIELD_RANGE_MIN_MOD_REVISION, &out.min_mod_revision)
        read_int(&fields, FIELD_RANGE_MAX_MOD_REVISION, &out.max_mod_revision)
        read_int(&fields, FIELD_RANGE_MIN_CREATE_REVISION, &out.min_create_revision)
        read_int(&fields, FIELD_RANGE_MAX_CREATE_REVISION, &out.max_create_revision)
        read_bool(&fields, FIELD_RANGE_STAMPS, &out.stamps)
        read_int(&fields, FIELD_RANGE_TIME_MS, &out.time_ms)
        read_bool(&fields, FIELD_RANGE_METADATA, &out.metadata)
    return decode_status(&fields)


cdef Code decode_delete_range(const uint8_t *p, size_t n, DeleteReq *out) noexcept nogil:
    cdef Fields fields = fields_of(p, n)
    memset(out, 0, sizeof(DeleteReq))
    while next_field(&fields):
        read_bytes(&fields, FIELD_DELETE_RANGE_KEY, &out.key)
        read_bytes(&fields, FIELD_DELETE_RANGE_RANGE_END, &out.range_end)
        read_bool(&fields, FIELD_DELETE_RANGE_PREV_KV, &out.prev_kv)
    return decode_status(&fields)


cdef Code decode_compact(const uint8_t *p, size_t n, CompactReq *out) noexcept nogil:
    cdef Fields fields = fields_of(p, n)
    memset(out, 0, sizeof(CompactReq))
    while next_field(&fields):
        read_int(&fields, FIELD_COMPACTION_REVISION, &out.revision)
        read_bool(&fields, FIELD_COMPACTION_PHYSICAL, &out.physical)
    return decode_status(&fields)


cdef Code decode_kv(const uint8_t *p, size_t n, KeyValue *out) noexcept nogil:
    cdef Fields fields = fields_of(p, n)
    memset(out, 0, sizeof(KeyValue))
    while next_field(&fields):
        read_bytes(&fields, FIELD_KEY_VALUE_KEY, &out.key)
        read_int(&fields, FIELD_KEY_VALUE_CREATE_REVISION, &out.create_revision)
        read_int(&fields, FIELD_KEY_VALUE_MOD_REVISION, &out.mod_revision)
        read_int(&fields, FIELD_KEY_VALUE_VERSION, &out.version)
        read_bytes(&fields, FIELD_KEY_VALUE_VALUE, &out.value)
        read_int(&fields, FIELD_KEY_VALUE_LEASE, &out.lease)
    return decode_status(&fields)


cdef Code decode_session(const uint8_t *p, size_t n, SessionReq *out) noexcept nogil:
    cdef Fields fields = fields_of(p, n)
    memset(out, 0, sizeof(SessionReq))
    while next_field(&fields):
        read_int(&fields, FIELD_SESSION_OPEN_SESSION, <int64_t *>&out.session)
        read_bool(&fields, FIELD_SESSION_OPEN_GATEWAY, &out.gateway)
        read_bytes(&fields, FIELD_SESSION_OPEN_CLIENT_NAME, &out.client_name)
    return decode_status(&fields)


cdef Code decode_alarm(const uint8_t *p, size_t n, AlarmReq *out) noexcept nogil:
    cdef Fields fields = fields_of(p, n)
    memset(out, 0, sizeof(AlarmReq))
    while next_field(&fields):
        read_enum(&fields, FIELD_ALARM_ACTION, &out.action)
        read_int(&fields, FIELD_ALARM_MEMBER_ID, <int64_t *>&out.member_id)
        read_enum(&fields, FIELD_ALARM_ALARM, &out.alarm)
    return decode_status(&fields)


# --- transactions -------------------------------------------------------------------------------

cdef Code decode_compare(kv_slice body, Compare *out) noexcept nogil:
    cdef Fields fields = fields_of(body.p, body.n)
    cdef uint32_t number
    cdef bint is_integer
    memset(out, 0, sizeof(Compare))
    while next_field(&fields):
        read_enum(&fields, FIELD_COMPARE_RESULT, &out.result)
        read_enum(&fields, FIELD_COMPARE_TARGET, &out.target)
        read_bytes(&fields, FIELD_COMPARE_KEY, &out.key)
        read_bytes(&fields, FIELD_COMPARE_RANGE_END, &out.range_end)
        # The operand is a oneof. Its last member wins, and `union_case` says which that is.
        number = fields.tag >> 3
        is_integer = number in (UNION_VERSION, UNION_CREATE, UNION_MOD, UNION_LEASE)
        if delimited_number(&fields) == UNION_VALUE:
            out.value = fields.data
            out.union_case = UNION_VALUE
        elif is_integer and fields.tag & 7 == WIRE_VARINT:
            out.number = <int64_t>fields.value
            out.union_case = number
    return decode_status(&fields)


cdef Code copy_message(uint8_t *dst, kv_slice body) noexcept nogil:
    """Copies a message and checks that it consists of complete fields."""
    cdef Fields fields = fields_of(dst, body.n)
    memmove(dst, body.p, body.n)
    while next_field(&fields):
        pass
    return decode_status(&fields)


cdef inline Code decode_member(
    kv_slice body, Op *op, int depth, bint is_copy, kv_arena *arena
) noexcept nogil:
    """Decodes the member of a RequestOp that op.kind selects."""
    if op.kind == OP_NONE:
        return CODE_OK
    op.body.txn_req = <TxnReq *>kv_arena_alloc(arena, op_bytes[op.kind])  # sets the whole union
    if arena.err:
        return CODE_UNAVAILABLE
    if op.kind == OP_PUT:
        return decode_put(body.p, body.n, op.body.put_req)
    if op.kind == OP_RANGE:
        return decode_range(body.p, body.n, op.body.range_req)
    if op.kind == OP_DELETE_RANGE:
        return decode_delete_range(body.p, body.n, op.body.delete_req)
    return decode_txn_level(body, op.body.txn_req, depth + 1, is_copy, arena)


cdef Code decode_op(
    kv_slice body, Op *out, int depth, bint is_copy, kv_arena *arena
) noexcept nogil:
    """Decodes a RequestOp.

    Occurrences of the same member (rule 3) are concatenated and then decoded once. Decoding each
    of them and merging their lists would take quadratic time. If `body` is part of such a copy, it
    is joined in place, so that memory does not grow with the depth. `is_copy` says so: the bytes
    then belong to the arena, and may be overwritten.
    """
    cdef Fields fields = fields_of(body.p, body.n)
    cdef kv_slice member = kv_slice(NULL, 0)  # all occurrences so far of the member out.kind
    cdef uint8_t *joined = <uint8_t *>body.p if is_copy else NULL
    cdef size_t rest_bytes
    cdef int kind
    cdef Code code = CODE_OK
    memset(out, 0, sizeof(Op))
    while code == CODE_OK and next_field(&fields):
        kind = delimited_number(&fields)
        if not OP_RANGE <= kind <= OP_TXN:
            continue
        if kind != out.kind:
            # Another member replaces the previous one, which is decoded only to check it (rule 3).
            code = decode_member(member, out, depth, is_copy or member.p == joined, arena)
            out.kind = kind
            member.n = 0
        if member.n == 0:
            # Usually a member occurs once, and is decoded where it is, without a copy.
            member = fields.data
        elif fields.data.n:
            if joined == NULL:
                # Allocate once, with room for all occurrences that may still follow.
                rest_bytes = fields.reader.end - fields.data.p
                joined = <uint8_t *>kv_arena_alloc(arena, member.n + rest_bytes)
            if joined == NULL:
                return CODE_UNAVAILABLE
            # Each part must consist of complete fields. Otherwise two malformed parts could form a
            # valid message.
            if member.p != joined:
                code = copy_message(joined, member)
            code = code or copy_message(joined + member.n, fields.data)
            member = kv_slice(joined, member.n + fields.data.n)
    return (
        code
        or decode_status(&fields)
        or decode_member(member, out, depth, is_copy or member.p == joined, arena)
    )


cdef Code decode_txn_level(
    kv_slice body, TxnReq *out, int depth, bint is_copy, kv_arena *arena
) noexcept nogil:
    """Counts the items and checks their framing, then fills arrays of exactly that size."""
    cdef Fields fields = fields_of(body.p, body.n)
    cdef size_t compares = 0, successes = 0, failures = 0
    cdef Code code = CODE_OK
    memset(out, 0, sizeof(TxnReq))
    if depth > txn_depth_max:
        return CODE_NESTED_TOO_DEEP
    while next_field(&fields):
        if delimited_number(&fields) == FIELD_TXN_COMPARE:
            compares += 1
        if delimited_number(&fields) == FIELD_TXN_SUCCESS:
            successes += 1
        if delimited_number(&fields) == FIELD_TXN_FAILURE:
            failures += 1
    if fields.reader.bad:
        return CODE_MALFORMED
    out.compare = <Compare *>kv_arena_alloc(arena, compares * sizeof(Compare))
    out.success = <Op *>kv_arena_alloc(arena, successes * sizeof(Op))
    out.failure = <Op *>kv_arena_alloc(arena, failures * sizeof(Op))
    if arena.err:
        return CODE_UNAVAILABLE
    fields = fields_of(body.p, body.n)
    while code == CODE_OK and next_field(&fields):
        if delimited_number(&fields) == FIELD_TXN_COMPARE:
            code = decode_compare(fields.data, out.compare + out.compare_n)
            out.compare_n += 1
        elif delimited_number(&fields) == FIELD_TXN_SUCCESS:
            code = decode_op(fields.data, out.success + out.success_n, depth, is_copy, arena)
            out.success_n += 1
        elif delimited_number(&fields) == FIELD_TXN_FAILURE:
            code = decode_op(fields.data, out.failure + out.failure_n, depth, is_copy, arena)
            out.failure_n += 1
    return code


cdef Code decode_txn(const uint8_t *p, size_t n, TxnReq *out, kv_arena *arena) noexcept nogil:
    return decode_txn_level(kv_slice(p, n), out, depth=1, is_copy=False, arena=arena)


# --- batches ------------------------------------------------------------------------------------

cdef void batch_iter(BatchIter *items, const uint8_t *p, size_t n) noexcept nogil:
    items[0] = BatchIter(p, p + n)


cdef ItemStatus next_in_batch(BatchIter *items, kv_slice *item) noexcept nogil:
    """Reads the next item of a batch, and skips other fields.

    Returns ITEM_READ and sets *item, or else ITEM_END or ITEM_MALFORMED.
    """
    cdef Fields fields = fields_of(items.p, items.end - items.p)
    cdef bint has_item = next_repeated(&fields, FIELD_PUT_BATCH_PUTS)  # the same in a TxnBatch
    items.p = fields.reader.p
    item[0] = fields.data
    if fields.reader.bad:
        return ITEM_MALFORMED
    return ITEM_READ if has_item else ITEM_END


# --- encoders -----------------------------------------------------------------------------------

cdef size_t kv_size(const KeyValue *kv) noexcept nogil:
    """Returns the size of a KeyValue as Go marshals it: in field order, without zero fields."""
    return (
        bytes_field_size(kv.key.n)
        + int_field_size(<uint64_t>kv.create_revision)
        + int_field_size(<uint64_t>kv.mod_revision)
        + int_field_size(<uint64_t>kv.version)
        + bytes_field_size(kv.value.n)
        + int_field_size(<uint64_t>kv.lease)
    )


cdef uint8_t *kv_write(uint8_t *dst, const KeyValue *kv) noexcept nogil:
    """Fills kv_size bytes and returns their end."""
    dst = write_bytes_field(dst, TAG_KEY_VALUE_KEY, kv.key)
    dst = write_int_field(dst, TAG_KEY_VALUE_CREATE_REVISION, <uint64_t>kv.create_revision)
    dst = write_int_field(dst, TAG_KEY_VALUE_MOD_REVISION, <uint64_t>kv.mod_revision)
    dst = write_int_field(dst, TAG_KEY_VALUE_VERSION, <uint64_t>kv.version)
    dst = write_bytes_field(dst, TAG_KEY_VALUE_VALUE, kv.value)
    return write_int_field(dst, TAG_KEY_VALUE_LEASE, <uint64_t>kv.lease)


cdef size_t header_size(const RespHeader *header) noexcept nogil:
    """Returns the header's size without its tag and length."""
    return (
        int_field_size(header.cluster_id)
        + int_field_size(header.member_id)
        + int_field_size(<uint64_t>header.revision)
        + int_field_size(header.raft_term)
    )


cdef inline uint8_t *insert_gap(kv_buf *buf, size_t at, size_t n) noexcept nogil:
    """Inserts n bytes at offset `at` and returns their address, or NULL if out of memory."""
    cdef size_t tail = buf.n - at
    if buf.err or kv_buf_grow(buf, n) == NULL:
        return NULL
    if n and tail:
        memmove(buf.p + at + n, buf.p + at, tail)
    return buf.p + at


cdef void insert_header(kv_buf *buf, size_t at, const RespHeader *header) noexcept nogil:
    """Inserts the header at offset `at`.

    Use it if the revision is only known once the response is complete, and start that response with
    header = NULL.
    """
    if header == NULL:
        return
    cdef size_t n = header_size(header)
    cdef uint8_t *dst = insert_gap(buf, at, n + 2)
    if dst == NULL:
        return
    dst[0] = TAG_RANGE_RESPONSE_HEADER  # the same in every response
    dst[1] = <uint8_t>n  # at most 44: one byte
    dst = write_int_field(dst + 2, TAG_RESPONSE_HEADER_CLUSTER_ID, header.cluster_id)
    dst = write_int_field(dst, TAG_RESPONSE_HEADER_MEMBER_ID, header.member_id)
    dst = write_int_field(dst, TAG_RESPONSE_HEADER_REVISION, <uint64_t>header.revision)
    write_int_field(dst, TAG_RESPONSE_HEADER_RAFT_TERM, header.raft_term)


cdef void put_header(kv_buf *buf, const RespHeader *header) noexcept nogil:
    """Appends the header, unless it is NULL. A header of zeros is written as an empty message."""
    insert_header(buf, buf.n, header)


cdef void put_put_response(kv_buf *buf, const RespHeader *header, kv_slice prev_kv) noexcept nogil:
    """Appends a PutResponse. `prev_kv` is an encoded KeyValue, or has p = NULL if there is none."""
    put_header(buf, header)
    if prev_kv.p != NULL:
        put_message_field(buf, TAG_PUT_RESPONSE_PREV_KV, prev_kv.p, prev_kv.n)


cdef void add_prev_kv(kv_buf *fields, kv_slice raw_kv) noexcept nogil:
    """Adds an encoded KeyValue to `fields`, a separate buffer for put_delete_response."""
    put_message_field(fields, TAG_DELETE_RANGE_RESPONSE_PREV_KVS, raw_kv.p, raw_kv.n)


cdef void put_delete_response(
    kv_buf *buf,
    const RespHeader *header,
    int64_t deleted,
    const uint8_t *prev_fields,
    size_t prev_n,
) noexcept nogil:
    """Appends a DeleteRangeResponse. add_prev_kv has collected the bytes at `prev_fields`."""
    put_header(buf, header)
    put_int_field(buf, TAG_DELETE_RANGE_RESPONSE_DELETED, <uint64_t>deleted)
    kv_put_bytes(buf, prev_fields, prev_n)


cdef void range_finish(
    kv_buf *buf, const RangeReq *request, bint more, int64_t count
) noexcept nogil:
    """Ends a RangeResponse, after put_header and a field for each key (mvcc/range_output.pxd).

    If the request has a time, its `revision` must be the one found for it.
    """
    put_int_field(buf, TAG_RANGE_RESPONSE_MORE, 1 if more else 0)
    put_int_field(buf, TAG_RANGE_RESPONSE_COUNT, <uint64_t>count)
    # A Range may name a time instead of a revision. It is then told which revision was read.
    if request.time_ms:
        kv_put_varint(buf, LONG_TAG_RANGE_RESPONSE_REVISION)
        kv_put_varint(buf, request.revision)


cdef size_t range_finish_size(const RangeReq *request, bint more, int64_t count) noexcept nogil:
    cdef size_t size = int_field_size(more) + int_field_size(count)
    if request.time_ms:
        size += kv_varint_size(LONG_TAG_RANGE_RESPONSE_REVISION) + kv_varint_size(request.revision)
    return size


cdef void txn_begin(kv_buf *buf, const RespHeader *header, bint succeeded) noexcept nogil:
    """Starts a TxnResponse.

    For each executed operation, call op_open, append the response of that kind, and call op_close.
    The response of an OP_TXN starts with txn_begin again. An OP_NONE has nothing inside.
    """
    put_header(buf, header)
    put_int_field(buf, TAG_TXN_RESPONSE_SUCCEEDED, 1 if succeeded else 0)


cdef size_t op_open(kv_buf *buf, int kind) noexcept nogil:
    """Reserves two tags and two one-byte lengths, for the ResponseOp and for its member.

    For OP_NONE, the first two bytes are already a complete, empty ResponseOp.
    """
    cdef size_t open_at = buf.n + 2
    cdef uint8_t[4] head = [TAG_TXN_RESPONSE_RESPONSES, 0, 0, 0]
    kv_put_bytes(buf, head, 2 if kind == OP_NONE else 4)
    return open_at


cdef void op_close(kv_buf *buf, int kind, size_t open_at) noexcept nogil:
    """Fills in both lengths. If they need more space, the response moves once (0.05 ms per MiB)."""
    if kind == OP_NONE:
        return
    # op_open has written: the ResponseOp's tag, one byte for `outer`, the member's tag (at
    # `open_at`), and one byte for `inner`. The gap makes room for longer varints.
    cdef size_t inner = buf.n - open_at - 2
    cdef size_t outer = 1 + kv_varint_size(inner) + inner
    cdef uint8_t *dst = insert_gap(buf, open_at, kv_varint_size(inner) + kv_varint_size(outer) - 2)
    if dst != NULL:
        dst = kv_varint_write(dst - 1, outer)
        dst[0] = <uint8_t>(kind << 3 | WIRE_DELIMITED)
        kv_varint_write(dst + 1, inner)


cdef void batch_refuse(kv_buf *buf, uint32_t index, Code code) noexcept nogil:
    """Adds a refusal to a kvnodepb.BatchResponse. Call it after put_header, in index order."""
    put_int_pair(buf, TAG_BATCH_RESPONSE_REFUSED, index, code)


cdef void batch_finish(
    kv_buf *buf, int64_t first_revision, int64_t last_revision, uint64_t applied
) noexcept nogil:
    """Ends a kvnodepb.BatchResponse, after its header and its refusals."""
    put_int_field(buf, TAG_BATCH_RESPONSE_FIRST_REVISION, <uint64_t>first_revision)
    put_int_field(buf, TAG_BATCH_RESPONSE_LAST_REVISION, <uint64_t>last_revision)
    put_int_field(buf, TAG_BATCH_RESPONSE_APPLIED, applied)


cdef void alarm_add(kv_buf *buf, uint64_t member_id, int32_t alarm) noexcept nogil:
    """Appends one alarm to an AlarmResponse."""
    put_int_pair(buf, TAG_ALARM_RESPONSE_ALARMS, member_id, <uint64_t><int64_t>alarm)
