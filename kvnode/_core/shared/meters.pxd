"""Counters, gauges and histograms in memory that the processes of a node share. See meters.pyx."""

cimport cython
from libc.stdint cimport uint64_t

cdef enum:
    BOUNDS_MAX = 32


cdef class Metric:
    cdef readonly str kind, name, help


cdef class Meter(Metric):
    cdef readonly tuple labels
    cdef readonly str peer_label
    cdef readonly double unit
    cdef size_t first_cell
    cdef size_t width  # cells per series
    cdef size_t series_count


@cython.final
cdef class Counter(Meter):
    cpdef void add(self, uint64_t n=*, size_t series=*) noexcept nogil


@cython.final
cdef class Gauge(Meter):
    cpdef void set(self, uint64_t value, size_t series=*) noexcept nogil


@cython.final
cdef class Histogram(Meter):
    cdef uint64_t limits[BOUNDS_MAX]  # the upper bounds, in the unit of the values
    cpdef void observe(self, uint64_t value, uint64_t times=*, size_t series=*) noexcept nogil


cdef uint64_t meter_now_ns() noexcept nogil
