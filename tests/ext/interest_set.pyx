# distutils: language = c++
"""Lets tests use the watch hub's index on its own."""

from kvnode._core.bytes.slices cimport bytes_of, slice_of
from kvnode._core.watch.watch_group cimport NODE_FROM, NODE_KEY, NODE_RANGE, Node
from kvnode._core.watch.watch_index cimport Index


cdef class Interests:
    """An index as a Python set of (key, end). `end` is None for a single key, and empty
    for all keys from `key` on."""

    cdef Index index

    def __cinit__(self, unsigned long long seed=0):
        self.index = Index(seed)

    cdef Node *node(self, bytes key, bytes end) except NULL:
        cdef int kind = NODE_KEY
        if end is not None:
            kind = NODE_RANGE if end else NODE_FROM
        cdef Node *node = self.index.acquire(slice_of(key), slice_of(end or b""), kind)
        node.refs = 1
        return node

    def add(self, bytes key not None, bytes end=None):
        self.node(key, end)

    def drop(self, bytes key not None, bytes end=None):
        self.index.release(self.node(key, end))

    def find(self, bytes key not None):
        """Returns the set of (key, end) that contain `key`."""
        self.index.check()
        self.index.find(slice_of(key))
        names = set()
        for node in self.index.found:
            names.add((bytes_of(node.key), None if node.kind == NODE_KEY else bytes_of(node.end)))
        assert <size_t> len(names) == self.index.found.size()
        return names
