# distutils: language = c++
"""Counts the load of each client, and applies its rate limit. See load_meter.pyx."""

cimport cython
from libc.stdint cimport uint32_t, uint64_t
from libcpp.string cimport string

from kvnode._core.bytes.buf cimport kv_slice
from kvnode._core.shared.work cimport DECODED_PER_WORK, WORK_REQUEST
from kvnode.server.gateway.metering.key_sampler cimport KeySampler
from kvnode.server.gateway.metering.request_outline cimport count_items, counts_as_write, is_exempt

cdef enum:
    CLIENT_NAME_BYTES_MAX = 64
    UNBOUND = 0  # no rows version has this number

cdef struct Totals:
    uint64_t reads
    uint64_t writes
    uint64_t errors
    uint64_t bytes_in
    uint64_t bytes_out
    uint64_t work

# Whom an account belongs to.
cdef cppclass Client:
    string host  # empty for the node's own calls, which are neither reported nor limited
    string common_name  # in its certificate
    string name  # that it gives itself
    bint is_connection
    uint64_t pipeline  # identifies a connection whose writes must stay in order; else 0
    # The last lookup. The pointers are valid while `rows_version` is the meter's.
    uint64_t rows_version
    uint32_t user
    Totals *totals
    void *limit  # a RateLimit, or NULL


cdef inline void name_client(Client *client, kv_slice name) noexcept:
    """Records a client's name, unless it has one."""
    if client.name.empty():
        # With GCC 13 or newer, `assign` needs a libstdc++ that older servers lack.
        client.name.append(<const char *> name.p, min(name.n, <size_t> CLIENT_NAME_BYTES_MAX))
        client.rows_version = UNBOUND


@cython.final
cdef class LoadMeter:
    cdef readonly KeySampler keys
    cdef uint64_t rows_version
    cdef set referenced  # what the clients of this rows version point to
    cdef Totals unreported
    cdef dict user_names  # by number
    cdef object name_of, row_of, limit_of

    cdef inline Totals *totals(self, Client *client, uint32_t user) except NULL:
        if client.rows_version != self.rows_version or client.user != user:
            self.bind(client, user)
        return client.totals

    # Returns whether a new request may start now. If not, the caller must call `hold` at once.
    cdef inline bint try_start(
        self, Client *client, uint32_t user, int kind, kv_slice body
    ) except -1:
        if client.rows_version != self.rows_version or client.user != user:
            self.learn_name(user)
            self.bind(client, user)
        return client.limit == NULL or self.try_limit(client, kind, body)

    cdef bint hold(
        self, Client *client, int kind, kv_slice body, resume, is_wanted, refuse, bint must_fit
    ) except -1

    cdef inline int count_request(
        self, Client *client, uint32_t user, int kind, kv_slice body
    ) except -1:
        cdef Totals *totals = self.totals(client, user)
        cdef uint64_t items = count_items(kind, body)
        if counts_as_write(kind, body):
            totals.writes += items
        else:
            totals.reads += items
        totals.bytes_in += body.n
        totals.work += WORK_REQUEST + body.n // DECODED_PER_WORK
        return self.keys.offer(kind, body, items, body.n)

    cdef inline int count_response(
        self, Client *client, uint32_t user, int kind, uint64_t size
    ) except -1:
        cdef Totals *totals = self.totals(client, user)
        totals.bytes_out += size
        if client.limit != NULL and not is_exempt(kind, kv_slice(NULL, 0)):
            (<object> client.limit).charge(size=size)
        return 0

    cdef inline int count_error(self, Client *client, uint32_t user) except -1:
        cdef Totals *totals = self.totals(client, user)
        totals.errors += 1
        return 0

    cdef inline int add_work(self, Client *client, uint32_t user, uint64_t work) except -1:
        cdef Totals *totals = self.totals(client, user)
        totals.work += work
        if client.limit != NULL:
            (<object> client.limit).charge(work=work)
        return 0

    cdef tuple label(self, Client *client, uint32_t user)
    cdef int learn_name(self, uint32_t user) except -1
    cdef int bind(self, Client *client, uint32_t user) except -1
    cdef bint try_limit(self, Client *client, int kind, kv_slice body) except -1
