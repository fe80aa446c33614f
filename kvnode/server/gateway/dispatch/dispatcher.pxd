# distutils: language = c++
"""Validates key-value requests, and separates reads from writes. See dispatcher.pyx."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

from kvnode._core.bytes.buf cimport kv_arena
from kvnode._core.shared.codes cimport CODE_RAISED, Code
from kvnode.server.gateway.admission.admission cimport Admission
from kvnode.server.gateway.context.request_handle cimport RequestHandle, SessionPosition
from kvnode.server.gateway.memory.accounts cimport MemoryAccounts
from kvnode.server.gateway.reads.read_queue cimport ReadQueue
from kvnode.server.gateway.responses.responses cimport ResponseWriters
from kvnode.server.gateway.writes.proposer cimport Proposer
from kvnode.server.gateway.writes.write_scheduler cimport WriteScheduler


cdef class Dispatcher:
    cdef:
        WriteScheduler scheduler
        readonly Proposer proposer
        ReadQueue reads
        Admission admission
        ResponseWriters writers
        MemoryAccounts accounts
        kv_arena arena
        uint64_t max_request_bytes
        uint64_t max_batch_bytes
        int64_t max_txn_ops
        Code closed_code  # requests are refused with this code, unless it is CODE_OK
        bint closed_to_all  # including serializable reads and Python's own

    cdef Code take(
        self,
        const RequestHandle *ref,
        int kind,
        const SessionPosition *position,
        const uint8_t *p,
        size_t n,
    ) except CODE_RAISED
    cdef Code take_range(
        self, const RequestHandle *ref, const uint8_t *p, size_t n
    ) except CODE_RAISED
    cdef size_t bytes_max_of(self, int kind) noexcept
