"""What a correct store holds. See model.pyx."""

from libc.stdint cimport int32_t, int64_t

cdef enum:
    NO_INDEX = -1  # in place of a key number
    DELETE_PLANNED_NS = 0  # in place of the planned time of a put
    # Both are 0, because that is what a response has for a field that it leaves out.
    ABSENT = 0  # in place of the revision of a key that does not exist
    UNDETERMINED = 0  # in place of a property of an existing key; it agrees with every value

# The revision of a key's last change, and whether that was a delete. It is packed into one word,
# because a set may have a billion keys. Zeroed memory stands for a key that was never written.
ctypedef int64_t LastChange

# What a response says about one key at some revision.
cdef struct Observation:
    int64_t index
    int64_t revision  # or ABSENT, in which case the later fields have no meaning
    int64_t created  # each of these three may be UNDETERMINED
    int64_t version
    int64_t planned_ns

# What the model knows about one key. `created`, `version` and `planned_ns` are as in Observation.
cdef struct KeyState:
    LastChange change
    int64_t created
    int64_t version
    int64_t planned_ns
    int32_t unknown_puts  # failed writes that may still be executed
    int32_t unknown_deletes


cdef inline LastChange pack_change(int64_t revision, bint is_delete) noexcept:
    return -revision if is_delete else revision


cdef inline int64_t changed_at(LastChange change) noexcept:
    return -change if change < 0 else change


cdef inline bint key_exists(LastChange change) noexcept:
    return change > 0


cdef inline Observation observation_of_revision(int64_t index, int64_t revision) noexcept:
    """Returns an observation whose other fields are undetermined."""
    return Observation(
        index=index,
        revision=revision,
        created=UNDETERMINED,
        version=UNDETERMINED,
        planned_ns=UNDETERMINED,
    )


cdef class Model:
    cdef KeyState *states
    cdef int64_t size  # keys with a lower number are tracked
    cdef int64_t live  # keys that exist
    cdef int64_t live_untracked  # those of `live` whose number is `size` or higher
    cdef int64_t unknown_puts, unknown_deletes  # of all keys, tracked or not
    cdef int64_t counts_since  # the last four fields hold from this revision on
    cdef int64_t last_write  # the revision of the last acknowledged write
    cdef int64_t last_write_keys  # how many keys it changed
    cdef int64_t skipped  # checks that it could not make
    cdef bint is_sorted
    cdef int64_t[::1] ranks  # of each key, from 1 for the last key in the store
    cdef int64_t[::1] sums  # a Fenwick tree of the keys that exist, by rank

    cdef void set(self, Observation observed, int64_t at) noexcept
    cdef void write(self, int64_t index, int64_t at, int64_t planned_ns, bint is_new) noexcept
    cdef void add_unknown(self, int64_t index, bint is_delete, int count) noexcept
    cdef int sort(self, order) except -1
    cdef void add_to_sums(self, int64_t index, int count) noexcept
    cdef int64_t count_from(self, int64_t index) noexcept
    cdef str check_key(self, Observation observed, int64_t at)
    cdef str check_delete(self, int64_t index, int64_t at)
    cdef str check_quiet(self, int64_t since, int64_t events, int64_t at)
    cdef str check_count(self, int64_t count, int64_t first, int64_t end, int64_t at)
