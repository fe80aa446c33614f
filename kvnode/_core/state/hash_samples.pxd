"""Remembers recent state hashes, so that members can be compared.

Members batch entries differently and are rarely at the same index. So the hash is kept for the last
32 indexes, and for the last 32 multiples of 32, 1,024 and 32,768. Two members that are less than a
million entries apart have an index in common.
"""

from libc.stdint cimport uint64_t

cdef enum:
    SAMPLE_LEVELS = 4
    SAMPLE_ROWS = 32
    SAMPLE_SHIFT = 5  # a level keeps every 32nd index of the one below

# The state hash after an entry, for comparison with other members.
ctypedef struct HashSample:
    uint64_t index
    uint64_t hash

# It starts as all zeros.
ctypedef struct HashSamples:
    HashSample levels[SAMPLE_LEVELS][SAMPLE_ROWS]


cdef inline void samples_add(HashSamples *samples, uint64_t index, uint64_t hash) noexcept nogil:
    cdef uint64_t multiple = index  # of the current level's stride
    cdef int level
    for level in range(SAMPLE_LEVELS):
        samples.levels[level][multiple % SAMPLE_ROWS] = HashSample(index, hash)
        if multiple % (1 << SAMPLE_SHIFT):
            return
        multiple >>= SAMPLE_SHIFT


cdef inline dict samples_by_index(const HashSamples *samples):
    cdef HashSample sample
    cdef int level, row
    hashes = {}
    for level in range(SAMPLE_LEVELS):
        for row in range(SAMPLE_ROWS):
            sample = samples.levels[level][row]
            if sample.index:
                hashes[sample.index] = sample.hash
    return hashes
