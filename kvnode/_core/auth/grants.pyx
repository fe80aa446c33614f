# distutils: language = c++
# cython: boundscheck=True, wraparound=True
"""Decides whether a user is permitted to make a request.

Every key that the request reads or writes and every lease that it touches is checked, at any depth.
The state machine checks a logged request at its position in the Raft log. The gateway checks a read
against the read snapshot that serves it.

The permissions of a user's roles are merged into sorted spans on first use, and cached until the
auth epoch (base/auth_epoch) changes. For example, read on [a, c) and [c, f) and write on b become:

    reads [a, f)      writes [b, b\\0)

The checks read from `txn`, which must be at the same epoch as `grants`.

Invariants:
1. Data that cannot be read or decoded never grants access.
2. The decision depends only on the state, not on earlier requests.
3. Refusals have etcd's order and codes. A deleted user counts as an invalid token.
"""

import logging

from cython.operator cimport dereference
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc, realloc
from libc.string cimport memcpy, memset
from libcpp.map cimport map as ordered_map
from libcpp.utility cimport pair

from kvnode._core.auth.records cimport AuthTree, auth_tree
from kvnode._core.bytes.buf cimport (
    kv_arena_alloc,
    kv_arena_free,
    kv_arena_reset,
    kv_slice,
    kv_slice_cmp,
)
from kvnode._core.bytes.protobuf_fields cimport Fields, decode_status, fields_of, next_repeated
from kvnode._core.bytes.slices cimport slice_of
from kvnode._core.codec.field_numbers cimport (
    FIELD_PERMISSION_KEY,
    FIELD_PERMISSION_PERM_TYPE,
    FIELD_PERMISSION_RANGE_END,
    FIELD_ROLE_KEY_PERMISSION,
    FIELD_TXN_BATCH_TXNS,
    FIELD_USER_ROLES,
)
from kvnode._core.codec.kv_messages cimport (
    OP_DELETE_RANGE,
    OP_PUT,
    OP_RANGE,
    OP_TXN,
    DeleteReq,
    Op,
    PutReq,
    RangeReq,
    TxnReq,
    decode_delete_range,
    decode_put,
    decode_range,
    decode_txn,
)
from kvnode._core.codec.lease_messages cimport LeaseReq, decode_lease
from kvnode._core.codec.publish_request cimport (
    Guard,
    Publication,
    decode_publication,
    next_delete,
    next_guard,
    next_put,
)
from kvnode._core.codec.txn_check cimport keyset_add, new_keyset
from kvnode._core.lease.leases cimport Attachment, visit_lease_keys
from kvnode._core.mvcc.failed_reads cimport fail_read
from kvnode._core.mvcc.meta_values cimport read_revision
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.work cimport work_clock_after, work_clock_reached, work_done
from kvnode._core.storage.store cimport STATUS_OK, STATUS_PAUSED, Status

from kvnode._core.auth.records import ROLE, USER, decode_number, decode_user, number_key
from kvnode._core.codec.messages import decode_fields
from kvnode.base.codes import NEEDS, REQUESTS
from kvnode.base.errors import CorruptionError

cdef enum:
    USERS_MIN = 64
    READ = 0  # authpb.Permission.Type
    WRITE = 1
    READWRITE = 2
    KNOWN_LEASES_MAX = 131072  # 10 MiB
    KNOWN_WORK_MIN = 64  # a lease that takes less to check is not worth remembering

# The user has access to all keys of the lease that were attached before this point. Keys that are
# attached later have a higher revision, so that stays true until the epoch changes.
ctypedef pair[uint64_t, int64_t] LeaseAccess  # user << 1 | write, and the lease
ctypedef ordered_map[LeaseAccess, Attachment] KnownLeases

# The context of one permission check.
cdef struct PermissionCheck:
    Grants *grants
    StoreTxn txn
    const Rights *rights
    uint32_t user
    uint64_t until  # the work_clock() at which checks of leases pause
    bint undecided  # one of them has paused

cdef struct LeaseCheck:
    const Rights *rights
    bint write
    Code code
    uint64_t until
    bint paused

cdef Rights UNRESTRICTED = Rights(exists=True, root=True, spans=NULL, reads=0, writes=0)
cdef Rights NO_USER = Rights(exists=False, root=False, spans=NULL, reads=0, writes=0)
cdef kv_slice NO_END = kv_slice(NULL, 0)
cdef int[256] need_of  # by kind
for _kind in range(256):
    need_of[_kind] = (
        NEEDS[REQUESTS[_kind].rpc] if _kind in REQUESTS and REQUESTS[_kind].rpc else NEED_USER
    )

log = logging.getLogger("auth")


cdef void grants_init(Grants *grants) noexcept nogil:
    memset(grants, 0, sizeof(Grants))


cdef void grants_forget_leases(Grants *grants) noexcept nogil:
    """Forgets the checks of leases. Call it if the state goes back to an earlier revision."""
    cdef KnownLeases *known = <KnownLeases *>grants.known_leases
    del known
    grants.known_leases = NULL


cdef void clear_cache(Grants *grants) noexcept nogil:
    cdef size_t i
    grants_forget_leases(grants)
    for i in range(grants.users_n):
        free(grants.users[i])
    free(grants.users)
    grants.users = NULL
    grants.users_n = 0


cdef void grants_free(Grants *grants) noexcept nogil:
    clear_cache(grants)
    kv_arena_free(&grants.arena)
    kv_arena_free(&grants.leases_arena)


cdef void grants_set_epoch(Grants *grants, uint64_t epoch) noexcept nogil:
    """Switches to `epoch`, and clears the cache if it differs from the current one."""
    if epoch != grants.epoch:
        clear_cache(grants)
        grants.epoch = epoch


# --- a user's rights ------------------------------------------------------------------------------

cdef bytes span_end(key, range_end):
    """Returns the first key after a permission's range, or b"" if the range has no end."""
    if range_end == b"\0":
        return b""
    return range_end or key + b"\0"


cdef list merged_spans(list permissions, int access):
    """Returns the sorted, disjoint (begin, end) spans in which `access` is permitted.

    Each permission is (type, key, range_end). In the result, an end of b"" is unbounded.
    """
    spans = [
        (key, span_end(key, end)) for kind, key, end in permissions if kind in (access, READWRITE)
    ]
    spans.sort()
    merged = spans[:1]
    for begin, end in spans[1:]:
        last_begin, last_end = merged[-1]
        if not last_end:  # it covers all later spans
            break
        if begin > last_end:
            merged.append((begin, end))
        elif not end or end > last_end:
            merged[-1] = (last_begin, end)
    return merged


cdef Rights *new_rights(bint root, list permissions) except NULL:
    """Allocates one block that holds a Rights, then its spans, then their keys."""
    reads = merged_spans(permissions, READ)
    writes = merged_spans(permissions, WRITE)
    cdef bytes keys = b"".join([begin + end for begin, end in reads + writes])
    cdef size_t i
    cdef size_t keys_at = sizeof(Rights) + (len(reads) + len(writes)) * sizeof(PermittedSpan)
    cdef Rights *rights = <Rights *>malloc(keys_at + len(keys))
    if rights == NULL:
        raise MemoryError
    rights[0] = Rights(
        exists=True,
        root=root,
        spans=<PermittedSpan *>(rights + 1),
        reads=len(reads),
        writes=len(writes),
    )
    cdef uint8_t *at = <uint8_t *>rights + keys_at
    memcpy(at, <const uint8_t *>keys, len(keys))
    for i, (begin, end) in enumerate(reads + writes):
        rights.spans[i] = PermittedSpan(
            kv_slice(at, len(begin)), kv_slice(at + len(begin), len(end))
        )
        at += len(begin) + len(end)
    return rights


cdef Rights *read_rights(AuthTree tree, bytes name) except NULL:
    _, message = decode_user(tree.get(USER + name))
    user = decode_fields(message, CorruptionError)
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


cdef Rights *load(PermissionCheck *check, uint32_t user) noexcept with gil:
    """Reads a user's rights into the cache. Returns NULL if that fails."""
    cdef Grants *grants = check.grants
    cdef size_t n = 2 * <size_t>user + USERS_MIN
    try:
        tree = auth_tree(check.txn)
        record = tree.get(number_key(user))
        if record is None:
            return &NO_USER  # not cached, because an invented number would enlarge the cache
        # The cache is indexed by user number. NULL marks a user who is not loaded yet.
        if user >= grants.users_n:
            grown = <Rights **>realloc(grants.users, n * sizeof(Rights *))
            if grown == NULL:
                return NULL
            memset(grown + grants.users_n, 0, (n - grants.users_n) * sizeof(Rights *))
            grants.users = grown
            grants.users_n = n
        _, name = decode_number(record)
        grants.users[user] = read_rights(tree, name)
    except Exception:
        log.exception("cannot read a user's permissions")
        return NULL
    return grants.users[user]


cdef inline Code identify(PermissionCheck *check, uint32_t user) noexcept nogil:
    """Sets check.rights to the user's rights, or returns the reason why the user has none."""
    # A user is a number (auth/users). USER_NODE stands for the node's own requests, and USER_NOBODY
    # for a client without credentials.
    if user == USER_NODE or not grants_on(check.grants):
        check.rights = &UNRESTRICTED
        return CODE_OK
    if user == USER_NOBODY:
        return CODE_USER_EMPTY
    if user == USER_UNKNOWN:
        # A certificate or a signed token names a user who does not exist.
        return CODE_PERMISSION_DENIED
    if user >= USER_UNRESOLVED:
        # The remaining special numbers mean that the token is unknown here, invalid or expired.
        return CODE_INVALID_AUTH_TOKEN
    if user & user_old():
        # The signed token is older than the last change to users or roles.
        return CODE_AUTH_OLD_REVISION
    if user < check.grants.users_n and check.grants.users[user] != NULL:
        check.rights = check.grants.users[user]
    else:
        check.rights = load(check, user)
    if check.rights == NULL:
        return CODE_CORRUPT
    return CODE_OK if check.rights.exists else CODE_INVALID_AUTH_TOKEN


# --- decisions ------------------------------------------------------------------------------------

cdef Code check_keys(const Rights *rights, kv_slice key, kv_slice end, bint write) noexcept nogil:
    """Checks [key, end). An empty end means one key, and a zero byte means all following keys."""
    if rights.root:
        return CODE_OK
    cdef const PermittedSpan *spans = rights.spans + (rights.reads if write else 0)
    cdef size_t middle
    cdef size_t low = 0
    cdef size_t high = rights.writes if write else rights.reads
    cdef bint open_end = end.n == 1 and end.p[0] == 0
    while low < high:  # find the last span that starts at or before the key
        middle = (low + high) // 2
        if kv_slice_cmp(spans[middle].begin, key) <= 0:
            low = middle + 1
        else:
            high = middle
    if low == 0:
        return CODE_PERMISSION_DENIED
    spans += low - 1
    if spans.end.n == 0:  # the span has no end
        return CODE_OK
    # Spans neither overlap nor touch, so a permitted range lies within this one span.
    if open_end or kv_slice_cmp(key, spans.end) >= 0 or kv_slice_cmp(end, spans.end) > 0:
        return CODE_PERMISSION_DENIED
    return CODE_OK


def permits(list permissions, bytes key, bytes end, bint write):
    """Returns whether these (type, key, range_end) permissions allow the access. For tests."""
    cdef Rights *rights = new_rights(root=False, permissions=permissions)
    cdef Code code = check_keys(rights, slice_of(key), slice_of(end), write)
    free(rights)
    return code == CODE_OK


cdef bint permits_attached(void *context, kv_slice key) noexcept nogil:
    cdef LeaseCheck *check = <LeaseCheck *>context
    check.code = check_keys(check.rights, key, NO_END, check.write)
    check.paused = check.code == CODE_OK and work_clock_reached(check.until)
    return check.code == CODE_OK and not check.paused


cdef Code check_lease(PermissionCheck *check, int64_t lease, bint write) noexcept nogil:
    """Checks the keys that were attached since the last check, up to the first forbidden one."""
    # Lease 0 means no lease. After a pause, CODE_OK grants nothing: `end_check` replaces it.
    if check.rights.root or lease == 0 or check.undecided:
        return CODE_OK
    if check.grants.known_leases == NULL:
        check.grants.known_leases = new KnownLeases()
    cdef KnownLeases *known = <KnownLeases *>check.grants.known_leases
    cdef LeaseAccess access = LeaseAccess(<uint64_t>check.user << 1 | write, lease)
    cdef LeaseCheck lease_check = LeaseCheck(
        check.rights, write, CODE_OK, check.until, paused=False
    )
    cdef Attachment at = Attachment(main=0, sub=0)
    cdef uint64_t before = work_done()
    cdef uint64_t revision = 0  # of the last commit
    if known.count(access):
        at = dereference(known)[access]
    cdef Status rc = visit_lease_keys(check.txn, lease, &at, permits_attached, &lease_check)
    if rc != STATUS_OK:
        fail_read(rc)
        return CODE_CORRUPT
    check.undecided = lease_check.paused
    # Remember where the next check starts, if this one has paused or was expensive. After a
    # refusal, `at` stays at the forbidden key, so the next check finds it at once.
    if check.undecided or work_done() - before >= KNOWN_WORK_MIN:
        if check.undecided:
            at.sub += 1  # the check paused at a key that is permitted
        elif lease_check.code == CODE_OK:
            # A memtable may remember many detached keys after the last attached one. So the next
            # check starts after the current revision, and need not skip them again.
            read_revision(check.txn, &revision)
            if revision >= at.main:
                at = Attachment(main=revision + 1, sub=0)
        if known.size() >= KNOWN_LEASES_MAX:
            known.clear()
        dereference(known)[access] = at
    return lease_check.code


cdef bint note_lease(Grants *grants, int64_t lease) noexcept nogil:
    """Notes that the request names a lease. Returns False if that is known to be a repetition."""
    cdef int64_t *id = <int64_t *>kv_arena_alloc(&grants.leases_arena, sizeof(lease))
    if id == NULL:
        return True
    id[0] = lease
    return keyset_add(&grants.leases, kv_slice(<uint8_t *>id, sizeof(lease))) != CODE_DUPLICATE_KEY


cdef Code check_put(PermissionCheck *check, const PutReq *request) noexcept nogil:
    cdef Code code = check_keys(check.rights, request.key, NO_END, WRITE)
    # A user who may not revoke the lease must not attach a key to it. A gateway leaves that check
    # to the applier. The gateway's own check could pause, and its result would then depend on the
    # clock. Only a gateway sets `work_max`, so 0 means that this is the applier.
    cdef bint checks_lease = request.lease != 0 and check.grants.work_max == 0
    if code == CODE_OK and checks_lease and note_lease(check.grants, request.lease):
        code = check_lease(check, request.lease, WRITE)
    if code == CODE_OK and request.prev_kv:
        code = check_keys(check.rights, request.key, NO_END, READ)
    return code


cdef Code check_delete(PermissionCheck *check, const DeleteReq *request) noexcept nogil:
    cdef Code code = check_keys(check.rights, request.key, request.range_end, WRITE)
    if code == CODE_OK and request.prev_kv:
        code = check_keys(check.rights, request.key, request.range_end, READ)
    return code


cdef Code check_op(PermissionCheck *check, const Op *op) noexcept nogil:
    if op.kind == OP_RANGE:
        return check_keys(check.rights, op.body.range_req.key, op.body.range_req.range_end, READ)
    if op.kind == OP_PUT:
        return check_put(check, op.body.put_req)
    if op.kind == OP_DELETE_RANGE:
        return check_delete(check, op.body.delete_req)
    return check_txn(check, op.body.txn_req) if op.kind == OP_TXN else CODE_OK


cdef Code check_txn(PermissionCheck *check, const TxnReq *request) noexcept nogil:
    """Checks both branches, because the stored values decide which one runs."""
    cdef Code code = CODE_OK
    cdef size_t i
    for i in range(request.compare_n):
        code = code or check_keys(
            check.rights, request.compare[i].key, request.compare[i].range_end, READ
        )
    for i in range(request.success_n):
        code = code or check_op(check, request.success + i)
    for i in range(request.failure_n):
        code = code or check_op(check, request.failure + i)
    return code


cdef Code check_batch(PermissionCheck *check, int item_kind, kv_slice body) noexcept nogil:
    cdef Fields fields = fields_of(body.p, body.n)
    cdef Code code = CODE_OK
    while code == CODE_OK and next_repeated(&fields, FIELD_TXN_BATCH_TXNS):  # or PutBatch.puts
        code = check_body(check, item_kind, fields.data)
    return code or decode_status(&fields)


cdef Code check_publication(PermissionCheck *check, kv_slice body) noexcept nogil:
    """A conflict tells something about a key, so a conditional change also needs read access."""
    cdef Publication publication
    cdef PutReq put
    cdef Guard guard
    cdef Code code = decode_publication(body, &publication)
    # A publication is many puts and deletes. With a revision, they apply only if their keys and the
    # ranges of its guards have not changed since. Setting prev_kv makes the checks below demand
    # read access.
    cdef DeleteReq delete = DeleteReq(
        key=NO_END, range_end=NO_END, prev_kv=publication.revision != 0
    )
    while code == CODE_OK and next_put(&publication.puts, &put):
        put.prev_kv |= publication.revision != 0
        code = check_put(check, &put)
    while code == CODE_OK and next_delete(&publication.deletes, &delete.key):
        code = check_delete(check, &delete)
    while code == CODE_OK and next_guard(&publication.guards, &guard):
        code = check_keys(check.rights, guard.key, guard.range_end, READ)
    return code


cdef Code check_body(PermissionCheck *check, int kind, kv_slice body) noexcept nogil:
    cdef RangeReq read
    cdef PutReq put
    cdef DeleteReq delete
    cdef TxnReq txn
    cdef LeaseReq lease
    cdef Code code
    if check.rights.root or kind == KIND_LEASE_GRANT:  # any user may grant a lease
        return CODE_OK
    if kind == KIND_PUT:
        return decode_put(body.p, body.n, &put) or check_put(check, &put)
    if kind == KIND_RANGE:
        code = decode_range(body.p, body.n, &read)
        return code or check_keys(check.rights, read.key, read.range_end, READ)
    if kind == KIND_TXN:
        kv_arena_reset(&check.grants.arena)
        return decode_txn(body.p, body.n, &txn, &check.grants.arena) or check_txn(check, &txn)
    if kind == KIND_DELETE_RANGE:
        return decode_delete_range(body.p, body.n, &delete) or check_delete(check, &delete)
    if kind == KIND_LEASE_REVOKE:
        return decode_lease(body.p, body.n, &lease) or check_lease(check, lease.id, WRITE)
    if kind == KIND_PUBLISH:
        return check_publication(check, body)
    if kind in (KIND_PUT_BATCH, KIND_TXN_BATCH):
        return check_batch(check, KIND_TXN if kind == KIND_TXN_BATCH else KIND_PUT, body)
    return CODE_PERMISSION_DENIED


# --- entry points ---------------------------------------------------------------------------------

cdef inline PermissionCheck new_check(Grants *grants, StoreTxn txn, uint32_t user) noexcept nogil:
    cdef uint64_t until = work_clock_after(grants.work_max)
    return PermissionCheck(
        grants=grants, txn=txn, rights=NULL, user=user, until=until, undecided=False
    )


cdef inline Status end_check(const PermissionCheck *check, Code *code) noexcept nogil:
    if code[0] == CODE_OK and check.undecided:
        code[0] = CODE_UNAVAILABLE
        return STATUS_PAUSED
    return STATUS_OK


cdef Code grants_need(Grants *grants, StoreTxn txn, uint32_t user, int need) noexcept nogil:
    """Returns CODE_OK if `user` meets a NEED_* from codes.pxd, or else the reason for refusing."""
    cdef PermissionCheck check = new_check(grants, txn, user)
    if need == NEED_NOTHING or not grants_on(grants):
        return CODE_OK
    # A certificate may name an unknown user. etcd lets it do whatever every user may do.
    if user == USER_UNKNOWN:
        return CODE_USER_NOT_FOUND if need == NEED_ROOT else CODE_OK
    # As in etcd, an old token may manage users. Otherwise every change would need a new token.
    if user < USER_UNRESOLVED:
        user &= ~user_old()
    cdef Code code = identify(&check, user)
    if code == CODE_OK and need == NEED_ROOT and not check.rights.root:
        return CODE_PERMISSION_DENIED
    return code


cdef Code grants_keys(
    Grants *grants, StoreTxn txn, uint32_t user, kv_slice key, kv_slice end, bint write
) noexcept nogil:
    """Checks access to one key (end.n = 0) or to a range. Returns CODE_OK, or why it is refused."""
    cdef PermissionCheck check = new_check(grants, txn, user)
    return identify(&check, user) or check_keys(check.rights, key, end, write)


cdef Status grants_lease(
    Grants *grants, StoreTxn txn, uint32_t user, int64_t lease, bint write, Code *code
) noexcept nogil:
    """Checks access to all keys that are attached to a lease, and sets *code.

    Returns STATUS_OK, or STATUS_PAUSED if the keys take more than work_max. *code is then
    CODE_UNAVAILABLE, so overlooking a pause grants nothing.
    """
    cdef PermissionCheck check = new_check(grants, txn, user)
    code[0] = identify(&check, user) or check_lease(&check, lease, write)
    return end_check(&check, code)


cdef Status grants_request(
    Grants *grants, StoreTxn txn, uint32_t user, int kind, kv_slice body, Code *code
) noexcept nogil:
    """Checks a request from the Raft log, or a read.

    Sets *code and returns as grants_lease does.
    """
    cdef PermissionCheck check = new_check(grants, txn, user)
    cdef int need = need_of[kind & 255]
    if need != NEED_KEYS:
        code[0] = grants_need(grants, txn, user, NEED_ROOT if kind == KIND_ALARM else need)
        return STATUS_OK
    kv_arena_reset(&grants.leases_arena)
    grants.leases = new_keyset(&grants.leases_arena, 0)
    code[0] = identify(&check, user) or check_body(&check, kind, body)
    return end_check(&check, code)
