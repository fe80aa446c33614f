"""The WAL's record format, with its encoder, its scanner and the table of entry positions.

After a crash, the last segment may end in a torn tail, which recovery must drop. A corrupt record
that was fsynced looks the same, but dropping it would lose acknowledged writes. The format tells
the two apart, because each header says how far the segment had been fsynced. No record follows the
last fsync, so a sync mark does that job there.

A hard state is Raft's term, vote and commit index. A snapshot record says that a snapshot has
replaced the entries up to its index, S.

A record is a 48-byte header followed by its data, zero-padded to a multiple of 8. Records follow
each other from offset 0 of a segment. Integers are little-endian:

     0 u32 header_crc      CRC32C of bytes 4..47, continued from the segment's seed
     4 u32 prev_crc        header_crc of the previous record, also across segments (0: none)
     8 u32 data_crc        CRC32C of the data and its padding
    12 u32 length          bytes of data, without padding
    16 u16 magic           0x4c4b ("KL")
    18 u8  kind            1 segment preamble, 2 entry, 3 hard state, 4 configuration, 5 snapshot,
                           6 sync mark
    19 u8  entry_type      Raft's entry type; 0 for other kinds
    20 u32 zero
    24 u64 index           entry: its index; hard state: commit; snapshot: S; preamble: next index
    32 u64 term            entry, snapshot: its term; hard state: term; preamble: term of index - 1
    40 u64 durable_offset  how far this segment was fsynced when the record was encoded
    48 data                hard state: u64 vote; snapshot and preamble: see storage/wal/state.py

Hard state of term 7, vote 2, commit 9, first record of a segment of seed 0 (bytes 0..55):
    c2b776b2 00000000 c448501e 08000000 4b4c0300 00000000 0900000000000000 0700000000000000
    0000000000000000 0200000000000000

Invariants
 1. The seed is the CRC of the segment's number and salt. No header is valid under two different
    seeds. Old bytes in a recycled segment are therefore never taken for records, and a client
    can't forge a record inside a value without knowing the salt.
 2. header_crc covers data_crc and prev_crc, so a record's CRC covers the whole WAL before it.
 3. A sync mark follows the last fsynced record as proof of that fsync. It is written after the
    fsync and needs none of its own. It is not part of the CRC chain: the next record overwrites it.
    The next block starts with a copy of the sync mark, so that one corrupt block can't destroy both
    the last records and their proof.
 4. An entry with an existing index replaces that entry and all later ones. An index above
    last + 1 is a gap.

This module does no I/O. storage/wal/recover.py decides how to handle corruption.
"""

from collections import namedtuple

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_FillInfo, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport uint16_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcpy, memmove, memset

from kvnode._core.bytes.buf cimport (
    kv_buf_free,
    kv_buf_grow,
    kv_buf_init,
    kv_load_u64,
    kv_store_u32,
    kv_store_u64,
)
from kvnode._core.bytes.crc32c cimport kv_crc32c, kv_crc_init

from kvnode.base.errors import REPLACE_MEMBER, CorruptionError
from kvnode.base.limits import ENTRY_BYTES_MAX

kv_crc_init()

DecodedHeader = namedtuple(
    "DecodedHeader",
    "header_crc prev_crc data_crc length kind entry_type log_index term durable_offset",
)

KIND_NAMES = {
    SEGMENT_HEAD: "segment_head",
    ENTRY: "entry",
    HARD_STATE: "hard_state",
    CONFIGURATION: "configuration",
    SNAPSHOT: "snapshot",
    MARK: "mark",
}
# A write that was not fsynced can cause these reasons. The others never indicate a torn tail.
TORN_REASONS = frozenset((END_SPACE, END_CHAIN, END_DATA))
CLOSED = END_MARK
REASONS = {
    END_SPACE: "no record header",
    END_CHAIN: "the record does not follow the previous one (broken CRC chain)",
    END_DATA: "the record's data is corrupt or incomplete",
    END_MARK: "end of synced records",
    END_GAP: "the record's index leaves a gap",
    END_FLOOR: "an entry at or below the snapshot's index",
    END_UNKNOWN: "a record of an unknown kind, written by a newer version",
    END_MEMORY: "out of memory",
    END_COMMITTED: "an entry replaces a committed one",
}
ADVICE = (
    "a durable WAL record can't be read back. Stop this node and keep a copy of its data "
    f"directory. Then {REPLACE_MEMBER}"
)

cdef size_t LENGTH_MAX = ENTRY_BYTES_MAX + (1 << 20)

cdef enum:
    CRC_BYTES = 4
    ROWS_MIN = 256
    SKIPPED_BYTES_MAX = 65536  # between two entries of one read

cdef packed struct LogRecordHeader:
    uint32_t header_crc, prev_crc, data_crc, length
    uint16_t magic
    uint8_t kind, entry_type
    uint32_t zero
    uint64_t index, term, durable_offset

assert sizeof(LogRecordHeader) == HEADER_BYTES


cdef inline size_t padded(size_t n) noexcept nogil:
    return (n + 7) & ~<size_t>7


cdef inline uint64_t start_of(const EntryRow *row) noexcept nogil:
    """Return the file offset of an entry's record."""
    return <uint64_t>row.offset8 << 3


cdef inline uint64_t end_of(const EntryRow *row) noexcept nogil:
    return start_of(row) + HEADER_BYTES + padded(row.length)


cdef inline uint8_t *data_of(const LogRecordHeader *header) noexcept nogil:
    return <uint8_t *>header + HEADER_BYTES


cdef inline uint32_t crc_of_header(const LogRecordHeader *header, uint32_t seed) noexcept nogil:
    return kv_crc32c(seed, <const uint8_t *>header + CRC_BYTES, HEADER_BYTES - CRC_BYTES)


cdef inline bint header_intact(const LogRecordHeader *header, uint32_t seed) noexcept nogil:
    """Return whether the header is valid for the segment with this seed."""
    return header.magic == MAGIC and crc_of_header(header, seed) == header.header_crc


cdef inline bint data_intact(const LogRecordHeader *header, size_t record_size) noexcept nogil:
    return kv_crc32c(0, data_of(header), record_size - HEADER_BYTES) == header.data_crc


def segment_seed(number, salt):
    """Return the initial value for the header CRCs of a segment (invariant 1)."""
    cdef uint8_t packed_seed[12]
    kv_store_u64(packed_seed, number)
    kv_store_u32(packed_seed + 8, salt)
    return kv_crc32c(0, packed_seed, sizeof(packed_seed))


def decode_vote(data):
    """Return the vote in the data of a HARD_STATE record."""
    return int.from_bytes(data, "little")


def record_bytes(length):
    """Return the size on disk of a record with `length` bytes of data."""
    return HEADER_BYTES + padded(length)


cpdef uint64_t mark_copy_offset(uint64_t end) noexcept nogil:
    """Return the file offset for the copy of a sync mark at the offset `end` (invariant 3)."""
    return (end + HEADER_BYTES + BLOCK_BYTES - 1) & ~<uint64_t>(BLOCK_BYTES - 1)


cdef class EncodedRecords:
    """A read-only buffer that owns encoded records until they are written."""

    def __dealloc__(self):
        kv_buf_free(&self.buf)

    cdef void adopt(self, kv_buf *buf) noexcept:
        """Take over the bytes of `buf`, and leave it empty."""
        self.buf = buf[0]
        kv_buf_init(buf)

    def __len__(self):
        return self.buf.n

    def __getbuffer__(self, Py_buffer *view, int flags):
        PyBuffer_FillInfo(view, self, self.buf.p, <Py_ssize_t>self.buf.n, 1, flags)


cdef class EntryTable:
    """The position of each live entry, at 24 bytes per entry.

    `first` is the index of the first row, or of the next entry if the table is empty. `floor` is
    the snapshot's index, and all entries must be above it. `before_term` is the term of entry
    `first` - 1, or 0 if it is unknown.
    """

    def __cinit__(self, first=1, before_term=0, floor=0):
        self.first = first
        self.before_term = before_term
        self.floor = floor

    def __dealloc__(self):
        free(self.rows)

    def __len__(self):
        return self.count

    @property
    def last(self):
        """The index of the last entry, or `first` - 1 if the table is empty."""
        return self.first + self.count - 1

    cdef EntryRow *at(self, uint64_t index) noexcept nogil:
        if index < self.first or index - self.first >= self.count:
            return NULL
        return self.rows + self.start + (index - self.first)

    cdef int put(self, uint64_t index, const EntryRow *row) noexcept nogil:
        """Add a row, replacing all rows from `index` on. Return 0 or an END_ reason."""
        cdef size_t cap
        cdef EntryRow *rows
        if index <= self.floor:
            return END_FLOOR
        if index > self.first + self.count:
            return END_GAP
        if index < self.first:
            # The entry replaces all rows, and the term of the one before it is unknown.
            self.first = index
            self.before_term = 0
        self.count = index - self.first  # drops the rows from `index` on (invariant 4)
        if self.start + self.count == self.cap:
            # The array is full. Reuse the space that cut_below has freed, if that is most of it.
            if self.start > self.cap // 2:
                memmove(self.rows, self.rows + self.start, self.count * sizeof(EntryRow))
                self.start = 0
            else:
                cap = self.cap * 2 if self.cap else ROWS_MIN
                rows = <EntryRow *>realloc(self.rows, cap * sizeof(EntryRow))
                if rows == NULL:
                    return END_MEMORY
                self.rows = rows
                self.cap = cap
        self.rows[self.start + self.count] = row[0]
        self.count += 1
        return 0

    def term(self, uint64_t index):
        """Return the term of a live entry or of entry `first` - 1, or None if it is unknown."""
        cdef EntryRow *row = self.at(index)
        if row != NULL:
            return row.term
        if index + 1 == self.first and (self.before_term or index == 0):
            return self.before_term
        return None

    def locate(self, uint64_t index):
        """Return (segment, offset, length, entry type) of a live entry, or None."""
        cdef EntryRow *row = self.at(index)
        if row == NULL:
            return None
        return row.segment, start_of(row), row.length, row.kind

    def span(self, uint64_t lo, uint64_t hi, uint64_t bytes_max):
        """Plan one read for the entries lo..end-1. Return (segment, offset, size, end), or None.

        The entries are in one segment, and end <= hi. Only a single entry may exceed `bytes_max`.
        """
        cdef EntryRow *first = self.at(lo)
        cdef EntryRow *row
        cdef uint64_t total, end
        cdef uint64_t i = lo + 1
        if first == NULL:
            return None
        total = first.length
        end = end_of(first)
        while i < hi:
            row = self.at(i)
            if row == NULL or row.segment != first.segment or total + row.length > bytes_max:
                break
            # Use separate reads if many replaced entries or other records lie in between.
            if start_of(row) - end > SKIPPED_BYTES_MAX:
                break
            total += row.length
            end = end_of(row)
            i += 1
        return first.segment, start_of(first), end - start_of(first), i

    def cut_below(self, uint64_t first):
        """Remove the entries below `first`, but remember the term of the last one removed."""
        if first <= self.first:
            return
        cdef EntryRow *row = self.at(first - 1)
        self.before_term = row.term if row != NULL else 0
        if first - self.first >= self.count:
            self.count = 0
            self.start = 0
        else:
            self.count -= first - self.first
            self.start += first - self.first
        self.first = first

    def restart(self, uint64_t floor, uint64_t term, uint64_t last):
        """Replace the entries up to `floor` by a snapshot, and keep the rest up to `last`."""
        if last <= floor or last > self.first + self.count - 1:
            self.count = self.start = 0
            self.first = floor + 1
        else:
            self.count = last + 1 - self.first if last >= self.first else 0
            self.cut_below(floor + 1)
        self.floor = floor
        if self.first == floor + 1:
            self.before_term = term

    def first_in(self, uint32_t segment):
        """Return the first live index in `segment` or a later one, or last + 1 if there is none."""
        cdef size_t mid
        cdef size_t lo = 0
        cdef size_t hi = self.count
        while lo < hi:
            mid = (lo + hi) // 2
            if self.rows[self.start + mid].segment < segment:
                lo = mid + 1
            else:
                hi = mid
        return self.first + lo


cdef class Encoder:
    """Encodes records for one segment into a growing buffer; `take` hands the buffer out."""

    def __dealloc__(self):
        kv_buf_free(&self.buf)

    def begin(self, uint32_t seed, uint32_t crc, uint64_t offset, uint64_t durable_offset):
        """Continue at `offset` of a segment, after the record whose header_crc is `crc`."""
        assert self.buf.n == 0, "take() the previous segment's bytes first"
        self.seed = seed
        self.crc = crc
        self.base = offset
        self.durable_offset = durable_offset

    cpdef void on_synced(self, uint64_t offset) noexcept:
        """Make later records say that the segment is durable up to `offset`."""
        self.durable_offset = offset

    @property
    def offset(self):
        """The file offset of the next record."""
        return self.base + self.buf.n

    @property
    def pending(self):
        """The number of bytes that have been encoded since the last `take`."""
        return self.buf.n

    cdef int put(
        self, int kind, int entry_type, uint64_t index, uint64_t term, const uint8_t *data, size_t n
    ) except -1:
        cdef size_t size = HEADER_BYTES + padded(n)
        assert n <= LENGTH_MAX, "record above the entry limit: the proposer must refuse it"
        cdef LogRecordHeader *header = <LogRecordHeader *>kv_buf_grow(&self.buf, size)
        if header == NULL:
            raise MemoryError
        header[0] = LogRecordHeader(
            header_crc=0,
            prev_crc=self.crc,
            data_crc=0,
            length=n,
            magic=MAGIC,
            kind=kind,
            entry_type=entry_type,
            zero=0,
            index=index,
            term=term,
            durable_offset=self.durable_offset,
        )
        if n:
            memcpy(data_of(header), data, n)
            memset(data_of(header) + n, 0, padded(n) - n)
        header.data_crc = kv_crc32c(0, data_of(header), padded(n))
        header.header_crc = crc_of_header(header, self.seed)
        self.crc = header.header_crc
        return 0

    def record(self, int kind, uint64_t index, uint64_t term, const uint8_t[::1] data not None):
        """Encode one record that is not an entry."""
        cdef const uint8_t *start = &data[0] if data.shape[0] else NULL
        self.put(kind, entry_type=0, index=index, term=term, data=start, n=data.shape[0])

    cpdef hard_state(self, uint64_t term, uint64_t vote, uint64_t commit):
        """Encode a HARD_STATE record, which has 8 bytes of data."""
        cdef uint8_t data[8]
        kv_store_u64(data, vote)
        self.put(HARD_STATE, entry_type=0, index=commit, term=term, data=data, n=8)

    cpdef Py_ssize_t entries(
        self,
        list entries,
        Py_ssize_t at,
        EntryTable table,
        uint32_t segment,
        uint64_t limit,
        bint fresh,
    ) except -1:
        """Encode entries[at:], each (index, term, entry type, data), and add them to `table`.

        Stop at the first entry whose record and a sync mark would exceed the offset `limit`, and
        return its position. A `fresh` segment accepts its first entry at any size, and grows if
        needed.
        """
        cdef Py_buffer view
        cdef EntryRow row
        cdef uint64_t index, term, offset
        cdef int kind, reason
        cdef Py_ssize_t i
        cdef Py_ssize_t n = len(entries)
        for i in range(at, n):
            index, term, kind, data = entries[i]
            PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
            try:
                offset = self.base + self.buf.n
                if not fresh and offset + 2 * HEADER_BYTES + padded(view.len) > limit:
                    return i
                assert view.len <= <Py_ssize_t>LENGTH_MAX, "record above the entry limit"
                row = EntryRow(
                    term=term,
                    segment=segment,
                    offset8=<uint32_t>(offset >> 3),
                    length=<uint32_t>view.len,
                    kind=kind,
                )
                reason = table.put(index, &row)
                if reason == END_MEMORY:
                    raise MemoryError
                assert reason == 0, f"append of index {index}: {REASONS[reason]}"
                self.put(ENTRY, kind, index, term, <const uint8_t *>view.buf, view.len)
                fresh = False
            finally:
                PyBuffer_Release(&view)
        return n

    cpdef EncodedRecords take(self):
        """Return the encoded records, and a sync mark that does not count in `offset`."""
        cdef EncodedRecords chunk = EncodedRecords.__new__(EncodedRecords)
        cdef uint32_t crc = self.crc
        cdef uint64_t durable = self.durable_offset
        cdef uint64_t end = self.base + self.buf.n
        # The sync mark is written only after the fsync, so it may vouch for all bytes before it.
        # Later records must not inherit its durable offset, and the sync mark is not in the CRC
        # chain (invariant 3).
        self.durable_offset = end
        self.put(MARK, entry_type=0, index=0, term=0, data=NULL, n=0)
        self.durable_offset = durable
        self.crc = crc
        chunk.adopt(&self.buf)
        self.base = end
        return chunk


cdef class Scanner:
    """Reads a segment's records in order.

    Entries go into the table, and hard states into `term`, `vote` and `commit`. If `prev_crc` is
    None, any first record is accepted, which is needed for the oldest remaining segment.
    """

    def __init__(
        self,
        const uint8_t[::1] data not None,
        uint32_t seed,
        prev_crc,
        EntryTable table not None,
        uint32_t segment,
        uint64_t term=0,
        uint64_t vote=0,
        uint64_t commit=0,
    ):
        self.view = data
        self.seed = seed
        self.chained = prev_crc is not None
        self.crc = prev_crc if prev_crc is not None else 0
        self.table = table
        self.segment = segment
        self.term = term
        self.vote = vote
        self.commit = commit

    def on_snapshot(self, uint64_t index):
        """Count the entries up to a snapshot's index as committed."""
        self.commit = max(self.commit, index)

    def next(self):
        """Advance to the next preamble, configuration or snapshot record, and return its kind.

        The `record_*` attributes describe it. Return 0 at the end, where `offset` is the end of the
        last good record and `reason` explains why the scan stopped.
        """
        cdef int kind
        with nogil:
            kind = self.step()
        return kind

    def record_data(self):
        """Return the data of the record at which `next` stopped."""
        start = self.record_offset + HEADER_BYTES
        return bytes(self.view[start:start + self.record_length])

    cdef int stop(self, int reason) noexcept nogil:
        self.reason = reason
        return 0

    cdef int add_entry(self, uint64_t index, const EntryRow *row) noexcept nogil:
        """Return 0, or the END_ reason why the entry can't follow the earlier ones."""
        # The subtraction is unsigned, so this is False for an index below `first` too.
        cdef bint replaces = index - self.table.first < self.table.count
        if replaces and index <= self.commit:
            return END_COMMITTED
        return self.table.put(index, row)

    cdef int step(self) noexcept nogil:
        cdef const LogRecordHeader *header
        cdef size_t size
        cdef size_t n = self.view.shape[0]
        cdef uint32_t length
        cdef uint64_t index, term
        cdef EntryRow row
        cdef int kind, reason
        while self.offset + HEADER_BYTES <= n:
            header = <const LogRecordHeader *>&self.view[self.offset]
            if not header_intact(header, self.seed):
                # This may be unused space, a recycled segment's old bytes, a torn write or
                # corruption. Recovery tells them apart with find_proof.
                break
            kind = header.kind
            length = header.length
            if self.chained and header.prev_crc != self.crc:
                return self.stop(END_CHAIN)
            # A sync mark names its own offset, whereas its copy names an earlier one (invariant 3).
            if kind == MARK and header.durable_offset == self.offset:
                self.durable_offset = self.offset
                return self.stop(END_MARK)
            size = HEADER_BYTES + padded(length)
            if length > LENGTH_MAX or size > n - self.offset or not data_intact(header, size):
                return self.stop(END_DATA)
            index = header.index
            term = header.term
            if kind == ENTRY:
                row = EntryRow(
                    term=term,
                    segment=self.segment,
                    offset8=<uint32_t>(self.offset >> 3),
                    length=length,
                    kind=header.entry_type,
                )
                reason = self.add_entry(index, &row)
                if reason != 0:
                    return self.stop(reason)
            elif kind == HARD_STATE and length == 8:
                # A hard state keeps the commit index in the header's `index`.
                self.commit = index
                self.term = term
                self.vote = kv_load_u64(data_of(header))
            elif kind not in (SEGMENT_HEAD, CONFIGURATION, SNAPSHOT):
                return self.stop(END_UNKNOWN)
            self.records += 1
            self.durable_offset = max(self.durable_offset, header.durable_offset)
            self.record_offset = self.offset
            self.record_index = index
            self.record_term = term
            self.record_length = length
            self.record_prev = header.prev_crc
            self.crc = header.header_crc
            self.chained = True
            self.offset += size
            # The caller decodes the other kinds, and then calls `next` again.
            if kind != ENTRY and kind != HARD_STATE:
                return kind
        return self.stop(END_SPACE)


def find_proof(const uint8_t[::1] data not None, uint64_t start, uint32_t seed):
    """Search for intact headers of this segment at every multiple of 8 from `start` on.

    Return (proof, durable, end). `proof` is the offset of the first header whose durable_offset
    (`durable`) is above `start`, or -1. Such a header proves that corruption at `start` is not a
    torn tail. `end` is the end of the last intact header, or `start`. A repair must zero up to
    there. Copies of sync marks don't count for `end`, because they remain true and can't pass for
    records.
    """
    cdef size_t n = data.shape[0]
    cdef size_t at = padded(start)
    cdef size_t end = start
    cdef Py_ssize_t proof = -1
    cdef uint64_t durable = 0
    cdef const LogRecordHeader *header
    with nogil:
        while at + HEADER_BYTES <= n:
            header = <const LogRecordHeader *>&data[at]
            if header_intact(header, seed):
                if proof < 0 and header.durable_offset > start:
                    proof = <Py_ssize_t>at
                    durable = header.durable_offset
                if header.kind != MARK or header.durable_offset == at:
                    end = at + HEADER_BYTES
            at += 8
    return proof, durable, end


def decode_header(const uint8_t[::1] data not None, uint64_t offset, uint32_t seed):
    """Return the DecodedHeader at `offset`, or None unless this segment has an intact one."""
    if <uint64_t>data.shape[0] < HEADER_BYTES or offset > <uint64_t>data.shape[0] - HEADER_BYTES:
        return None
    cdef const LogRecordHeader *header = <const LogRecordHeader *>&data[offset]
    if not header_intact(header, seed):
        return None
    return DecodedHeader(
        header.header_crc,
        header.prev_crc,
        header.data_crc,
        header.length,
        header.kind,
        header.entry_type,
        header.index,
        header.term,
        header.durable_offset,
    )


def read_entries(
    const uint8_t[::1] data not None,
    uint64_t base,
    uint32_t seed,
    EntryTable table not None,
    uint64_t lo,
    uint64_t hi,
    path,
):
    """Decode entries lo..hi-1 as (index, term, type, data) from bytes read at file offset `base`.

    Raises CorruptionError if the bytes are not the records that the table describes.
    """
    cdef uint64_t i, at
    cdef EntryRow *row
    cdef const LogRecordHeader *header
    cdef size_t size
    cdef size_t n = data.shape[0]
    cdef list out = []
    for i in range(lo, hi):
        row = table.at(i)
        assert row != NULL, f"entry {i} is not in the WAL"
        at = start_of(row) - base
        size = HEADER_BYTES + padded(row.length)
        if at > n or size > n - at:
            raise CorruptionError(f"entry {i} is truncated; {ADVICE}", path, base + at)
        header = <const LogRecordHeader *>&data[at]
        matches_row = header.index == i and header.term == row.term and header.length == row.length
        if not (header_intact(header, seed) and matches_row and data_intact(header, size)):
            raise CorruptionError(f"entry {i} is corrupt; {ADVICE}", path, base + at)
        out.append((i, row.term, header.entry_type, data_of(header)[:row.length]))
    return out
