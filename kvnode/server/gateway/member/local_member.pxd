"""C types for local_member.py."""

cimport cython

from kvnode._core.shared.counters cimport SharedCounters
from kvnode.server.gateway.context.database_view cimport DatabaseView

cdef int APPLIED, COMMIT, CORRUPTION, QUARANTINE, TERM
cdef int DB_DISK_PRESSURE, QUORUM_DISK_PRESSURE, WAL_DISK_PRESSURE

cdef class LocalMember:
    cdef public SharedCounters counters
    cdef public DatabaseView view
    cdef public object context, member_id, turns, cluster, availability, requests, hashes, admin
    cdef public object request_log, users, load, load_queries, initial_members, exports

    cpdef snapshot(self)
    cdef _add_alarms(self, status, txn)
    cdef _add_database_details(self, status, txn)
    cdef _warnings(self, status)
    cdef _quarantine_reason(self)
    @cython.locals(counters=SharedCounters)
    cpdef status(self, is_brief=*)
