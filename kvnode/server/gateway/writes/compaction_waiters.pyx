# distutils: language = c++
"""Answers a physical compaction only after garbage collection (GC) has deleted its revisions.

A client asks for this with etcd's flag `physical`.

This module is a response writer (`responses`) that sits in front of the request's own. Errors pass
through at once. A successful response waits until this member's database shows that GC has finished
the revision. The applier stores its progress (TREE_META "compact") between batches and notifies the
gateways when a pass ends. `wrap` redirects a request's response here, and `turn()` checks a new
read snapshot.

Invariant: each wrapped request is answered once, unless its client is gone.
"""

from kvnode._core.codec.envelope cimport STATE_EXECUTED
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.shared.codes cimport CODE_OK


cdef class CompactionWaiters(ResponseWriter):
    """Forwards responses to `writers`. `len()` counts the responses that wait for GC."""

    def __cinit__(self, ResponseWriters writers not None):
        self.writers = writers
        self.proposed = {}
        self.executed = []

    def __len__(self):
        return len(self.executed)

    cdef int wrap(self, RequestHandle *ref, int64_t revision) except -1:
        """Redirects `ref`, so that its response waits until all below `revision` is freed."""
        self.next_id += 1
        while self.next_id in self.proposed:
            self.next_id += 1
        self.proposed[self.next_id] = (ref[0], revision)
        ref.writer = self.number
        ref.id = self.next_id
        return 0

    cdef bint alive(self, const RequestHandle *ref) noexcept:
        if ref.id not in self.proposed:
            return False
        cdef RequestHandle original = self.proposed[ref.id][0]
        return self.writers.of(&original).alive(&original)

    cdef int respond(
        self, const RequestHandle *ref, Code code, int state, const uint8_t *p, size_t n
    ) except -1:
        if ref.id in self.proposed:
            original, revision = self.proposed.pop(ref.id)
            if code != CODE_OK:
                return self.forward(original, code, state, p[:n])
            self.executed.append((original, revision, p[:n]))
        return 0

    cdef int forward(self, RequestHandle ref, Code code, int state, bytes body) except -1:
        return self.writers.of(&ref).respond(&ref, code, state, body, len(body))

    cdef int original_writer(self, const RequestHandle *ref) except -1:
        """Returns the number of the writer that a possibly redirected request came from."""
        if ref.writer == self.number and ref.id in self.proposed:
            return self.proposed[ref.id][0]["writer"]
        return ref.writer

    def refuse_all(self, Code code) -> None:
        """Answers the compactions that wait for GC with `code`, though they were executed."""
        while self.executed:
            self.forward(self.executed.pop()[0], code, STATE_EXECUTED, b"")

    @property
    def wants_turn(self) -> bool:
        """Whether a response waits for GC."""
        return bool(self.executed)

    def turn(self, RangeReader reader not None) -> None:
        """Answers the compactions that GC has finished in the reader's snapshot."""
        executed, self.executed = self.executed, []
        for original, revision, body in executed:
            # GC has deleted everything that a compaction at the revision `freed_wholly` discards.
            if reader.heads.freed_wholly >= revision:
                self.forward(original, CODE_OK, STATE_EXECUTED, body)
            else:
                self.executed.append((original, revision, body))
