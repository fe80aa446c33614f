"""The write path of the log, which is compiled because every entry passes through it.

The subclass `Log` in storage/log/log.py documents the contract. It adds reading and the management
of segments, including the methods `reserve`, `rotate`, `try_reserve` and `fail` that are used here.
"""

from libc.stdint cimport uint8_t

from kvnode._core.bytes.buf cimport kv_store_u64
from kvnode._core.log.log_records cimport HARD_STATE, HEADER_BYTES


cdef class Written:
    pass


cdef class LogEnd:
    """Saves entries and the hard state, and reports when they are durable."""

    def __init__(self, EntryTable table not None, list segments, writer, spares,
                 uint64_t segment_bytes, uint64_t head_end):
        self.table = table
        self.segments = segments
        self.writer = writer
        self.spares = spares
        self.segment_bytes = segment_bytes
        self.head_end = head_end
        self.encoder = Encoder()
        self.in_flight = []
        self.durable_index = table.last

    cpdef check(self):
        if self.failed is not None:
            raise self.failed
        assert not self.closed, "the log is closed"

    @property
    def last_index(self):
        """The index of the last saved entry, whether it is durable or not."""
        return self.table.last

    cpdef lower_durable(self, uint64_t last):
        """Stop counting earlier writes for the entries above `last`, which are being replaced."""
        cdef Written item
        self.durable_index = min(self.durable_index, last)
        for item in self.in_flight:
            item.last = min(item.last, last)

    cdef bint fits(self, size_t size):
        """Return whether `size` bytes of records, plus a mark, fit into the open segment."""
        return self.encoder.base + self.encoder.buf.n + size + HEADER_BYTES <= self.segment_bytes

    cpdef bint reserve_space(self, size_t size) except -1:
        """Reserve space for a record of `size` bytes and some state. Return whether it worked."""
        self.check()
        return self.fits(size + STATE_BYTES + 2 * (HEADER_BYTES + 7)) or self.try_reserve(size)

    def append(self, entries):
        """Encode entries (index, term, type, data) with consecutive indexes.

        The first index must be above the commit index and at most last_index + 1. Existing entries
        from that index on are replaced. After NoSpaceError, no entry has been appended.
        """
        cdef list listed = list(entries)
        cdef Py_ssize_t at = 0, count = len(listed)
        cdef size_t size = 0
        self.check()
        if not count:
            return
        cdef uint64_t first = listed[0][0]
        if first <= <uint64_t> self.table.last:
            assert first > self.commit_saved, f"entry {first} would replace a committed one"
            self.lower_durable(first - 1)
        for entry in listed:
            size += HEADER_BYTES + 7 + <size_t> len(entry[3])
        if not self.fits(size):
            self.reserve([len(memoryview(entry[3])) for entry in listed])
        while True:
            fresh = self.encoder.base + self.encoder.buf.n == self.head_end
            at = self.encoder.entries(
                listed, at, self.table, self.segments[len(self.segments) - 1].number,
                self.segment_bytes, fresh,
            )
            if at == count:
                return
            self.rotate()

    def save_hard_state(self, uint64_t term, uint64_t vote, uint64_t commit):
        """Encode the term, vote and commit index. A vote counts once its ticket is completed."""
        cdef uint8_t body[8]
        self.check()
        if not self.fits(HEADER_BYTES + 8) and self.reserve([8]):
            self.rotate()
        kv_store_u64(body, vote)
        self.encoder.put(HARD_STATE, 0, commit, term, body, 8)
        self.term_saved, self.vote_saved, self.commit_saved = term, vote, commit

    cpdef uint64_t submit(self, bint here=False) except? 0:
        """Pass the encoded records to the writer. Return a ticket for everything saved so far.

        Blocking: with `here`, the calling thread writes and syncs if nothing else is in flight.
        """
        cdef Written item
        cdef uint64_t offset = self.encoder.base
        self.check()
        if self.encoder.buf.n:
            segment = self.segments[len(self.segments) - 1]
            item = Written()
            item.segment, item.offset, item.last = segment, offset, self.table.last
            item.chunk = self.encoder.take()
            self.ticket = self.writer.submit(segment.handle, offset, item.chunk, HEADER_BYTES, here)
            item.ticket = self.ticket
            if segment.head_ticket is None:
                segment.head_ticket = self.ticket
            self.in_flight.append(item)
        return self.ticket

    cpdef uint64_t completed(self) except? 0:
        """Return the highest ticket up to which everything is durable, or raise LogFailedError.

        Blocking: never.
        """
        self.check()
        self.collect()
        if self.spares.jobs:
            self.spares.maintain()
        return self.done

    def collect(self):
        """Advance `done` and `durable_index` past the writes that have finished."""
        cdef Written item
        self.done = self.writer.completed()
        while self.in_flight and (<Written> self.in_flight[0]).ticket <= self.done:
            item = self.in_flight.pop(0)
            self.durable_index = max(self.durable_index, item.last)
            if item.segment is self.segments[len(self.segments) - 1]:
                self.encoder.durable_offset = item.offset + item.chunk.buf.n - HEADER_BYTES
        if self.writer.error is not None:
            self.fail()
