# distutils: language = c++
# cython: boundscheck=True, wraparound=True
"""Decides whether a user is permitted to make a request.

Every key that the request reads or writes and every lease that it touches is checked, at any depth.
The state machine checks a logged request at its position in the log. The gateway checks a read
against the snapshot that serves it.

The permissions of a user's roles are merged into sorted spans on first use, and cached until the
epoch changes. For example, read on [a, c) and [c, f) and write on b become:

    reads [a, f)      writes [b, b\\0)

Invariants:
1. Data that cannot be read or decoded never grants access.
2. The decision depends only on the state, not on earlier requests.
3. Refusals have etcd's order and codes. A deleted user counts as an invalid token.
"""

from cython.operator cimport dereference
from libc.stdint cimport UINT64_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc, realloc
from libc.string cimport memcpy, memset
from libcpp.map cimport map as ordered_map
from libcpp.utility cimport pair

import logging

from kvnode._core.auth.records cimport AuthTree, auth_tree
from kvnode._core.bytes.buf cimport (
    kv_arena_alloc, kv_arena_free, kv_arena_reset, kv_slice, kv_slice_cmp,
)
from kvnode._core.bytes.protobuf_fields cimport Fields, decode_status, fields_of, next_repeated
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.codec.field_numbers cimport (
    FIELD_PERMISSION_KEY, FIELD_PERMISSION_PERM_TYPE, FIELD_PERMISSION_RANGE_END,
    FIELD_ROLE_KEY_PERMISSION, FIELD_TXN_BATCH_TXNS, FIELD_USER_ROLES,
)
from kvnode._core.codec.kv_messages cimport (
    OP_DELETE_RANGE, OP_PUT, OP_RANGE, OP_TXN, DeleteReq, Op, PutReq, RangeReq, TxnReq,
    decode_delete_range, decode_put, decode_range, decode_txn,
)
from kvnode._core.codec.lease_messages cimport LeaseReq, decode_lease
from kvnode._core.codec.publication cimport (
    Guard, Publication, decode_publication, next_delete, next_guard, next_put,
)
from kvnode._core.codec.txn_check cimport keyset_add, new_keyset
from kvnode._core.lease.leases cimport Attachment, visit_lease_keys
from kvnode._core.mvcc.ranges cimport read_numbers
from kvnode._core.mvcc.records cimport REC_OK
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.work cimport work_done

from kvnode._core.auth.records import NUMBER, ROLE, USER
from kvnode._core.codec.messages import decode_fields
from kvnode.base.codes import NEEDS, REQUESTS
from kvnode.base.errors import CorruptionError

cdef enum:
    USERS_MIN = 64
    READ = 0                         # authpb.Permission.Type
    WRITE = 1
    READWRITE = 2
    KNOWN_LEASES_MAX = 131072        # 10 MiB
    KNOWN_WORK_MIN = 64              # a lease that takes less to check is not worth remembering

# The user has access to all keys of the lease that were attached before this point. Keys that are
# attached later have a higher revision, so that stays true until the epoch changes.
ctypedef pair[uint64_t, int64_t] LeaseAccess      # user << 1 | write, and the lease
ctypedef ordered_map[LeaseAccess, Attachment] KnownLeases

# The context of one permission check.
cdef struct Check:
    Grants *g
    const kv_store *ops
    void *txn
    const Rights *rights
    uint32_t user
    uint64_t until                   # the work at which checks of leases pause
    bint undecided                   # one of them has paused

cdef struct LeaseCheck:
    const Rights *rights
    bint write
    int code
    uint64_t until

cdef Rights UNRESTRICTED = Rights(exists=True, root=True, spans=NULL, reads=0, writes=0)
cdef Rights NO_USER = Rights(exists=False, root=False, spans=NULL, reads=0, writes=0)
cdef kv_slice NO_END = kv_slice(NULL, 0)
cdef int[256] need_of                # by kind
for _kind in range(256):
    need_of[_kind] = NEEDS[REQUESTS[_kind].rpc] if _kind in REQUESTS and REQUESTS[_kind].rpc \
        else NEED_USER

log = logging.getLogger("auth")


cdef void grants_init(Grants *g) noexcept nogil:
    memset(g, 0, sizeof(Grants))


cdef void grants_forget_leases(Grants *g) noexcept nogil:
    cdef KnownLeases *known = <KnownLeases *> g.known_leases
    del known
    g.known_leases = NULL


cdef void clear_cache(Grants *g) noexcept nogil:
    cdef size_t i
    grants_forget_leases(g)
    for i in range(g.users_n):
        free(g.users[i])
    free(g.users)
    g.users = NULL
    g.users_n = 0


cdef void grants_free(Grants *g) noexcept nogil:
    clear_cache(g)
    kv_arena_free(&g.arena)
    kv_arena_free(&g.leases_arena)


cdef void grants_set_epoch(Grants *g, uint64_t epoch) noexcept nogil:
    if epoch != g.epoch:
        clear_cache(g)
        g.epoch = epoch


# --- a user's rights ------------------------------------------------------------------------------

cdef list merged_spans(list permissions, int access):
    """Returns the sorted, disjoint (begin, end) spans in which `access` is permitted.

    Each permission is (type, key, range_end). In the result, an end of b"" is unbounded.
    """
    spans = [(key, b"" if end == b"\0" else end or key + b"\0")
             for kind, key, end in permissions if kind in (access, READWRITE)]
    out = []
    for begin, end in sorted(spans):
        if not out or (out[-1][1] and begin > out[-1][1]):
            out.append((begin, end))
        elif out[-1][1] and (not end or end > out[-1][1]):
            out[-1] = (out[-1][0], end)
    return out


cdef Rights *new_rights(bint root, list permissions) except NULL:
    """Allocates one block that holds a Rights, then its spans, then their keys."""
    reads = merged_spans(permissions, READ)
    writes = merged_spans(permissions, WRITE)
    cdef bytes keys = b"".join([begin + end for begin, end in reads + writes])
    cdef size_t i, keys_at = sizeof(Rights) + (len(reads) + len(writes)) * sizeof(Span)
    cdef Rights *r = <Rights *> malloc(keys_at + len(keys))
    if r == NULL:
        raise MemoryError
    r[0] = Rights(True, root, <Span *> (r + 1), len(reads), len(writes))
    cdef uint8_t *at = <uint8_t *> r + keys_at
    memcpy(at, <const uint8_t *> keys, len(keys))
    for i, (begin, end) in enumerate(reads + writes):
        r.spans[i] = Span(kv_slice(at, len(begin)), kv_slice(at + len(begin), len(end)))
        at += len(begin) + len(end)
    return r


cdef Rights *read_rights(AuthTree tree, bytes name) except NULL:
    user = decode_fields(tree.get(USER + name)[4:], CorruptionError)
    roles = [role for field, role in user if field == FIELD_USER_ROLES]
    permissions = []
    for role in roles:
        for field, permission in decode_fields(tree.get(ROLE + role) or b"", CorruptionError):
            if field == FIELD_ROLE_KEY_PERMISSION:
                parts = dict(decode_fields(permission, CorruptionError))
                access = parts.get(FIELD_PERMISSION_PERM_TYPE, READ)
                key = parts.get(FIELD_PERMISSION_KEY, b"")
                range_end = parts.get(FIELD_PERMISSION_RANGE_END, b"")
                permissions.append((access, key, range_end))
    return new_rights(b"root" in roles, permissions)


cdef Rights *load(Check *c, uint32_t user) noexcept with gil:
    """Reads a user's rights into the cache. Returns NULL if that fails."""
    cdef Grants *g = c.g
    cdef size_t n = 2 * <size_t> user + USERS_MIN
    try:
        tree = auth_tree(c.ops, c.txn)
        record = tree.get(NUMBER + user.to_bytes(4, "big"))
        if record is None:
            return &NO_USER     # not cached, because an invented number would enlarge the cache
        if user >= g.users_n:
            grown = <Rights **> realloc(g.users, n * sizeof(Rights *))
            if grown == NULL:
                return NULL
            memset(grown + g.users_n, 0, (n - g.users_n) * sizeof(Rights *))
            g.users = grown
            g.users_n = n
        g.users[user] = read_rights(tree, record[4:])
    except Exception:
        log.exception("cannot read a user's permissions")
        return NULL
    return g.users[user]


cdef inline int identify(Check *c, uint32_t user) noexcept nogil:
    """Sets c.rights to the user's rights, or returns the reason why the user has none."""
    if user == USER_NODE or not grants_on(c.g):
        c.rights = &UNRESTRICTED
        return CODE_OK
    if user == USER_NOBODY:
        return CODE_USER_EMPTY
    if user == USER_UNKNOWN:
        return CODE_PERMISSION_DENIED
    if user >= USER_UNRESOLVED:
        return CODE_INVALID_AUTH_TOKEN
    if user & user_old():
        return CODE_AUTH_OLD_REVISION
    c.rights = c.g.users[user] if user < c.g.users_n and c.g.users[user] else load(c, user)
    if c.rights == NULL:
        return CODE_CORRUPT
    return CODE_OK if c.rights.exists else CODE_INVALID_AUTH_TOKEN


# --- decisions ------------------------------------------------------------------------------------

cdef int check_keys(const Rights *r, kv_slice key, kv_slice end, bint write) noexcept nogil:
    """Checks [key, end). An empty end means one key, and a zero byte means all following keys."""
    if r.root:
        return CODE_OK
    cdef const Span *spans = r.spans + (r.reads if write else 0)
    cdef size_t low = 0, high = r.writes if write else r.reads, middle
    cdef bint open_end = end.n == 1 and end.p[0] == 0
    while low < high:                     # find the last span that starts at or before the key
        middle = (low + high) // 2
        if kv_slice_cmp(spans[middle].begin, key) <= 0:
            low = middle + 1
        else:
            high = middle
    if low == 0:
        return CODE_PERMISSION_DENIED
    spans += low - 1
    if spans.end.n == 0:
        return CODE_OK
    if open_end or kv_slice_cmp(key, spans.end) >= 0 or kv_slice_cmp(end, spans.end) > 0:
        return CODE_PERMISSION_DENIED
    return CODE_OK


def permits(list permissions, bytes key, bytes end, bint write):
    """Returns whether these (type, key, range_end) permissions allow the access. For tests."""
    cdef Rights *r = new_rights(False, permissions)
    cdef int code = check_keys(r, slice_of(key), slice_of(end), write)
    free(r)
    return code == CODE_OK


cdef bint permits_attached(void *context, kv_slice key) noexcept nogil:
    cdef LeaseCheck *check = <LeaseCheck *> context
    check.code = check_keys(check.rights, key, NO_END, check.write)
    if check.code == CODE_OK and work_done() >= check.until:
        check.code = GRANTS_UNDECIDED
    return check.code == CODE_OK


cdef int check_lease(Check *c, int64_t lease, bint write) noexcept nogil:
    """Checks the keys that were attached since the last check, up to the first forbidden one."""
    if c.rights.root or lease == 0 or c.undecided:
        return CODE_OK
    if c.g.known_leases == NULL:
        c.g.known_leases = new KnownLeases()
    cdef KnownLeases *known = <KnownLeases *> c.g.known_leases
    cdef LeaseAccess access = LeaseAccess(<uint64_t> c.user << 1 | write, lease)
    cdef LeaseCheck check = LeaseCheck(c.rights, write, CODE_OK, c.until)
    cdef Attachment at = Attachment(0, 0)
    cdef uint64_t before = work_done()
    cdef uint64_t[2] stored = [0, 0]      # the revision of the last commit, and the epoch
    if known.count(access):
        at = dereference(known)[access]
    if visit_lease_keys(c.ops, c.txn, lease, &at, permits_attached, &check) != REC_OK:
        return CODE_CORRUPT
    c.undecided = check.code == GRANTS_UNDECIDED
    if work_done() - before >= KNOWN_WORK_MIN:
        at.sub += c.undecided             # that key is permitted
        if check.code == CODE_OK:
            # A memtable may remember many detached keys after the last attached one.
            read_numbers(c.ops, c.txn, "rev", stored, 1, 2)
            if stored[0] >= at.main:
                at = Attachment(stored[0] + 1, 0)
        if known.size() >= KNOWN_LEASES_MAX:
            known.clear()
        dereference(known)[access] = at
    return CODE_OK if c.undecided else check.code


cdef bint is_new_lease(Grants *g, int64_t lease) noexcept nogil:
    """Returns whether the request names this lease for the first time, or memory has run out."""
    cdef int64_t *id = <int64_t *> kv_arena_alloc(&g.leases_arena, sizeof(lease))
    if id == NULL:
        return True
    id[0] = lease
    return keyset_add(&g.leases, kv_slice(<uint8_t *> id, sizeof(lease))) != CODE_DUPLICATE_KEY


cdef int check_put(Check *c, const PutReq *q) noexcept nogil:
    cdef int code = check_keys(c.rights, q.key, NO_END, WRITE)
    # A user who may not revoke the lease must not attach a key to it.
    if code == CODE_OK and q.lease and is_new_lease(c.g, q.lease):
        code = check_lease(c, q.lease, WRITE)
    return check_keys(c.rights, q.key, NO_END, READ) if code == CODE_OK and q.prev_kv else code


cdef int check_delete(Check *c, const DeleteReq *q) noexcept nogil:
    cdef int code = check_keys(c.rights, q.key, q.range_end, WRITE)
    return check_keys(c.rights, q.key, q.range_end, READ) if code == CODE_OK and q.prev_kv else code


cdef int check_op(Check *c, const Op *op) noexcept nogil:
    if op.kind == OP_RANGE:
        return check_keys(c.rights, op.body.range_req.key, op.body.range_req.range_end, READ)
    if op.kind == OP_PUT:
        return check_put(c, op.body.put_req)
    if op.kind == OP_DELETE_RANGE:
        return check_delete(c, op.body.delete_req)
    return check_txn(c, op.body.txn_req) if op.kind == OP_TXN else CODE_OK


cdef int check_txn(Check *c, const TxnReq *q) noexcept nogil:
    """Checks both branches, because the stored values decide which one runs."""
    cdef int code = CODE_OK
    cdef size_t i
    for i in range(q.compare_n):
        code = code or check_keys(c.rights, q.compare[i].key, q.compare[i].range_end, READ)
    for i in range(q.success_n):
        code = code or check_op(c, q.success + i)
    for i in range(q.failure_n):
        code = code or check_op(c, q.failure + i)
    return code


cdef int check_batch(Check *c, int item_kind, kv_slice body) noexcept nogil:
    cdef Fields f = fields_of(body.p, body.n)
    cdef int code = CODE_OK
    while code == CODE_OK and next_repeated(&f, FIELD_TXN_BATCH_TXNS):    # or PutBatch.puts
        code = check_body(c, item_kind, f.data)
    return code or decode_status(&f)


cdef int check_publication(Check *c, kv_slice body) noexcept nogil:
    """A conflict tells something about a key, so a conditional change also needs read access."""
    cdef Publication p
    cdef PutReq put
    cdef Guard guard
    cdef int code = decode_publication(body, &p)
    cdef DeleteReq delete = DeleteReq(NO_END, NO_END, p.revision != 0)
    while code == CODE_OK and next_put(&p.puts, &put):
        put.prev_kv |= p.revision != 0
        code = check_put(c, &put)
    while code == CODE_OK and next_delete(&p.deletes, &delete.key):
        code = check_delete(c, &delete)
    while code == CODE_OK and next_guard(&p.guards, &guard):
        code = check_keys(c.rights, guard.key, guard.range_end, READ)
    return code


cdef int check_body(Check *c, int kind, kv_slice body) noexcept nogil:
    cdef RangeReq read
    cdef PutReq put
    cdef DeleteReq delete
    cdef TxnReq txn
    cdef LeaseReq lease
    if c.rights.root or kind == KIND_LEASE_GRANT:      # any user may grant a lease
        return CODE_OK
    if kind == KIND_PUT:
        return decode_put(body.p, body.n, &put) or check_put(c, &put)
    if kind == KIND_RANGE:
        return (decode_range(body.p, body.n, &read)
                or check_keys(c.rights, read.key, read.range_end, READ))
    if kind == KIND_TXN:
        kv_arena_reset(&c.g.arena)
        return decode_txn(body.p, body.n, &txn, &c.g.arena) or check_txn(c, &txn)
    if kind == KIND_DELETE_RANGE:
        return decode_delete_range(body.p, body.n, &delete) or check_delete(c, &delete)
    if kind == KIND_LEASE_REVOKE:
        return decode_lease(body.p, body.n, &lease) or check_lease(c, lease.id, WRITE)
    if kind == KIND_PUBLISH:
        return check_publication(c, body)
    if kind in (KIND_PUT_BATCH, KIND_TXN_BATCH):
        return check_batch(c, KIND_TXN if kind == KIND_TXN_BATCH else KIND_PUT, body)
    return CODE_PERMISSION_DENIED


# --- entry points ---------------------------------------------------------------------------------

cdef inline Check new_check(Grants *g, const kv_store *ops, void *txn,
                            uint32_t user) noexcept nogil:
    cdef uint64_t until = work_done() + g.work_max if g.work_max else UINT64_MAX
    return Check(g, ops, txn, NULL, user, until, False)


cdef inline int decided(const Check *c) noexcept nogil:
    return GRANTS_UNDECIDED if c.undecided else CODE_OK


cdef int grants_need(Grants *g, const kv_store *ops, void *txn, uint32_t user,
                     int need) noexcept nogil:
    cdef Check c = new_check(g, ops, txn, user)
    if need == NEED_NOTHING or not grants_on(g):
        return CODE_OK
    # A certificate may name an unknown user. etcd lets it do whatever every user may do.
    if user == USER_UNKNOWN:
        return CODE_USER_NOT_FOUND if need == NEED_ROOT else CODE_OK
    # As in etcd, an old token may manage users. Otherwise every change would need a new token.
    cdef int code = identify(&c, user & ~user_old() if user < USER_UNRESOLVED else user)
    if code == CODE_OK and need == NEED_ROOT and not c.rights.root:
        return CODE_PERMISSION_DENIED
    return code


cdef int grants_keys(Grants *g, const kv_store *ops, void *txn, uint32_t user, kv_slice key,
                     kv_slice end, bint write) noexcept nogil:
    cdef Check c = new_check(g, ops, txn, user)
    return identify(&c, user) or check_keys(c.rights, key, end, write)


cdef int grants_lease(Grants *g, const kv_store *ops, void *txn, uint32_t user, int64_t lease,
                      bint write) noexcept nogil:
    cdef Check c = new_check(g, ops, txn, user)
    return identify(&c, user) or check_lease(&c, lease, write) or decided(&c)


cdef int grants_request(Grants *g, const kv_store *ops, void *txn, uint32_t user, int kind,
                        kv_slice body) noexcept nogil:
    cdef Check c = new_check(g, ops, txn, user)
    cdef int need = need_of[kind & 255]
    if need != NEED_KEYS:
        return grants_need(g, ops, txn, user, NEED_ROOT if kind == KIND_ALARM else need)
    kv_arena_reset(&g.leases_arena)
    g.leases = new_keyset(&g.leases_arena, 0)
    return identify(&c, user) or check_body(&c, kind, body) or decided(&c)
