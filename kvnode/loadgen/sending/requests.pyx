"""Encodes the requests of each kind of operation, and reads and checks their responses.

The bytes are etcd's messages (proto/rpc.proto), which both protocols carry.
docs/reference/load-generator.md describes the kinds.

An operation sends one request at a time, and `step` holds the kind of that request. Most operations
have one request kind. A list repeats its request for each page, and a swap or a delete repeats it
after a conflict. Two operations go on to a second request kind:

    read-modify-write   READ_BEFORE_PUT, then PUT
    grant               GRANT, then REVOKE

Keys are named by their number (key_set.pyx). An operation's *planned time* is when the schedule
wants it sent.

With verification, a response is first checked by itself. What it claims about the store then goes
to the history (history.pyx), which compares it with all other responses. A request's `Invocation`
has the highest revision that was seen before it was sent. A linearizable response can't be older.

A server that never refuses anything would pass all checks of its responses. So with verification,
some operations include a *negative test* (`probe`): a request that the server must refuse.
"""

from libc.stdint cimport uint8_t

from kvnode._core.bytes.buf cimport (
    kv_buf_clear,
    kv_buf_free,
    kv_put_u8,
    kv_put_varint,
    kv_slice_cmp,
)
from kvnode._core.bytes.protobuf_fields cimport (
    Fields,
    bytes_field_size,
    fields_of,
    next_repeated,
    put_bytes_field,
    put_int_field,
    put_message_field,
)
from kvnode._core.codec.field_numbers cimport (
    FIELD_DELETE_RANGE_RESPONSE_DELETED,
    FIELD_LEASE_GRANT_RESPONSE_ID,
    FIELD_LEASE_GRANT_RESPONSE_TTL,
    FIELD_RANGE_RESPONSE_COUNT,
    FIELD_RANGE_RESPONSE_KVS,
    FIELD_RANGE_RESPONSE_MORE,
    FIELD_RESPONSE_OP_RESPONSE_RANGE,
    FIELD_TXN_RESPONSE_RESPONSES,
    FIELD_TXN_RESPONSE_SUCCEEDED,
    TAG_COMPACTION_PHYSICAL,
    TAG_COMPACTION_REVISION,
    TAG_COMPARE_KEY,
    TAG_COMPARE_MOD_REVISION,
    TAG_COMPARE_TARGET,
    TAG_DELETE_RANGE_KEY,
    TAG_LEASE_GRANT_TTL,
    TAG_LEASE_REVOKE_ID,
    TAG_RANGE_COUNT_ONLY,
    TAG_RANGE_KEY,
    TAG_RANGE_KEYS_ONLY,
    TAG_RANGE_LIMIT,
    TAG_RANGE_RANGE_END,
    TAG_RANGE_REVISION,
    TAG_RANGE_SERIALIZABLE,
    TAG_REQUEST_OP_REQUEST_DELETE_RANGE,
    TAG_REQUEST_OP_REQUEST_PUT,
    TAG_REQUEST_OP_REQUEST_RANGE,
    TAG_TXN_COMPARE,
    TAG_TXN_FAILURE,
    TAG_TXN_SUCCESS,
)
from kvnode._core.shared.codes cimport (
    KIND_COMPACT,
    KIND_LEASE_GRANT,
    KIND_LEASE_KEEP_ALIVE,
    KIND_LEASE_REVOKE,
    KIND_PUT,
    KIND_RANGE,
    KIND_TXN,
)
from kvnode.loadgen.sending.history cimport NOT_CLAIMED, ReadClaim, WriteClaim
from kvnode.loadgen.sending.key_set cimport (
    KeyValueFields,
    bytes_at,
    decode_record,
    header_revision,
    int_at,
    slice_of,
)
from kvnode.loadgen.sending.model cimport (
    ABSENT,
    DELETE_PLANNED_NS,
    NO_INDEX,
    observation_of_revision,
)

from kvnode.base.codes import STATUS, Code
from kvnode.loadgen.sending.history import FALSE_COMPARISON
from kvnode.loadgen.sending.key_set import OLD_READ

LEASE_SECONDS = 7 * 24 * 3600  # of the leases of a key set
KINDS = (
    "put",
    "batch",
    "swap",
    "delete",
    "read-modify-write",
    "range",
    "list",
    "count",
    "keep-alive",
    "grant",
    "compact",
)

cdef enum:
    GRANT_SECONDS = 60
    # Of every 256 swaps, deletes or grants, two are negative tests. That is too few to dominate
    # p99.
    PROBE_PERIOD = 256
    NO_REVISION = 1  # no key has it, because an empty store starts there
    COMPARE_MOD = 2

cdef str WRONG_RESULTS = "a transaction's results do not match its operations"
cdef bytes COMPACTED = STATUS[Code.COMPACTED][1].encode()
cdef bytes LEASE_NOT_FOUND = STATUS[Code.LEASE_NOT_FOUND][1].encode()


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


cdef int64_t count_records(kv_slice response) noexcept:
    cdef Fields fields = fields_of(response.p, response.n)
    cdef int64_t count = 0
    while next_repeated(&fields, FIELD_RANGE_RESPONSE_KVS):
        count += 1
    return count


cdef class RequestTemplate:
    """What the requests of one `WorkloadOperation` share. `number` names it in the tally."""

    def __init__(self, number, operation, KeySet keys not None):
        self.number = number
        self.first_step = KINDS.index(operation.kind)
        self.keys = keys
        self.new_keys = operation.distribution == "new"
        self.latest_keys = operation.distribution == "latest"
        self.serializable = operation.serializable
        self.keys_only = operation.keys_only
        self.physical = operation.physical
        self.txn_ops = operation.txn_ops
        self.limit_min, self.limit_max = operation.limits
        self.compact_at = keys.revision
        if keys.verify and self.first_step == RANGE and self.limit_max:
            keys.sort_model()

    def __dealloc__(self):
        kv_buf_free(&self.body)
        kv_buf_free(&self.part)

    cdef int64_t take_compact_revision(self) noexcept:
        """Like Kubernetes, a compaction keeps the history since the compaction before it."""
        cdef int64_t revision = self.compact_at
        self.compact_at = self.keys.revision
        return revision

    cdef int64_t take_request_number(self) noexcept:
        self.begun += 1
        return self.begun - 1


cdef class LoadRequest:
    """One operation in progress. `encode` and `on_response` alternate until `end`."""

    cdef int begin(self, RequestTemplate template, int64_t index, uint64_t random) except -1:
        cdef KeySet keys = template.keys
        cdef kv_slice key
        self.template = template
        self.keys = keys
        self.step = template.first_step
        self.random = random
        self.key_count = template.txn_ops
        # `key_count` is cut in the last two cases, so that a transaction stays within the keys.
        if template.new_keys:
            index = keys.take_new_indexes(self.key_count)
        elif template.latest_keys:
            index = max(keys.newest - index, 0)
            self.key_count = min(self.key_count, keys.next_new - index)
        else:
            self.key_count = min(self.key_count, keys.count - index)
        self.index = index
        self.start = None
        self.compared_revision = self.list_revision = self.compact_revision = 0
        self.unlisted = 0
        self.probe = NO_PROBE
        if self.step == LIST or self.step == COUNT:
            self.start = keys.prefix
        elif template.limit_max:
            # A range with a limit scans from its key towards the end of the set.
            key = keys.key(index)
            self.start = key.p[:key.n]
        elif self.step == COMPACT:
            self.compact_revision = template.take_compact_revision()
        elif self.step == KEEP_ALIVE:
            self.lease = keys.leases[index % len(keys.leases)]
        elif self.step == SWAP or self.step == DELETE:
            self.compared_revision = keys.revision_of(index)
        if keys.verify:
            self.plan_probe()

    cdef void plan_probe(self) noexcept:
        cdef int64_t position_in_period = self.template.take_request_number() % PROBE_PERIOD
        if position_in_period >= 2:
            return
        if self.step not in (SWAP, DELETE):
            self.probe = PROBE_DUE
            return
        # One negative test compares with an older revision, and the other asserts that the key is
        # new.
        self.probe = PROBING
        if not self.compared_revision:
            # The key is not known to exist, so a comparison with 0 could be true.
            self.compared_revision = NO_REVISION
        elif position_in_period == 0:
            self.compared_revision -= 1
        else:
            self.compared_revision = 0

    cdef bint is_write(self) noexcept:
        """Whether the last encoded request changes keys."""
        return self.kind == KIND_PUT or self.kind == KIND_TXN

    cdef int64_t planned_ns(self) noexcept:
        if self.step == DELETE:
            return DELETE_PLANNED_NS
        return self.planned

    cdef bytes encode(self):
        """Returns the next request, and sets `kind` and `stored_bytes`."""
        cdef kv_buf *body = &self.template.body
        kv_buf_clear(body)
        if self.step == PUT:
            self.kind = KIND_PUT
            self.keys.encode_put(body, self.index, self.planned, self.random)
        elif self.step in (BATCH, SWAP, DELETE):
            self.kind = KIND_TXN
            self.encode_txn(body, &self.template.part)
        elif self.step in (READ_BEFORE_PUT, RANGE, LIST, COUNT):
            self.kind = KIND_RANGE
            self.encode_range(body)
        elif self.step == COMPACT and self.probe == PROBING:
            # The negative test reads the last revision that the compaction has discarded.
            self.kind = KIND_RANGE
            put_bytes_field(body, TAG_RANGE_KEY, slice_of(self.keys.prefix))
            put_int_field(body, TAG_RANGE_REVISION, self.compact_revision - 1)
        elif self.step == COMPACT:
            self.kind = KIND_COMPACT
            put_int_field(body, TAG_COMPACTION_REVISION, self.compact_revision)
            put_int_field(body, TAG_COMPACTION_PHYSICAL, self.template.physical)
        elif self.step == GRANT:
            self.kind = KIND_LEASE_GRANT
            put_int_field(body, TAG_LEASE_GRANT_TTL, GRANT_SECONDS)
        else:
            self.kind = KIND_LEASE_REVOKE if self.step == REVOKE else KIND_LEASE_KEEP_ALIVE
            # Both requests have the lease's ID in the same field.
            put_int_field(body, TAG_LEASE_REVOKE_ID, self.lease)
        if body.err:
            raise MemoryError
        # Each request needs an `Invocation` of its own, so this closes that of the previous one.
        self.end()
        if self.keys.verify and self.kind in (KIND_PUT, KIND_TXN, KIND_RANGE):
            self.invocation = self.keys.history.open()
            self.has_invocation = True
        self.stored_bytes = 0
        if self.is_write():
            self.stored_bytes = body.n + self.key_count * overhead_bytes(self.keys)
            # The cleanup after the load deletes each new key, which writes a record too.
            if not self.keys.revision_of(self.index):
                self.stored_bytes += self.key_count * overhead_bytes(self.keys)
        return body.p[:body.n]

    cdef int encode_txn(self, kv_buf *body, kv_buf *part) except -1:
        cdef int64_t index
        if self.step != BATCH:
            put_int_field(part, TAG_COMPARE_TARGET, COMPARE_MOD)
            put_bytes_field(part, TAG_COMPARE_KEY, self.keys.key(self.index))
            kv_put_u8(part, TAG_COMPARE_MOD_REVISION)  # written even if it is 0
            kv_put_varint(part, self.compared_revision)
            put_message_field(body, TAG_TXN_COMPARE, part.p, part.n)
            kv_buf_clear(part)
        if self.step == DELETE:
            put_bytes_field(part, TAG_DELETE_RANGE_KEY, self.keys.key(self.index))
            move_operation(body, TAG_TXN_SUCCESS, TAG_REQUEST_OP_REQUEST_DELETE_RANGE, part)
        else:
            for index in range(self.index, self.index + self.key_count):
                self.keys.encode_put(part, index, self.planned, self.random)
                move_operation(body, TAG_TXN_SUCCESS, TAG_REQUEST_OP_REQUEST_PUT, part)
        if self.step != BATCH:
            # If the comparison fails, this read returns the revision for the next attempt.
            put_bytes_field(part, TAG_RANGE_KEY, self.keys.key(self.index))
            move_operation(body, TAG_TXN_FAILURE, TAG_REQUEST_OP_REQUEST_RANGE, part)

    cdef int encode_range(self, kv_buf *body) except -1:
        if self.start is None:
            put_bytes_field(body, TAG_RANGE_KEY, self.keys.key(self.index))
        else:
            put_bytes_field(body, TAG_RANGE_KEY, slice_of(self.start))
            put_bytes_field(body, TAG_RANGE_RANGE_END, slice_of(self.keys.end))
            put_int_field(body, TAG_RANGE_LIMIT, self.limit())
            put_int_field(body, TAG_RANGE_REVISION, self.list_revision)
        put_int_field(body, TAG_RANGE_SERIALIZABLE, self.template.serializable)
        put_int_field(body, TAG_RANGE_KEYS_ONLY, self.template.keys_only)
        put_int_field(body, TAG_RANGE_COUNT_ONLY, self.step == COUNT)

    cdef int64_t limit(self) noexcept:
        cdef int64_t least = self.template.limit_min
        return least + self.random % (self.template.limit_max - least + 1)

    # --- responses --------------------------------------------------------------------------------

    cdef int on_response(self, bytes response) except -1:
        """Returns an Outcome."""
        if self.is_write():
            return self.on_write(slice_of(response))
        if self.step in (READ_BEFORE_PUT, RANGE, LIST, COUNT):
            return self.on_range(slice_of(response))
        self.key_count = 0
        if self.step != COMPACT:
            return self.on_lease(slice_of(response))
        if self.probe == PROBING:
            return self.report_wrong("a compacted revision can still be read")
        # With verification, every compaction ends with a negative test. That reads the revision
        # before this one, and revision 0 would mean the newest.
        if self.keys.verify and self.compact_revision > 1:
            self.probe = PROBING
            return NEXT_STEP
        return DONE

    cdef int on_error(self, bytes text) except -1:
        """Returns an Outcome."""
        if self.is_write():
            self.on_unknown_outcome()
        elif self.step == COMPACT and text == COMPACTED:
            if self.probe == PROBING:
                self.keys.history.checked.compactions += 1
                return DONE
            # The store has already been compacted up to this revision.
            return NO_WORK
        elif self.step == REVOKE and text == LEASE_NOT_FOUND and self.keys.verify:
            if self.probe == PROBING:
                return DONE
            return self.report_wrong("a lease that was granted does not exist")
        return FAILED

    cdef int report_wrong(self, str problem) except -1:
        self.problem = problem
        return WRONG

    cdef void end(self) noexcept:
        """Ends the last encoded request, also if it was never sent."""
        if self.has_invocation:
            self.keys.history.close(self.invocation)
            self.has_invocation = False

    cdef void on_unknown_outcome(self) noexcept:
        cdef int64_t index
        for index in range(self.index, self.index + self.key_count):
            self.keys.on_unknown_change(index, is_delete=self.step == DELETE)

    cdef int on_lease(self, kv_slice response) except -1:
        cdef int64_t lease = int_at(response, FIELD_LEASE_GRANT_RESPONSE_ID)
        cdef int64_t seconds = int_at(response, FIELD_LEASE_GRANT_RESPONSE_TTL)
        if self.keys.verify:
            self.keys.history.checked.leases += 1
        if self.step == GRANT:
            if self.keys.verify and (not lease or seconds < GRANT_SECONDS):
                return self.report_wrong("a new lease has no ID, or too little time")
            self.step = REVOKE
            self.lease = lease
            return NEXT_STEP
        if self.step == REVOKE:
            if self.probe == PROBING:
                return self.report_wrong("a lease that was revoked still exists")
            if self.probe == PROBE_DUE:
                # The negative test revokes the same lease again, and expects it to be missing.
                self.probe = PROBING
                return NEXT_STEP
            return DONE
        # Only KEEP_ALIVE is left. A TTL of 0 means that the lease no longer exists.
        if seconds <= 0:
            return self.report_wrong("a lease ended early")
        if self.keys.verify:
            if lease != self.lease or seconds != LEASE_SECONDS:
                return self.report_wrong("a renewal has the wrong ID or time")
            self.keys.renewed[lease] = self.planned
        return DONE

    cdef int on_write(self, kv_slice response) except -1:
        cdef KeySet keys = self.keys
        cdef int64_t index
        cdef int64_t revision = header_revision(response)
        cdef bint compares = self.step in (SWAP, DELETE)
        cdef bint probed = self.probe == PROBING
        cdef kv_slice otherwise
        if keys.verify and (problem := self.check_write(response)):
            self.on_unknown_outcome()
            return self.report_wrong(problem)
        self.probe = NO_PROBE
        if compares and not int_at(response, FIELD_TXN_RESPONSE_SUCCEEDED):
            # The comparison failed, so the transaction has read the key instead. The next attempt
            # compares with that revision, or with 0 if the key is absent.
            otherwise = bytes_at(
                bytes_at(response, FIELD_TXN_RESPONSE_RESPONSES), FIELD_RESPONSE_OP_RESPONSE_RANGE
            )
            self.compared_revision = decode_record(
                bytes_at(otherwise, FIELD_RANGE_RESPONSE_KVS)
            ).revision
            # A negative test was meant to fail, so it does not count as a conflict.
            return NEXT_STEP if probed else CONFLICT
        if self.step == DELETE and not self.compared_revision:
            self.key_count = 0  # the key did not exist
        for index in range(self.index, self.index + self.key_count):
            keys.on_change(index, revision, self.planned_ns())
        return DONE

    cdef int on_range(self, kv_slice response) except -1:
        cdef Fields fields = fields_of(response.p, response.n)
        cdef kv_slice key
        cdef kv_slice last = kv_slice(NULL, 0)
        self.key_count = 0
        while next_repeated(&fields, FIELD_RANGE_RESPONSE_KVS):
            self.key_count += 1
            last = fields.data
        if self.keys.verify:
            self.keys.history.checked.reads += 1
            if problem := self.check_range(response, header_revision(response), self.key_count):
                return self.report_wrong(problem)
        if self.step == READ_BEFORE_PUT:
            self.step = PUT
            self.key_count = 1
            return NEXT_STEP
        if self.step == LIST and int_at(response, FIELD_RANGE_RESPONSE_MORE):
            # The next page starts right after the last key, at the revision of the first page.
            key = decode_record(last).key
            self.start = key.p[:key.n] + b"\0"
            self.list_revision = self.list_revision or header_revision(response)
            self.unlisted = int_at(response, FIELD_RANGE_RESPONSE_COUNT) - self.key_count
            return NEXT_PAGE
        return DONE

    # --- checks: each returns what is wrong, or None ----------------------------------------------

    cdef str check_write(self, kv_slice response):
        cdef int64_t revision = header_revision(response)
        cdef bint succeeded = self.step == PUT or int_at(response, FIELD_TXN_RESPONSE_SUCCEEDED)
        cdef kv_slice result = kv_slice(NULL, 0)
        cdef KeyValueFields current
        # Only the delete of an absent key changes nothing.
        cdef int64_t changes = 0 if self.step == DELETE and not self.compared_revision else 1
        self.keys.history.checked.writes += 1
        if self.step != PUT:
            if problem := self.check_results(response, succeeded, &result):
                return problem
        if not succeeded:
            current = decode_record(bytes_at(result, FIELD_RANGE_RESPONSE_KVS))
            if current.revision == self.compared_revision:
                return "a comparison failed although it was true"
            return self.check_range(result, revision, count_records(result))
        # A negative test that compares with 0 succeeds rightly if the key was deleted meanwhile.
        # The history checks that case.
        if self.probe == PROBING and self.compared_revision:
            return FALSE_COMPARISON
        if self.step == DELETE and int_at(result, FIELD_DELETE_RANGE_RESPONSE_DELETED) != changes:
            return "a delete reports the wrong number of keys"
        # A write that changes something creates a revision (invariant 1 of history.pyx).
        if revision < self.invocation.revision + changes:
            return "a write is not newer than an earlier response"
        if changes:
            self.claim_write(revision)
        else:
            self.claim_absent(revision)

    cdef str check_results(self, kv_slice response, bint succeeded, kv_slice *last):
        """Checks the kinds and the number of a transaction's results, and finds the last one."""
        cdef Fields fields = fields_of(response.p, response.n)
        cdef int64_t revision = header_revision(response)
        cdef int64_t results = 0
        cdef int64_t expected_results = 1
        # A transaction whose comparison has failed has one result: the read of its key.
        cdef int tag = TAG_REQUEST_OP_REQUEST_RANGE
        if succeeded:
            if self.step == DELETE:
                tag = TAG_REQUEST_OP_REQUEST_DELETE_RANGE
            else:
                tag = TAG_REQUEST_OP_REQUEST_PUT
            expected_results = self.key_count
        while next_repeated(&fields, FIELD_TXN_RESPONSE_RESPONSES):
            last[0] = bytes_at(fields.data, tag >> 3)  # ResponseOp has the tags of RequestOp
            if last.p == NULL:
                return WRONG_RESULTS
            if header_revision(last[0]) not in (0, revision):
                return "a transaction has several revisions"
            results += 1
        if results != expected_results or (self.step == BATCH and not succeeded):
            return WRONG_RESULTS

    cdef int claim_write(self, int64_t revision) except -1:
        cdef WriteClaim write = WriteClaim.__new__(WriteClaim)
        cdef int64_t compared = NOT_CLAIMED
        if self.step in (SWAP, DELETE):
            compared = self.compared_revision
        write.init(self.index, self.key_count, self.planned_ns(), compared, self.template.new_keys)
        self.keys.history.add(write, self.keys.model, revision, self.template.number)

    cdef int claim_absent(self, int64_t revision) except -1:
        cdef ReadClaim read = ReadClaim.__new__(ReadClaim)
        read.init(key_count=1)
        read.observations[0] = observation_of_revision(self.index, ABSENT)
        self.keys.history.add(read, self.keys.model, revision, self.template.number)

    cdef str check_range(self, kv_slice response, int64_t revision, int64_t returned):
        """Checks a RangeResponse with `returned` keys. `revision` is that of the header."""
        if problem := self.check_count(response, returned):
            return problem
        # A serializable read may be stale, so any revision that a store can have is allowed.
        if revision < (NO_REVISION if self.template.serializable else self.invocation.revision):
            return OLD_READ
        self.keys.history.observe_revision(revision)
        if self.step == LIST:
            # A later page shows the keys at the first page's revision, whatever its header says.
            revision = self.list_revision or revision
        if revision < self.keys.history.start:  # this member may have an earlier load's keys
            self.keys.history.checked.skipped += 1
        elif self.start is None and not returned:
            self.claim_absent(revision)
        else:
            return self.check_records(response, revision, returned)

    cdef str check_records(self, kv_slice response, int64_t revision, int64_t returned):
        cdef KeySet keys = self.keys
        cdef Fields fields = fields_of(response.p, response.n)
        cdef KeyValueFields record
        cdef kv_slice previous = kv_slice(NULL, 0)
        cdef ReadClaim read = ReadClaim.__new__(ReadClaim)
        cdef int64_t i, index
        read.init(key_count=returned)
        for i in range(returned):
            next_repeated(&fields, FIELD_RANGE_RESPONSE_KVS)
            record = decode_record(fields.data)
            read.observations[i] = keys.observation_of(record)
            index = read.observations[i].index
            if problem := keys.check_record(record, index, revision, self.template.keys_only):
                return problem
            if self.start is None:
                if index != self.index:
                    return "another key was returned"
            elif not i and kv_slice_cmp(record.key, slice_of(self.start)) < 0:
                return "a key is outside the range"
            if kv_slice_cmp(record.key, previous) <= 0:
                return "keys are out of order"
            previous = record.key
        if self.start is not None and not self.list_revision:  # `check_count` covers later pages
            # A scan counts the keys from its first one on. A list or a count covers the whole set.
            index = self.index if self.step == RANGE else <int64_t> NO_INDEX
            read.claim_count(int_at(response, FIELD_RANGE_RESPONSE_COUNT), first=index)
        keys.history.add(read, keys.model, revision, self.template.number)

    cdef str check_count(self, kv_slice response, int64_t returned):
        cdef int64_t count = int_at(response, FIELD_RANGE_RESPONSE_COUNT)
        # A limit of 0 means no limit.
        cdef int64_t wanted = 0 if self.step == COUNT else min(count, self.limit() or count)
        cdef bint more = self.step != COUNT and count > returned
        if count < 0 or returned != wanted or int_at(response, FIELD_RANGE_RESPONSE_MORE) != more:
            return "the number of keys does not match the count"
        if self.list_revision and count != self.unlisted:
            return "the count changed between pages"
