"""Identifies the user of each client request, and checks that user's permissions.

The simple way is to look up the request's token in the database, read that user's roles, and refuse
the request if they don't allow it. Three things complicate that.

First, a lookup for each request is too slow, so users and permissions are cached. Expiring the
cache after a while would not do: root could delete a user through one gateway, and another would
still serve that user. So the applier publishes the auth epoch (base/auth_epoch) in the shared
counter AUTH_EPOCH. It changes whenever users or roles do, or authentication is turned on or off. A
gateway compares it for each message, and drops its caches if it has changed.

Second, this member's database may lag behind another's. A client can log in at one member, and at
once use its token at another, which has not applied the login yet. Refusing the unknown token would
be wrong, and asking the leader before every request would be slow. So only a request that is about
to be refused waits for a read index, and is checked again. Until then, its user is unresolved.

Third, a permission can be revoked while a request waits, so a check at its arrival is not enough.
Permissions on keys are therefore checked where the request is executed: for reads, watches and
leases in the read snapshot that serves them (`use_snapshot`), and for writes in the state machine.
Both use the rules in `_core/auth/grants`.

A request carries its user as a number. USER_NOBODY (0) means that the client has not logged in.
Real users have the numbers between that and USER_UNRESOLVED. The numbers from USER_UNRESOLVED on
stand for an unresolved user, a name that no user has (USER_UNKNOWN), an invalid token
(USER_INVALID), and the node itself (USER_NODE). A request's `need` is the authorization that it
requires (`Need` in base/codes).

Python provides two callbacks (`attach`):
- `user_of(token, name)` returns the user of a token, or of a verified certificate's common name;
  the other argument is b"". `Admission` caches the results until the users change.
- `newest()` returns a reader whose snapshot includes all acknowledged writes, or an error code.

Invariants:
1. With authentication off, checking a message only loads AUTH_EPOCH and tests a flag. A read adds
   two comparisons (`use_snapshot`).
2. A request that fails a check is checked again after a read index (`CallInput.park`).
3. A quarantined member cannot identify users. It reports its status to anyone and refuses the rest.
4. No cached user or permission is older than a change that this member has acknowledged, through
   whichever gateway (`follow_epoch`).
"""

from libc.math cimport INFINITY
from posix.time cimport CLOCK_REALTIME, clock_gettime, timespec

from kvnode._core.auth.grants cimport (
    grants_forget_leases,
    grants_free,
    grants_init,
    grants_keys,
    grants_lease,
    grants_need,
    grants_on,
    grants_request,
    grants_set_epoch,
)
from kvnode._core.mvcc.meta_values cimport EPOCH_FIRST
from kvnode._core.shared.codes cimport (
    CODE_INVALID_AUTH_TOKEN,
    CODE_OK,
    CODE_QUARANTINED,
    CODE_UNAVAILABLE,
    CODE_USER_EMPTY,
    KIND_LEASE_REVOKE,
    NEED_KEYS,
    NEED_TOKEN,
    NEED_USER,
    NEED_WATCH,
    USER_INVALID,
    USER_NOBODY,
    USER_NODE,
)
from kvnode._core.shared.counters cimport AUTH_EPOCH
from kvnode._core.shared.work cimport STEP_WORK, WORK_PYTHON, count_work
from kvnode._core.storage.store cimport STATUS_PAUSED

cdef enum:
    CACHED_MAX = 10000  # in `names`, and in `logins`
    TOKEN_BYTES_MAX = 1024  # of an invalid token that is cached


cdef class Login:
    """The cached user of a token. Each call with that token sets `used`.

    `expires` is the Unix time from which the token must be checked again.
    """

    cdef readonly uint32_t user
    cdef double expires
    cdef public bint used

    def __init__(self, uint32_t user, double expires=INFINITY):
        self.user = user
        self.expires = expires
        self.used = True

    def clear_used(self) -> None:
        self.used = False

    cpdef bint has_expired(self):
        cdef timespec now
        clock_gettime(CLOCK_REALTIME, &now)
        return now.tv_sec >= self.expires


cdef class Admission:
    """Admits the requests of one gateway. Without `counters`, only reads drop the caches."""

    def __cinit__(self, SharedCounters counters=None):
        self.counters = counters
        grants_init(&self.grants)
        self.grants.work_max = STEP_WORK
        grants_set_epoch(&self.grants, EPOCH_FIRST)
        self.logins = {}
        self.names = {}

    def __dealloc__(self):
        grants_free(&self.grants)

    def attach(self, *, user_of, newest) -> None:
        """Sets the callbacks that look up users. The module's docstring describes them."""
        self.user_of = user_of
        self.newest = newest

    @property
    def epoch(self):
        """The current snapshot's auth revision << 1, plus 1 if authentication is enabled."""
        return self.grants.epoch

    cpdef int use_snapshot(self, RangeReader reader) except -1:
        """Bases all further decisions on the reader's snapshot."""
        assert reader is not None
        if reader.heads.revision < self.revision:  # the database was replaced
            grants_forget_leases(&self.grants)
        self.revision = reader.heads.revision
        if reader.heads.auth_epoch != self.grants.epoch:
            grants_set_epoch(&self.grants, reader.heads.auth_epoch)
            self.auth_enabled = grants_on(&self.grants)
            self.logins = {}
            self.names = {}
        return 0

    cdef int follow_epoch(self) except -1:
        """Drops the caches if users or roles have changed. Only then does it open a snapshot.

        Reads drop them too, in `use_snapshot`. But a gateway whose clients only write opens none.
        """
        if self.counters is None or self.newest is None:
            return 0
        if self.counters.load(AUTH_EPOCH) <= self.grants.epoch:
            return 0
        count_work(WORK_PYTHON // 4)
        reader_or_code = self.newest()
        if isinstance(reader_or_code, RangeReader):
            self.use_snapshot(reader_or_code)
        return 0

    cpdef Code admit(self, uint32_t user, int need) except CODE_RAISED:
        """Returns CODE_OK, or the code that refuses a request which requires `need` (codes.pxd)."""
        cdef RangeReader reader
        if need in (NEED_KEYS, NEED_WATCH, NEED_TOKEN):
            return self.admit_credentials(user, need)
        reader_or_code = self.newest() if self.newest is not None else CODE_UNAVAILABLE
        if reader_or_code == CODE_QUARANTINED:
            return CODE_OK if need == NEED_USER else CODE_QUARANTINED
        if not isinstance(reader_or_code, RangeReader):
            return CODE_UNAVAILABLE if self.auth_enabled else CODE_OK
        reader = reader_or_code
        self.use_snapshot(reader)
        return grants_need(&self.grants, reader.txn, user, need)

    cdef Code admit_credentials(self, uint32_t user, int need) except CODE_RAISED:
        """Admits a request whose permissions are checked later, where it is executed."""
        if is_unresolved(user):
            return CODE_INVALID_AUTH_TOKEN
        self.follow_epoch()
        if not self.auth_enabled:
            return CODE_OK
        if USER_NOBODY < user < USER_UNRESOLVED or user == USER_UNKNOWN or user == USER_NODE:
            return CODE_OK
        if user == USER_NOBODY and need != NEED_KEYS:
            return CODE_OK
        if user == USER_INVALID and need == NEED_WATCH:
            return CODE_OK  # each watch is refused, but the stream stays open
        return CODE_USER_EMPTY if user == USER_NOBODY else CODE_INVALID_AUTH_TOKEN

    cdef Code admit_read(
        self, RangeReader reader, uint32_t user, kv_slice key, kv_slice end
    ) noexcept:
        """Returns CODE_OK, or the code that refuses to read these keys in the current snapshot."""
        return grants_keys(&self.grants, reader.txn, user, key, end, write=False)

    cdef Code admit_request(
        self, RangeReader reader, uint32_t user, int kind, kv_slice body
    ) noexcept:
        """Returns CODE_OK, or the code that refuses the request's keys in the current snapshot.

        It admits a revoke that one step can't decide, because the applier checks every write again.
        """
        cdef Code code
        cdef Status rc = grants_request(&self.grants, reader.txn, user, kind, body, &code)
        return CODE_OK if rc == STATUS_PAUSED and kind == KIND_LEASE_REVOKE else code

    cdef Status admit_lease(
        self, RangeReader reader, uint32_t user, int64_t lease, bint write, Code *code
    ) noexcept:
        """Checks the keys of a lease in the current snapshot.

        It does one step of work, and returns as `grants_lease` does.
        """
        return grants_lease(&self.grants, reader.txn, user, lease, write, code)

    cdef uint32_t identify(self, bytes token, bytes name) noexcept:
        """Returns the user of a token or, if that is empty, of a certificate's common name."""
        if self.user_of is None or not (token or name):
            return USER_NOBODY
        self.follow_epoch()
        if not token:
            return self.user_of_name(name)
        cdef Login login = self.logins.get(token)
        if login is None or login.has_expired():
            # If authentication seems to be off, a read index must confirm that.
            return <uint32_t> self.user_of(token, b"") if self.auth_enabled else USER_UNRESOLVED
        login.used = True
        return login.user

    cdef uint32_t user_of_name(self, bytes name) noexcept:
        """Returns the user of a certificate, or USER_UNRESOLVED if none is known here yet."""
        cdef uint32_t user
        cached_user = self.names.get(name)
        if cached_user is not None:
            return cached_user
        if len(self.names) >= CACHED_MAX:
            self.names = {}
        user = self.user_of(b"", name)
        if user == USER_UNKNOWN:
            return USER_UNRESOLVED
        self.names[name] = user
        return user

    cdef uint32_t resolve(self, bytes token, bytes name) noexcept:
        """Repeats `identify` after a read index. The result is final."""
        cdef uint32_t user = self.identify(token, name)
        if is_unresolved(user):
            if not token:
                self.names[name] = <uint32_t> USER_UNKNOWN
                return USER_UNKNOWN
            if not self.auth_enabled and len(token) <= TOKEN_BYTES_MAX:
                # Later calls need not wait. Anyone can invent tokens, so the cache is bounded.
                if len(self.logins) >= CACHED_MAX:
                    self.logins = {}
                self.logins[token] = Login(<uint32_t> USER_INVALID)
            return USER_INVALID
        return user
