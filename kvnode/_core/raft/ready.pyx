"""The work that Raft hands to its caller."""


cdef class Ready:
    """Everything that the caller must do now, in the order given in `kvnode.raft`.

    With `needs_persist`, the Ready goes through the log's queue. Once it and all earlier ones are
    durable, the caller sends `messages_after_persist` and calls `on_persisted(number)`.
    """
