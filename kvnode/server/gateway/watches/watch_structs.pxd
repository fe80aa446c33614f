# distutils: language = c++
"""The watch hub's data structures: watchers, and the ranges, groups and streams that hold them.

A stream owns its watchers. An active watcher is also in two linked lists, its watched range's and
its group's. A parked watcher is only in its stream's `parked` list, and a dead one is in no list.
"""

from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libcpp.list cimport list as linked_list
from libcpp.map cimport map

from kvnode._core.bytes.buf cimport kv_buf, kv_slice
from kvnode.server.gateway.grpc.calls cimport CallHandle

cdef enum:
    W_PREV = 1  # Watcher.flags; the first seven change the content of a response
    W_NOPUT = 2
    W_NODELETE = 4
    W_FRAGMENT = 8
    W_STAMPS = 16
    W_METADATA = 32
    W_BY_REVISION = 64  # one response for each revision, unless it is far behind
    W_VARIANTS = 128  # the number of combinations of those seven
    W_PROGRESS = 128
    W_QUIET = 256  # no event since the last tick, so the next tick sends progress
    W_REPLAY = 512  # it has started in the past, and has not reached the head yet

    AT_HEAD = 0  # Watcher.state; the first two also index Interest.watchers
    AT_LAG = 1
    PARKED = 2  # its stream is full
    DEAD = 3  # the server ended it; its id stays in use until the client cancels

    IN_INTEREST = 0  # indexes of Watcher.prev and Watcher.next
    IN_GROUP = 1  # also used for WatchStream.parked

    SINGLE_KEY = 0  # Interest.kind: a single key
    KEY_RANGE = 1  # [key, end)
    FROM_KEY = 2  # all keys from `key` on

cdef cppclass Watcher:
    WatchStream *stream
    Interest *interest
    WatcherGroup *group  # valid while AT_HEAD or AT_LAG
    Watcher *prev[2]
    Watcher *next[2]
    int64_t id
    int64_t start  # the requested start revision; 0 means "from now on"
    int64_t first  # it gets no event below this revision; if parked, it resumes here
    uint16_t flags
    uint8_t state

cdef struct WatcherList:
    Watcher *first
    Watcher *last
    size_t n

# A key or interval, shared by all watchers of exactly that key or interval.
cdef struct Interest:
    kv_slice key  # the bytes of key and end follow the struct
    kv_slice end
    int kind
    uint32_t refs  # its live watchers, plus one while it is `touched`
    uint32_t prevs  # its watchers that want prev_kv
    uint32_t stamps  # those that want stamps
    uint32_t metadata  # and those that want metadata
    WatcherList watchers[2]
    # Used by event_batch.
    bint touched  # the current batch has events for it
    bint must_search  # it has stopped collecting matching events
    uint32_t hit_first
    uint32_t hit_last
    # Used by watch_index.
    uint64_t hash
    Interest *chain  # the next one in its hash bucket
    Interest *left
    Interest *right
    Interest *ends_last  # in its subtree
    uint64_t priority

# Watchers with the same watch cursor.
cdef cppclass WatcherGroup:
    WatcherList watchers
    int64_t cursor  # the next main revision to send to them
    uint64_t created_in_batch  # the number of the last batch that had started by then
    bint served  # by the current batch

# One Watch call.
cdef cppclass WatchStream:
    CallHandle call
    bint is_native
    map[int64_t, Watcher *] watchers  # by id
    WatcherList parked
    uint32_t alive  # watchers that are not DEAD
    uint32_t at_head
    uint32_t with_progress  # live watchers with progress_notify
    int64_t next_id
    int64_t start_max  # the highest requested start revision
    uint64_t due_us  # its next progress tick, or 0
    # Used by watch_calls.
    kv_buf inbox  # queued requests, each a u32 length and its bytes
    size_t inbox_at
    bint ready  # in WatchCalls.ready
    linked_list[WatchStream *].iterator ready_at


cdef inline void list_append(WatcherList *watchers, Watcher *watcher, int link) noexcept:
    watcher.prev[link] = watchers.last
    watcher.next[link] = NULL
    if watchers.last != NULL:
        watchers.last.next[link] = watcher
    else:
        watchers.first = watcher
    watchers.last = watcher
    watchers.n += 1


cdef inline void list_remove(WatcherList *watchers, Watcher *watcher, int link) noexcept:
    if watcher.prev[link] != NULL:
        watcher.prev[link].next[link] = watcher.next[link]
    else:
        watchers.first = watcher.next[link]
    if watcher.next[link] != NULL:
        watcher.next[link].prev[link] = watcher.prev[link]
    else:
        watchers.last = watcher.prev[link]
    watchers.n -= 1


cdef inline uint64_t xorshift(uint64_t *state) noexcept:
    """Returns the next pseudo-random number."""
    state[0] ^= state[0] << 13
    state[0] ^= state[0] >> 7
    state[0] ^= state[0] << 17
    return state[0]
