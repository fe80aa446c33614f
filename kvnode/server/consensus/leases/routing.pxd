"""C types for routing.py."""

cimport cython

from kvnode.raft.node cimport RaftNode

cdef class LeaseRequest:  # in the order of the dataclass
    cdef public object origin, kind, query, number, deadline, round, read_index
    cdef public bint waits_for_checkpoint, is_forwarded

cdef class LeaseRequests:
    cdef public RaftNode node
    cdef public list open
    cdef public dict by_token
    cdef public object server, members, size, last_number, last_leader

    cpdef on_gateway_request(self, gateway, kind, payload, now)
    cpdef add(self, LeaseRequest request)
    @cython.locals(request=LeaseRequest)
    cpdef keep(self, wanted)
    cpdef respond(self, LeaseRequest request, answer)
