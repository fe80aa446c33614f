"""`Client` and `AsyncClient`, which have the same methods: blocking ones, and ones for asyncio.

    with Client("http://127.0.0.1:2379") as client:
        client.put("greeting", "hello")
        print(client.get("greeting").value)

    async with AsyncClient("http://127.0.0.1:2379") as client:
        await client.put("greeting", "hello")

Callers: applications, the command line, ingest.

Watches, mirrors, leases, locks and transactions are imported on first use, so that a command that
reads one key starts quickly.
"""

from __future__ import annotations

from functools import wraps
from math import inf
from typing import TYPE_CHECKING

from kvnode.base.errors import UncertainError
from kvnode.client.credentials import Credentials, Login
from kvnode.client.endpoints import parse_endpoints
from kvnode.client.loop import BlockingLoop, resolve, wait_until
from kvnode.client.messages import Data, key_range
from kvnode.client.operations import Operations, Requests

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
    from typing import Any, Concatenate, ParamSpec, Self, TypeVar

    from kvnode.base.codes import Kind
    from kvnode.client.blocking import Election, Lease, Lock, Mirror, Transaction, Watch
    from kvnode.client.credentials import Token
    from kvnode.client.lease import AsyncLease
    from kvnode.client.link import Link
    from kvnode.client.lock import AsyncElection, AsyncLock
    from kvnode.client.loop import Future, Loop, Task
    from kvnode.client.mirror import AsyncMirror
    from kvnode.client.transaction import AsyncTransaction
    from kvnode.client.watch import AsyncWatch, WatchStream

    P = ParamSpec("P")
    T = TypeVar("T")

TIMEOUT_SECONDS = 5.0


class _BaseClient(Requests):
    """The settings of both clients."""

    def __init__(
        self, endpoints: str | Sequence[str], timeout: float | None = TIMEOUT_SECONDS, *,
        user: str = "", password: str = "", token: str | Token = "",
        credentials: Credentials | None = None, session: bool = True, name: str = "python",
    ) -> None:
        """Creates a client. It connects on the first call.

        endpoints: the URLs of all members, as a list or separated by commas. The client uses the
            first member that responds, and the next one after a failure. "http://HOST:2379" and
            "https://..." use etcd's API, on kvnode or on etcd 3.5 or newer. "tcp://HOST:2382" uses
            kvnode's native protocol, which adds batches and executes writes exactly once.
        timeout: how many seconds a call may take, including retries.
        user, password: the login, if authentication is enabled.
        token: instead of a login, a token or a function that returns a new one when needed. An
            AsyncClient also accepts a coroutine function.
        credentials: certificates or keys, if the endpoints require them.
        session: for tcp:// only. False sends each write at most once, as over http://.
        name: for tcp:// only. The name of this client in the node's log.
        """
        self.endpoints = parse_endpoints(endpoints)
        self.timeout = timeout
        self._login = Login(user, password, token)
        self._credentials = credentials or Credentials()
        self._session = session
        self._name = name
        self._watch_stream: WatchStream | None = None
        self._set_up()

    def _set_up(self) -> None:
        """Completes `__init__` in a subclass."""

    @property
    def endpoint(self) -> str:
        """The URL of the connected endpoint, or "" if there is none."""
        return self._link.endpoint

    @property
    def _watches(self) -> WatchStream:
        """The stream that all watches of this client share."""
        from kvnode.client.watch import WatchStream

        if self._watch_stream is None or self._watch_stream.link is not self._link:
            self._watch_stream = WatchStream(self._link, self.timeout)
        return self._watch_stream

    def _create_link(self, loop: Loop) -> Link:
        if self.endpoints[0].scheme == "tcp":
            from kvnode.client.nativelink import NativeLink

            return NativeLink(
                loop, self.endpoints, self._credentials, self._login, session=self._session,
                name=self._name)
        from kvnode.client.grpclink import GrpcLink

        return GrpcLink(loop, self.endpoints, self._credentials, self._login)


class AsyncClient(_BaseClient, Operations):
    """A client for programs with asyncio. Use it from one event loop at a time."""

    _own_link: Link | None = None

    def _set_up(self) -> None:
        from asyncio import get_running_loop

        self._running_loop = get_running_loop

    @property
    def _link(self) -> Link:    # type: ignore[override]
        loop = self._running_loop()
        if self._own_link is None or self._own_link.loop is not loop:
            self._own_link = self._create_link(loop)
        return self._own_link

    async def close(self) -> None:
        """Closes the connections and ends all open calls. Idempotent."""
        if self._own_link is not None:
            self._own_link.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def watch(
        self, key: Data, range_end: Data = b"", *, prefix: bool = False, start_revision: int = 0,
        puts: bool = True, deletes: bool = True, prev_kv: bool = False,
    ) -> AsyncWatch:
        """Like `Client.watch`, but the watch starts when it is awaited, entered or first read."""
        from kvnode.client.watch import AsyncWatch

        key, range_end = key_range(key, range_end, prefix)
        return AsyncWatch(self._watches, key, range_end, start_revision, puts, deletes, prev_kv)

    def mirror(self, prefix: Data = b"") -> AsyncMirror:
        """Like `Client.mirror`. Open the mirror with `await` or `async with`."""
        from kvnode.client.mirror import AsyncMirror

        return AsyncMirror(self._watches, prefix)

    def lease(
        self, ttl: int = 60, *, id: int = 0, on_lost: Callable[[AsyncLease], object] | None = None
    ) -> AsyncLease:
        """Like `Client.lease`. Open the lease with `await` or `async with`."""
        from kvnode.client.lease import AsyncLease

        return AsyncLease(self._link, ttl, id, on_lost, self.timeout)

    def lock(
        self, name: Data, *, ttl: int = 10, on_lost: Callable[[AsyncLock], object] | None = None
    ) -> AsyncLock:
        """Like `Client.lock`. Acquire the lock with `async with`."""
        from kvnode.client.lock import AsyncLock

        return AsyncLock(self._watches, name, ttl, on_lost)

    def election(self, name: Data, *, ttl: int = 10) -> AsyncElection:
        """Returns an election that is compatible with Go's clientv3 and `etcdctl elect`."""
        from kvnode.client.lock import AsyncElection

        return AsyncElection(self._watches, name, ttl)

    async def transaction(self, function: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        """Like `Client.transaction`, for a coroutine function."""
        from kvnode.client.transaction import AsyncTransaction

        return await AsyncTransaction.run(self._link, self.timeout, function)


def _blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]
) -> Callable[Concatenate[Client, P], T]:
    """Turns a coroutine method of Operations into a blocking method of Client."""

    @wraps(method)
    def run(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._loop.run(method(self, *args, **kwargs))

    return run


def _iterating(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]]
) -> Callable[Concatenate[Client, P], Iterator[T]]:
    """Turns an asynchronous generator of Operations into a blocking generator of Client."""

    @wraps(method)
    def iterate(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        source: Any = method(self, *args, **kwargs)
        try:
            while True:
                yield self._loop.run(source.__anext__())
        except StopAsyncIteration:
            pass
        finally:
            if not self._loop.closed:       # closing the client has already ended the stream
                self._loop.run(source.aclose())

    return iterate


class Client(_BaseClient):
    """A client for programs without asyncio. Threads may share it."""

    def _set_up(self) -> None:
        self._loop = BlockingLoop()
        self._link = self._create_link(self._loop)
        self._loop.at_fork(self._after_fork)
        self._open: set[Task[bytes]] = set()
        self._pollers: list[Future[None]] = []

    def _after_fork(self) -> None:
        self._link.after_fork()
        if self._watch_stream is not None:
            self._watch_stream.after_fork()
        for pending in self._open:
            pending.set_exception(
                UncertainError("the call started before a fork, so the parent gets its response"))
        self._open = set()

    def close(self) -> None:
        """Closes the connections and ends all open calls. Idempotent."""
        if not self._loop.closed:
            self._loop.call_soon_threadsafe(self._link.close)
            self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- pipelining -------------------------------------------------------------------------------

    def submit(self, kind: Kind, body: bytes, timeout: float | None = None) -> Task[bytes]:
        """Starts a call and returns a future with `done()` and `result()`, the encoded response.

        The call makes progress while the program is in `wait`, `drain` or `poll`. Calls that are
        submitted between two of those are sent together.
        """
        pending = self._link.submit(kind, body, self.timeout if timeout is None else timeout)
        self._open.add(pending)
        pending.add_done_callback(self._on_done)
        return pending

    def wait(self, pending: Task[bytes]) -> bytes:
        """Waits for a submitted call and returns its encoded response. Errors: as for `call`."""
        return self._loop.run(wait_until(self._loop, pending, None))

    def drain(self) -> None:
        """Waits until every submitted call has completed or timed out."""
        self._loop.run(self._drain())

    def poll(self, seconds: float = 0.0) -> None:
        """Sends and receives for `seconds`, or until a submitted call completes."""
        self._loop.run(self._poll(seconds))

    async def _drain(self) -> None:
        while self._open:
            await self._poll(inf)

    async def _poll(self, seconds: float) -> None:
        done = self._loop.create_future()
        self._pollers.append(done)
        try:
            await wait_until(self._loop, done, self._loop.time() + seconds)
        finally:
            self._pollers.remove(done)

    def _on_done(self, pending: Task[bytes]) -> None:
        self._open.discard(pending)
        for poller in self._pollers:
            resolve(poller)

    # --- watches, mirrors, leases, locks, elections, transactions ---------------------------------

    def watch(
        self, key: Data, range_end: Data = b"", *, prefix: bool = False, start_revision: int = 0,
        puts: bool = True, deletes: bool = True, prev_kv: bool = False,
    ) -> Watch:
        """Watches a key, the range [key, range_end), or a prefix, from now or `start_revision`.

        Each event is delivered once, even if connections break.

        puts, deletes: False leaves out those events.
        prev_kv: events also include the key as it was before.
        """
        from kvnode.client.blocking import Watch

        key, range_end = key_range(key, range_end, prefix)
        return Watch(self._watches, key, range_end, start_revision, puts, deletes, prev_kv)._start()

    def mirror(self, prefix: Data = b"") -> Mirror:
        """Returns a mapping of all keys with a prefix, which follows changes in the store."""
        from kvnode.client.blocking import Mirror

        return Mirror(self._watches, prefix)._start()

    def lease(
        self, ttl: int = 60, *, id: int = 0, on_lost: Callable[[Lease], object] | None = None
    ) -> Lease:
        """Keeps a lease alive: a new one of `ttl` seconds, or the existing lease `id`.

        on_lost: called with the lease when it may have expired (`alive` is False), and again when
            it certainly has (`lost` is True).
        """
        from kvnode.client.blocking import Lease

        return Lease(self._link, ttl, id, on_lost, self.timeout)._start()

    def lock(
        self, name: Data, *, ttl: int = 10, on_lost: Callable[[Lock], object] | None = None
    ) -> Lock:
        """Returns a lock that is compatible with Go's clientv3 and `etcdctl lock`.

        Acquire it with `with`. Writes with `guard=lock` are executed only while it is held.

        ttl: the lock is freed this many seconds after its holder dies.
        on_lost: called with the lock when it may no longer be held.
        """
        from kvnode.client.blocking import Lock

        return Lock(self._watches, name, ttl, on_lost)._start()

    def election(self, name: Data, *, ttl: int = 10) -> Election:
        """Returns an election that is compatible with Go's clientv3 and `etcdctl elect`."""
        from kvnode.client.blocking import Election

        return Election(self._watches, name, ttl)

    def transaction(self, function: Callable[[Transaction], T]) -> T:
        """Runs a function whose reads and writes are one atomic step, and returns its result.

        The function runs again if another client changes a key that it has read.
        """
        from kvnode.client.blocking import Transaction

        return Transaction.run(self._link, self.timeout, function)

    # --- single requests: see Operations ----------------------------------------------------------

    call = _blocking(Operations.call)
    put = _blocking(Operations.put)
    get = _blocking(Operations.get)
    range = _blocking(Operations.range)
    range_stream = _iterating(Operations.range_stream)
    delete = _blocking(Operations.delete)
    txn = _blocking(Operations.txn)
    compact = _blocking(Operations.compact)
    put_batch = _blocking(Operations.put_batch)
    txn_batch = _blocking(Operations.txn_batch)
    grant = _blocking(Operations.grant)
    revoke = _blocking(Operations.revoke)
    keep_alive = _blocking(Operations.keep_alive)
    time_to_live = _blocking(Operations.time_to_live)
    leases = _blocking(Operations.leases)
    member_list = _blocking(Operations.member_list)
    member_add = _blocking(Operations.member_add)
    member_remove = _blocking(Operations.member_remove)
    member_update = _blocking(Operations.member_update)
    member_promote = _blocking(Operations.member_promote)
    status = _blocking(Operations.status)
    defragment = _blocking(Operations.defragment)
    hash = _blocking(Operations.hash)
    hash_kv = _blocking(Operations.hash_kv)
    snapshot = _iterating(Operations.snapshot)
    move_leader = _blocking(Operations.move_leader)
    alarms = _blocking(Operations.alarms)
    downgrade = _blocking(Operations.downgrade)
    auth_status = _blocking(Operations.auth_status)
    auth_enable = _blocking(Operations.auth_enable)
    auth_disable = _blocking(Operations.auth_disable)
    authenticate = _blocking(Operations.authenticate)
    user_list = _blocking(Operations.user_list)
    user_get = _blocking(Operations.user_get)
    user_add = _blocking(Operations.user_add)
    user_delete = _blocking(Operations.user_delete)
    user_change_password = _blocking(Operations.user_change_password)
    user_grant_role = _blocking(Operations.user_grant_role)
    user_revoke_role = _blocking(Operations.user_revoke_role)
    role_list = _blocking(Operations.role_list)
    role_get = _blocking(Operations.role_get)
    role_add = _blocking(Operations.role_add)
    role_delete = _blocking(Operations.role_delete)
    role_grant_permission = _blocking(Operations.role_grant_permission)
    role_revoke_permission = _blocking(Operations.role_revoke_permission)
