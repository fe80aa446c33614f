"""Executes one request from the log: checks it, applies it, and encodes its response and outcome.

machine.pyx calls it with the client's original bytes for each request of a group. Only the member
that received the request encodes the response. Every member stores the same outcome.

Checks run in etcd's order: permissions (_core/auth/grants), the message itself, the CORRUPT alarm,
the NOSPACE alarm (for puts, transactions with puts, and lease grants), then leases, previous keys
and revisions, and the budget (mvcc/budget). A refused request writes nothing and uses no revision.
Each step returns CODE_*, and CODE_OK is 0, so `first() or second()` stops at the first refusal.

Outcome of one request, all varints:

    code, kind << 1 | partial, header revision; nothing more if code != 0 or partial; else by kind
    DELETE_RANGE    deleted
    END_SESSIONS    ended
    LEASE_GRANT     id, TTL
    TXN             succeeded, n, then n times the kind of the operation followed by
                    DELETE_RANGE: deleted; TXN: succeeded, n, ... again
    PUBLISH, batch  first revision (0 if nothing changed), applied, n, then n times index, code

`partial` means that the response cannot be rebuilt from the outcome. This applies to ranges,
prev_kv, lists of alarms, and anything above OUTCOME_BYTES_MAX. A partial TXN keeps `succeeded`.
Example: a put at revision 5 without prev_kv: 00 02 05.

Invariants:
1. Outcomes and the state hash don't depend on whether `out` is NULL.
2. After an exception the store's transaction must be aborted.

Consensus uses QUARANTINE to raise an alarm for a single member. That alarm blocks nothing here,
because the member applies nothing while it is quarantined and the others are intact. If a client
raises the same alarm, it applies to the whole cluster.
"""

from libc.stdint cimport int64_t
from libc.string cimport memcpy, memset

from kvnode._core.auth.grants cimport (
    grants_free, grants_init, grants_on, grants_request, grants_set_epoch,
)
from kvnode._core.auth.users cimport EPOCH_FIRST, auth_execute, user_exists, user_number
from kvnode._core.bytes.buf cimport (
    kv_arena_free, kv_arena_reset, kv_buf_free, kv_buf_trim, kv_put_bytes, kv_put_varint, kv_rd,
    kv_rd_init, kv_slice,
)
from kvnode._core.bytes.protobuf_fields cimport (
    Fields, decode_status, fields_of, next_field, read_bool, read_bytes,
)
from kvnode._core.codec.request_checks cimport (
    Shape, check_delete_range, check_publication, check_put, check_range, check_txn,
    inspect_request,
)
from kvnode._core.codec.kv_messages cimport (
    AlarmReq, BatchIter, CompactReq, DeleteReq, PutReq, RangeReq, SessionReq, TxnReq, alarm_add,
    batch_iter, decode_alarm, decode_compact, decode_delete_range, decode_put, decode_range,
    decode_session, decode_txn, insert_header, next_in_batch, put_header,
)
from kvnode._core.codec.lease_messages cimport (
    LeaseReq, check_lease_request, decode_lease, decode_lease_grant,
)
from kvnode._core.codec.publication cimport Publication, decode_publication
from kvnode._core.lease.leases cimport lease_checkpoint, lease_grant, lease_revoke
from kvnode._core.mvcc.budget cimport admit_put, charge_space, exhausted, reset_work
from kvnode._core.mvcc.publish cimport publish
from kvnode._core.mvcc.records cimport SCRATCH_KEEP, check_memory, must
from kvnode._core.mvcc.stamps cimport replace_new_author
from kvnode._core.mvcc.txn_executor cimport txn_has_put, txn_run
from kvnode._core.mvcc.writer cimport (
    EVENT_ALARM_CLEAR, EVENT_ALARM_SET, EVENT_AUTH, EVENT_COMPACT, Signature, fold_event,
    read_range, write_delete, write_put, writer_end, writer_free, writer_init, writer_seen,
)
from kvnode._core.shared.codes cimport *
from kvnode._core.state.outcomes cimport put_response
from kvnode._core.state.sessions cimport (
    session_close, session_open, sessions_end, sessions_free, splice,
)

cdef enum:
    # AlarmRequest.action
    ACTION_GET = 0
    ACTION_ACTIVATE = 1
    ACTION_DEACTIVATE = 2

# Each gateway enforces its own --max-txn-ops. In the log, only the budget limits a transaction.
cdef int64_t TXN_OPS_UNBOUNDED = <int64_t>1 << 40


cdef void exec_init(Exec *x, const kv_store *ops) noexcept nogil:
    memset(x, 0, sizeof(Exec))
    writer_init(&x.w, ops)
    grants_init(&x.grants)
    grants_set_epoch(&x.grants, EPOCH_FIRST)
    x.txn.w = &x.w
    x.txn.budget = &x.budget


cdef void exec_free(Exec *x) noexcept nogil:
    writer_free(&x.w)
    grants_free(&x.grants)
    sessions_free(&x.sessions)
    kv_arena_free(&x.arena)
    kv_buf_free(&x.tail)
    kv_buf_free(&x.txn.path)
    kv_buf_free(&x.txn.deletes)
    kv_buf_free(&x.refused)
    kv_buf_free(&x.leases)
    kv_buf_free(&x.alarms)


cdef inline const RespHeader *header(Exec *x) noexcept nogil:
    x.head.revision = writer_seen(&x.w)
    return &x.head


cdef inline int alarm_code(const Exec *x, bint writes) noexcept nogil:
    if x.corrupt:
        return CODE_CORRUPT
    return CODE_NO_SPACE if writes and x.no_space else CODE_OK


# --- keys -----------------------------------------------------------------------------------------

cdef int do_put(Exec *x, kv_slice body, kv_buf *out) except -1 nogil:
    cdef PutReq r
    cdef uint64_t stored = 0
    cdef int code = (decode_put(body.p, body.n, &r) or check_put(&r) or alarm_code(x, True)
                     or admit_put(&x.w, &x.budget, &r, &stored) or charge_space(&x.budget, stored))
    if code == CODE_OK:
        write_put(&x.w, &r, &x.head, out)
        x.partial = r.prev_kv
    return code


cdef int do_delete(Exec *x, kv_slice body, kv_buf *out) except -1 nogil:
    cdef int64_t deleted
    cdef DeleteReq r
    cdef int code = (decode_delete_range(body.p, body.n, &r) or check_delete_range(&r)
                     or alarm_code(x, False))
    if code == CODE_OK:
        deleted = write_delete(&x.w, &r, &x.head, out)
        kv_put_varint(&x.tail, deleted)
        x.partial = r.prev_kv and deleted > 0
    return code


cdef int do_range(Exec *x, kv_slice body, kv_buf *out) except -1 nogil:
    """A Range in the log reads the state at its own position in the log."""
    cdef RangeReq r
    cdef int code = decode_range(body.p, body.n, &r) or check_range(&r) or alarm_code(x, False)
    if code != CODE_OK:
        return code
    if r.time_ms:
        return CODE_TIME_NOT_ALLOWED
    if r.revision > x.w.revision:
        return CODE_FUTURE_REV
    if 0 < r.revision < x.w.compacted:
        return CODE_COMPACTED
    read_range(&x.w, &r, &x.head, out)
    x.partial = True
    return CODE_OK


cdef int do_txn(Exec *x, kv_slice body, kv_buf *out) except -1 nogil:
    cdef TxnReq r
    cdef int code = (decode_txn(body.p, body.n, &r, &x.arena)
                     or check_txn(&r, TXN_OPS_UNBOUNDED, &x.arena))
    check_memory(x.arena.err)
    code = code or alarm_code(x, writes=x.no_space and txn_has_put(&r))
    code = code or txn_run(&x.txn, &r, out, &x.tail)
    if code == CODE_OK and out != NULL:
        insert_header(out, x.txn.out_at, header(x))
    x.partial = x.txn.partial
    return code


cdef int do_compact(Exec *x, kv_slice body) except -1 nogil:
    cdef CompactReq r
    cdef int code = decode_compact(body.p, body.n, &r) or alarm_code(x, False)
    if code != CODE_OK:
        return code
    if r.revision <= x.w.compacted:
        return CODE_COMPACTED
    if r.revision > x.w.revision:
        return CODE_FUTURE_REV
    x.w.compacted = r.revision
    x.compact_dirty = True
    x.budget.stored = 0
    fold_event(&x.w.hash, EVENT_COMPACT, r.revision, 0, 0, NULL, 0)
    return CODE_OK


# --- batches --------------------------------------------------------------------------------------

cdef void put_batch_outcome(Exec *x, int64_t before, uint64_t applied,
                            uint64_t refused) noexcept nogil:
    cdef int64_t first_revision = before + 1 if writer_seen(&x.w) > before else 0
    kv_put_varint(&x.tail, first_revision)
    kv_put_varint(&x.tail, applied)
    kv_put_varint(&x.tail, refused)


cdef int do_publish(Exec *x, kv_slice body) except -1 nogil:
    cdef Publication p
    cdef int code = decode_publication(body, &p) or check_publication(&p, &x.arena)
    check_memory(x.arena.err)
    if x.no_space:
        p.message.n = 0         # deletes still work, but their message is not stored
    code = code or alarm_code(x, writes=p.puts.count != 0) or publish(&x.w, &x.budget, &p)
    if code == CODE_OK:
        put_batch_outcome(x, x.w.revision, p.puts.count + p.deletes.count, refused=0)
    return code


cdef int do_item(Exec *x, int kind, kv_slice item) except -1 nogil:
    """Executes one item of a batch. Only its code is reported."""
    cdef int code = do_put(x, item, NULL) if kind == KIND_PUT_BATCH else do_txn(x, item, NULL)
    writer_end(&x.w)
    reset_request(x)
    return code


cdef int do_batch(Exec *x, int kind, kv_slice body) except -1 nogil:
    """The items are independent, but share one budget."""
    x.budget.shared = True
    cdef int64_t before = x.w.revision
    cdef uint64_t count = 0, refused = 0
    cdef kv_slice item
    cdef BatchIter it
    cdef Shape shape = Shape(0, 0, 0, 0)
    cdef int code = inspect_request(
        kind, body.p, body.n, TXN_OPS_UNBOUNDED, body.n, &x.arena, &shape)
    x.budget.writeless = kind == KIND_TXN_BATCH and shape.writes == 0
    check_memory(x.arena.err)
    code = code or alarm_code(x, writes=kind != KIND_TXN_BATCH)
    if code != CODE_OK:
        return code
    batch_iter(&it, body.p, body.n)
    while next_in_batch(&it, &item) == 1:
        code = CODE_TOO_MUCH_WORK if exhausted(&x.budget) else do_item(x, kind, item)
        if code != CODE_OK:
            kv_put_varint(&x.refused, count)
            kv_put_varint(&x.refused, code)
            refused += 1
        count += 1
    check_memory(x.refused.err)
    put_batch_outcome(x, before, count - refused, refused)
    kv_put_bytes(&x.tail, x.refused.p, x.refused.n)
    kv_buf_trim(&x.refused, SCRATCH_KEEP)
    return CODE_OK


# --- alarms ---------------------------------------------------------------------------------------

cdef void alarms_changed(Exec *x) noexcept nogil:
    cdef const Alarm *list = <const Alarm *>x.alarms.p
    cdef size_t i
    x.no_space = False
    x.corrupt = False
    for i in range(x.alarms.n // sizeof(Alarm)):
        if list[i].alarm == ALARM_NOSPACE:
            x.no_space = True
        elif list[i].alarm == ALARM_CORRUPT and not list[i].flags & ALARM_ONE_MEMBER:
            x.corrupt = True


cdef void report_alarm(Exec *x, uint64_t member, int32_t alarm, kv_buf *out) noexcept nogil:
    x.partial = True
    if out != NULL:
        alarm_add(out, member, alarm)


cdef int change_alarm(Exec *x, const AlarmReq *r, uint32_t flags, kv_buf *out) except -1 nogil:
    cdef Alarm *list = <Alarm *>x.alarms.p
    cdef Alarm new = Alarm(r.member_id, r.alarm, flags)
    cdef size_t i = 0, n = x.alarms.n // sizeof(Alarm)
    while i < n and (list[i].alarm < r.alarm
                     or (list[i].alarm == r.alarm and list[i].member < r.member_id)):
        i += 1
    cdef bint active = i < n and list[i].alarm == r.alarm and list[i].member == r.member_id
    if r.action == ACTION_DEACTIVATE:
        # A client may have raised NOSPACE since the quota decided to clear its own.
        if not active or (r.alarm == ALARM_NOSPACE and flags and not list[i].flags):
            return CODE_OK
        splice(&x.alarms, i * sizeof(Alarm), sizeof(Alarm), 0)
        fold_event(&x.w.hash, EVENT_ALARM_CLEAR, r.member_id, r.alarm, 0, NULL, 0)
    elif r.alarm == ALARM_NONE:
        return CODE_OK
    elif not active:
        if n >= ALARMS_MAX:
            return CODE_TOO_MANY_REQUESTS
        memcpy(splice(&x.alarms, i * sizeof(Alarm), 0, sizeof(Alarm)), &new, sizeof(Alarm))
        fold_event(&x.w.hash, EVENT_ALARM_SET, r.member_id, r.alarm, flags, NULL, 0)
    elif list[i].flags and not flags:       # a client takes over a member's automatic alarm
        list[i].flags = 0
        fold_event(&x.w.hash, EVENT_ALARM_SET, r.member_id, r.alarm, 0, NULL, 0)
    x.alarms_dirty = True
    alarms_changed(x)
    report_alarm(x, r.member_id, r.alarm, out)
    return CODE_OK


cdef int do_alarm(Exec *x, kv_slice body, uint32_t flags, kv_buf *out) except -1 nogil:
    """Lists, raises or clears alarms. A raised alarm gets `flags`."""
    cdef const Alarm *list = <const Alarm *>x.alarms.p
    cdef size_t i
    cdef AlarmReq r
    cdef int code = decode_alarm(body.p, body.n, &r)
    if code != CODE_OK:
        return code
    if r.action not in (ACTION_GET, ACTION_ACTIVATE, ACTION_DEACTIVATE):
        return CODE_MALFORMED
    if out != NULL:
        put_header(out, header(x))
    if r.action != ACTION_GET:
        return change_alarm(x, &r, flags, out)
    for i in range(x.alarms.n // sizeof(Alarm)):
        if r.alarm == ALARM_NONE or r.alarm == list[i].alarm:
            report_alarm(x, list[i].member, list[i].alarm, out)
    return CODE_OK


# --- sessions, leases, users ----------------------------------------------------------------------

cdef int do_session(Exec *x, int kind, uint32_t user, kv_slice body) except -1 nogil:
    cdef SessionReq r
    cdef int code = decode_session(body.p, body.n, &r)
    if kind == KIND_SESSION_OPEN:
        return code or session_open(&x.sessions, r.session, user, r.gateway, x.index, &x.w.hash)
    return code or session_close(&x.sessions, r.session, user, &x.w.hash)


cdef bint is_chosen(void *chosen, uint32_t user) except -1 nogil:
    return chosen == NULL or user == (<uint32_t *>chosen)[0]


cdef bint is_gone(void *executor, uint32_t user) except -1 nogil:
    cdef Writer *writer = &(<Exec *>executor).w
    return user != USER_NOBODY and not user_exists(writer.ops, writer.txn, user)


cdef int do_end_sessions(Exec *x, kv_slice body) except -1 nogil:
    """Alarms do not block this request, because it frees space."""
    cdef Fields f = fields_of(body.p, body.n)
    cdef kv_slice name = kv_slice(NULL, 0)
    cdef bint everyone = False
    while next_field(&f):
        read_bytes(&f, 1, &name)
        read_bool(&f, 2, &everyone)
    if decode_status(&f) or (everyone and name.n):
        return CODE_MALFORMED
    cdef uint32_t user = user_number(x.w.ops, x.w.txn, name)
    if user == USER_NOBODY and not everyone:
        return CODE_USER_NOT_FOUND
    kv_put_varint(
        &x.tail, sessions_end(&x.sessions, is_chosen, NULL if everyone else &user, &x.w.hash))
    return CODE_OK


cdef int do_lease_grant(Exec *x, kv_slice body) except -1 nogil:
    cdef LeaseReq r
    cdef int code = decode_lease_grant(body.p, body.n, &r) or alarm_code(x, True)
    if code != CODE_OK:
        return code
    r.ttl = max(r.ttl, 1)
    kv_put_varint(&x.tail, r.id)
    kv_put_varint(&x.tail, r.ttl)
    return lease_grant(&x.w, x.index, r.id, r.ttl, &x.leases)


cdef int do_lease_revoke(Exec *x, kv_slice body) except -1 nogil:
    cdef LeaseReq r
    cdef int code = decode_lease(body.p, body.n, &r) or alarm_code(x, False)
    return code or lease_revoke(&x.w, x.index, r.id, &x.leases)


cdef int do_lease_checkpoint(Exec *x, kv_slice body) except -1 nogil:
    """Alarms do not block a checkpoint, because it only overwrites existing records."""
    cdef int code = check_lease_request(KIND_LEASE_CHECKPOINT, body.p, body.n)
    return code or lease_checkpoint(&x.w, x.index, body, &x.leases)


cdef int do_auth(Exec *x, int kind, kv_slice body) except -1 nogil:
    """Alarms do not block these requests, because an administrator may need them then."""
    cdef uint64_t epoch = x.grants.epoch
    cdef int code = CODE_OK
    must(auth_execute(x.w.ops, x.w.txn, kind, body, x.index, &epoch, &code))
    if code == CODE_OK:
        grants_set_epoch(&x.grants, epoch)
        fold_event(&x.w.hash, EVENT_AUTH, kind, epoch, 0, body.p, body.n)
        if kind in (KIND_USER_DELETE, KIND_USER_CHANGE_PASSWORD, KIND_AUTH_DISABLE):
            # These retire user numbers, and nobody can resume the sessions of those.
            sessions_end(&x.sessions, is_gone, x, &x.w.hash)
    return code


# --- one request ----------------------------------------------------------------------------------

cdef int dispatch(Exec *x, int kind, kv_slice body, uint32_t user, kv_buf *out) except -1 nogil:
    cdef int code = CODE_UNKNOWN_KIND
    cdef kv_rd tail
    if kind == KIND_PUT:
        return do_put(x, body, out)
    if kind == KIND_TXN:
        return do_txn(x, body, out)
    if kind == KIND_DELETE_RANGE:
        return do_delete(x, body, out)
    if kind == KIND_RANGE:
        return do_range(x, body, out)
    if kind in (KIND_ALARM, KIND_QUARANTINE):
        return do_alarm(x, body, ALARM_ONE_MEMBER if kind == KIND_QUARANTINE else 0, out)

    # For the other kinds, the response is built from the outcome.
    if kind in (KIND_PUT_BATCH, KIND_TXN_BATCH):
        code = do_batch(x, kind, body)
    elif kind == KIND_PUBLISH:
        code = do_publish(x, body)
    elif kind == KIND_COMPACT:
        code = do_compact(x, body)
    elif kind in (KIND_SESSION_OPEN, KIND_SESSION_CLOSE):
        code = do_session(x, kind, user, body)
    elif kind == KIND_END_SESSIONS:
        code = do_end_sessions(x, body)
    elif kind == KIND_LEASE_GRANT:
        code = do_lease_grant(x, body)
    elif kind == KIND_LEASE_REVOKE:
        code = do_lease_revoke(x, body)
    elif kind == KIND_LEASE_CHECKPOINT:
        code = do_lease_checkpoint(x, body)
    elif KIND_AUTH_ENABLE <= kind <= KIND_ROLE_REVOKE_PERMISSION or kind == KIND_TOKENS:
        code = do_auth(x, kind, body)
    if code == CODE_OK and out != NULL and not x.tail.err:
        kv_rd_init(&tail, x.tail.p, x.tail.n)
        put_response(&tail, kind, header(x), out)
    return code


cdef inline void reset_request(Exec *x) noexcept nogil:
    """Clears the scratch state for the next request."""
    x.partial = False
    kv_arena_reset(&x.arena)
    kv_buf_trim(&x.tail, SCRATCH_KEEP)
    kv_buf_trim(&x.w.value, SCRATCH_KEEP)


cdef int exec_request(Exec *x, const Request *q, uint32_t user, bint internal, kv_buf *out,
                      kv_buf *outcome) except -1 nogil:
    cdef size_t at = out.n if out != NULL else 0
    cdef int code = CODE_OK
    reset_work(&x.budget)
    x.w.signature = Signature(
        x.clock_ms, user if grants_on(&x.grants) else 0, q.author, kv_slice(NULL, 0))
    if x.no_space:
        must(replace_new_author(x.w.ops, x.w.txn, &x.w.signature.author))
    if grants_on(&x.grants) and not internal:
        code = grants_request(&x.grants, x.w.ops, x.w.txn, user, q.kind, q.body)
    code = code or dispatch(x, q.kind, q.body, user, out)
    writer_end(&x.w)
    cdef bint partial = code == CODE_OK and (x.partial or x.tail.n > OUTCOME_BYTES_MAX)
    kv_put_varint(outcome, code)
    kv_put_varint(outcome, (<uint64_t>q.kind << 1) | partial)
    kv_put_varint(outcome, x.w.revision)
    if code == CODE_OK and not partial:
        kv_put_bytes(outcome, x.tail.p, x.tail.n)
    elif partial and q.kind == KIND_TXN:
        kv_put_bytes(outcome, x.tail.p, 1)      # only `succeeded`
    if code != CODE_OK and out != NULL:
        out.n = at
    check_memory(x.tail.err or outcome.err or (out != NULL and out.err != 0))
    reset_request(x)
    return code
