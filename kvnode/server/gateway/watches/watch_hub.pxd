# distutils: language = c++
"""Sends events from TREE_REVS to all watchers of a gateway. See watch_hub.pyx."""

from libc.stdint cimport int64_t, uint32_t, uint64_t
from libcpp.map cimport map, multimap
from libcpp.set cimport set as ordered_set
from libcpp.utility cimport pair
from libcpp.vector cimport vector

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode._core.codec.kv_messages cimport RespHeader
from kvnode._core.mvcc.range_reader cimport RangeReader
from kvnode._core.storage.store cimport STATUS_RAISED, Status
from kvnode.server.gateway.grpc.calls cimport CallHandle, CallTransport
from kvnode.server.gateway.watches.event_batch cimport EventBatch
from kvnode.server.gateway.watches.watch_index cimport InterestIndex
from kvnode.server.gateway.watches.watch_messages cimport WatchHead, WatchReq
from kvnode.server.gateway.watches.watch_structs cimport WatcherGroup, WatchStream, Watcher


cdef enum BatchPhase:
    IDLE = 0  # there is no batch
    SCAN = 1  # it reads records
    SEND = 2  # it sends its events

cdef enum:
    LAG_BUCKETS = 10
    # each lag tier reaches 2 ** LAG_BUCKET_BITS times as far back as the one before
    LAG_BUCKET_BITS = 3
    LANES = 2 * LAG_BUCKETS  # for each lag tier, its scan queue and then its queue of late groups

ctypedef multimap[int64_t, WatcherGroup *].iterator LaggingEntry
ctypedef pair[uint64_t, uint32_t] ProgressTick  # a stream's due_us and its call number


cdef class WatchHub:
    cdef CallTransport calls
    cdef InterestIndex index
    cdef RespHeader identity
    # This turn's read snapshot and time.
    cdef RangeReader reader
    cdef int64_t revision
    cdef int64_t compacted  # the compact revision
    cdef int64_t freed  # garbage collection may have deleted what reads below this revision need
    cdef uint64_t now_us
    # Progress notifications.
    cdef uint64_t progress_us
    cdef ordered_set[ProgressTick] ticks  # one for each stream that has a due_us
    cdef uint64_t random
    # Watchers.
    cdef WatcherGroup head
    cdef multimap[int64_t, WatcherGroup *] lagging  # by cursor
    cdef int lane  # the last queue that got a batch
    cdef int64_t lane_at[LANES]  # the watch cursor from which each queue continues
    cdef map[uint32_t, WatchStream *] streams  # by call number
    cdef readonly size_t watchers  # not counting dead ones
    cdef size_t ids  # watchers including dead ones
    cdef uint64_t turn_work  # the `work` of the call of `run` that started the batch
    cdef size_t watchers_max
    cdef size_t interest_bytes  # keys and range ends, counted for each live watcher
    cdef size_t interest_bytes_max
    # The current batch.
    cdef BatchPhase phase
    cdef int side  # AT_HEAD or AT_LAG
    cdef bint lag_first  # alternates: the lagging groups are tried before the head
    cdef int64_t start  # its first revision
    cdef int64_t end  # exclusive; an upper bound until reading is done
    cdef int64_t scan_main  # the record at which reading continues
    cdef uint32_t scan_sub
    cdef uint64_t step_work
    cdef size_t step_bytes
    cdef size_t revision_bytes_max
    cdef uint64_t batch_work_spent  # on reading, in earlier calls of `scan`
    cdef uint64_t batch_number
    cdef vector[WatcherGroup *] served  # its lagging groups; taken out of `lagging` while it sends
    cdef EventBatch batch
    cdef size_t next_interest  # an index into batch.touched
    cdef Watcher *next_watcher  # where sending continues; NULL: at the next watched range
    cdef kv_buf header  # the response header, then one watcher's fields
    # Statistics.
    cdef readonly uint64_t events_sent
    cdef readonly uint64_t events_read
    cdef readonly uint64_t corrupted  # batches that ran into a corrupt record

    # --- called by watch_calls ------------------------------------------------------------------

    cdef int use_snapshot(self, RangeReader reader, uint64_t now_us) except -1
    cdef int open(self, CallHandle call) except -1
    cdef void close(self, WatchStream *stream) noexcept
    cdef tuple create(self, WatchStream *stream, WatchReq *request)
    cdef bint cancel(self, WatchStream *stream, int64_t id) except -1
    cdef void kill(self, Watcher *watcher) noexcept
    cdef int resume(self, WatchStream *stream) except -1
    cdef int send_created(self, WatchStream *stream, int64_t id) except -1
    cdef int send_refusal(self, WatchStream *stream, bytes reason) except -1
    cdef int send_canceled(self, WatchStream *stream, int64_t id, bytes reason) except -1
    cdef bint answer_progress(self, WatchStream *stream) except -1
    cdef bint run(self, uint64_t work) except -1

    # --- groups ---------------------------------------------------------------------------------

    cdef void join(self, Watcher *watcher, WatcherGroup *group) noexcept
    cdef void leave(self, Watcher *watcher) noexcept
    cdef int place(self, Watcher *watcher) except -1
    cdef WatcherGroup *lagging_group(self, int64_t cursor) except NULL
    cdef void park(self, Watcher *watcher, int64_t cursor) noexcept
    cdef void merge(self, WatcherGroup *group, WatcherGroup *into) noexcept
    cdef int end_watcher(self, Watcher *watcher, int64_t compact_revision, bytes reason) except -1
    cdef int end_group(self, WatcherGroup *group, int64_t compact_revision, bytes reason) except -1

    # --- batches --------------------------------------------------------------------------------

    cdef bint head_busy(self) noexcept
    cdef bint start_batch(self) except -1
    cdef bint is_batch_compacted(self) noexcept
    cdef bint start_head(self) except -1
    cdef bint start_lag(self) except -1
    cdef LaggingEntry next_lagging(self, int *lane) noexcept
    cdef int64_t lag_bucket_end(self, int lag_bucket) noexcept
    cdef void start_scan(self, int side, int64_t start, int64_t end) noexcept
    cdef Status scan(self, uint64_t work_max, uint64_t *work_spent) except STATUS_RAISED nogil
    cdef Status add_record(
        self, kv_slice value, int64_t main, uint32_t sub, uint64_t *work_spent
    ) except STATUS_RAISED nogil
    cdef int end_scan(self) except -1
    cdef int fail_batch(self) except -1
    cdef int end_largest_watchers(self) except -1
    cdef void clear_batch(self) noexcept
    cdef int end_batch(self) except -1
    cdef bint deliver(self, uint64_t work_max, uint64_t *work_spent) except -1
    cdef int encode_head(self, int64_t id, int64_t revision, bint fragment) except -1
    cdef int serve(self, Watcher *watcher, uint64_t *work_spent) except -1

    # --- control responses and progress ---------------------------------------------------------

    cdef int send_control(self, WatchStream *stream, int64_t revision, WatchHead head) except -1
    cdef int notify_quiet(self, WatchStream *stream) except -1
    cdef bint synced(self) noexcept
    cdef int tick(self) except -1
    cdef int schedule(self, WatchStream *stream) except -1
