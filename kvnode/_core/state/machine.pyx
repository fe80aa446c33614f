"""The apply loop: applies committed log entries to the store and produces their results.

The applier calls `apply` with one or more entries. They are applied in one write transaction,
which also stores the applied index and term, the revision, the state hash and the sessions that
were used. requests.pyx executes the requests, without the GIL and without Python objects.

The input is a sequence of entries, each u64 index, u64 term, u32 type, u32 length, data. An entry
of type 0 with data is a batch (see envelope.pyx). The entry with which a recovery replaces the
members raises the revision and compacts up to it. Any other entry only advances the applied index.

mvcc/meta_values lists the values that the state machine keeps in TREE_META.

A batch consists of request groups. A group may be a resent copy, so it is first looked up in its
sender's session. If it was executed before, the stored outcome answers it. Otherwise its requests
run in order and the outcome is stored. A refused group changes nothing. If any part of a batch is
malformed, the whole batch is refused.

Invariants:
1. Entries arrive without gaps, and terms never decrease. This is asserted.
2. After an error the transaction is aborted and the machine is dead, because its memory may be
   ahead of the store. The caller has to create a new one.
3. The state and its hash do not depend on how entries are split into calls, on garbage collection
   (GC), on which member responds, or on which responses fit its memory.
4. Results are produced only for groups that this member proposed.
5. A client's group always has a session. Groups without one, or of USER_NODE, are internal and
   need no permission.

The state depends on no randomness, and on no clock but the one in the Raft log. The caller decides
when to run garbage collection or raise an alarm.
"""

from libc.stdint cimport int64_t, uint32_t

from kvnode._core.auth.grants cimport grants_need, grants_on, grants_set_epoch
from kvnode._core.auth.records cimport auth_tree
from kvnode._core.bytes.buf cimport (
    kv_buf_clear,
    kv_buf_free,
    kv_buf_trim,
    kv_get_bytes,
    kv_put_bytes,
    kv_rd,
    kv_rd_init,
)
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.envelope cimport (
    FLAG_CLIENT_SESSION,
    STATE_EXECUTED,
    STATE_REPEATED,
    EnvelopeRequest,
    GroupHeader,
    RequestGroup,
    envelope_check_batch,
    envelope_code,
    envelope_format,
    envelope_next_group,
    envelope_next_header,
    envelope_next_request,
    envelope_read_head,
    envelope_requests,
    res_close,
    res_open,
    res_open_group,
    res_refuse_group,
    res_set_work,
)
from kvnode._core.codec.kv_messages cimport RespHeader
from kvnode._core.lease.leases cimport LeaseEvent
from kvnode._core.mvcc.meta_values cimport (
    ALARM_AUTOMATIC,
    NEVER_COMPACTED,
    StoreHeads,
    StoredAlarm,
    StoredCompaction,
    read_alarms,
    read_compaction,
    read_heads,
    read_layout_format,
    read_number,
    write_applied,
    write_compaction,
    write_number,
    write_revision,
    write_value,
)
from kvnode._core.mvcc.records cimport check_memory, exists, must, raise_for
from kvnode._core.mvcc.revision_times cimport intervals_add, intervals_load
from kvnode._core.shared.codes cimport (
    CODE_MALFORMED,
    CODE_OK,
    CODE_OUTCOME_UNKNOWN,
    CODE_PERMISSION_DENIED,
    CODE_RAISED,
    ITEM_READ,
    KIND_LEASE_GRANT,
    KIND_LEASE_PURGE,
    NEED_USER,
    USER_NODE,
    Code,
    ItemStatus,
)
from kvnode._core.shared.kind_properties cimport is_audited
from kvnode._core.shared.meters cimport Counter, Gauge, Histogram, meter_now_ns
from kvnode._core.shared.request_meters cimport (
    meter_applied,
    meter_forget,
    meter_freed,
    meter_request,
)
from kvnode._core.shared.work cimport work_done
from kvnode._core.state.garbage_collection cimport RECORD_BYTES, gc_step, gc_pending
from kvnode._core.state.hash_samples cimport samples_add, samples_by_index
from kvnode._core.state.outboxes cimport (
    RESULT_BYTES_KEEP,
    Outbox,
    open_outbox,
    outbox_limit,
    outboxes_free,
    outboxes_reset,
)
from kvnode._core.state.index_checksums cimport add_checksums
from kvnode._core.state.outcomes cimport outcome_requests, put_results
from kvnode._core.state.requests cimport (
    ALARM_CORRUPT,
    alarms_changed,
    compact_to,
    exec_free,
    exec_init,
    exec_request,
)
from kvnode._core.state.sessions cimport (
    SESSION_CLIENT,
    SESSION_WINDOW,
    Session,
    SessionLimits,
    session_admits,
    session_find,
    session_keep,
    session_outcome,
    session_touch,
    sessions_check,
    sessions_count,
    sessions_flush,
    sessions_load,
)
from kvnode._core.storage.store cimport (
    STATUS_CORRUPT,
    TREE_LEASES,
    TREE_METADATA,
    Status,
    store_abort,
    store_begin_write,
    store_commit,
    store_entries,
)
from kvnode._core.storage.store_txn cimport ReadTxn
from kvnode._core.txn.state_hash cimport EVENT_MALFORMED, EVENT_REPEATED, fold_event
from kvnode._core.txn.writer cimport (
    KeyWriter,
    writer_check_gaps,
    writer_flush,
    writer_set_compacted,
)

from kvnode._core.auth.records import decode_number, number_key
from kvnode._core.shared import metrics
from kvnode.base import limits
from kvnode.base.errors import ConfigError, CorruptionError, DiskError, NewerFormatError
from kvnode.base.versions import FORMAT
from kvnode.base.wire.change_head import replaces_members

cdef Counter PUTS = metrics.PUTS
cdef Counter PUT_BYTES = metrics.PUT_BYTES
cdef Counter DELETES = metrics.DELETES
cdef Gauge REVISION = metrics.REVISION
cdef Gauge COMPACT_REVISION = metrics.COMPACT_REVISION
cdef Histogram LEASE_TTL = metrics.LEASE_TTL

assert limits.SESSION_WINDOW == SESSION_WINDOW
SESSION_LIMITS = (
    limits.SESSIONS_PER_USER_MAX,
    limits.SESSIONS_MAX,
    limits.OUTCOME_BYTES_PER_SESSION_MAX,
    limits.OUTCOME_BYTES_PER_USER_MAX,
    limits.OUTCOME_BYTES_TOTAL_MAX,
)

cdef enum:
    ENTRY_NORMAL = 0
    ENTRY_CONFIGURATION = 1


cdef packed struct EntryHeader:
    uint64_t index
    uint64_t term
    uint32_t type
    uint32_t size  # of the data that follows


# --- one group ------------------------------------------------------------------------------------

cdef Code repeat(
    MachineState *machine,
    const RequestGroup *group,
    Session *session,
    kv_slice outcome,
    kv_buf *out,
) except CODE_RAISED nogil:
    """Answers a group that was executed before from its outcome."""
    cdef RequestExecutor *executor = &machine.executor
    cdef int64_t n = outcome_requests(outcome)
    cdef size_t at
    if n < 0:
        raise_for(STATUS_CORRUPT)
    if n != group.count:  # the sequence was reused for different requests
        return CODE_MALFORMED
    # `lowest` is the sender's lowest unanswered sequence, so the outcomes below it are dropped.
    session_touch(&executor.sessions, session, group.lowest, executor.index)
    machine.repeated += 1
    fold_event(&executor.writer.hash, EVENT_REPEATED, group.session, group.sequence, session.lowest)
    if out != NULL:
        # The slot is the gateway's own number of the group, by which it finds the waiting requests.
        at = res_open_group(out, group.slot, group.incarnation, STATE_REPEATED, CODE_OK)
        put_results(executor.head, outcome, out, at)
    return CODE_OK


cdef inline uint64_t granted_ttl(const kv_buf *leases) noexcept nogil:
    """Returns the TTL of the last lease event, in seconds."""
    return <uint64_t>(<const LeaseEvent *>(leases.p + leases.n) - 1).ttl


cdef Code execute_audited(
    MachineState *machine,
    const RequestGroup *group,
    const EnvelopeRequest *request,
    uint32_t user,
    bint internal,
    kv_buf *out,
) except CODE_RAISED with gil:
    """Like `exec_request`. It first looks up the user, whom the request may delete."""
    cdef KeyWriter *writer = &machine.executor.writer
    # If authentication is off, the audit log gets no user name.
    found = None
    if grants_on(&machine.executor.grants):
        found = auth_tree(writer.txn).get(number_key(user))
    cdef Code code = exec_request(&machine.executor, request, user, internal, out, &machine.outcome)
    if code == CODE_OK:
        _, user_name = decode_number(found or b"")
        (<list>machine.audited).append(
            (
                machine.executor.index,
                request.kind,
                bytes_of(request.body),
                group.user,
                user_name,
                bytes_of(request.author),
            )
        )
    return code


cdef int execute(MachineState *machine, const RequestGroup *group, kv_buf *out) except -1 nogil:
    """Executes the group's requests in order and leaves its outcome in machine.outcome.

    `out` is NULL unless this member responds to the group (invariant 4).
    """
    cdef RequestExecutor *executor = &machine.executor
    # Session 0 means that the group has none (invariant 5).
    cdef bint internal = group.session == 0 or group.user == USER_NODE
    cdef size_t outcome_at
    cdef size_t at = 0  # where the group's results start in `out`
    cdef size_t open_at = 0  # where the current request's result starts
    cdef uint64_t work_before = 0
    cdef uint32_t left
    cdef uint32_t user = 0 if group.user == USER_NODE else group.user
    cdef kv_slice outcome
    cdef EnvelopeRequest request
    cdef kv_rd reader
    cdef Code code
    kv_buf_clear(&machine.outcome)
    executor.budget.stored_max = group.stored_max
    executor.clock_ms = group.time_ms
    if out != NULL:
        at = res_open_group(out, group.slot, group.incarnation, STATE_EXECUTED, CODE_OK)
    envelope_requests(group, &reader, &left)
    while envelope_next_request(&reader, &left, &request) == ITEM_READ:
        if out != NULL:
            open_at = res_open(out, at, request.kind)
            executor.writer.out_max = outbox_limit(&machine.outboxes, out)
            work_before = work_done()
        outcome_at = machine.outcome.n
        if machine.responding and (is_audited(request.kind) or request.kind == KIND_LEASE_PURGE):
            code = execute_audited(machine, group, &request, user, internal, out)
        else:
            code = exec_request(executor, &request, user, internal, out, &machine.outcome)
        if machine.responding:
            meter_request(request.kind, code)
            if request.kind == KIND_LEASE_GRANT and code == CODE_OK:
                LEASE_TTL.observe(granted_ttl(&executor.leases))
        if out == NULL:
            continue
        if out.n > executor.writer.out_max:
            # The response does not fit this member's memory. The request can't be refused for that,
            # because members with more memory execute it. So it is answered like a retry, from its
            # outcome, which has the revision but no values.
            out.n = open_at
            outcome = kv_slice(machine.outcome.p + outcome_at, machine.outcome.n - outcome_at)
            put_results(executor.head, outcome, out, at)
        else:
            res_close(out, at, open_at, code)
        res_set_work(out, open_at, work_done() - work_before)


cdef Code execute_once(
    MachineState *machine, const RequestGroup *group, kv_buf *out
) except CODE_RAISED nogil:
    """Executes a group unless its session has done so before. Returns a Code for the group."""
    cdef RequestExecutor *executor = &machine.executor
    cdef KeyWriter *writer = &executor.writer
    cdef Session *session = session_find(&executor.sessions, group.session)
    cdef kv_slice outcome
    if session == NULL and group.flags & FLAG_CLIENT_SESSION:
        # The session may have ended with its user's login. Then the client is told that instead.
        return (
            grants_need(&executor.grants, writer.txn, group.user, NEED_USER)
            or CODE_OUTCOME_UNKNOWN
        )
    if session == NULL:
        # An ended session has lost its outcomes. The group may have run before, so it is refused.
        return CODE_OUTCOME_UNKNOWN
    # A client's session belongs to one user. A gateway's carries the requests of many.
    if session.flags & SESSION_CLIENT and session.user != group.user:
        return CODE_PERMISSION_DENIED
    # A client must not use a gateway's session, nor a gateway a client's.
    if (session.flags & SESSION_CLIENT) != (group.flags & FLAG_CLIENT_SESSION):
        return CODE_PERMISSION_DENIED
    cdef Code code = session_admits(session, group.sequence, group.lowest)
    if code != CODE_OK:
        return code
    # A stored outcome means that the group was resent after it had been executed.
    if session_outcome(session, group.sequence, &outcome):
        return repeat(machine, group, session, outcome, out)
    execute(machine, group, out)
    session = session_find(&executor.sessions, group.session)  # it may have closed or moved
    if session != NULL:
        session_touch(&executor.sessions, session, group.lowest, executor.index)
        session_keep(
            &executor.sessions,
            session,
            group.sequence,
            kv_slice(machine.outcome.p, machine.outcome.n),
            &writer.hash,
        )
    return CODE_OK


cdef int apply_group(MachineState *machine, const RequestGroup *group) except -1 nogil:
    cdef kv_buf *out = NULL
    cdef Code code = CODE_OK
    if machine.responding and group.member == machine.executor.head.member_id:
        # Each process incarnation of a gateway has its own result buffer.
        out = open_outbox(&machine.outboxes, group.incarnation)
    if group.session:
        code = execute_once(machine, group, out)
    else:
        execute(machine, group, out)
    if out != NULL:
        if code != CODE_OK:
            res_refuse_group(out, group.slot, group.incarnation, group.count, code)
        check_memory(out.err)


# --- one entry ------------------------------------------------------------------------------------

cdef int refuse_entry(MachineState *machine, const uint8_t *p, size_t n, Code code) except -1 nogil:
    """Refuses a malformed batch, and notifies each sender whose group header is readable."""
    cdef size_t at = 0
    cdef const GroupHeader *group = envelope_next_header(p, n, &at)
    fold_event(&machine.executor.writer.hash, EVENT_MALFORMED, machine.executor.index)
    while machine.responding and group != NULL:
        if group.member == machine.executor.head.member_id:
            res_refuse_group(
                open_outbox(&machine.outboxes, group.incarnation),
                group.slot,
                group.incarnation,
                group.count,
                code,
            )
        group = envelope_next_header(p, n, &at)


cdef int raise_newer(const MachineState *machine, uint8_t format) except -1 with gil:
    raise NewerFormatError(f"Raft log entry {machine.executor.index}", format, machine.format)


cdef int apply_batch(MachineState *machine, const uint8_t *p, size_t n) except -1 nogil:
    cdef uint64_t requests
    cdef uint32_t left, groups
    cdef RequestGroup group
    cdef kv_rd reader
    kv_rd_init(&reader, p, n)
    # An entry of a newer format stops this member. Refusing it as malformed would make its state
    # differ from that of the members that can execute it.
    if envelope_read_head(&reader, &left) == ITEM_READ and envelope_format(p) > machine.format:
        raise_newer(machine, envelope_format(p))
    cdef ItemStatus rc = envelope_check_batch(p, n, &groups, &requests)
    if rc != ITEM_READ:
        return refuse_entry(machine, p, n, envelope_code(rc))
    machine.executor.format = envelope_format(p)
    machine.executor.writer.format = max(machine.executor.writer.format, machine.executor.format)
    while envelope_next_group(&reader, &left, &group) == ITEM_READ:
        apply_group(machine, &group)


cdef int apply_configuration(MachineState *machine, const uint8_t *p, size_t n) except -1 with gil:
    """After a recovery, skips the revisions that clients may have seen in writes that are lost."""
    cdef KeyWriter *writer = &machine.executor.writer
    if replaces_members(bytes_of(kv_slice(p, n))):
        writer.revision += <int64_t>limits.REVISION_BUMP
        compact_to(&machine.executor, writer.revision)
        intervals_add(&writer.intervals, writer.revision, time_ms=0, compacted=writer.compacted)


cdef bint entries_continue_log(
    const MachineState *machine, const uint8_t *p, size_t n
) noexcept nogil:
    """Checks invariant 1 before anything is changed."""
    cdef uint64_t index = machine.applied_index
    cdef uint64_t term = machine.applied_term
    cdef const EntryHeader *entry
    cdef kv_rd reader
    kv_rd_init(&reader, p, n)
    while reader.p < reader.end:
        entry = <const EntryHeader *>kv_get_bytes(&reader, sizeof(EntryHeader))
        if entry == NULL or entry.index != index + 1 or entry.term < term:
            return False
        if kv_get_bytes(&reader, entry.size) == NULL:
            return False
        index += 1
        term = entry.term
    return True


# --- TREE_META ------------------------------------------------------------------------------------

cdef int store_compact(MachineState *machine) except -1 nogil:
    cdef RequestExecutor *executor = &machine.executor
    cdef StoredCompaction compaction = StoredCompaction(
        revision=executor.writer.compacted,
        cursor_main=machine.gc_progress.cursor_main,
        cursor_sub=machine.gc_progress.cursor_sub,
        at_limit=machine.gc_progress.cursor_main == machine.gc_progress.pass_limit,
        freed=machine.gc_progress.freed,
    )
    executor.compact_dirty = False
    must(write_compaction(executor.writer.txn, &compaction))


cdef int store_state(MachineState *machine) except -1 nogil:
    """Writes the state that is held in memory. Every transaction of `apply` ends with this."""
    cdef RequestExecutor *executor = &machine.executor
    cdef KeyWriter *writer = &executor.writer
    must(write_applied(writer.txn, machine.applied_index, machine.applied_term))
    must(write_revision(writer.txn, writer.revision, executor.grants.epoch))
    must(write_number(writer.txn, "hash", writer.hash))
    if machine.saved_stored != executor.budget.stored:
        machine.saved_stored = executor.budget.stored
        must(write_number(writer.txn, "stored", machine.saved_stored))
    if executor.compact_dirty:
        store_compact(machine)
    if machine.members.n:
        must(write_value(writer.txn, "members", machine.members.p, machine.members.n))
        machine.members.n = 0
    if executor.alarms_dirty:
        executor.alarms_dirty = False
        must(write_value(writer.txn, "alarms", executor.alarms.p, executor.alarms.n))
    writer_flush(writer)
    sessions_flush(&executor.sessions, writer.txn)


cdef int load_state(MachineState *machine) except -1:
    cdef RequestExecutor *executor = &machine.executor
    cdef KeyWriter *writer = &executor.writer
    cdef StoredCompaction compaction
    cdef kv_slice alarms
    cdef StoreHeads heads
    must(read_heads(writer.txn, &heads))
    machine.applied_index = heads.applied_index
    machine.applied_term = heads.applied_term
    writer.revision = heads.revision
    grants_set_epoch(&executor.grants, heads.auth_epoch)
    # A new store has neither of these two, so they keep their initial values.
    exists(read_number(writer.txn, "hash", &writer.hash))
    exists(read_number(writer.txn, "stored", &machine.saved_stored))
    executor.budget.stored = machine.saved_stored
    must(read_compaction(writer.txn, &compaction, if_never=NEVER_COMPACTED))
    writer_set_compacted(writer, compaction.revision)
    machine.gc_progress.cursor_main = compaction.cursor_main
    machine.gc_progress.cursor_sub = <uint32_t>compaction.cursor_sub
    # The pass's limit is not stored. It matters only if GC has reached it, because the next pass
    # must then scan that revision again (garbage_collection.pyx).
    if compaction.at_limit:
        machine.gc_progress.pass_limit = compaction.cursor_main
    machine.gc_progress.freed = compaction.freed
    if exists(read_alarms(writer.txn, &alarms)):
        kv_put_bytes(&executor.alarms, alarms.p, alarms.n)
        check_memory(executor.alarms.err)
        alarms_changed(executor)
    must(read_layout_format(writer.txn, &writer.format))
    must(intervals_load(&writer.intervals, writer.txn))
    sessions_load(&executor.sessions, writer.txn)
    writer.has_metadata = store_entries(writer.txn, TREE_METADATA) != 0


cdef int bind_to_cluster(MachineState *machine, uint64_t cluster_id) except -1:
    """Checks the stored cluster id, or commits it if the store is new."""
    cdef KeyWriter *writer = &machine.executor.writer
    cdef uint64_t stored = 0
    if not exists(read_number(writer.txn, "cluster", &stored)):
        must(write_number(writer.txn, "cluster", cluster_id))
        return must(commit(machine))
    if stored != cluster_id:
        raise ConfigError(f"this state belongs to cluster {stored:x}, not to {cluster_id:x}")


# --- transactions of the store --------------------------------------------------------------------

cdef int start(MachineState *machine) except -1 nogil:
    cdef KeyWriter *writer = &machine.executor.writer
    machine.started_ns = meter_now_ns()
    writer.puts = writer.put_bytes = writer.deletes = writer.delete_operations = 0
    must(store_begin_write(&writer.txn))


cdef Status commit(MachineState *machine) noexcept nogil:
    return store_commit(&machine.executor.writer.txn)


cdef void abort(MachineState *machine) noexcept nogil:
    """Aborts the transaction if it is still open. This also closes its cursors."""
    store_abort(&machine.executor.writer.txn)


cdef int apply_entries(MachineState *machine, const uint8_t *p, size_t n) except -1 nogil:
    """Applies entries in one transaction, and updates the metrics."""
    cdef RequestExecutor *executor = &machine.executor
    cdef KeyWriter *writer = &executor.writer
    cdef const uint8_t *end = p + n
    cdef const EntryHeader *entry
    # Drop the lease events of the previous call.
    kv_buf_trim(&executor.leases, RESULT_BYTES_KEEP)
    start(machine)
    while p < end:
        entry = <const EntryHeader *>p
        p += sizeof(EntryHeader)
        executor.index = entry.index
        executor.head.raft_term = entry.term
        if entry.type == ENTRY_NORMAL and entry.size:
            apply_batch(machine, p, entry.size)
        elif entry.type == ENTRY_CONFIGURATION:
            apply_configuration(machine, p, entry.size)
        machine.applied_index = executor.index
        machine.applied_term = executor.head.raft_term
        # Members split the Raft log into calls differently, so the hash is sampled for each entry.
        samples_add(&machine.samples, machine.applied_index, writer.hash)
        p += entry.size
    store_state(machine)
    must(commit(machine))
    if machine.responding:
        PUTS.add(writer.puts)
        PUT_BYTES.add(writer.put_bytes)
        DELETES.add(writer.delete_operations)
        REVISION.set(writer.revision)
        COMPACT_REVISION.set(max(writer.compacted, 0))
        meter_applied(meter_now_ns() - machine.started_ns)


cdef class Machine:
    """The state machine over a store. Not thread-safe. It blocks when the store does.

    results_bytes_max: limits the results of one `apply`, unless it is 0. A request whose response
        doesn't fit is still executed, and is answered from its outcome, like a retry.
    """

    def __cinit__(
        self,
        Store store not None,
        unsigned long long member_id,
        unsigned long long cluster_id,
        *,
        session_limits=SESSION_LIMITS,
        unsigned char format=FORMAT,
        uint64_t work_max=limits.REQUEST_WORK_MAX,
        int64_t block_max=limits.BLOCK_ENTRIES_MAX,
        size_t results_bytes_max=0,
    ):
        cdef MachineState *machine = &self.state
        self.store = store
        self.audited = []
        machine.audited = <void *>self.audited
        exec_init(&machine.executor, &store.ops)
        machine.executor.sessions.limits = SessionLimits(
            sessions_per_user=session_limits[0],
            sessions=session_limits[1],
            bytes_per_session=session_limits[2],
            bytes_per_user=session_limits[3],
            bytes=session_limits[4],
        )
        machine.executor.head = RespHeader(
            cluster_id=cluster_id, member_id=member_id, revision=0, raft_term=0
        )
        machine.format = format
        machine.outboxes.bytes_max = results_bytes_max
        machine.executor.budget.work_max = work_max
        machine.executor.writer.counter.block_max = block_max
        try:
            start(machine)
            load_state(machine)
            bind_to_cluster(machine, cluster_id)
        except DiskError as error:
            self.fail(error, "opening the state")
        finally:
            # bind_to_cluster commits only for a new store. Otherwise the transaction is still open.
            abort(machine)

    def __dealloc__(self):
        outboxes_free(&self.state.outboxes)
        kv_buf_free(&self.state.outcome)
        kv_buf_free(&self.state.gc_progress.window.due)
        exec_free(&self.state.executor)

    cdef int require_alive(self) except -1:
        if self.dead:
            raise DiskError("the state machine stopped after an error; open the store again")

    cdef int fail(self, error, str doing) except -1:
        """Marks the machine as dead and raises `error`, adding what it was doing."""
        self.dead = True
        if isinstance(error, CorruptionError):
            raise CorruptionError(f"stored state is corrupt, found while {doing}") from error
        if not isinstance(error, DiskError):
            raise error
        cdef const char *text = self.store.ops.last_error(self.store.ops.env)
        reason = text.decode("utf-8", "replace") if text else "store failed"
        error_type = CorruptionError if self.store.failed_on_corruption() else DiskError
        raise error_type(f"{doing}: {reason}") from error

    def apply(
        self, const unsigned char[::1] entries not None, bint respond=True, bytes members=None
    ):
        """Applies committed entries in one transaction and returns [(incarnation, results)].

        Without `respond` no results are encoded, which suits replaying the Raft log at start-up.
        `members` is the member table after these entries, and is stored with them.
        With `respond`, `audited` then lists compactions, purges, and changes of users and roles:
        (index, kind, body, user, the user's name, the connection's author).
        Errors: AssertionError for a gap, with nothing applied. After CorruptionError, DiskError,
        MemoryError or NewerFormatError the machine is dead.
        """
        cdef MachineState *machine = &self.state
        cdef size_t i
        cdef size_t n = entries.shape[0]
        self.require_alive()
        del self.audited[:]
        if n == 0:
            return []
        if not entries_continue_log(machine, &entries[0], n):
            raise AssertionError(f"entries don't continue applied index {machine.applied_index}")
        machine.responding = respond
        if members is not None:
            machine.members = slice_of(members)
        try:
            with nogil:
                apply_entries(machine, &entries[0], n)
        except BaseException as error:
            # Nothing was committed, so the results and the request counts are dropped too. The
            # state in memory has changed, which is why the machine is dead now (invariant 2).
            abort(machine)
            meter_forget()
            outboxes_reset(&machine.outboxes)
            self.fail(error, f"applying entry {machine.executor.index}")
        cdef const Outbox *outboxes = machine.outboxes.items
        results = [
            (outboxes[i].incarnation, (<char *>outboxes[i].buf.p)[: outboxes[i].buf.n])
            for i in range(machine.outboxes.count)
            if outboxes[i].buf.n
        ]
        outboxes_reset(&machine.outboxes)  # before sending makes another copy
        return results

    # --- GC and status

    def free_some(self, unsigned long long records_max, lowest_reading=None, uint64_t work_max=0):
        """Runs one step of GC, about `records_max` records. Returns whether more is left.

        `lowest_reading` is the lowest revision that is still being read on this node, or None.
        The step also ends after `work_max` on the work clock (shared/work), unless that is 0.
        """
        cdef MachineState *machine = &self.state
        cdef int64_t deleted = 0
        self.require_alive()
        self.work_done_bytes = 0
        if machine.executor.writer.compacted <= 0:  # no compaction has made a record obsolete
            return False
        cdef uint64_t limit = machine.executor.writer.compacted
        if lowest_reading is not None and lowest_reading < limit:
            # A read that started before the compaction still needs its records.
            limit = lowest_reading
        if not gc_pending(&machine.gc_progress, limit):
            return False
        try:
            with nogil:
                start(machine)
                deleted = gc_step(
                    &machine.executor.writer,
                    &machine.gc_progress,
                    limit,
                    records_max or 1,
                    work_max,
                    &self.work_done_bytes,
                )
                store_compact(machine)
                must(commit(machine))
        except BaseException as error:
            abort(machine)
            self.fail(error, f"collecting garbage at revision {machine.gc_progress.cursor_main}")
        cdef bint more = gc_pending(&machine.gc_progress, limit)
        meter_freed(machine.started_ns, deleted, more)
        return more

    def add_checksums(self, uint64_t keys_max, uint64_t work_max=0):
        """Runs one step of state/index_checksums. Returns whether more is left.

        FORMAT_INDEX_CHECKSUMS must be in force. Errors: as for `apply`.
        """
        cdef MachineState *machine = &self.state
        cdef bint more
        self.require_alive()
        try:
            with nogil:
                start(machine)
                more = add_checksums(&machine.executor.writer, keys_max, work_max)
                must(commit(machine))
        except BaseException as error:
            abort(machine)
            self.fail(error, "adding checksums to the key index")
        return more

    @property
    def lease_events(self):
        """The LeaseEvents (leases.pxd) of the last call of `apply`."""
        return self.state.executor.leases.p[:self.state.executor.leases.n]

    def check(self):
        """Checks the counters of the sessions, and the gaps. For tests and the simulator."""
        sessions_check(&self.state.executor.sessions)
        writer_check_gaps(&self.state.executor.writer)

    def state_hashes(self):
        """Returns {index: state hash after that entry} for the remembered indexes."""
        cdef const MachineState *machine = &self.state
        hashes = {}
        if machine.applied_index:
            hashes[machine.applied_index] = machine.executor.writer.hash
        return hashes | samples_by_index(&machine.samples)

    cdef snapshot(self, str doing):
        self.require_alive()
        try:
            return ReadTxn(self.store)
        except DiskError as error:
            self.fail(error, doing)

    def lease_count(self):
        """Returns the number of leases. Uses a read transaction."""
        with self.snapshot("counting leases") as txn:
            return txn.entries(TREE_LEASES)

    def used_bytes(self):
        """Returns the size of the live data, which the quota limits. Uses a read transaction."""
        with self.snapshot("reading the store's size") as txn:
            return txn.used_bytes()

    @property
    def applied_index(self):
        return self.state.applied_index

    @property
    def applied_term(self):
        return self.state.applied_term

    @property
    def revision(self):
        return self.state.executor.writer.revision

    @property
    def compact_revision(self):
        """-1 before the first compaction."""
        return self.state.executor.writer.compacted

    @property
    def auth_epoch(self):
        """It rises with each change to users or roles (base/auth_epoch)."""
        return self.state.executor.grants.epoch

    @property
    def freed_revision(self):
        """Reads below this revision may miss records."""
        return self.state.gc_progress.freed

    @property
    def stored_bytes(self):
        """The logical bytes put since the last compaction."""
        return self.state.executor.budget.stored

    @property
    def written_bytes(self):
        """The size of the records that the last transaction wrote, counted like work_done_bytes."""
        cdef const KeyWriter *writer = &self.state.executor.writer
        return RECORD_BYTES * (writer.puts + writer.deletes) + writer.put_bytes

    @property
    def last_work(self):
        """The units that the last request was charged (txn/work_budget)."""
        return self.state.executor.budget.work

    @property
    def last_largest_work(self):
        """The part of `last_work` that its most expensive operation took, which is free."""
        return self.state.executor.budget.largest

    @property
    def last_outcome(self):
        """The outcome of the last group that was executed (requests.pyx)."""
        return bytes_of(kv_slice(self.state.outcome.p, self.state.outcome.n))

    @property
    def state_hash(self):
        return self.state.executor.writer.hash

    @property
    def session_count(self):
        return sessions_count(&self.state.executor.sessions)

    @property
    def outcome_bytes(self):
        """The size of the outcomes in the sessions of clients."""
        return self.state.executor.sessions.clients.size

    @property
    def alarms(self):
        """(alarm, member) pairs, sorted."""
        cdef const StoredAlarm *alarms = <const StoredAlarm *>self.state.executor.alarms.p
        return [
            (alarms[i].alarm, alarms[i].member)
            for i in range(self.state.executor.alarms.n // sizeof(StoredAlarm))
        ]

    @property
    def quarantined(self):
        """The members with a CORRUPT alarm that affects only them."""
        cdef const StoredAlarm *alarms = <const StoredAlarm *>self.state.executor.alarms.p
        return [
            alarms[i].member
            for i in range(self.state.executor.alarms.n // sizeof(StoredAlarm))
            if alarms[i].alarm == ALARM_CORRUPT and alarms[i].flags & ALARM_AUTOMATIC
        ]

    @property
    def repeated_groups(self):
        """The number of groups that this machine answered from their stored outcome."""
        return self.state.repeated
