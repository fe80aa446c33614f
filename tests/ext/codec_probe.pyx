"""Exposes the codec's C functions to tests, fuzzers and bench/micro.

A `header` argument is (cluster_id, member_id, revision, raft_term), or None to omit the header.
"""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from kvnode._core.bytes.buf cimport (
    kv_arena,
    kv_arena_free,
    kv_arena_reset,
    kv_buf,
    kv_buf_clear,
    kv_buf_free,
    kv_buf_grow,
    kv_put_bytes,
    kv_rd,
    kv_rd_init,
    kv_slice,
)
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init
from kvnode._core.bytes.protobuf_fields cimport fields_of, put_message_field
from kvnode._core.bytes.slices cimport bytes_of, empty_buf, slice_of, take_bytes
from kvnode._core.codec cimport envelope, lease_messages
from kvnode._core.codec.field_numbers cimport TAG_RANGE_RESPONSE_KVS
from kvnode._core.codec.kv_messages cimport *
from kvnode._core.codec.request_checks cimport RequestShape, inspect_request
from kvnode._core.shared.codes cimport *
from kvnode.server.gateway.watches cimport watch_messages
from kvnode.server.gateway.watches.watch_messages cimport WatchHead

from kvnode.base.errors import DecodeError

cdef extern from "crc32c.h":
    int kv_crc_hw  # each extension has its own

UNION_NAMES = {4: "version", 5: "create_revision", 6: "mod_revision", 8: "lease"}
ENVELOPE_ERRORS = {ITEM_UNKNOWN_FLAGS: "unknown flags", ITEM_UNKNOWN_VERSION: "unknown version"}


cdef class Arena:
    cdef kv_arena a

    def __dealloc__(self):
        kv_arena_free(&self.a)


cdef kv_slice optional_slice(bytes data):
    return kv_slice(NULL, 0) if data is None else slice_of(data)


def crc32c_without_hardware(bytes data not None, uint32_t crc=0):
    """Computes a CRC as on a processor that has no instruction for it."""
    global kv_crc_hw
    kv_crc_init()
    kv_crc_hw = 0
    return kv_crc32c(crc, <const char *>data, len(data))


# --- requests -----------------------------------------------------------------------------------

def check(int kind, bytes body not None, int64_t max_txn_ops=128, Py_ssize_t times=1):
    """Returns the code of inspect_request. Benchmarks repeat it `times` times."""
    cdef RequestShape shape = RequestShape(0, 0, 0, 0, 0, 0)
    cdef Arena arena = Arena()
    cdef Code code = CODE_OK
    for _ in range(times):
        kv_arena_reset(&arena.a)
        code = inspect_request(kind, body, len(body), max_txn_ops, len(body), &arena.a, &shape)
    if arena.a.err:
        raise MemoryError
    return code


cdef dict put_view(const PutReq *r):
    optional = {} if r.metadata.p == NULL else {"metadata": bytes_of(r.metadata)}
    return optional | {
        "key": bytes_of(r.key),
        "value": bytes_of(r.value),
        "lease": r.lease,
        "prev_kv": bool(r.prev_kv),
        "ignore_value": bool(r.ignore_value),
        "ignore_lease": bool(r.ignore_lease),
    }


cdef dict range_view(const RangeReq *r):
    return {
        "key": bytes_of(r.key),
        "range_end": bytes_of(r.range_end),
        "limit": r.limit,
        "revision": r.revision,
        "sort_order": r.sort_order,
        "sort_target": r.sort_target,
        "serializable": bool(r.serializable),
        "keys_only": bool(r.keys_only),
        "count_only": bool(r.count_only),
        "min_mod_revision": r.min_mod_revision,
        "max_mod_revision": r.max_mod_revision,
        "min_create_revision": r.min_create_revision,
        "max_create_revision": r.max_create_revision,
        "stamps": bool(r.stamps),
        "time_ms": r.time_ms,
        "metadata": bool(r.metadata),
    }


cdef dict delete_view(const DeleteReq *r):
    return {"key": bytes_of(r.key), "range_end": bytes_of(r.range_end), "prev_kv": bool(r.prev_kv)}


cdef dict compare_view(const Compare *c):
    cdef dict out = {
        "result": c.result,
        "target": c.target,
        "key": bytes_of(c.key),
        "range_end": bytes_of(c.range_end),
    }
    if c.union_case == UNION_VALUE:
        out["value"] = bytes_of(c.value)
    elif c.union_case != UNION_NONE:
        out[UNION_NAMES[c.union_case]] = c.number
    return out


cdef dict op_view(const Op *op):
    if op.kind == OP_PUT:
        return {"request_put": put_view(op.body.put_req)}
    if op.kind == OP_RANGE:
        return {"request_range": range_view(op.body.range_req)}
    if op.kind == OP_DELETE_RANGE:
        return {"request_delete_range": delete_view(op.body.delete_req)}
    if op.kind == OP_TXN:
        return {"request_txn": txn_view(op.body.txn_req)}
    return {}


cdef dict txn_view(const TxnReq *r):
    cdef size_t i
    return {
        "compare": [compare_view(&r.compare[i]) for i in range(r.compare_n)],
        "success": [op_view(&r.success[i]) for i in range(r.success_n)],
        "failure": [op_view(&r.failure[i]) for i in range(r.failure_n)],
    }


def parse_lease(int kind, bytes body not None):
    """Returns (id, ttl, keys), or [(id, remaining)] for checkpoints. Errors: ValueError."""
    cdef lease_messages.LeaseCheckpoint point
    cdef lease_messages.LeaseReq req
    cdef kv_rd r = fields_of(body, len(body)).reader
    decoder = (
        lease_messages.decode_lease_grant
        if kind == KIND_LEASE_GRANT
        else lease_messages.decode_lease
    )
    if kind == KIND_LEASE_CHECKPOINT:
        points = []
        while (status := lease_messages.next_checkpoint(&r, &point)) == ITEM_READ:
            points.append((point.id, point.remaining))
        if status == ITEM_END:
            return points
    elif decoder(body, len(body), &req) == CODE_OK:
        return req.id, req.ttl, req.keys
    raise ValueError("malformed")


def complete_grant(bytes body not None, int64_t new_id, int64_t ttl_min):
    """Returns a LeaseGrantRequest as a gateway would propose it."""
    cdef kv_buf added = empty_buf()
    if lease_messages.lease_grant_complete(body, len(body), new_id, ttl_min, &added) != CODE_OK:
        raise ValueError("not a LeaseGrantRequest")
    return body + take_bytes(&added)


cdef dict lease_view(int kind, parsed):
    if kind == KIND_LEASE_CHECKPOINT:
        return {"checkpoints": [{"ID": id, "remaining_TTL": ttl} for id, ttl in parsed]}
    id, ttl, keys = parsed
    return {"TTL": ttl, "ID": id} if kind == KIND_LEASE_GRANT else {"ID": id, "keys": keys}


cdef tuple decode_purge(bytes body):
    cdef lease_messages.LeasePurge purge
    if code := lease_messages.decode_lease_purge(body, len(body), &purge):
        return code, None
    owner = {"user": bytes_of(purge.user), "address": bytes_of(purge.address)}
    return code, {"ID": purge.id, "with_keys": bool(purge.with_keys), **owner}


cdef tuple decode_batch(int item_kind, bytes body):
    cdef BatchIter it
    cdef kv_slice item
    items = []
    batch_iter(&it, body, len(body))
    while (status := next_in_batch(&it, &item)) == ITEM_READ:
        code, fields = decode(item_kind, bytes_of(item))
        if code:
            return code, None
        items.append(fields)
    return (CODE_MALFORMED, None) if status != ITEM_END else (CODE_OK, items)


def decode(int kind, bytes body not None):
    """Returns (code, fields by protobuf name or None). A batch yields a list of such fields."""
    cdef Arena arena = Arena()
    cdef kv_slice s = slice_of(body)
    cdef PutReq put
    cdef RangeReq rng
    cdef DeleteReq delete
    cdef CompactReq compact
    cdef TxnReq txn
    cdef SessionReq session
    cdef AlarmReq alarm
    cdef Code code
    if kind == KIND_PUT:
        code = decode_put(s.p, s.n, &put)
        return code, None if code else put_view(&put)
    if kind == KIND_RANGE:
        code = decode_range(s.p, s.n, &rng)
        return code, None if code else range_view(&rng)
    if kind == KIND_DELETE_RANGE:
        code = decode_delete_range(s.p, s.n, &delete)
        return code, None if code else delete_view(&delete)
    if kind == KIND_TXN:
        code = decode_txn(s.p, s.n, &txn, &arena.a)
        return code, None if code else txn_view(&txn)
    if kind == KIND_COMPACT:
        code = decode_compact(s.p, s.n, &compact)
        return code, None if code else <dict>compact
    if kind == KIND_SESSION_OPEN or kind == KIND_SESSION_CLOSE:
        code = decode_session(s.p, s.n, &session)
        return code, None if code else {
            "session": session.session,
            "gateway": bool(session.gateway),
            "client_name": bytes_of(session.client_name),
        }
    if kind == KIND_ALARM:
        code = decode_alarm(s.p, s.n, &alarm)
        return code, None if code else {
            "action": alarm.action,
            "memberID": alarm.member_id,
            "alarm": alarm.alarm,
        }
    if kind in (KIND_PUT_BATCH, KIND_PUBLISH, KIND_TXN_BATCH):
        return decode_batch(KIND_TXN if kind == KIND_TXN_BATCH else KIND_PUT, body)
    if kind == KIND_LEASE_PURGE:
        return decode_purge(body)
    code = lease_messages.check_lease_request(kind, s.p, s.n)
    return code, None if code else lease_view(kind, parse_lease(kind, body))


def decode_watch(bytes body not None):
    """Returns (code, kind, fields of the member that is set)."""
    cdef watch_messages.WatchReq q
    if code := watch_messages.decode_watch(body, len(body), &q):
        return code, 0, {}
    if q.kind != watch_messages.WATCH_CREATE:
        cancels = q.kind == watch_messages.WATCH_CANCEL
        return code, q.kind, {"watch_id": q.watch_id} if cancels else {}
    return (
        code,
        q.kind,
        {
            "key": bytes_of(q.key),
            "range_end": bytes_of(q.range_end),
            "start_revision": q.start_revision,
            "progress_notify": q.progress_notify,
            "noput": bool(q.filters & watch_messages.FILTER_NOPUT),
            "nodelete": bool(q.filters & watch_messages.FILTER_NODELETE),
            "prev_kv": q.prev_kv,
            "watch_id": q.watch_id,
            "fragment": q.fragment,
            "stamps": q.stamps,
            "metadata": q.metadata,
        },
    )


# --- KeyValue -----------------------------------------------------------------------------------

def decode_keyvalue(bytes raw not None):
    """Returns (code, fields of a KeyValue or None)."""
    cdef KeyValue kv
    cdef kv_slice s = slice_of(raw)
    cdef Code code = decode_kv(s.p, s.n, &kv)
    if code:
        return code, None
    return code, {
        "key": bytes_of(kv.key),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "value": bytes_of(kv.value),
        "lease": kv.lease,
    }


def encode_keyvalue(
    bytes key not None,
    int64_t create_revision=0,
    int64_t mod_revision=0,
    int64_t version=0,
    bytes value not None=b"",
    int64_t lease=0,
):
    cdef kv_buf b = empty_buf()
    cdef KeyValue kv = KeyValue(
        slice_of(key), create_revision, mod_revision, version, slice_of(value), lease
    )
    kv_write(kv_buf_grow(&b, kv_size(&kv)), &kv)
    return take_bytes(&b)


def repeat_keyvalue(bytes raw not None, Py_ssize_t times):
    """Decodes and encodes a KeyValue `times` times, and returns its size."""
    cdef kv_buf b = empty_buf()
    cdef KeyValue kv
    for _ in range(times):
        kv_buf_clear(&b)
        decode_kv(raw, len(raw), &kv)
        kv_write(kv_buf_grow(&b, kv_size(&kv)), &kv)
    return len(take_bytes(&b))


# --- responses ----------------------------------------------------------------------------------

cdef RespHeader *header_of(header, RespHeader *h) except? NULL:
    if header is None:
        return NULL
    h.cluster_id, h.member_id, h.revision, h.raft_term = header
    return h


cdef int put_answer(kv_buf *b, int kind, dict a, bint late_header) except -1:
    """Appends the response of an op kind; late_header exercises insert_header."""
    cdef RespHeader h
    cdef RespHeader *header = header_of(a.get("header"), &h)
    cdef RespHeader *now = NULL if late_header else header
    cdef kv_buf prevs = empty_buf()
    cdef size_t at = b.n
    cdef size_t open_at
    cdef RangeReq plain
    if kind == OP_PUT:
        put_put_response(b, now, optional_slice(a.get("prev_kv")))
    elif kind == OP_DELETE_RANGE:
        for kv in a.get("prev_kvs", ()):
            add_prev_kv(&prevs, slice_of(kv))
        put_delete_response(b, now, a.get("deleted", 0), prevs.p, prevs.n)
        kv_buf_free(&prevs)
    elif kind == OP_RANGE:
        put_header(b, now)
        for kv in a.get("kvs", ()):
            put_message_field(b, TAG_RANGE_RESPONSE_KVS, <bytes>kv, len(kv))
        plain.time_ms = 0
        range_finish(b, &plain, a.get("more", False), a.get("count", 0))
    elif kind == OP_TXN:
        txn_begin(b, now, a.get("succeeded", False))
        for op_kind, answer in a.get("responses", ()):
            open_at = op_open(b, op_kind)
            put_answer(b, op_kind, answer, late_header)
            op_close(b, op_kind, open_at)
    if late_header:
        insert_header(b, at, header)


def encode_answer(int op_kind, dict answer not None, bint late_header=False):
    """Encodes the response to an OP_*. kvs are encoded, and responses are (op_kind, fields)."""
    cdef kv_buf b = empty_buf()
    put_answer(&b, op_kind, answer, late_header)
    return take_bytes(&b)


def encode_batch_answer(
    header, refused=(), int64_t first_revision=0, int64_t last_revision=0, uint64_t applied=0
):
    cdef kv_buf b = empty_buf()
    cdef RespHeader h
    put_header(&b, header_of(header, &h))
    for index, code in refused:
        batch_refuse(&b, index, code)
    batch_finish(&b, first_revision, last_revision, applied)
    return take_bytes(&b)


def encode_compact_answer(header):
    cdef kv_buf b = empty_buf()
    cdef RespHeader h
    put_header(&b, header_of(header, &h))
    return take_bytes(&b)


def encode_alarm_answer(header, alarms=()):
    cdef kv_buf b = empty_buf()
    cdef RespHeader h
    put_header(&b, header_of(header, &h))
    for member_id, alarm in alarms:
        alarm_add(&b, member_id, alarm)
    return take_bytes(&b)


def encode_watch(
    header, watch_id, *, created, canceled, compact_revision, reason, fragment, events
):
    """Encodes a WatchResponse. Each event is (deleted, kv, prev_kv or None)."""
    cdef kv_buf b = empty_buf()
    cdef RespHeader h
    cdef WatchHead w = WatchHead(
        watch_id, created, canceled, compact_revision, optional_slice(reason), fragment
    )
    watch_messages.put_watch_head(&b, header_of(header, &h), &w)
    for deleted, kv, prev in events:
        watch_messages.put_watch_event(&b, deleted, slice_of(kv), optional_slice(prev))
    return take_bytes(&b)


def repeat_put_answer(header, Py_ssize_t times):
    """Encodes a PutResponse `times` times, and returns its size."""
    cdef kv_buf b = empty_buf()
    cdef RespHeader h
    cdef const RespHeader *hp = header_of(header, &h)
    for _ in range(times):
        kv_buf_clear(&b)
        put_put_response(&b, hp, kv_slice(NULL, 0))
    return len(take_bytes(&b))


# --- the envelope -------------------------------------------------------------------------------

cdef bint is_item(ItemStatus status, str part) except -1:
    """Returns whether a reader found an item. Raises DecodeError if it failed."""
    if status not in (ITEM_READ, ITEM_END):
        raise DecodeError(f"{part}: {ENVELOPE_ERRORS.get(status, 'malformed')}")
    return status == ITEM_READ


def parse_batch(bytes data not None):
    """The inverse of envelope.build_batch."""
    cdef kv_rd r, items
    cdef uint32_t left, items_left
    cdef envelope.RequestGroup g
    cdef envelope.EnvelopeRequest q
    out = []
    kv_rd_init(&r, <const char *>data, len(data))
    is_item(envelope.envelope_read_head(&r, &left), "batch")
    while is_item(envelope.envelope_next_group(&r, &left, &g), "group"):
        requests, authors = [], []
        envelope.envelope_requests(&g, &items, &items_left)
        while is_item(envelope.envelope_next_request(&items, &items_left, &q), "request"):
            requests.append((q.kind, bytes_of(q.body)))
            authors.append(bytes_of(q.author))
        group = {
            "flags": g.flags,
            "user": g.user,
            "session": g.session,
            "sequence": g.sequence,
            "lowest": g.lowest,
            "member": g.member,
            "incarnation": g.incarnation,
            "slot": g.slot,
            "stored_max": g.stored_max,
            "requests": requests,
        }
        if g.time_ms:
            group["time_ms"] = g.time_ms
        if any(authors):  # build_batch can't give the requests of a group different ones
            group["author"] = authors[0] if len(set(authors)) == 1 else authors
        out.append(group)
    return out


def check_batch(bytes data not None):
    """Returns the numbers of groups and requests in a batch."""
    cdef uint32_t groups
    cdef uint64_t requests
    is_item(envelope.envelope_check_batch(data, len(data), &groups, &requests), "batch")
    return groups, requests


def build_results(groups):
    """Encodes dicts {slot, incarnation, state, code, results: [(code, kind, work, body)]}. A
    refused group has `count` instead of `results`."""
    cdef kv_buf b = empty_buf()
    for d in groups:
        if d["state"] == envelope.STATE_REFUSED:
            envelope.res_refuse_group(&b, d["slot"], d["incarnation"], d["count"], d["code"])
            continue
        at = envelope.res_open_group(&b, d["slot"], d["incarnation"], d["state"], CODE_OK)
        for code, kind, work, body in d["results"]:
            open_at = envelope.res_open(&b, at, kind)
            kv_put_bytes(&b, <const char *>body, len(body))
            envelope.res_close(&b, at, open_at, code)
            envelope.res_set_work(&b, open_at, work)
    return take_bytes(&b)


def parse_results(bytes data not None):
    """The inverse of build_results."""
    cdef kv_rd r, items
    cdef uint32_t left
    cdef envelope.ResultGroup g
    cdef envelope.RequestResult q
    out = []
    kv_rd_init(&r, <const char *>data, len(data))
    while is_item(envelope.res_next_group(&r, &g), "result group"):
        results = []
        envelope.res_results(&g, &items, &left)
        while is_item(envelope.res_next(&items, &left, &q), "result"):
            results.append((q.code, q.kind, q.work, bytes_of(q.body)))
        rest = {"count": g.count} if g.state == envelope.STATE_REFUSED else {"results": results}
        out.append(
            {"slot": g.slot, "incarnation": g.incarnation, "state": g.state, "code": g.code, **rest}
        )
    return out
