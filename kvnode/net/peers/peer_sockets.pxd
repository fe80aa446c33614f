"""C types for peer_sockets.py."""

cimport cython

from kvnode._core.shared.meters cimport Counter
from kvnode.net.peers.peer_header cimport ReceivedFrame
from kvnode.net.peers.socket_set cimport SocketSet
from kvnode.net.zeromq.zmq_io cimport SocketIO

cdef Counter _RECEIVED_BYTES

cdef class _PeerConnections:
    cdef public SocketIO urgent, bulk, urgent_monitor, bulk_monitor
    cdef public object urls, named, series, health, lost_us
    cdef public object rounds
    cdef public dict headers
    cdef object _endpoints, _dialed, _open, _held, _held_bytes, _sockets

cdef class PeerSockets(SocketSet):
    cdef public SocketIO router
    cdef public dict accepted, _peers
    cdef public Py_ssize_t dropped
    cdef public object cluster, member, incarnation, gone, reconnected, _router
    cdef object _context, _urls, _newcomers, _missed_pings, _repeats, _senders
    cdef object _endpoints, _library, _resolver, _answered, _answering

    @cython.locals(peer=_PeerConnections, queued=bint)
    cpdef bint send(self, member, kind, payload, bint urgent=*)
    @cython.locals(peer=_PeerConnections, parts=list, frame=ReceivedFrame)
    cpdef list receive(self)
