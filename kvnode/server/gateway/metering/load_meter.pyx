# distutils: language = c++
"""Counts the load of each client, and applies its rate limit. See docs/internals/load.md.

Every request passes `try_start` (in the .pxd), so a lookup in Python each time would be too slow.
Instead, each connection's account has a `Client`, which caches pointers to its row of totals and to
its limit. `bind` sets them. Counting then takes two comparisons and a few additions.

The pointers go out of date when a new period starts or a limit changes. `unbind_all` then raises
the meter's `rows_version`, without visiting any connection. A client with an older version looks
its pointers up again when it is next counted.

Rows and limits belong to server/gateway/load, and outlive the connections. So a script that
connects for each request adds to one row. That folder provides three callbacks:

- `name_of(number)` returns a user's name, or "".
- `row_of(label)` returns the Row for a client label, which is (user, host, name).
- `limit_of(user, host)` returns a RateLimit, or None.

Invariants:
  1. Accounts keep these answers until `unbind_all`.
  2. `name_of` is never called while a response is written, because it may reopen the database.
     So only `learn_name` calls it, when a request starts, and `bind` uses the cached name.
"""

from kvnode.server.gateway.metering.request_outline cimport (
    OTHER_KEY_WRITE,
    OTHER_READ,
    OTHER_WRITE,
    PROBE,
    is_small_write,
)

from kvnode.base.codes import REQUESTS, USER_NOBODY, USER_OLD

cdef enum:
    USER_NAMES_MAX = 10000

cdef dict KINDS = {row.rpc: kind for kind, row in REQUESTS.items()}
# The requests that change something besides keys and leases, such as the members or an alarm.
cdef set ADMIN_CHANGES = {
    kind for kind, row in REQUESTS.items() if not (row.writes or row.repeats or row.streams)
}
cdef tuple OTHER_WRITES = ("/Lock", "/Campaign")
cdef tuple OTHER_KEY_WRITES = ("/Unlock", "/Proclaim", "/Resign")


def kind_of_rpc(str path not None) -> int:
    """Returns the kind under which the meter counts the messages of an RPC."""
    if path.startswith("/grpc.health."):
        return PROBE
    if path.endswith(OTHER_KEY_WRITES):
        return OTHER_KEY_WRITE
    return int(KINDS.get(path, OTHER_WRITE if path.endswith(OTHER_WRITES) else OTHER_READ))


cdef class Row:
    """The totals of one client in one period."""

    cdef readonly Totals totals  # Python sees a dict

    def add_work(self, uint64_t work) -> None:
        self.totals.work += work


cdef class LoadMeter:
    """The meter of one gateway. It reports and limits nobody until `attach`."""

    def __cinit__(self):
        self.keys = KeySampler()
        self.user_names = {}
        self.unbind_all()

    def attach(self, *, name_of, row_of, limit_of) -> None:
        """Sets the callbacks that the module's docstring describes."""
        self.name_of = name_of
        self.row_of = row_of
        self.limit_of = limit_of
        self.unbind_all()

    def unbind_all(self) -> None:
        """Makes each account look up its row and its limit again."""
        self.rows_version += 1
        self.referenced = set()

    cdef int learn_name(self, uint32_t user) except -1:
        if user != USER_NOBODY and self.name_of is not None and not self.user_names.get(user):
            if len(self.user_names) >= USER_NAMES_MAX:
                self.user_names = {}
            # USER_OLD is a flag for an outdated token, and no part of the user's number.
            self.user_names[user] = self.name_of(user & ~USER_OLD).encode()
        return 0

    cdef tuple label(self, Client *client, uint32_t user):
        """Returns (user, host, name), all as bytes."""
        cdef bytes common_name = client.common_name
        return self.user_names.get(user) or common_name, <bytes> client.host, <bytes> client.name

    cdef int bind(self, Client *client, uint32_t user) except -1:
        cdef Row row
        client.totals = &self.unreported
        client.limit = NULL
        client.user = user
        if self.row_of is not None and not client.host.empty():
            label = self.label(client, user)
            row = self.row_of(label)
            limit = self.limit_of(label[0], label[1])
            self.referenced.update((row, limit))  # the C pointers don't keep them alive
            client.totals = &row.totals
            if limit is not None:
                client.limit = <void *> limit
        # Limits are set by a user's name. If that is not cached, the lookup above has missed the
        # user's limit. So don't cache the result. The next request learns the name and looks again.
        cdef bint has_name = user == USER_NOBODY or user in self.user_names
        client.rows_version = self.rows_version if has_name else <uint64_t> UNBOUND
        return 0

    cdef bint try_limit(self, Client *client, int kind, kv_slice body) except -1:
        if is_exempt(kind, body):
            return True
        # A small write may overtake a client's waiting requests, because it may release a lock.
        # `pipeline` names a connection whose writes must still stay in order, or is 0.
        return (<object> client.limit).try_start(
            count_items(kind, body), body.n, is_small_write(kind, body), client.pipeline
        )

    cdef bint hold(
        self, Client *client, int kind, kv_slice body, resume, is_wanted, refuse, bint must_fit
    ) except -1:
        """Queues a request that is over its rate limit. Returns False if the queues are full.

        `resume` is called in the request's turn, if it `is_wanted` then. `refuse` is called instead
        if its deadline comes first. `must_fit` queues it even if the queues are full: that is for a
        message in an open stream, whose refusal would end all watches of that stream.
        """
        label = self.label(client, client.user)
        if not counts_as_write(kind, body) and kind not in ADMIN_CHANGES:
            refuse = None  # a late read undoes nothing, so it may wait beyond its deadline
        return (<object> client.limit).hold(
            label,
            count_items(kind, body),
            body.n,
            resume,
            is_wanted,
            refuse,
            must_fit,
            is_small_write(kind, body),
            client.pipeline,
        )
