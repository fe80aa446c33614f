"""Collects the metrics of requests, and publishes them once per batch. See request_meters.pyx."""

from libc.stdint cimport uint64_t

from kvnode._core.shared.codes cimport Code

cdef enum:
    READ_ONLY_TXN = 127  # for meter_response; no KIND_* has this number

cdef void meter_request(int kind, Code code) noexcept nogil
cdef void meter_forget() noexcept nogil
cdef void meter_applied(uint64_t ns) noexcept nogil
cdef void meter_range(Code code) noexcept nogil
cdef void meter_ranges(uint64_t ns, uint64_t waited_ns) noexcept nogil
cdef void meter_long_range(Code code, uint64_t ns) noexcept nogil
cdef void meter_response(int kind, bint failed, uint64_t ns, uint64_t times) noexcept nogil
cdef void meter_freed(uint64_t began_ns, uint64_t records, bint more) noexcept nogil
