# distutils: language = c++
"""Queues the calls of a burst as unparsed bytes, before nghttp2 sees them.

An open call is charged 2.5 KiB, and a small get that waits here about 150 bytes. The connection
can't just stop reading, because the window updates that its responses need arrive after the burst.
So do its keep-alives. These frames, and all others of open calls, overtake the queue.

A connection has a limited number of slots, 4,096 by default, and a unary call takes one until it
ends, unless its job is to wait, like Lock. While no slot is free, new calls are queued. All input
passes `next_piece`, which returns the bytes that nghttp2 may parse now. This module reads only the
header of a frame, and leaves all validation to nghttp2:

    offset 0 u24 length, 3 u8 type, 4 u8 flags, 5 u31 stream id; all big-endian
    00 00 07 00 01 00 00 00 03      7 bytes of DATA, which end stream 3

For example, with only two slots, and the calls 1 and 3 open:

    HEADERS of 5, HEADERS of 7   both calls are queued, because no slot is free
    DATA of 5                    joins the queued call 5
    WINDOW_UPDATE of 1           goes to nghttp2 at once
    call 1 ends                  call 5 starts in its slot, and call 7 still waits

A client may end a request with trailers. If those of call 3 arrive now, they are queued after call
7 (invariant 1). But call 3 keeps its slot until it gets them, and if call 5 does the same, no slot
ever becomes free. So the calls that were queued before trailers, here call 7, start without waiting
for a slot.

Invariants:
  1. nghttp2 gets whole frames. All header blocks keep their order, because they share HPACK's
     table. So do a stream's frames, but an illegal one after queued trailers may overtake them.
  2. The queue has an account of its own. Above that account's limit, calls start without a slot.
  3. A piece has at most PIECE_BYTES, and at most one header block. That bounds its work.
"""

from collections import Counter

from libc.string cimport memcpy

from kvnode._core.bytes.buf cimport kv_load_be32
from kvnode._core.shared.work cimport BYTES_PER_WORK, count_work
from kvnode.net.nghttp2 cimport *
from kvnode.server.gateway.grpc.stream_state cimport BRIEF, LASTING, NO_SLOT
from kvnode.server.gateway.memory.accounts cimport REFUSE

cdef enum:
    PREFACE_BYTES = 24
    STREAM_ID_MASK = 0x7fffffff
    PIECE_BYTES = 2048
    QUEUED_CALL_BYTES = 64  # besides its frames
    WORK_FRAME = 2
    PARSED_PER_WORK = 8  # bytes of a frame other than DATA


cdef inline kv_slice cut(kv_slice *unread, size_t bytes_max) noexcept:
    """Removes the first bytes from `unread`, and returns them."""
    cdef kv_slice piece = kv_slice(unread.p, min(unread.n, bytes_max))
    unread.p += piece.n
    unread.n -= piece.n
    return piece


cdef class CallQueue:
    """`evict()` ends the connection."""

    def __cinit__(self, MemoryAccounts accounts not None, evict):
        self.accounts = accounts
        self.evict = evict
        # The client's preface is not a frame. It passes to nghttp2 as if it were a payload.
        self.frame.payload_left = PREFACE_BYTES

    cdef kv_slice next_piece(self, kv_slice *unread) except *:
        """Takes one step, which may consume the start of `unread`.

        Returns the next bytes for nghttp2, if any. They are valid until the next step.
        """
        # Input comes first, because it may have frames of open calls.
        if self.starting.empty() and (unread.n == 0 or self.is_full()) and self.is_ready():
            self.start_oldest()
        if self.starting.empty():
            return self.read_piece(unread)
        return self.continue_start()

    cdef void queue_next_call(self) noexcept:
        """Queues the next call even if a slot is free, because calls are slow to start."""
        self.must_queue_next = True

    cdef int close(self) except -1:
        if self.holder is not None:
            self.holder.close()
            self.holder = None
        return 0

    cdef int check(self, Stream *first) except -1:
        """Asserts the totals, given the connection's list of streams. For tests."""
        cdef int64_t size = self.starting.capacity(), data_bytes = 0
        cdef size_t i
        for i in range(self.calls.size()):
            size += QUEUED_CALL_BYTES + self.calls[i].frames.capacity()
            data_bytes += self.calls[i].data_bytes
        assert size == (0 if self.holder is None else self.holder.size)
        assert data_bytes == self.data_bytes
        slots = Counter()
        while first != NULL:
            slots[first.slot] += 1
            first = first.next
        for i in range(NO_SLOT + 1, SLOTS):
            assert slots[i] == self.slots_taken[i]
        return 0

    # --- slots ------------------------------------------------------------------------------------

    cdef void set_slot(self, Stream *stream, Slot slot) noexcept:
        """Frees the stream's slot, if any, and gives it one of this kind, or none for NO_SLOT."""
        if stream.slot != NO_SLOT:
            self.slots_taken[<int> stream.slot] -= 1
        if slot != NO_SLOT:
            self.slots_taken[<int> slot] += 1
        stream.slot = slot

    cdef bint has_free_slot(self) noexcept:
        # A BRIEF slot belongs to a call that ends soon. A call that may never end, such as a watch,
        # takes a LASTING one only while its client must slow down, and only briefly (`session`).
        cdef int64_t taken = self.slots_taken[<int> BRIEF] + self.slots_taken[<int> LASTING]
        return taken < self.accounts.slots()

    cdef bint is_full(self) noexcept:
        """Whether the queue's account is above its limit (invariant 2)."""
        return self.holder is not None and self.accounts.for_request(self.holder.account) == REFUSE

    cdef bint is_ready(self) noexcept:
        """Whether `next_piece` has something to do without further input."""
        if not self.starting.empty():
            return True
        if self.calls.empty():
            return False
        if self.frame.target == NULL and (self.frame.payload_left or self.frame.in_header_block):
            return False  # invariant 1
        may_start = self.has_free_slot() or self.calls.front().id <= self.slot_exempt_id
        # A full queue starts its calls even without a slot (invariant 2).
        return self.is_full() or (may_start and not self.accounts.overloaded)

    # --- into the queue ---------------------------------------------------------------------------

    cdef kv_slice read_piece(self, kv_slice *unread) except *:
        """Consumes a frame's header, or a part of its payload. Returns it unless it was queued."""
        cdef kv_slice piece
        if self.frame.payload_left:
            piece = cut(unread, min(self.frame.payload_left, <size_t> PIECE_BYTES))
            self.frame.payload_left -= piece.n
        else:
            piece = cut(unread, FRAME_HEADER_BYTES - self.frame.header_bytes)
            memcpy(self.frame.header + self.frame.header_bytes, piece.p, piece.n)
            self.frame.header_bytes += piece.n
            if self.frame.header_bytes < FRAME_HEADER_BYTES:
                return kv_slice(NULL, 0)
            self.frame.header_bytes = 0
            self.begin_frame()
            piece = kv_slice(&self.frame.header[0], FRAME_HEADER_BYTES)
        if self.frame.target == NULL:
            return piece
        # The account is charged for the vector's capacity, because that is what was allocated.
        cdef vector[uint8_t] *frames = &self.frame.target.frames
        cdef size_t before = frames.capacity()
        frames.insert(frames.end(), piece.p, piece.p + piece.n)
        self.holder.add(frames.capacity() - before)
        return kv_slice(NULL, 0)

    cdef int begin_frame(self) except -1:
        """Counts the work of a frame whose header is complete, and chooses its target."""
        cdef size_t length = kv_load_be32(self.frame.header) >> 8
        cdef int kind = self.frame.header[3], flags = self.frame.header[4]
        cdef uint32_t id = kv_load_be32(self.frame.header + 5) & STREAM_ID_MASK
        cdef bint is_new_call = id > self.newest_id
        cdef size_t bytes_per_work = BYTES_PER_WORK if kind == NGHTTP2_DATA else PARSED_PER_WORK
        count_work(WORK_FRAME + length // bytes_per_work)
        self.frame.payload_left = length
        if self.frame.in_header_block:
            # Only a CONTINUATION is valid here. It keeps the target of its HEADERS frame.
            self.frame.in_header_block = not flags & NGHTTP2_FLAG_END_HEADERS
        elif kind == NGHTTP2_HEADERS:
            self.frame.in_header_block = not flags & NGHTTP2_FLAG_END_HEADERS
            if is_new_call:
                self.newest_id = id
            else:
                # These are trailers. They can't overtake the queued headers (invariant 1), and
                # their call may hold a slot until they arrive. So the queued calls need none.
                self.slot_exempt_id = self.newest_id
            self.early_data_bytes = 0
            self.was_reset = False
            self.frame.target = NULL
            must_wait = self.must_queue_next or not self.has_free_slot()
            # No header block may overtake a queued one, even if a slot is free (invariant 1).
            if not self.calls.empty() or (is_new_call and must_wait):
                self.must_queue_next = False
                self.frame.target = self.add_call()
        else:
            # A frame of a queued call joins that call. Frames of open calls, and of the connection
            # itself (id 0), are not found and go to nghttp2 at once.
            self.frame.target = self.find_call(id)
            if self.frame.target != NULL and kind == NGHTTP2_DATA:
                self.frame.target.data_bytes += length
                self.data_bytes += length
            elif self.frame.target != NULL and kind == NGHTTP2_RST_STREAM:
                self.frame.target.is_reset = True
        return 0

    cdef QueuedCall *add_call(self) except NULL:
        """Adds an entry for a header block. Trailers get one too, with the newest call's id."""
        if self.holder is None:
            self.holder = AccountHolder(self.accounts, self.evict)
        self.holder.add(QUEUED_CALL_BYTES)
        self.calls.resize(self.calls.size() + 1)
        cdef QueuedCall *call = &self.calls.back()
        call.id = self.newest_id
        call.is_reset = False
        return call

    cdef QueuedCall *find_call(self, uint32_t id) noexcept:
        """Returns the first entry with this id, or NULL."""
        cdef size_t middle, low = 0, high = self.calls.size()
        while low < high:
            middle = (low + high) // 2
            if self.calls[middle].id < id:
                low = middle + 1
            else:
                high = middle
        if low < self.calls.size() and self.calls[low].id == id:
            return &self.calls[low]
        return NULL

    # --- out of the queue -------------------------------------------------------------------------

    cdef void start_oldest(self) noexcept:
        cdef QueuedCall *call = &self.calls.front()
        self.starting.swap(call.frames)
        self.starting_passed_bytes = 0
        self.early_data_bytes = call.data_bytes
        self.was_reset = call.is_reset
        self.data_bytes -= call.data_bytes
        if self.frame.target == call:
            # The call's last frame is incomplete. Its rest goes directly to nghttp2.
            self.frame.target = NULL
        self.calls.pop_front()
        self.holder.add(-QUEUED_CALL_BYTES)

    cdef kv_slice continue_start(self) except *:
        """Returns the next piece of `starting`, or frees it after the last one."""
        cdef kv_slice rest = kv_slice(self.starting.data(), self.starting.size())
        cut(&rest, self.starting_passed_bytes)
        cdef kv_slice piece = cut(&rest, PIECE_BYTES)
        self.starting_passed_bytes += piece.n
        count_work(piece.n // PARSED_PER_WORK)
        if piece.n == 0:
            self.holder.add(-<int64_t> self.starting.capacity())
            self.starting.clear()
            self.starting.shrink_to_fit()
            if self.calls.empty():
                # An empty queue needs no account. `add_call` opens a new one.
                self.close()
        return piece
