# distutils: language = c++
"""An event batch and the responses built from it. See event_batch.pyx."""

from libc.stdint cimport int64_t, uint16_t, uint32_t, uint64_t
from libcpp.map cimport map
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.mvcc.records cimport Record
from kvnode._core.storage.store cimport STATUS_RAISED, Status, StoreTxn
from kvnode.server.gateway.grpc.calls cimport SharedBytes
from kvnode.server.gateway.watches.watch_index cimport InterestIndex
from kvnode.server.gateway.watches.watch_structs cimport Interest

cdef enum:
    NO_HIT = 0xFFFFFFFF
    WORK_BYTES = 512  # copying this many bytes is one unit of work

# A range of EventBatch.bytes.
cdef struct BatchSpan:
    size_t at
    size_t n

cdef struct EncodedStamp:
    BatchSpan field  # KeyValue.stamp
    uint64_t message  # the number of the last message that carried it

# The kv or the prev_kv of an event.
cdef struct EventVersion:
    BatchSpan event  # the encoded event that ends with it
    EncodedStamp *stamp  # NULL unless a watcher wants it
    uint32_t kv_bytes  # 0 if the event has no prev_kv
    uint32_t metadata_bytes  # of the field KeyValue.metadata, which follows `event`

cdef struct BatchEvent:
    int64_t main
    bint deleted
    EventVersion kv
    EventVersion prev

# An event that matches a watched range.
cdef struct Hit:
    uint32_t event  # an index into EventBatch.events
    uint32_t next  # the range's next matching event, or NO_HIT

# The events of one message.
cdef struct ResponsePart:
    SharedBytes *events
    int64_t revision  # for its header
    bint fragment  # the next part continues it

# The events for some watchers of one watched range.
cdef struct SharedResponse:
    bint cached  # `parts` is valid for watchers that start at the same event
    uint32_t start  # the first matching event
    size_t head_bytes  # the size of the fields before the events; it decides where fragments end
    size_t events
    vector[ResponsePart] parts  # none if all events were filtered out

cdef class EventBatch:
    cdef vector[BatchEvent] events
    cdef vector[Hit] hits
    cdef const Interest *searched  # the last range whose events were searched while sending
    cdef size_t read_hits  # the `hits` after these belong to that range
    cdef vector[Interest *] touched  # ranges with matching events, in the order of the first
    cdef vector[SharedResponse] responses  # the latest for each combination of flags
    cdef vector[SharedResponse *] used_responses  # those that have to be cleared
    cdef vector[BatchSpan] selected  # the events of the message being built
    cdef uint64_t message  # its number
    cdef map[uint64_t, EncodedStamp] stamps  # by revision
    cdef kv_buf bytes  # the encoded events, stamps and metadata
    cdef size_t read_bytes  # the bytes after these belong to the message being built
    cdef kv_buf scratch  # assembles a record that has several chunks
    cdef kv_buf scratch_prev  # the same for its prev_kv
    cdef kv_buf extended  # the KeyValues of one event, while stamps and metadata are added
    cdef size_t fragment_bytes
    cdef int64_t last_revision  # that the batch covers
    cdef int64_t later_revisions  # how many more the store had when the batch was read

    cdef int touch(self, Interest *interest) except -1 nogil
    cdef size_t memory_bytes(self) noexcept
    cdef size_t bytes_of(self, const Interest *interest, bint prevs) noexcept
    cdef Status add(
        self,
        StoreTxn txn,
        Record *rec,
        bint prevs,
        bint stamps,
        bint metadata,
        int64_t oldest_readable,
    ) except STATUS_RAISED nogil
    cdef Status add_metadata(
        self, StoreTxn txn, const Record *rec, EventVersion *version
    ) noexcept nogil
    cdef Status add_stamp(
        self, StoreTxn txn, const Record *rec, EventVersion *version
    ) except STATUS_RAISED nogil
    cdef void end_reading(self, int64_t last_revision, int64_t store_revision) noexcept
    cdef int search_hits(self, Interest *interest, uint64_t *work_spent) except -1
    cdef uint32_t first_hit(self, Interest *interest, int64_t since, uint64_t *work_spent) except? 0
    cdef SharedResponse *response(
        self, uint32_t hit, uint16_t flags, size_t head_bytes, uint64_t *work_spent
    ) except NULL
    cdef int64_t revision_of(self, uint32_t hit) noexcept
    cdef bint is_far_behind(self, uint32_t hit) noexcept
    cdef int add_parts(
        self,
        SharedResponse *response,
        uint32_t *hit,
        int64_t last,
        uint16_t flags,
        uint64_t *work_spent,
    ) except -1
    cdef size_t select(
        self, uint32_t *hit, int64_t last, uint16_t flags, size_t head_bytes, uint64_t *work_spent
    ) except? 0
    cdef BatchSpan encoding(self, const BatchEvent *event, uint16_t flags) noexcept
    cdef bint lacks_stamp(self, const EventVersion *version) noexcept
    cdef bint needs_copy(self, const EventVersion *version, uint16_t flags) noexcept
    cdef void copy_version(self, const EventVersion *version, uint16_t flags) noexcept
    cdef SharedBytes *join(self, size_t n) except NULL
    cdef void clear_responses(self) noexcept
    cdef void clear(self, InterestIndex index) noexcept
