# distutils: language = c++
"""Lets tests use the watch hub's index on its own."""

from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode.server.gateway.watches.watch_index cimport InterestIndex
from kvnode.server.gateway.watches.watch_structs cimport FROM_KEY, SINGLE_KEY, KEY_RANGE, Interest


cdef class InterestSet:
    """An index as a Python set of (key, end). `end` is None for a single key, and empty
    for all keys from `key` on."""

    cdef InterestIndex index

    def __cinit__(self, unsigned long long seed=0):
        self.index = InterestIndex(seed)

    cdef Interest *interest(self, bytes key, bytes end) except NULL:
        cdef int kind = SINGLE_KEY
        if end is not None:
            kind = KEY_RANGE if end else FROM_KEY
        cdef Interest *interest = self.index.acquire(slice_of(key), slice_of(end or b""), kind)
        interest.refs = 1
        return interest

    def add(self, bytes key not None, bytes end=None):
        self.interest(key, end)

    def drop(self, bytes key not None, bytes end=None):
        self.index.release(self.interest(key, end))

    def find(self, bytes key not None):
        """Returns the set of (key, end) that contain `key`."""
        self.index.check()
        self.index.find(slice_of(key))
        names = set()
        for interest in self.index.matches:
            names.add(
                (
                    bytes_of(interest.key),
                    None if interest.kind == SINGLE_KEY else bytes_of(interest.end),
                )
            )
        assert <size_t> len(names) == self.index.matches.size()
        return names
