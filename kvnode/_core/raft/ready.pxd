"""The work that Raft hands to its caller. See ready.pyx."""

cdef class Ready:
    cdef public unsigned long long number       # counts the Readies with needs_persist; else 0
    cdef public bint needs_persist
    cdef public object hard_state               # HardState, or None
    cdef public object configuration            # (index, Configuration), or None
    cdef public object snapshot                 # to install before `entries`, or None
    cdef public list entries
    cdef public size_t entry_bytes              # of their data
    cdef public list messages
    cdef public list messages_after_persist
    cdef public object committed                # a Span that may be applied, or None
    cdef public object soft_state               # SoftState, or None
    cdef public list read_states
    cdef public list snapshot_requests          # members that need a snapshot from us
