"""Encodes the requests of each kind of operation, and reads and checks their responses.

The bytes are etcd's messages (proto/rpc.proto), which both protocols carry. Caller: send_loop.
docs/load-testing.md describes the kinds.
"""

from libc.stdint cimport uint8_t

from kvnode._core.bytes.buf cimport (
    kv_buf_clear, kv_buf_free, kv_put_u8, kv_put_varint, kv_slice_cmp,
)
from kvnode._core.bytes.protobuf_fields cimport (
    Fields, bytes_field_size, fields_of, next_repeated, put_bytes_field, put_int_field,
    put_message_field,
)
from kvnode._core.loadgen.key_set cimport bytes_at, decode_record, header_revision, int_at, whole
from kvnode._core.shared.codes cimport (
    KIND_COMPACT, KIND_LEASE_GRANT, KIND_LEASE_KEEP_ALIVE, KIND_LEASE_REVOKE, KIND_PUT, KIND_RANGE,
    KIND_TXN,
)

KINDS = ("put", "batch", "swap", "delete", "read-modify-write", "range", "list", "count",
         "keep-alive", "grant", "compact")

cdef enum:
    GRANT_SECONDS = 60
    COMPARE_MOD = 2
    # The tags of TxnRequest and RequestOp.
    COMPARE = 0x0A
    THEN = 0x12
    OTHERWISE = 0x1A
    OP_RANGE = 0x0A
    OP_PUT = 0x12
    OP_DELETE = 0x1A


cpdef int64_t overhead_bytes(KeySet keys) noexcept:
    """Estimates what a change stores besides its key and value: revisions and an index entry."""
    return keys.key_bytes + 64


cdef void move_operation(kv_buf *body, uint8_t branch, uint8_t tag, kv_buf *part) noexcept:
    """Moves the request in `part` into a branch of the transaction in `body`."""
    kv_put_u8(body, branch)
    kv_put_varint(body, bytes_field_size(part.n))
    put_message_field(body, tag, part.p, part.n)
    body.err |= part.err
    kv_buf_clear(part)


cdef class Template:
    """What the requests of one `workload.Operation` share. `number` names it in the tally."""

    def __init__(self, number, operation, KeySet keys not None):
        self.number = number
        self.action = KINDS.index(operation.kind)
        self.keys = keys
        self.new_keys = operation.distribution == "new"
        self.latest_keys = operation.distribution == "latest"
        self.serializable = operation.serializable
        self.keys_only = operation.keys_only
        self.txn_ops = operation.txn_ops
        self.limit_min, self.limit_max = operation.limits
        self.compact_at = keys.revision

    def __dealloc__(self):
        kv_buf_free(&self.body)
        kv_buf_free(&self.part)


cdef class Request:
    """One operation in progress. `encode` and `on_response` alternate until it is done."""

    cdef int begin(self, Template template, int64_t index, uint64_t random) except -1:
        cdef KeySet keys = template.keys
        cdef kv_slice key
        self.template = template
        self.keys = keys
        self.action = template.action
        self.random = random
        self.key_count = template.txn_ops
        if template.new_keys:
            index = keys.next_new
            keys.next_new += self.key_count
        elif template.latest_keys:
            index = max(keys.newest - index, 0)
        else:
            self.key_count = min(self.key_count, keys.count - index)
        self.index = index
        self.start = None
        self.revision = self.count = 0
        self.acknowledged = keys.revision
        if self.action == LIST or self.action == COUNT:
            self.start = keys.prefix
            self.count = keys.created
        elif template.limit_max:
            key = keys.key(index)
            self.start = key.p[:key.n]
            self.revision = keys.revision_of(index)
        elif self.action == COMPACT:
            # Like Kubernetes, keep the history of one interval.
            self.revision, template.compact_at = template.compact_at, keys.revision
        elif self.action == KEEP_ALIVE:
            self.lease = keys.leases[index % len(keys.leases)]
        elif keys.verify or self.action == SWAP or self.action == DELETE:
            self.revision = keys.revision_of(index)

    cdef bytes encode(self):
        """Returns the next request, and sets `kind` and `stored_bytes`."""
        cdef kv_buf *body = &self.template.body
        kv_buf_clear(body)
        if self.action == PUT:
            self.kind = KIND_PUT
            self.keys.encode_put(body, self.index, self.planned, self.random)
        elif self.action in (BATCH, SWAP, DELETE):
            self.kind = KIND_TXN
            self.encode_txn(body, &self.template.part)
        elif self.action in (READ_MODIFY_WRITE, RANGE, LIST, COUNT):
            self.kind = KIND_RANGE
            self.encode_range(body)
        elif self.action == COMPACT:
            self.kind = KIND_COMPACT
            put_int_field(body, 0x08, self.revision)
            put_int_field(body, 0x10, True)         # physical: respond when the work is done
        elif self.action == GRANT:
            self.kind = KIND_LEASE_GRANT
            put_int_field(body, 0x08, GRANT_SECONDS)
        else:
            self.kind = KIND_LEASE_REVOKE if self.action == REVOKE else KIND_LEASE_KEEP_ALIVE
            put_int_field(body, 0x08, self.lease)
        if body.err:
            raise MemoryError
        self.stored_bytes = 0
        if self.kind == KIND_PUT or self.kind == KIND_TXN:
            self.stored_bytes = body.n + self.key_count * overhead_bytes(self.keys)
            if not self.keys.revision_of(self.index):       # a new key is deleted in the end
                self.stored_bytes += self.key_count * overhead_bytes(self.keys)
        return body.p[:body.n]

    cdef int encode_txn(self, kv_buf *body, kv_buf *part) except -1:
        cdef int64_t index
        if self.action != BATCH:
            put_int_field(part, 0x10, COMPARE_MOD)
            put_bytes_field(part, 0x1A, self.keys.key(self.index))
            kv_put_u8(part, 0x30)                   # mod_revision, written even if it is 0
            kv_put_varint(part, self.revision)
            put_message_field(body, COMPARE, part.p, part.n)
            kv_buf_clear(part)
        if self.action == DELETE:
            self.keys.shrinks = True
            put_bytes_field(part, 0x0A, self.keys.key(self.index))
            move_operation(body, THEN, OP_DELETE, part)
        else:
            for index in range(self.index, self.index + self.key_count):
                self.keys.encode_put(part, index, self.planned, self.random)
                move_operation(body, THEN, OP_PUT, part)
        if self.action != BATCH:
            put_bytes_field(part, 0x0A, self.keys.key(self.index))
            move_operation(body, OTHERWISE, OP_RANGE, part)

    cdef int encode_range(self, kv_buf *body) except -1:
        if self.start is None:
            put_bytes_field(body, 0x0A, self.keys.key(self.index))
        else:
            put_bytes_field(body, 0x0A, whole(self.start))
            put_bytes_field(body, 0x12, whole(self.keys.end))
            put_int_field(body, 0x18, self.limit())
            put_int_field(body, 0x20, self.revision if self.action == LIST else 0)
        put_int_field(body, 0x38, self.template.serializable)
        put_int_field(body, 0x40, self.template.keys_only)
        put_int_field(body, 0x48, self.action == COUNT)

    cdef int64_t limit(self) noexcept:
        cdef int64_t least = self.template.limit_min
        return least + self.random % (self.template.limit_max - least + 1)

    cdef int on_response(self, bytes response) except -1:
        """Returns an Outcome."""
        if self.stored_bytes:
            return self.on_write(whole(response))
        if self.kind == KIND_RANGE:
            return self.on_range(whole(response))
        self.key_count = 0
        if self.action == GRANT:
            self.action = REVOKE
            self.lease = int_at(whole(response), 2)
            return NEXT_STEP
        if self.action == KEEP_ALIVE and int_at(whole(response), 3) <= 0:
            self.problem = "a lease ended early"
            return WRONG
        return DONE

    cdef void on_error(self) noexcept:
        if self.stored_bytes:
            self.keys.uncertain += self.key_count

    cdef int on_write(self, kv_slice response) except -1:
        cdef int64_t index, revision = header_revision(response)
        cdef kv_slice otherwise
        if self.action in (SWAP, DELETE) and not int_at(response, 2):
            otherwise = bytes_at(bytes_at(response, 3), 1)
            self.revision = decode_record(bytes_at(otherwise, 2)).revision
            return CONFLICT
        if self.action == DELETE and not self.revision:
            self.key_count = 0                      # the key did not exist
        for index in range(self.index, self.index + self.key_count):
            self.keys.on_change(index, revision, 0 if self.action == DELETE else self.planned)
        return DONE

    cdef int on_range(self, kv_slice response) except -1:
        cdef Fields f = fields_of(response.p, response.n)
        cdef kv_slice key, last = kv_slice(NULL, 0)
        self.key_count = 0
        while next_repeated(&f, 2):
            self.key_count += 1
            last = f.data
        if self.keys.verify:
            self.problem = self.check_range(response)
            if self.problem is not None:
                return WRONG
        if self.action == READ_MODIFY_WRITE:
            self.action = PUT
            self.key_count = 1
            return NEXT_STEP
        if self.action == LIST and int_at(response, 3):
            key = decode_record(last).key
            self.start = key.p[:key.n] + b"\0"
            self.revision = self.revision or header_revision(response)
            self.count = int_at(response, 4) - self.key_count
            return NEXT_PAGE
        return DONE

    cdef str check_range(self, kv_slice response):
        """Returns what is wrong with the records, count or revision of a response, or None."""
        cdef Fields f = fields_of(response.p, response.n)
        cdef Record record
        cdef kv_slice previous = whole(self.keys.prefix)
        cdef int64_t count = int_at(response, 4)
        cdef bint later_page = self.action == LIST and self.revision
        while next_repeated(&f, 2):
            record = decode_record(f.data)
            if not self.template.keys_only and not self.keys.is_intact(record):
                return "a value was never written to its key"
            if kv_slice_cmp(record.key, previous) <= 0:
                return "keys are out of order"
            if later_page and record.revision > self.revision:
                return "a page is newer than its list"
            previous = record.key
        if self.action != COUNT and self.key_count != min(count, self.limit() or count):
            return "the number of keys does not match the count"
        if later_page and count != self.count:
            return "the count changed between pages"
        if count < self.count and not (self.keys.shrinks or self.template.serializable):
            return "a key is missing"
        if self.action in (RANGE, READ_MODIFY_WRITE):
            problem = self.check_key(decode_record(bytes_at(response, 2)))
            if problem is not None:
                return problem
        if header_revision(response) < self.acknowledged and not self.template.serializable:
            return "a read is older than an acknowledged write"

    cdef str check_key(self, Record record):
        """Compares the first record with the writes that were acknowledged before it was read."""
        cdef KeySet keys = self.keys
        cdef int64_t stamp = keys.stamp_of(record.value)
        cdef int64_t least = 0 if self.template.serializable else self.revision
        cdef int order = kv_slice_cmp(record.key, keys.key(self.index))
        if not record.revision or (order > 0 and self.start is not None):
            return "a key is missing" if least and not keys.shrinks else None
        if order or (self.start is None and self.key_count > 1):
            return "another key was returned"
        if record.revision < least or (
                stamp and record.revision == keys.revision_of(self.index)
                and stamp != keys.stamps[self.index]):
            return "a value is stale"
