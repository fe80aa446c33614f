"""The apply loop: applies committed log entries to the store and produces their results.

The applier calls `apply` with one or more entries. They are applied in one write transaction,
which also stores the applied index and term, the revision, the state hash and the sessions that
were used. requests.pyx executes the requests, without the GIL and without Python objects.

The input is a sequence of entries, each u64 index, u64 term, u32 type, u32 length, data. An entry
of type 0 with data is a batch (see envelope.pyx). The entry with which a recovery replaces the
members raises the revision and compacts up to it. The one that raises the format runs its
migrations. Any other entry only advances the applied index.

The state machine keeps these values in TREE_META. Numbers are little-endian u64:

    "applied"  index, term
    "rev"      current revision (1 if the key is missing). After the first auth change also:
               auth revision << 1 | whether authentication is on
    "hash"     state hash
    "compact"  compact revision, cursor main, cursor sub (bit 63: AT_LIMIT), freed. Missing before
               the first compaction. The last three are this member's progress of freeing
    "stored"   logical bytes put since the last compaction (mvcc/budget); 0 if missing
    "alarms"   16 bytes each: u64 member, i32 alarm, u32 flags (bit 0: only that member);
               sorted by alarm, member
    "members"  the member table that the caller passes with an entry (net/members)
    "cluster"  cluster id
    "eras"     the times of the revisions (mvcc/eras); missing before the first one

Each group is first looked up in its session's window. If it was executed before, the stored outcome
answers it. Otherwise its requests run in order and the outcome is stored. A refused group changes
nothing. If any part of a batch is malformed, the whole batch is refused.

Invariants:
1. Entries arrive without gaps, and terms never decrease. This is asserted.
2. After an error the transaction is aborted and the machine is dead, because its memory may be
   ahead of the store. The caller has to create a new one.
3. The state and its hash do not depend on how entries are split into calls, on freeing, or on
   which member responds.
4. Results are produced only for groups that this member proposed.
5. A client's group always has a session. Groups without one, or of USER_NODE, are internal and
   need no permission.

Members batch entries differently and are rarely at the same index. To compare them, `samples` keeps
the hash at the last 32 indexes, and at the last 32 multiples of 32, 1,024 and 32,768. Two members
that are less than a million entries apart have an index in common.

The state depends on no randomness, and on no clock but the one in the log. The caller decides when
to free or raise an alarm.
"""

from libc.stdint cimport int64_t, uint32_t
from libc.stdlib cimport free, realloc
from libc.string cimport memset, strlen

from kvnode._core.auth.grants cimport grants_need, grants_on, grants_set_epoch
from kvnode._core.auth.records cimport auth_tree
from kvnode._core.auth.users cimport EPOCH_FIRST
from kvnode._core.bytes.buf cimport (
    kv_buf_clear, kv_buf_free, kv_buf_trim, kv_get_bytes, kv_load_u64, kv_put_bytes, kv_rd,
    kv_rd_init,
)
from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.codec.envelope cimport (
    ENV_GROUP_BYTES, ENV_HEAD_BYTES, ENV_ITEM, FLAG_CLIENT_SESSION, STATE_EXECUTED, STATE_REPEATED,
    Group, GroupHeader, Request, env_check_batch, env_code, env_next_group, env_next_request,
    env_read_head, env_requests, res_close, res_open, res_open_group, res_refuse_group,
)
from kvnode._core.codec.kv_messages cimport RespHeader
from kvnode._core.lease.leases cimport LeaseEvent
from kvnode._core.mvcc.counts cimport counter_flush
from kvnode._core.state.freeing cimport RECORD_BYTES, free_slice, freeing_pending
from kvnode._core.mvcc.eras cimport eras_add, eras_load, eras_store
from kvnode._core.mvcc.ranges cimport AT_LIMIT_BIT, Heads, read_heads, read_numbers
from kvnode._core.mvcc.records cimport REC_CORRUPT, check_memory, exists, must, raise_for
from kvnode._core.mvcc.txn_executor cimport too_large
from kvnode._core.mvcc.writer cimport (
    EVENT_COMPACT, EVENT_MALFORMED, EVENT_REPEATED, Writer, fold_event,
)
from kvnode._core.shared.codes cimport (
    CODE_MALFORMED, CODE_OK, CODE_OUTCOME_UNKNOWN, CODE_PERMISSION_DENIED,
    KIND_AUTH_ENABLE, KIND_COMPACT, KIND_LEASE_GRANT, KIND_ROLE_REVOKE_PERMISSION, NEED_USER,
    USER_NODE,
)
from kvnode._core.shared.meters cimport Counter, Gauge, Histogram, meter_now_ns
from kvnode._core.shared.request_meters cimport (
    meter_applied, meter_forget, meter_freed, meter_request,
)
from kvnode._core.state.outcomes cimport outcome_requests, put_results
from kvnode._core.state.requests cimport (
    ALARM_CORRUPT, ALARM_ONE_MEMBER, Alarm, alarms_changed, exec_free, exec_init, exec_request,
)
from kvnode._core.state.sessions cimport (
    SESSION_CLIENT, SESSION_WINDOW, Session, SessionLimits, session_admits, session_find,
    session_keep, session_outcome, session_touch, sessions_count, sessions_flush, sessions_load,
)
from kvnode._core.storage.store cimport TREE_LEASES, TREE_META
from kvnode._core.storage.store_txn cimport ReadTxn, WriteTxn

from kvnode._core.auth.records import NUMBER
from kvnode._core.shared import metrics
from kvnode.base import codes, limits
from kvnode.base.errors import ConfigError, CorruptionError, DiskError, NewerFormatError
from kvnode.base.versions import FORMAT

cdef Counter PUTS = metrics.PUTS
cdef Counter PUT_BYTES = metrics.PUT_BYTES
cdef Counter DELETES = metrics.DELETES
cdef Gauge REVISION = metrics.REVISION
cdef Gauge COMPACT_REVISION = metrics.COMPACT_REVISION
cdef Histogram LEASE_TTL = metrics.LEASE_TTL

assert limits.SESSION_WINDOW == SESSION_WINDOW
SESSION_LIMITS = (
    limits.SESSIONS_PER_USER_MAX, limits.SESSIONS_MAX, limits.OUTCOME_BYTES_PER_SESSION_MAX,
    limits.OUTCOME_BYTES_PER_USER_MAX, limits.OUTCOME_BYTES_TOTAL_MAX)

cdef enum:
    ENTRY_NORMAL = 0
    ENTRY_CONFIGURATION = 1
    OUT_KEEP = 4 << 20         # larger result buffers are released after use
    OUTS_KEEP = 64


cdef packed struct EntryHeader:
    uint64_t index
    uint64_t term
    uint32_t type
    uint32_t size              # of the data that follows


# A flag in the stored cursor sub. The cursor is in the last revision of its pass, whose tombstones
# are examined but kept.
cdef uint64_t AT_LIMIT = <uint64_t>1 << AT_LIMIT_BIT


# --- results --------------------------------------------------------------------------------------

cdef kv_buf *out_for(Loop *m, uint64_t incarnation) except NULL nogil:
    """Returns the buffer for the results of a gateway incarnation."""
    cdef Outbox *outs
    cdef size_t i, cap
    for i in range(m.outs_n):
        if m.outs[i].incarnation == incarnation:
            return &m.outs[i].buf
    if m.outs_n == m.outs_cap:
        cap = m.outs_cap * 2 if m.outs_cap else 8
        outs = <Outbox *>realloc(m.outs, cap * sizeof(Outbox))
        check_memory(outs == NULL)
        memset(&outs[m.outs_cap], 0, (cap - m.outs_cap) * sizeof(Outbox))
        m.outs = outs
        m.outs_cap = cap
    m.outs[m.outs_n].incarnation = incarnation
    m.outs_n += 1
    return &m.outs[m.outs_n - 1].buf


cdef void reset_outs(Loop *m) noexcept nogil:
    cdef size_t i
    for i in range(m.outs_n):
        kv_buf_trim(&m.outs[i].buf, OUT_KEEP if i < OUTS_KEEP else 0)
    m.outs_n = 0


# --- one group ------------------------------------------------------------------------------------

cdef int repeat(Loop *m, const Group *g, Session *s, kv_slice outcome, kv_buf *out) except -1 nogil:
    """Answers a group that was executed before from its outcome. Returns CODE_*."""
    cdef Exec *x = &m.x
    cdef int64_t n = outcome_requests(outcome)
    cdef size_t at
    if n < 0:
        raise_for(REC_CORRUPT)
    if n != g.count:                    # the sequence was reused for different requests
        return CODE_MALFORMED
    session_touch(&x.sessions, s, g.lowest, x.index)
    m.repeated += 1
    fold_event(&x.w.hash, EVENT_REPEATED, g.session, g.sequence, s.lowest, NULL, 0)
    if out != NULL:
        at = res_open_group(out, g.slot, g.incarnation, STATE_REPEATED, CODE_OK)
        put_results(x.head, outcome, out, at)
    return CODE_OK


cdef inline uint64_t granted_ttl(const kv_buf *leases) noexcept nogil:
    """Returns the TTL of the last lease event, in seconds."""
    return <uint64_t>(<const LeaseEvent *>(leases.p + leases.n) - 1).ttl


cdef inline bint is_audited(int kind) noexcept nogil:
    return kind == KIND_COMPACT or KIND_AUTH_ENABLE <= kind <= KIND_ROLE_REVOKE_PERMISSION


cdef int execute_audited(Loop *m, const Group *g, const Request *q, uint32_t user, bint internal,
                         kv_buf *out) except -1 with gil:
    """Like `exec_request`. It first looks up the user, whom the request may delete."""
    cdef Writer *w = &m.x.w
    found = None
    if grants_on(&m.x.grants):
        found = auth_tree(w.ops, w.txn).get(NUMBER + (<object>user).to_bytes(4, "big"))
    cdef int code = exec_request(&m.x, q, user, internal, out, &m.outcome)
    if code == CODE_OK:
        user_name = (found or b"")[4:]      # it follows the user's number of tokens
        (<list>m.audited).append(
            (m.x.index, q.kind, bytes_of(q.body), g.user, user_name, bytes_of(q.author)))
    return code


cdef int execute(Loop *m, const Group *g, kv_buf *out) except -1 nogil:
    """Executes the group's requests in order and leaves its outcome in m.outcome."""
    cdef Exec *x = &m.x
    cdef bint internal = g.session == 0 or g.user == USER_NODE
    cdef size_t at = 0, open_at = 0, outcome_at
    cdef uint32_t left, user = 0 if g.user == USER_NODE else g.user
    cdef kv_slice outcome
    cdef Request q
    cdef kv_rd r
    cdef int code
    kv_buf_clear(&m.outcome)
    x.budget.stored_max = g.stored_max
    x.clock_ms = g.time_ms
    if out != NULL:
        at = res_open_group(out, g.slot, g.incarnation, STATE_EXECUTED, CODE_OK)
    env_requests(g, &r, &left)
    while env_next_request(&r, &left, &q) == ENV_ITEM:
        if out != NULL:
            open_at = res_open(out, at, q.kind)
        outcome_at = m.outcome.n
        if m.responding and is_audited(q.kind):
            code = execute_audited(m, g, &q, user, internal, out)
        else:
            code = exec_request(x, &q, user, internal, out, &m.outcome)
        if m.responding:
            meter_request(q.kind, code)
            if q.kind == KIND_LEASE_GRANT and code == CODE_OK:
                LEASE_TTL.observe(granted_ttl(&x.leases))
        if out != NULL and too_large(out, open_at):
            out.n = open_at                # respond as to a retry
            outcome = kv_slice(m.outcome.p + outcome_at, m.outcome.n - outcome_at)
            put_results(x.head, outcome, out, at)
        elif out != NULL:
            res_close(out, at, open_at, <uint8_t>code)


cdef int execute_once(Loop *m, const Group *g, kv_buf *out) except -1 nogil:
    """Executes a group unless its session has done so before. Returns CODE_* for the group."""
    cdef Exec *x = &m.x
    cdef Writer *w = &x.w
    cdef Session *s = session_find(&x.sessions, g.session)
    cdef kv_slice outcome
    if s == NULL and g.flags & FLAG_CLIENT_SESSION:
        # The session may have ended with its user's login. Then the client is told that instead.
        return (grants_need(&x.grants, w.ops, w.txn, g.user, NEED_USER)
                or CODE_OUTCOME_UNKNOWN)
    if s == NULL:
        return CODE_OUTCOME_UNKNOWN
    # A gateway's session carries the requests of many users.
    if s.flags & SESSION_CLIENT and s.user != g.user:
        return CODE_PERMISSION_DENIED
    if (s.flags & SESSION_CLIENT) != (g.flags & FLAG_CLIENT_SESSION):
        return CODE_PERMISSION_DENIED
    cdef int code = session_admits(s, g.sequence, g.lowest)
    if code != CODE_OK:
        return code
    if session_outcome(s, g.sequence, &outcome):
        return repeat(m, g, s, outcome, out)
    execute(m, g, out)
    s = session_find(&x.sessions, g.session)      # it may have closed or moved
    if s != NULL:
        session_touch(&x.sessions, s, g.lowest, x.index)
        session_keep(&x.sessions, s, g.sequence, kv_slice(m.outcome.p, m.outcome.n), &w.hash)
    return CODE_OK


cdef int apply_group(Loop *m, const Group *g) except -1 nogil:
    cdef kv_buf *out = NULL
    cdef int code = CODE_OK
    if m.responding and g.member == m.x.head.member_id:
        out = out_for(m, g.incarnation)
    if g.session:
        code = execute_once(m, g, out)
    else:
        execute(m, g, out)
    if out != NULL:
        if code != CODE_OK:
            res_refuse_group(out, g.slot, g.incarnation, g.count, <uint8_t>code)
        check_memory(out.err)


# --- one entry ------------------------------------------------------------------------------------

cdef int refuse_entry(Loop *m, const uint8_t *p, size_t n, int code) except -1 nogil:
    """Refuses a malformed batch, and notifies each sender whose group header is readable."""
    cdef const GroupHeader *group
    cdef size_t at = ENV_HEAD_BYTES
    fold_event(&m.x.w.hash, EVENT_MALFORMED, m.x.index, 0, 0, NULL, 0)
    while m.responding and n >= at and n - at >= ENV_GROUP_BYTES:
        group = <const GroupHeader *>(p + at)
        if group.member == m.x.head.member_id:
            res_refuse_group(out_for(m, group.incarnation), group.slot, group.incarnation,
                             group.count, <uint8_t>code)
        at += ENV_GROUP_BYTES + <uint64_t>group.size


cdef int raise_newer(const Loop *m, uint8_t format) except -1 with gil:
    raise NewerFormatError(f"entry {m.x.index} of the log", format, m.format)


cdef int apply_batch(Loop *m, const uint8_t *p, size_t n) except -1 nogil:
    cdef uint64_t requests
    cdef uint32_t left, groups
    cdef Group g
    cdef kv_rd r
    kv_rd_init(&r, p, n)
    if env_read_head(&r, &left) == ENV_ITEM and p[0] > m.format:
        raise_newer(m, p[0])
    cdef int rc = env_check_batch(p, n, &groups, &requests)
    if rc != ENV_ITEM:
        return refuse_entry(m, p, n, env_code(rc))
    while env_next_group(&r, &left, &g) == ENV_ITEM:
        apply_group(m, &g)


cdef int apply_configuration(Loop *m, const uint8_t *p, size_t n) except -1 with gil:
    """After a recovery, skips the revisions that clients may have seen in writes that are lost."""
    cdef Writer *w = &m.x.w
    if n > 1 and p[1] & codes.CHANGE_REPLACES:
        w.revision += <int64_t>limits.REVISION_BUMP
        w.compacted = w.revision
        eras_add(&w.eras, w.revision, time_ms=0, compacted=w.compacted)
        m.x.compact_dirty = True
        m.x.budget.stored = 0
        fold_event(&w.hash, EVENT_COMPACT, w.revision, 0, 0, NULL, 0)
    for migration in (<object>m.migrations or {}).get(m.x.index, ()):
        migrate(m, migration)


cdef int migrate(Loop *m, migration) except -1:
    """Lends the open transaction to a migration, which sees all earlier entries in it."""
    cdef WriteTxn txn = WriteTxn.__new__(WriteTxn, <Store>m.store)
    store_state(m)
    txn.txn = m.x.w.txn
    try:
        migration(txn)
    finally:
        txn.txn = NULL


cdef bint entries_fit(const Loop *m, const uint8_t *p, size_t n) noexcept nogil:
    """Checks invariant 1 before anything is changed."""
    cdef uint64_t index = m.applied_index, term = m.applied_term
    cdef const EntryHeader *entry
    cdef kv_rd r
    kv_rd_init(&r, p, n)
    while r.p < r.end:
        entry = <const EntryHeader *>kv_get_bytes(&r, sizeof(EntryHeader))
        if entry == NULL or entry.index != index + 1 or entry.term < term:
            return False
        if kv_get_bytes(&r, entry.size) == NULL:
            return False
        index += 1
        term = entry.term
    return True


cdef inline void sample_hash(Loop *m) noexcept nogil:
    """Remembers the state hash at the applied index."""
    cdef uint64_t index = m.applied_index, n = index
    cdef HashSample *sample
    cdef int level
    for level in range(SAMPLE_LEVELS):
        sample = &m.samples[level][n % SAMPLE_ROWS]
        sample.index = index
        sample.hash = m.x.w.hash
        if n % (1 << SAMPLE_SHIFT):
            return
        n >>= SAMPLE_SHIFT


# --- TREE_META ------------------------------------------------------------------------------------

cdef int put_meta(Loop *m, const char *name, const void *p, size_t n) except -1 nogil:
    cdef kv_slice key = kv_slice(<const uint8_t *>name, strlen(name))
    must(m.x.w.ops.put(m.x.w.txn, TREE_META, key, kv_slice(<const uint8_t *>p, n)))


cdef int store_compact(Loop *m) except -1 nogil:
    cdef Exec *x = &m.x
    cdef uint64_t[4] row = [x.w.compacted, x.cursor_main, x.cursor_sub, x.freed]
    if x.cursor_main == x.pass_limit:
        row[2] |= AT_LIMIT
    x.compact_dirty = False
    put_meta(m, "compact", row, sizeof(row))


cdef int store_state(Loop *m) except -1 nogil:
    """Writes the state that is held in memory. Every transaction of `apply` ends with this."""
    cdef Exec *x = &m.x
    cdef Writer *w = &x.w
    cdef uint64_t[2] applied = [m.applied_index, m.applied_term]
    cdef uint64_t[2] rev = [w.revision, x.grants.epoch]
    put_meta(m, "applied", applied, 16)
    put_meta(m, "rev", rev, 8 if x.grants.epoch == EPOCH_FIRST else 16)
    put_meta(m, "hash", &w.hash, 8)
    if m.saved_stored != x.budget.stored:
        m.saved_stored = x.budget.stored
        put_meta(m, "stored", &m.saved_stored, 8)
    if x.compact_dirty:
        store_compact(m)
    if m.members.n:
        put_meta(m, "members", m.members.p, m.members.n)
        m.members.n = 0
    if x.alarms_dirty:
        x.alarms_dirty = False
        put_meta(m, "alarms", x.alarms.p, x.alarms.n)
    must(eras_store(&w.eras, w.ops, w.txn))
    counter_flush(&w.counter, w.txn)
    sessions_flush(&x.sessions, w.ops, w.txn)


cdef int load_state(Loop *m) except -1:
    cdef Exec *x = &m.x
    cdef Writer *w = &x.w
    cdef uint64_t[4] compact = [w.compacted, 0, 0, 0]
    cdef kv_slice alarms
    cdef Heads heads
    must(read_heads(w.ops, w.txn, &heads))
    m.applied_index = heads.applied_index
    m.applied_term = heads.applied_term
    w.revision = heads.revision
    grants_set_epoch(&x.grants, heads.auth_epoch)
    must(read_numbers(w.ops, w.txn, "hash", &w.hash, n_min=1, n_max=1))
    must(read_numbers(w.ops, w.txn, "stored", &m.saved_stored, n_min=1, n_max=1))
    x.budget.stored = m.saved_stored
    must(read_numbers(w.ops, w.txn, "compact", compact, n_min=4, n_max=4))
    w.compacted = <int64_t>compact[0]
    x.cursor_main = compact[1]
    x.cursor_sub = <uint32_t>compact[2]
    x.pass_limit = compact[1] if compact[2] & AT_LIMIT else 0
    x.freed = compact[3]
    if exists(w.ops.get(w.txn, TREE_META, slice_of(b"alarms"), &alarms)):
        if alarms.n % sizeof(Alarm):
            raise_for(REC_CORRUPT)
        kv_put_bytes(&x.alarms, alarms.p, alarms.n)
        check_memory(x.alarms.err)
        alarms_changed(x)
    must(eras_load(&w.eras, w.ops, w.txn))
    sessions_load(&x.sessions, w.ops, w.txn)


cdef int check_cluster(Loop *m, uint64_t cluster_id) except -1:
    """Checks the stored cluster id, or commits it if the store is new."""
    cdef Writer *w = &m.x.w
    cdef kv_slice value
    if not exists(w.ops.get(w.txn, TREE_META, slice_of(b"cluster"), &value)):
        put_meta(m, "cluster", &cluster_id, 8)
        return must(commit(m))
    if value.n != 8:
        raise_for(REC_CORRUPT)
    cdef uint64_t stored = kv_load_u64(value.p)
    if stored != cluster_id:
        raise ConfigError(f"this state belongs to cluster {stored:x}, not to {cluster_id:x}")


# --- transactions of the store --------------------------------------------------------------------

cdef int start(Loop *m) except -1 nogil:
    cdef Writer *w = &m.x.w
    m.started_ns = meter_now_ns()
    w.puts = w.put_bytes = w.deletes = 0
    must(w.ops.begin_write(w.ops.env, &w.txn))


cdef int commit(Loop *m) noexcept nogil:
    cdef Writer *w = &m.x.w
    cdef int rc = w.ops.commit(w.txn)
    w.txn = NULL
    return rc


cdef void abort(Loop *m) noexcept nogil:
    """Aborts the transaction if it is still open. This also closes its cursors."""
    cdef Writer *w = &m.x.w
    if w.txn != NULL:
        w.ops.abort(w.txn)
        w.txn = NULL


cdef int apply_entries(Loop *m, const uint8_t *p, size_t n) except -1 nogil:
    """Applies entries in one transaction, and updates the metrics."""
    cdef Exec *x = &m.x
    cdef Writer *w = &x.w
    cdef const uint8_t *end = p + n
    cdef const EntryHeader *entry
    reset_outs(m)
    kv_buf_trim(&x.leases, OUT_KEEP)
    start(m)
    while p < end:
        entry = <const EntryHeader *>p
        p += sizeof(EntryHeader)
        x.index = entry.index
        x.head.raft_term = entry.term
        if entry.type == ENTRY_NORMAL and entry.size:
            apply_batch(m, p, entry.size)
        elif entry.type == ENTRY_CONFIGURATION:
            apply_configuration(m, p, entry.size)
        m.applied_index = x.index
        m.applied_term = x.head.raft_term
        sample_hash(m)
        p += entry.size
    store_state(m)
    must(commit(m))
    if m.responding:
        PUTS.add(w.puts)
        PUT_BYTES.add(w.put_bytes)
        DELETES.add(w.deletes)
        REVISION.set(w.revision)
        COMPACT_REVISION.set(max(w.compacted, 0))
        meter_applied(meter_now_ns() - m.started_ns)


cdef class Machine:
    """The state machine over a store. Not thread-safe. It blocks when the store does."""

    def __cinit__(self, Store store not None, unsigned long long member_id,
                  unsigned long long cluster_id, *, session_limits=SESSION_LIMITS,
                  unsigned char format=FORMAT, uint64_t work_max=limits.REQUEST_WORK_MAX,
                  int64_t block_max=limits.BLOCK_ENTRIES_MAX):
        cdef Loop *m = &self.loop
        self.store = store
        self.audited = []
        m.audited = <void *>self.audited
        m.store = <void *>store
        exec_init(&m.x, &store.ops)
        m.x.sessions.limits = SessionLimits(
            session_limits[0], session_limits[1], session_limits[2], session_limits[3],
            session_limits[4])
        m.x.head = RespHeader(cluster_id=cluster_id, member_id=member_id, revision=0, raft_term=0)
        m.format = format
        m.x.budget.work_max = work_max
        m.x.w.counter.block_max = block_max
        try:
            start(m)
            load_state(m)
            check_cluster(m, cluster_id)
        except DiskError as error:
            self.fail(error, "opening the state")
        finally:
            abort(m)

    def __dealloc__(self):
        cdef size_t i
        for i in range(self.loop.outs_cap):
            kv_buf_free(&self.loop.outs[i].buf)
        free(self.loop.outs)
        kv_buf_free(&self.loop.outcome)
        kv_buf_free(&self.window.due)
        exec_free(&self.loop.x)

    cdef int check(self) except -1:
        if self.dead:
            raise DiskError("the state machine stopped after an error; open the store again")

    cdef int fail(self, error, str doing) except -1:
        """Marks the machine as dead and raises `error`, adding what it was doing."""
        self.dead = True
        if isinstance(error, CorruptionError):
            raise CorruptionError(f"stored state is damaged, found while {doing}") from error
        if not isinstance(error, DiskError):
            raise error
        cdef const char *text = self.store.ops.last_error(self.store.ops.env)
        reason = text.decode("utf-8", "replace") if text else "store failed"
        raise DiskError(f"{doing}: {reason}") from error

    def apply(self, const unsigned char[::1] entries not None, bint respond=True,
              bytes members=None, dict migrations=None):
        """Applies committed entries in one transaction and returns [(incarnation, results)].

        Without `respond` no results are encoded, which suits replaying the log at start-up.
        `members` is the member table after these entries, and is stored with them.
        `migrations` lists those of state/migrations by the index of their configuration change.
        With `respond`, `audited` then lists the compactions and the changes of users and roles:
        (index, kind, body, user, the user's name, the connection's author).
        Errors: AssertionError for a gap, with nothing applied. After CorruptionError, DiskError,
        MemoryError or NewerFormatError the machine is dead.
        """
        cdef Loop *m = &self.loop
        cdef size_t i, n = entries.shape[0]
        self.check()
        del self.audited[:]
        if n == 0:
            return []
        if not entries_fit(m, &entries[0], n):
            raise AssertionError(f"entries don't continue applied index {m.applied_index}")
        m.responding = respond
        m.migrations = <void *>migrations
        if members is not None:
            m.members = slice_of(members)
        try:
            with nogil:
                apply_entries(m, &entries[0], n)
        except BaseException as error:
            abort(m)
            meter_forget()
            self.fail(error, f"applying entry {m.x.index}")
        cdef const Outbox *outs = m.outs
        return [
            (outs[i].incarnation, (<char *>outs[i].buf.p)[:outs[i].buf.n])
            for i in range(m.outs_n) if outs[i].buf.n
        ]

    # --- freeing and status

    def free_some(self, unsigned long long budget, lowest_reading=None):
        """Runs one slice of freeing, about `budget` records. Returns whether more is left.

        `lowest_reading` is the lowest revision that is still being read on this node, or None.
        """
        cdef Loop *m = &self.loop
        cdef int64_t deleted = 0
        self.check()
        self.paid_bytes = 0
        if m.x.w.compacted <= 0:
            return False
        cdef uint64_t limit = m.x.w.compacted
        if lowest_reading is not None and lowest_reading < limit:
            limit = lowest_reading
        if not freeing_pending(&m.x, &self.window, limit):
            return False
        try:
            with nogil:
                start(m)
                deleted = free_slice(&m.x, &self.window, limit, budget or 1, &self.paid_bytes)
                store_compact(m)
                must(commit(m))
        except BaseException as error:
            abort(m)
            self.fail(error, f"freeing at revision {m.x.cursor_main}")
        cdef bint more = freeing_pending(&m.x, &self.window, limit)
        meter_freed(m.started_ns, deleted, more)
        return more

    @property
    def lease_events(self):
        """The LeaseEvents (leases.pxd) of the last call of `apply`."""
        return self.loop.x.leases.p[:self.loop.x.leases.n]

    def state_hashes(self):
        """Returns {index: state hash after that entry} for the remembered indexes."""
        cdef const Loop *m = &self.loop
        cdef int level, row
        out = {m.applied_index: m.x.w.hash} if m.applied_index else {}
        for level in range(SAMPLE_LEVELS):
            for row in range(SAMPLE_ROWS):
                if m.samples[level][row].index:
                    out[m.samples[level][row].index] = m.samples[level][row].hash
        return out

    cdef snapshot(self, str doing):
        self.check()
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
        return self.loop.applied_index

    @property
    def applied_term(self):
        return self.loop.applied_term

    @property
    def revision(self):
        return self.loop.x.w.revision

    @property
    def compact_revision(self):
        """-1 before the first compaction."""
        return self.loop.x.w.compacted

    @property
    def freed_revision(self):
        """Reads below this revision may miss records."""
        return self.loop.x.freed

    @property
    def stored_bytes(self):
        """The logical bytes put since the last compaction."""
        return self.loop.x.budget.stored

    @property
    def written_bytes(self):
        """The size of the records that the last transaction wrote, counted like paid_bytes."""
        cdef const Writer *w = &self.loop.x.w
        return RECORD_BYTES * (w.puts + w.deletes) + w.put_bytes

    @property
    def last_work(self):
        """The units that the last request was charged (mvcc/budget)."""
        return self.loop.x.budget.work

    @property
    def state_hash(self):
        return self.loop.x.w.hash

    @property
    def session_count(self):
        return sessions_count(&self.loop.x.sessions)

    @property
    def outcome_bytes(self):
        """The size of the outcomes in the sessions of clients."""
        return self.loop.x.sessions.clients.size

    @property
    def alarms(self):
        """(alarm, member) pairs, sorted."""
        cdef const Alarm *list = <const Alarm *>self.loop.x.alarms.p
        return [(list[i].alarm, list[i].member)
                for i in range(self.loop.x.alarms.n // sizeof(Alarm))]

    @property
    def quarantined(self):
        """The members with a CORRUPT alarm that affects only them."""
        cdef const Alarm *list = <const Alarm *>self.loop.x.alarms.p
        return [list[i].member for i in range(self.loop.x.alarms.n // sizeof(Alarm))
                if list[i].alarm == ALARM_CORRUPT and list[i].flags & ALARM_ONE_MEMBER]

    @property
    def repeated_groups(self):
        """The number of groups that this machine answered from their stored outcome."""
        return self.loop.repeated
