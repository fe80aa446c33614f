"""Checks and applies one request from the Raft log, and encodes its response and outcome.

The input is the client's original bytes. Only the member that received the request encodes the
response. Every member stores the same outcome, with which any of them can answer a resent request
without executing it again.

Checks run in etcd's order: permissions (_core/auth/grants), the message itself, the CORRUPT alarm,
the NOSPACE alarm (for puts, transactions with puts, and lease grants), then leases, previous keys
and revisions, and the budget (txn/work_budget). A refused request writes nothing and uses no
revision. Each step returns a Code, and CODE_OK is 0, so `first() or second()` stops at the first
refusal.

Outcome of one request, all varints:

    code, kind << 1 | partial, header revision; nothing more if code != 0 or partial; else by kind
    DELETE_RANGE    deleted
    END_SESSIONS    ended
    LEASE_GRANT     id, TTL
    TXN             succeeded, n, then n times the kind of the operation followed by
                    DELETE_RANGE: deleted; TXN: succeeded, n, ... again
    PUBLISH, batch  first revision (0 if nothing changed), applied, n, then n times index, code

Each request appends its outcome body, the part after the revision, to `executor.outcome_body` as it
runs. `partial` means that the response cannot be rebuilt from the outcome. This applies to ranges,
prev_kv, lists of alarms, and anything above OUTCOME_BYTES_MAX. A partial TXN keeps `succeeded`.
Example: a put at revision 5 without prev_kv: 00 02 05.

Invariants:
1. Outcomes and the state hash don't depend on whether `out` is NULL.
2. After an exception the store's transaction must be aborted.

Consensus uses AUTOMATIC_ALARM for the quota's NOSPACE, and for CORRUPT on a quarantined member.
Such a CORRUPT blocks nothing here, because that member applies nothing and the others are intact.
If a client raises the same alarm, it applies to the whole cluster.
"""

import re

from libc.stdint cimport int32_t, int64_t, uint8_t
from libc.string cimport memcpy, memset

from kvnode._core.auth.grants cimport (
    grants_free,
    grants_init,
    grants_on,
    grants_request,
    grants_set_epoch,
)
from kvnode._core.auth.users cimport auth_execute, user_exists, user_number
from kvnode._core.bytes.buf cimport (
    kv_arena_free,
    kv_arena_reset,
    kv_buf_free,
    kv_buf_trim,
    kv_put_bytes,
    kv_put_varint,
    kv_rd,
    kv_rd_init,
    kv_slice,
)
from kvnode._core.bytes.protobuf_fields cimport (
    Fields,
    decode_status,
    fields_of,
    next_field,
    read_bool,
    read_bytes,
    read_enum,
    read_int,
)
from kvnode._core.codec.field_numbers cimport (
    FIELD_DOWNGRADE_ACTION,
    FIELD_DOWNGRADE_VERSION,
    FIELD_END_SESSIONS_ALL,
    FIELD_END_SESSIONS_USER,
    FIELD_RECORD_BACKUP_AGE_SECONDS,
    FIELD_RECORD_BACKUP_NAME,
)
from kvnode._core.codec.kv_messages cimport (
    AlarmReq,
    BatchIter,
    CompactReq,
    DeleteReq,
    PutReq,
    RangeReq,
    SessionReq,
    TxnReq,
    alarm_add,
    batch_iter,
    decode_alarm,
    decode_compact,
    decode_delete_range,
    decode_put,
    decode_range,
    decode_session,
    decode_txn,
    insert_header,
    next_in_batch,
    put_header,
)
from kvnode._core.codec.lease_messages cimport (
    LeasePurge,
    LeaseReq,
    check_lease_request,
    decode_lease,
    decode_lease_grant,
    decode_lease_purge,
    read_granted_before,
)
from kvnode._core.codec.publish_request cimport Publication, decode_publication
from kvnode._core.codec.request_checks cimport (
    RequestShape,
    check_delete_range,
    check_metadata,
    check_publication,
    check_put,
    check_range,
    check_txn,
    inspect_request,
)
from kvnode._core.lease.leases cimport lease_checkpoint, lease_grant, lease_revoke
from kvnode._core.lease.owners cimport Owner, has_keys, is_owned_by, record_grantor
from kvnode._core.mvcc.meta_values cimport (
    ALARM_AUTOMATIC,
    EPOCH_FIRST,
    StoredAlarm,
    write_number,
    write_value,
)
from kvnode._core.mvcc.records cimport SCRATCH_KEEP, check_memory, must
from kvnode._core.mvcc.stamps cimport replace_new_author
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.kind_properties cimport changes_auth, retires_users
from kvnode._core.state.backup_names cimport add_backup_name
from kvnode._core.state.outcomes cimport put_response
from kvnode._core.state.sessions cimport (
    session_close,
    session_open,
    sessions_end,
    sessions_free,
    splice,
)
from kvnode._core.storage.store cimport Status
from kvnode._core.txn.passes cimport passes_clear
from kvnode._core.txn.publication_executor cimport publish
from kvnode._core.txn.state_hash cimport (
    EVENT_ALARM_CLEAR,
    EVENT_ALARM_SET,
    EVENT_AUTH,
    EVENT_BACKUP,
    EVENT_COMPACT,
    EVENT_DOWNGRADE,
    fold_event,
    fold_event_with_data,
)
from kvnode._core.txn.txn_executor cimport txn_has_put, txn_run
from kvnode._core.txn.work_budget cimport admit_put, charge_space, exhausted, reset_work
from kvnode._core.txn.writer cimport (
    StampSource,
    read_range,
    visible_revision,
    write_delete,
    write_put,
    writer_end,
    writer_free,
    writer_init,
    writer_set_compacted,
)

from kvnode.base.versions import (
    FORMAT_BACKUP_NAMES,
    FORMAT_GRANT_INDEX,
    FORMAT_LEASE_OWNERS,
    FORMAT_METADATA,
)

cdef enum:
    # AlarmRequest.action
    ACTION_GET = 0
    ACTION_ACTIVATE = 1
    ACTION_DEACTIVATE = 2

    # DowngradeRequest.action
    DOWNGRADE_ENABLE = 1
    DOWNGRADE_CANCEL = 2

# Each gateway enforces its own --max-txn-ops. In the Raft log, only the budget limits a
# transaction.
cdef int64_t TXN_OPS_UNBOUNDED = <int64_t>1 << 40
cdef uint8_t format_backup_names = FORMAT_BACKUP_NAMES
cdef uint8_t format_grant_index = FORMAT_GRANT_INDEX
cdef uint8_t format_lease_owners = FORMAT_LEASE_OWNERS
cdef uint8_t format_metadata = FORMAT_METADATA


cdef void exec_init(RequestExecutor *executor, const kv_store *ops) noexcept nogil:
    memset(executor, 0, sizeof(RequestExecutor))
    writer_init(&executor.writer, ops)
    grants_init(&executor.grants)
    grants_set_epoch(&executor.grants, EPOCH_FIRST)
    executor.txn.writer = &executor.writer
    executor.txn.budget = &executor.budget


cdef void exec_free(RequestExecutor *executor) noexcept nogil:
    writer_free(&executor.writer)
    grants_free(&executor.grants)
    sessions_free(&executor.sessions)
    passes_clear(&executor.budget.passes)
    kv_arena_free(&executor.arena)
    kv_buf_free(&executor.outcome_body)
    kv_buf_free(&executor.txn.path)
    kv_buf_free(&executor.txn.deletes)
    kv_buf_free(&executor.refused)
    kv_buf_free(&executor.leases)
    kv_buf_free(&executor.alarms)


cdef inline const RespHeader *update_header(RequestExecutor *executor) noexcept nogil:
    executor.head.revision = visible_revision(&executor.writer)
    return &executor.head


cdef inline Code alarm_code(const RequestExecutor *executor, bint writes) noexcept nogil:
    if executor.corrupt:
        return CODE_CORRUPT
    return CODE_NO_SPACE if writes and executor.no_space else CODE_OK


# --- keys -----------------------------------------------------------------------------------------

cdef Code do_put(RequestExecutor *executor, kv_slice body, kv_buf *out) except CODE_RAISED nogil:
    cdef PutReq request
    cdef uint64_t stored = 0
    cdef Code code = (
        decode_put(body.p, body.n, &request)
        or check_put(&request)
        or alarm_code(executor, writes=True)
        or admit_put(&executor.writer, &executor.budget, &request, &stored)
        or charge_space(&executor.budget, stored)
    )
    if code == CODE_OK:
        write_put(&executor.writer, &request, &executor.head, out)
        executor.partial = request.prev_kv
    return code


cdef Code do_delete(RequestExecutor *executor, kv_slice body, kv_buf *out) except CODE_RAISED nogil:
    cdef int64_t deleted
    cdef DeleteReq request
    cdef Code code = (
        decode_delete_range(body.p, body.n, &request)
        or check_delete_range(&request)
        or alarm_code(executor, writes=False)
    )
    if code == CODE_OK:
        deleted = write_delete(&executor.writer, &request, &executor.head, out)
        kv_put_varint(&executor.outcome_body, deleted)
        executor.partial = request.prev_kv and deleted > 0
    return code


cdef Code do_range(RequestExecutor *executor, kv_slice body, kv_buf *out) except CODE_RAISED nogil:
    """A Range in the Raft log reads the state as of its own entry."""
    cdef RangeReq request
    cdef Code code = (
        decode_range(body.p, body.n, &request)
        or check_range(&request)
        or alarm_code(executor, writes=False)
    )
    if code != CODE_OK:
        return code
    if request.time_ms:
        return CODE_TIME_NOT_ALLOWED
    if request.revision > executor.writer.revision:
        return CODE_FUTURE_REV
    if 0 < request.revision < executor.writer.compacted:
        return CODE_COMPACTED
    read_range(&executor.writer, &request, &executor.head, out)
    executor.partial = True
    return CODE_OK


cdef Code do_txn(RequestExecutor *executor, kv_slice body, kv_buf *out) except CODE_RAISED nogil:
    cdef TxnReq request
    cdef Code code = decode_txn(body.p, body.n, &request, &executor.arena)
    code = code or check_txn(&request, TXN_OPS_UNBOUNDED, &executor.arena)
    check_memory(executor.arena.err)
    code = code or alarm_code(executor, writes=executor.no_space and txn_has_put(&request))
    code = code or txn_run(&executor.txn, &request, out, &executor.outcome_body)
    if code == CODE_OK and out != NULL:
        insert_header(out, executor.txn.out_at, update_header(executor))
    executor.partial = executor.txn.partial
    return code


cdef void compact_to(RequestExecutor *executor, int64_t revision) noexcept nogil:
    """Makes `revision` the compact revision. The caller has checked it."""
    writer_set_compacted(&executor.writer, revision)
    executor.compact_dirty = True
    executor.budget.stored = 0
    fold_event(&executor.writer.hash, EVENT_COMPACT, revision)


cdef Code do_compact(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    cdef CompactReq request
    cdef Code code = decode_compact(body.p, body.n, &request) or alarm_code(executor, writes=False)
    if code != CODE_OK:
        return code
    if request.revision <= executor.writer.compacted:
        return CODE_COMPACTED
    if request.revision > executor.writer.revision:
        return CODE_FUTURE_REV
    compact_to(executor, request.revision)
    return CODE_OK


# --- batches --------------------------------------------------------------------------------------

cdef void put_batch_outcome(
    RequestExecutor *executor, int64_t before, uint64_t applied, uint64_t refused
) noexcept nogil:
    cdef int64_t first_revision = before + 1 if visible_revision(&executor.writer) > before else 0
    kv_put_varint(&executor.outcome_body, first_revision)
    kv_put_varint(&executor.outcome_body, applied)
    kv_put_varint(&executor.outcome_body, refused)


cdef Code do_publish(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    """Executes a publication: many puts and deletes at one revision (txn/publication_executor)."""
    cdef Publication publication
    cdef Code code = decode_publication(body, &publication)
    code = code or check_publication(&publication, &executor.arena)
    publication.with_metadata = executor.format >= format_metadata
    if publication.with_metadata:
        code = code or check_metadata(&publication)
    check_memory(executor.arena.err)
    if executor.no_space:
        publication.message.n = 0  # deletes still work, but their message is not stored
    code = (
        code
        or alarm_code(executor, writes=publication.puts.count != 0)
        or publish(&executor.writer, &executor.budget, &publication)
    )
    if code == CODE_OK:
        # The request has not ended yet, so writer.revision is still the one before it.
        put_batch_outcome(
            executor,
            executor.writer.revision,
            publication.puts.count + publication.deletes.count,
            refused=0,
        )
    return code


cdef Code do_item(RequestExecutor *executor, int kind, kv_slice item) except CODE_RAISED nogil:
    """Executes one item of a batch. Only its code is reported."""
    cdef Code code
    if kind == KIND_PUT_BATCH:
        code = do_put(executor, item, out=NULL)
    else:
        code = do_txn(executor, item, out=NULL)
    writer_end(&executor.writer)
    reset_request(executor)
    return code


cdef Code do_batch(RequestExecutor *executor, int kind, kv_slice body) except CODE_RAISED nogil:
    """The items are independent, but share one budget."""
    executor.budget.shared = True
    cdef int64_t before = executor.writer.revision
    cdef uint64_t count = 0
    cdef uint64_t refused = 0
    cdef kv_slice item
    cdef BatchIter items
    cdef RequestShape shape = RequestShape(
        writes=0, scans=0, large_ops=0, values=0, serializable=0, linearizable=0
    )
    # Inspect the whole batch first, because one without writes gets a smaller budget.
    cdef Code code = inspect_request(
        kind, body.p, body.n, TXN_OPS_UNBOUNDED, body.n, &executor.arena, &shape
    )
    executor.budget.writeless = kind == KIND_TXN_BATCH and shape.writes == 0
    check_memory(executor.arena.err)
    # NOSPACE refuses a batch of puts as a whole. Each Txn is checked by itself, in do_txn.
    code = code or alarm_code(executor, writes=kind != KIND_TXN_BATCH)
    if code != CODE_OK:
        return code
    batch_iter(&items, body.p, body.n)
    while next_in_batch(&items, &item) == ITEM_READ:
        # A refused item does not end the batch. Once the budget is used up, all the rest are
        # refused without being measured.
        code = CODE_TOO_MUCH_WORK if exhausted(&executor.budget) else do_item(executor, kind, item)
        if code != CODE_OK:
            kv_put_varint(&executor.refused, count)
            kv_put_varint(&executor.refused, code)
            refused += 1
        count += 1
    check_memory(executor.refused.err)
    put_batch_outcome(executor, before, count - refused, refused)
    kv_put_bytes(&executor.outcome_body, executor.refused.p, executor.refused.n)
    kv_buf_trim(&executor.refused, SCRATCH_KEEP)
    return CODE_OK


# --- alarms ---------------------------------------------------------------------------------------

cdef void alarms_changed(RequestExecutor *executor) noexcept nogil:
    """Sets no_space and corrupt from executor.alarms."""
    cdef const StoredAlarm *alarms = <const StoredAlarm *>executor.alarms.p
    cdef size_t i
    executor.no_space = False
    executor.corrupt = False
    for i in range(executor.alarms.n // sizeof(StoredAlarm)):
        if alarms[i].alarm == ALARM_NOSPACE:
            executor.no_space = True
        elif alarms[i].alarm == ALARM_CORRUPT and not alarms[i].flags & ALARM_AUTOMATIC:
            executor.corrupt = True


cdef void report_alarm(
    RequestExecutor *executor, uint64_t member, int32_t alarm, kv_buf *out
) noexcept nogil:
    executor.partial = True
    if out != NULL:
        alarm_add(out, member, alarm)


cdef inline bint sorts_before(const StoredAlarm *stored, const AlarmReq *request) noexcept nogil:
    if stored.alarm != request.alarm:
        return stored.alarm < request.alarm
    return stored.member < request.member_id


cdef Code change_alarm(
    RequestExecutor *executor, const AlarmReq *request, uint32_t flags, kv_buf *out
) except CODE_RAISED nogil:
    """Raises or clears an alarm. `flags` is ALARM_AUTOMATIC, or 0 for a client's request."""
    cdef StoredAlarm *alarms = <StoredAlarm *>executor.alarms.p
    cdef StoredAlarm new = StoredAlarm(request.member_id, request.alarm, flags)
    cdef size_t i = 0
    cdef size_t n = executor.alarms.n // sizeof(StoredAlarm)
    while i < n and sorts_before(&alarms[i], request):
        i += 1
    cdef bint active = (
        i < n and alarms[i].alarm == request.alarm and alarms[i].member == request.member_id
    )
    if request.action == ACTION_DEACTIVATE:
        # A client may have raised NOSPACE since the quota decided to clear its own.
        if not active or (request.alarm == ALARM_NOSPACE and flags and not alarms[i].flags):
            return CODE_OK
        splice(&executor.alarms, at=i * sizeof(StoredAlarm), old=sizeof(StoredAlarm), new=0)
        fold_event(&executor.writer.hash, EVENT_ALARM_CLEAR, request.member_id, request.alarm)
    elif request.alarm == ALARM_NONE:
        return CODE_OK
    elif not active:
        if n >= ALARMS_MAX:
            return CODE_TOO_MANY_REQUESTS
        space = splice(&executor.alarms, at=i * sizeof(StoredAlarm), old=0, new=sizeof(StoredAlarm))
        memcpy(space, &new, sizeof(StoredAlarm))
        fold_event(&executor.writer.hash, EVENT_ALARM_SET, request.member_id, request.alarm, flags)
    elif alarms[i].flags and not flags:  # a client takes over a member's automatic alarm
        alarms[i].flags = 0
        fold_event(&executor.writer.hash, EVENT_ALARM_SET, request.member_id, request.alarm)
    executor.alarms_dirty = True
    alarms_changed(executor)
    report_alarm(executor, request.member_id, request.alarm, out)
    return CODE_OK


cdef Code do_alarm(
    RequestExecutor *executor, kv_slice body, uint32_t flags, kv_buf *out
) except CODE_RAISED nogil:
    """Lists, raises or clears alarms. A raised alarm gets `flags`."""
    cdef const StoredAlarm *alarms = <const StoredAlarm *>executor.alarms.p
    cdef size_t i
    cdef AlarmReq request
    cdef Code code = decode_alarm(body.p, body.n, &request)
    if code != CODE_OK:
        return code
    if request.action not in (ACTION_GET, ACTION_ACTIVATE, ACTION_DEACTIVATE):
        return CODE_MALFORMED
    if out != NULL:
        put_header(out, update_header(executor))
    if request.action != ACTION_GET:
        return change_alarm(executor, &request, flags, out)
    for i in range(executor.alarms.n // sizeof(StoredAlarm)):
        # A request for ALARM_NONE lists all alarms.
        if request.alarm == ALARM_NONE or request.alarm == alarms[i].alarm:
            report_alarm(executor, alarms[i].member, alarms[i].alarm, out)
    return CODE_OK


# --- sessions, leases, users ----------------------------------------------------------------------

cdef Code do_session(
    RequestExecutor *executor, int kind, uint32_t user, kv_slice body
) except CODE_RAISED nogil:
    cdef SessionReq request
    cdef Code code = decode_session(body.p, body.n, &request)
    if code != CODE_OK:
        return code
    if kind == KIND_SESSION_OPEN:
        return session_open(
            &executor.sessions,
            request.session,
            user,
            request.gateway,
            executor.index,
            &executor.writer.hash,
        )
    return session_close(&executor.sessions, request.session, user, &executor.writer.hash)


cdef bint is_chosen(void *chosen, uint32_t user) except -1 nogil:
    return chosen == NULL or user == (<uint32_t *>chosen)[0]


cdef bint is_gone(void *executor, uint32_t user) except -1 nogil:
    cdef KeyWriter *writer = &(<RequestExecutor *>executor).writer
    return user != USER_NOBODY and not user_exists(writer.txn, user)


cdef Code do_end_sessions(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    """Alarms do not block this request, because it frees space."""
    cdef Fields fields = fields_of(body.p, body.n)
    cdef kv_slice name = kv_slice(NULL, 0)
    cdef bint everyone = False
    while next_field(&fields):
        read_bytes(&fields, FIELD_END_SESSIONS_USER, &name)
        read_bool(&fields, FIELD_END_SESSIONS_ALL, &everyone)
    if decode_status(&fields) or (everyone and name.n):
        return CODE_MALFORMED
    cdef uint32_t user = user_number(executor.writer.txn, name)
    if user == USER_NOBODY and not everyone:
        return CODE_USER_NOT_FOUND
    cdef uint32_t *chosen = NULL if everyone else &user
    cdef int64_t ended = sessions_end(&executor.sessions, is_chosen, chosen, &executor.writer.hash)
    kv_put_varint(&executor.outcome_body, ended)
    return CODE_OK


cdef Code do_lease_grant(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    cdef LeaseReq request
    cdef Code code = decode_lease_grant(body.p, body.n, &request)
    code = code or alarm_code(executor, writes=True)
    if code != CODE_OK:
        return code
    request.ttl = max(request.ttl, 1)
    kv_put_varint(&executor.outcome_body, request.id)
    kv_put_varint(&executor.outcome_body, request.ttl)
    cdef KeyWriter *writer = &executor.writer
    cdef bint with_index = executor.format >= format_grant_index
    code = lease_grant(
        writer, executor.index, request.id, request.ttl, with_index, &executor.leases
    )
    if code == CODE_OK and executor.format >= format_lease_owners:
        record_grantor(writer, request.id, writer.stamp_source.user, writer.stamp_source.author)
    return code


cdef Code do_lease_revoke(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    cdef LeaseReq request
    cdef Code code = decode_lease(body.p, body.n, &request) or alarm_code(executor, writes=False)
    return code or lease_revoke(
        &executor.writer, executor.index, request.id, read_granted_before(body), &executor.leases
    )


cdef Code do_lease_purge(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    """Revokes a lease that `kvnode lease purge` has listed, if it still qualifies.

    Since the lease was listed, it may have got a key, or its ID may have got another owner.
    """
    cdef KeyWriter *writer = &executor.writer
    cdef LeasePurge request
    cdef Code code = decode_lease_purge(body.p, body.n, &request)
    code = code or alarm_code(executor, writes=False)
    if code != CODE_OK:
        return code
    if not is_owned_by(writer.txn, request.id, Owner(request.user, request.address)):
        return CODE_LEASE_NOT_FOUND
    if not request.with_keys and has_keys(writer.txn, request.id):
        return CODE_LEASE_NOT_FOUND
    return lease_revoke(
        writer, executor.index, request.id, granted_before=0, events=&executor.leases
    )


cdef Code do_lease_checkpoint(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    """Alarms do not block a checkpoint, because it only overwrites existing records."""
    cdef Code code = check_lease_request(KIND_LEASE_CHECKPOINT, body.p, body.n)
    return code or lease_checkpoint(&executor.writer, executor.index, body, &executor.leases)


cdef Code do_auth(RequestExecutor *executor, int kind, kv_slice body) except CODE_RAISED nogil:
    """Alarms do not block these requests, because an administrator may need them then."""
    cdef uint64_t epoch = executor.grants.epoch
    cdef Code code = CODE_OK
    cdef KeyWriter *writer = &executor.writer
    cdef Status rc = auth_execute(
        writer.txn, kind, body, executor.index, executor.format, &epoch, &code
    )
    must(rc)
    if code == CODE_OK:
        grants_set_epoch(&executor.grants, epoch)
        fold_event_with_data(&executor.writer.hash, EVENT_AUTH, body, kind, epoch)
        if retires_users(kind):
            # Deleting a user, changing a password or disabling authentication retires user numbers
            # for good (auth/users). Nobody can resume their sessions, so these end.
            sessions_end(&executor.sessions, is_gone, executor, &executor.writer.hash)
    return code


# --- downgrades and backups -----------------------------------------------------------------------
# Alarms do not block these requests, because each only overwrites one small value.

cdef bint is_version(kv_slice text) except -1 with gil:
    return text.n != 0 and re.fullmatch(rb"\d{1,9}\.\d{1,9}\.0", text.p[:text.n]) is not None


cdef Code do_downgrade(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    """Sets or clears the target version. server/gateway/handlers/maintenance has validated it."""
    cdef Fields fields = fields_of(body.p, body.n)
    cdef int32_t action = 0
    cdef kv_slice version = kv_slice(body.p, 0)
    while next_field(&fields):
        read_enum(&fields, FIELD_DOWNGRADE_ACTION, &action)
        read_bytes(&fields, FIELD_DOWNGRADE_VERSION, &version)
    cdef bint enables = action == DOWNGRADE_ENABLE and is_version(version)
    cdef bint cancels = action == DOWNGRADE_CANCEL and version.n == 0
    if decode_status(&fields) or not (enables or cancels):
        return CODE_MALFORMED
    must(write_value(executor.writer.txn, "downgrade", version.p, version.n))
    fold_event_with_data(&executor.writer.hash, EVENT_DOWNGRADE, version)
    return CODE_OK


cdef Code do_record_backup(RequestExecutor *executor, kv_slice body) except CODE_RAISED nogil:
    """Stores when a backup was taken: the leader's time, less the age in the request.

    A request with a name comes before its backup is stored, so it stores only that name.
    """
    cdef Fields fields = fields_of(body.p, body.n)
    cdef uint64_t age_seconds = 0
    cdef uint64_t taken_ms = 0
    cdef kv_slice name = kv_slice(NULL, 0)
    while next_field(&fields):
        read_int(&fields, FIELD_RECORD_BACKUP_AGE_SECONDS, <int64_t *>&age_seconds)
        read_bytes(&fields, FIELD_RECORD_BACKUP_NAME, &name)
    if decode_status(&fields):
        return CODE_MALFORMED
    if name.n and executor.format >= format_backup_names:
        return add_backup_name(&executor.writer, name)
    if age_seconds <= executor.clock_ms // 1000:
        taken_ms = executor.clock_ms - age_seconds * 1000
    must(write_number(executor.writer.txn, "backup", taken_ms))
    fold_event(&executor.writer.hash, EVENT_BACKUP, taken_ms)
    return CODE_OK


# --- one request ----------------------------------------------------------------------------------

cdef Code dispatch(
    RequestExecutor *executor, int kind, kv_slice body, uint32_t user, kv_buf *out
) except CODE_RAISED nogil:
    if kind == KIND_PUT:
        return do_put(executor, body, out)
    if kind == KIND_TXN:
        return do_txn(executor, body, out)
    if kind == KIND_DELETE_RANGE:
        return do_delete(executor, body, out)
    if kind == KIND_RANGE:
        return do_range(executor, body, out)
    if kind == KIND_ALARM:
        return do_alarm(executor, body, flags=0, out=out)
    if kind == KIND_AUTOMATIC_ALARM:
        return do_alarm(executor, body, ALARM_AUTOMATIC, out)
    return dispatch_other(executor, kind, body, user, out)


cdef Code dispatch_other(
    RequestExecutor *executor, int kind, kv_slice body, uint32_t user, kv_buf *out
) except CODE_RAISED nogil:
    """Executes the kinds whose response is built from their outcome."""
    cdef Code code = CODE_UNKNOWN_KIND
    cdef kv_rd outcome_body
    if kind in (KIND_PUT_BATCH, KIND_TXN_BATCH):
        code = do_batch(executor, kind, body)
    elif kind == KIND_PUBLISH:
        code = do_publish(executor, body)
    elif kind == KIND_COMPACT:
        code = do_compact(executor, body)
    elif kind in (KIND_SESSION_OPEN, KIND_SESSION_CLOSE):
        code = do_session(executor, kind, user, body)
    elif kind == KIND_END_SESSIONS:
        code = do_end_sessions(executor, body)
    elif kind == KIND_LEASE_GRANT:
        code = do_lease_grant(executor, body)
    elif kind == KIND_LEASE_REVOKE:
        code = do_lease_revoke(executor, body)
    elif kind == KIND_LEASE_PURGE and executor.format >= format_lease_owners:
        # In an older format this kind is unknown, as it is to members of that version.
        code = do_lease_purge(executor, body)
    elif kind == KIND_LEASE_CHECKPOINT:
        code = do_lease_checkpoint(executor, body)
    elif kind == KIND_DOWNGRADE:
        code = do_downgrade(executor, body)
    elif kind == KIND_RECORD_BACKUP:
        code = do_record_backup(executor, body)
    elif changes_auth(kind) or kind == KIND_TOKENS:
        code = do_auth(executor, kind, body)
    # An outcome body that ran out of memory is incomplete. exec_request raises for it.
    if code == CODE_OK and out != NULL and not executor.outcome_body.err:
        kv_rd_init(&outcome_body, executor.outcome_body.p, executor.outcome_body.n)
        put_response(&outcome_body, kind, update_header(executor), out)
    return code


cdef inline void reset_request(RequestExecutor *executor) noexcept nogil:
    """Clears the scratch state for the next request."""
    # Measuring inherited metadata in advance would cost each put another search. So it counts
    # toward the quota only afterwards, and refuses the next put.
    executor.budget.stored += executor.writer.inherited_bytes
    executor.writer.inherited_bytes = 0
    executor.partial = False
    kv_arena_reset(&executor.arena)
    kv_buf_trim(&executor.outcome_body, SCRATCH_KEEP)
    kv_buf_trim(&executor.writer.value, SCRATCH_KEEP)


cdef inline void put_outcome(
    const RequestExecutor *executor, int kind, Code code, kv_buf *outcome
) noexcept nogil:
    cdef bint is_too_long = executor.outcome_body.n > OUTCOME_BYTES_MAX
    cdef bint partial = code == CODE_OK and (executor.partial or is_too_long)
    kv_put_varint(outcome, code)
    kv_put_varint(outcome, (<uint64_t>kind << 1) | partial)
    kv_put_varint(outcome, executor.writer.revision)
    if code == CODE_OK and not partial:
        kv_put_bytes(outcome, executor.outcome_body.p, executor.outcome_body.n)
    elif partial and kind == KIND_TXN:
        kv_put_bytes(outcome, executor.outcome_body.p, 1)  # only `succeeded`


cdef Code exec_request(
    RequestExecutor *executor,
    const EnvelopeRequest *request,
    uint32_t user,
    bint internal,
    kv_buf *out,
    kv_buf *outcome,
) except CODE_RAISED nogil:
    """Executes one request, appends its outcome to `outcome`, and returns a Code.

    For CODE_OK it appends the response to `out`, unless that is NULL. An `internal` request needs
    no permission.
    """
    cdef size_t at = out.n if out != NULL else 0
    cdef Code code = CODE_OK
    cdef KeyWriter *writer = &executor.writer
    reset_work(&executor.budget, executor.format)
    writer.stamp_source = StampSource(
        clock_ms=executor.clock_ms,
        user=user if grants_on(&executor.grants) else 0,
        author=request.author,
        message=kv_slice(NULL, 0),
    )
    if executor.no_space:
        # Deletes still work under NOSPACE, but must not grow the store by a new author's name.
        must(replace_new_author(writer.txn, &writer.stamp_source.author))
    if grants_on(&executor.grants) and not internal:
        must(grants_request(&executor.grants, writer.txn, user, request.kind, request.body, &code))
    code = code or dispatch(executor, request.kind, request.body, user, out)
    writer_end(writer)
    check_memory(executor.outcome_body.err)
    put_outcome(executor, request.kind, code, outcome)
    if code != CODE_OK and out != NULL:
        # A refused request has no response, so drop what it has appended.
        out.n = at
    check_memory(outcome.err or (out != NULL and out.err != 0))
    reset_request(executor)
    return code
