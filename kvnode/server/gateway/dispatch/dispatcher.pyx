# distutils: language = c++
"""Validates the key-value requests of all protocols, and separates reads from writes.

A Range, or a Txn without writes, goes to `read_queue`. A write goes to `write_scheduler`. No
request waits here.

Invariants:
  1. Only valid requests are passed on.
  2. While a disk is full, only writes that can't add data are passed on.
"""

from libc.stdint cimport uint32_t

from kvnode._core.bytes.buf cimport kv_arena_free, kv_arena_init, kv_arena_reset, kv_slice
from kvnode._core.codec.kv_messages cimport RangeReq, decode_range
from kvnode._core.codec.request_checks cimport (
    RequestShape,
    check_range,
    inspect_request,
    sets_metadata,
)
from kvnode._core.shared.codes cimport *
from kvnode._core.shared.kind_properties cimport is_batch, is_write
from kvnode.server.gateway.reads.read_queue cimport READ_SERIALIZABLE, READ_TXN
from kvnode.server.gateway.writes.disk_pressure cimport (
    PRESSURE_CRITICAL,
    disk_pressure_of,
    may_add_data,
)

from kvnode.base.limits import GRPC_OVERHEAD_BYTES, PUBLISH_MESSAGE_BYTES_MAX
from kvnode.base.versions import FORMAT_LEASE_OWNERS, FORMAT_METADATA


cdef enum:
    ARENA_KEEP_REQUEST_BYTES = 65536  # a decoded Txn is up to 36 times its size

cdef size_t overhead_bytes = GRPC_OVERHEAD_BYTES


cdef class Dispatcher:
    """Passes writes to `scheduler`, and reads to the same queue as the scheduler does."""

    def __cinit__(
        self, WriteScheduler scheduler not None, *, max_request_bytes, max_batch_bytes, max_txn_ops
    ):
        self.scheduler = scheduler
        self.proposer = scheduler.proposer
        self.reads = scheduler.reads
        self.admission = scheduler.admission
        self.writers = scheduler.writers
        self.accounts = scheduler.accounts
        self.max_request_bytes = max_request_bytes
        self.max_batch_bytes = max_batch_bytes
        self.max_txn_ops = max_txn_ops
        kv_arena_init(&self.arena)

    def __dealloc__(self):
        kv_arena_free(&self.arena)

    cdef Code take(
        self,
        const RequestHandle *ref,
        int kind,
        const SessionPosition *position,
        const uint8_t *p,
        size_t n,
    ) except CODE_RAISED:
        """Queues a key-value request, or returns the Code that the caller must refuse it with.

        Returns CODE_UNKNOWN_KIND for all other kinds.
        """
        cdef Code code
        # `inspect_request` counts the request's operations of each sort into `shape`. For example,
        # `writes` counts the puts and deletes in a Txn (codec/request_checks.pxd).
        cdef RequestShape shape = RequestShape(
            writes=0, scans=0, large_ops=0, values=0, serializable=0, linearizable=0
        )
        if kind == KIND_RANGE:
            return self.take_range(ref, p, n)
        if not is_write(kind):
            return CODE_UNKNOWN_KIND
        cdef size_t bytes_max = self.bytes_max_of(kind)
        # Like etcd, report an invalid request as invalid even if it is also a little too large.
        if n > bytes_max + overhead_bytes:
            return CODE_REQUEST_TOO_LARGE
        kv_arena_reset(&self.arena)
        code = inspect_request(
            kind, p, n, self.max_txn_ops, self.max_request_bytes, &self.arena, &shape
        )
        if self.arena.err:
            raise MemoryError
        if n > ARENA_KEEP_REQUEST_BYTES:
            kv_arena_free(&self.arena)
        # A Txn without writes never enters the Raft log, so it may exceed `bytes_max` by the
        # overhead.
        cdef bint read_only = kind == KIND_TXN and shape.writes == 0
        if code == CODE_OK and n > bytes_max and not read_only:
            code = CODE_REQUEST_TOO_LARGE
        if code or self.closed_code:
            return code or self.closed_code
        # A purge is a revoke that checks the lease's owner. It may enter the Raft log only once the
        # format in force has lease owners.
        if kind == KIND_LEASE_PURGE and self.proposer.format < FORMAT_LEASE_OWNERS:
            return CODE_NEEDS_UPGRADE
        # An entry of an older format would write the values, and ignore their metadata.
        if kind == KIND_PUBLISH and self.proposer.format < FORMAT_METADATA and sets_metadata(p, n):
            return CODE_NEEDS_UPGRADE
        if read_only:
            # The Txn needs no read index only if it has Ranges, and all of them are serializable.
            stale = shape.serializable != 0 and shape.linearizable == 0
            self.reads.add_read(ref, READ_TXN | (READ_SERIALIZABLE if stale else 0), p, n)
            return CODE_OK
        # Pressure 0 means that all disks have room. The critical level refuses even deletes.
        cdef uint64_t pressure = disk_pressure_of(self.proposer.counters)
        if pressure and (pressure == PRESSURE_CRITICAL or may_add_data(kind, p, n, &self.arena)):
            return CODE_NO_SPACE
        return self.scheduler.submit(
            ref, kind, position, kv_slice(p, n), &shape, self.max_request_bytes
        )

    cdef Code take_range(
        self, const RequestHandle *ref, const uint8_t *p, size_t n
    ) except CODE_RAISED:
        cdef RangeReq request
        cdef Code code = decode_range(p, n, &request) or check_range(&request)
        if code:
            return code
        # `proposer.own` answers the requests of the gateway's own Python code (see `close`).
        cdef bint is_exempt = request.serializable or ref.writer == self.proposer.own.number
        if self.closed_code and (self.closed_to_all or not is_exempt):
            return self.closed_code
        self.reads.add_read(ref, READ_SERIALIZABLE if request.serializable else 0, p, n)
        return CODE_OK

    cdef size_t bytes_max_of(self, int kind) noexcept:
        if kind == KIND_PUBLISH:
            return PUBLISH_MESSAGE_BYTES_MAX
        if is_batch(kind):
            return self.max_batch_bytes
        return self.max_request_bytes

    def read(self, uint32_t token, const unsigned char[::1] body not None) -> None:
        """Queues a valid RangeRequest from Python. It is answered as in `Proposer.propose`."""
        cdef RequestHandle ref = self.proposer.own.local_handle(token, USER_NODE)
        cdef Code code = self.take(&ref, KIND_RANGE, NULL, &body[0], body.shape[0])
        if code:
            self.proposer.own.refuse(&ref, code)

    def close(self, Code code, bint serializable=True) -> None:
        """Refuses new requests with `code`, until `accept_requests`.

        With `serializable`, serializable reads and Python's own reads are still served.
        """
        self.closed_code = code
        self.closed_to_all = not serializable

    def accept_requests(self) -> None:
        """Undoes `close`."""
        self.closed_code = CODE_OK
