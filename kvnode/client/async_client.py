"""`AsyncClient`: the client for programs with asyncio. The blocking `Client` runs it too.

    async with AsyncClient("http://127.0.0.1:2379") as client:
        await client.put("greeting", "hello")

Watches, mirrors, leases, locks, transactions and each protocol are imported on first use, so that a
command that reads one key starts quickly.
"""

from __future__ import annotations

import asyncio
import warnings
import weakref
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from os import PathLike
from typing import TYPE_CHECKING, Any, NoReturn, Self

from kvnode.base.text.times import When
from kvnode.client.arguments import public
from kvnode.client.credentials import Credentials, Login, Token
from kvnode.client.endpoints import endpoints_in_environment, parse_endpoints
from kvnode.client.links.link import Link
from kvnode.client.messages import Data, as_bytes, key_range
from kvnode.client.operations.auth import AuthOperations
from kvnode.client.operations.cluster import ClusterOperations
from kvnode.client.operations.keys import KeyOperations
from kvnode.client.operations.leases import LeaseOperations
from kvnode.client.operations.single_write import Guard

if TYPE_CHECKING:
    from kvnode.client.reads.watch import AsyncWatch, WatchStream
    from kvnode.client.recipes.health_checks import Probe
    from kvnode.client.recipes.lease import AsyncLease
    from kvnode.client.recipes.lock import AsyncElection, AsyncLock
    from kvnode.client.recipes.mirror import AsyncMirror
    from kvnode.client.recipes.registration import AsyncRegistration
    from kvnode.client.recipes.transaction import AsyncTransaction, Attempts


TIMEOUT_SECONDS = 5.0

_inherited_links: list[Link] = []
"""The parent's links in a forked child. Collecting them would run their cleanup on its sockets."""


@public
class AsyncClient(KeyOperations, LeaseOperations, ClusterOperations, AuthOperations):
    """A client for programs with asyncio. Use it from one event loop at a time."""

    @public
    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        timeout: float | None = TIMEOUT_SECONDS,
        *,
        user: str = "",
        password: str = "",
        token: str | Token = "",
        credentials: Credentials | None = None,
        session: bool = True,
        name: str = "python",
    ) -> None:
        """Creates a client. It connects on the first call.

        endpoints: the URLs of all members, as a list or separated by commas. The client uses the
            first member that responds, and fails over to the next one. "http://HOST:2379" and
            "https://..." use etcd's API, on kvnode or on etcd 3.5 or newer. "tcp://HOST:2382" uses
            kvnode's native protocol, which adds batches and executes writes exactly once.
            "HOST:2379" means http://, or https:// if `credentials` has a setting for TLS. None
            reads KVNODE_ENDPOINTS, and ignores other environment variables and CLI contexts.
        timeout: how many seconds a call may take, including retries. None means no limit.
        user: the user to log in as, if authentication is enabled.
        password: that user's password.
        token: instead of a login, a token or a function that returns a new one when needed. An
            AsyncClient also accepts a coroutine function.
        credentials: certificates or keys, if the endpoints require them.
        session: for tcp:// only. False sends each write at most once, as over http://.
        name: the name of this client in `kvnode top`.

        Errors: CallerError if an endpoint or a CURVE key is not usable, or if a security setting
        can't take effect, such as a CA for tcp://.
        """
        if endpoints is None:
            endpoints = endpoints_in_environment()
        self._credentials = credentials or Credentials()
        self.endpoints = parse_endpoints(endpoints, tls=self._credentials.imply_tls)
        """The parsed endpoints, in a list. Each has a `url`, a `scheme`, a `host` and a `port`."""
        self._timeout = timeout
        self._login = Login(user, password, token)
        for endpoint in self.endpoints:
            self._credentials.require_effect(endpoint.scheme)
        self._credentials.curve_keys()  # reports a bad key early
        self._session = session
        self._name = name
        self._own_link: Link | None = None
        self._finalizer: Any = None
        self._watch_stream: WatchStream | None = None

    def __repr__(self) -> str:
        return f"<kvnode.AsyncClient {','.join(endpoint.url for endpoint in self.endpoints)}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a kvnode client can't be pickled or copied: connect in the other process, "
            "or start it with multiprocessing.get_context('fork'), so that it inherits the client"
        )

    @property
    def endpoint(self) -> str:
        """The URL of the connected endpoint, or "" if there is none."""
        link = self._own_link
        return "" if link is None or link.inherited else link.endpoint

    @property
    def timeout(self) -> float | None:
        """How many seconds a call may take, unless it has its own timeout."""
        return self._timeout

    @timeout.setter
    @public
    def timeout(self, timeout: float | None) -> None:
        self._timeout = timeout
        if self._watch_stream is not None:
            self._watch_stream.change_timeout(timeout)

    @property
    def _link(self) -> Link:  # type: ignore[override]
        """The link for the running loop in this process."""
        link = self._own_link
        if link is None or link.loop is not asyncio.get_running_loop() or link.inherited:
            if link is not None:
                self._finalizer.detach()
                _discard(link)
            link = self._own_link = self._create_link()
            self._finalizer = weakref.finalize(self, _discard_forgotten, link, repr(self))
            self._finalizer.atexit = False
        return link

    @property
    def _watches(self) -> WatchStream:
        """The stream that all watches of this client share."""
        from kvnode.client.reads.watch import WatchStream

        if self._watch_stream is None or self._watch_stream.link is not self._link:
            self._watch_stream = WatchStream(self._link, self.timeout)
        return self._watch_stream

    def _create_link(self) -> Link:
        if self.endpoints[0].scheme == "tcp":
            from kvnode.client.links.native_link import NativeLink

            return NativeLink(
                self.endpoints,
                self._credentials,
                self._login,
                session=self._session,
                name=self._name,
            )
        from kvnode.client.links.grpc_link import GrpcLink

        return GrpcLink(self.endpoints, self._credentials, self._login, self._name)

    async def close(self) -> None:
        """Closes the connections, and ends all open calls, watches and mirrors. Idempotent.

        Leases and locks that are still open are no longer renewed, so they expire.

        Errors: none. Later calls raise CallerError, but an AsyncClient reopens in another loop.
        """
        link = self._link
        self._finalizer.detach()
        link.close()
        await asyncio.gather(*link.tasks, return_exceptions=True)
        await asyncio.sleep(0)  # a transport closes its socket in the next turn

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def watch(
        self,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        start_revision: When = 0,
        puts: bool = True,
        deletes: bool = True,
        prev_kv: bool = False,
        stamps: bool = False,
        metadata: bool = False,
        timeout: float | None = None,
    ) -> AsyncWatch:
        """Returns an iterator over the changes of a key or a range.

        Each event is delivered once, even if connections break. An AsyncClient's watch starts when
        it is awaited, entered or first read.

        start_revision: the revision or time to start from, inclusive. 0 means now.
        puts: False filters out PUT events.
        deletes: False filters out DELETE events.
        timeout: how many seconds each read waits for an event. None waits without a limit.

        Errors: UnavailableError if no member responds at the start. RequestError if the server
        refuses. A read raises CompactedError if the history that it needs has been compacted,
        StoreReplacedError if the store was replaced or restored, and TimeoutError if no event
        arrives in time. After a TimeoutError, the next read continues without a gap.
        """
        from kvnode.client.reads.watch import AsyncWatch

        key, range_end = key_range(key, range_end, prefix)
        return AsyncWatch(
            self._watches,
            key,
            range_end,
            start_revision,
            puts=puts,
            deletes=deletes,
            prev_kv=prev_kv,
            timeout=timeout,
            stamps=stamps,
            metadata=metadata,
        )._owned_by(self)

    def mirror(
        self, prefix: Data = b"", *, cache: str | PathLike[str] | None = None
    ) -> AsyncMirror:
        """Returns an in-memory mapping of keys to values, which a watch keeps up to date.

        Open an AsyncClient's mirror with `await` or `async with`.

        prefix: the mirror holds the keys that start with these bytes or this str.
        cache: a file in which the mirror keeps a copy, with mode 0600. If no member responds in
            time, the mirror starts from it and logs a warning. `stale` is then True, and `age` is
            the age of the copy.
        """
        from kvnode.client.recipes.mirror import AsyncMirror
        from kvnode.client.recipes.mirror_cache import MirrorCache

        members = [endpoint.authority for endpoint in self.endpoints]
        file = MirrorCache(str(cache), as_bytes(prefix), members) if cache else None
        return AsyncMirror(self._watches, prefix, file)._owned_by(self)

    def register(
        self,
        name: str,
        address: str,
        *,
        check: str | Probe | None = None,
        ttl: int = 10,
        interval: float = 2.0,
        check_timeout: float = 5.0,
        dns: str = "",
        dns_path: str = "/skydns",
    ) -> AsyncRegistration:
        """Registers an instance for service discovery.

        The entry exists while the health check passes, until the registration is closed.

        Open an AsyncClient's registration with `await` or `async with`.

        name: the service. The key is NAME/ADDRESS, and etcd's gRPC resolver finds etcd:///NAME.
        address: HOST:PORT, at which others reach this instance.
        check: an http:// or https:// URL that must answer with 2xx, a shell command that must exit
            with 0, or a function that must return a true value. A plain function runs in a thread.
        ttl: the entry expires this many seconds after its process crashes.
        interval: the seconds between checks. A missing entry is written again after each one.
        check_timeout: a check fails if it takes longer than this many seconds.
        dns: a name such as "web.example.com", under which CoreDNS finds the service too.
        dns_path: the `path` of CoreDNS's etcd plugin.

        Errors: RequestError if the server refuses the first attempt. A failed check or an outage
        raises no error: see `registered`.
        """
        from kvnode.client.recipes.health_checks import HealthCheck
        from kvnode.client.recipes.registration import AsyncRegistration, entry_for

        return AsyncRegistration(
            self._link,
            entry=entry_for(name, address, dns, dns_path, ttl),
            check=None if check is None else HealthCheck(check, check_timeout),
            ttl=ttl,
            interval=interval,
            timeout=self.timeout or TIMEOUT_SECONDS,
        )._owned_by(self)

    def lease(
        self, ttl: int = 60, *, id: int = 0, on_lost: Callable[[AsyncLease], object] | None = None
    ) -> AsyncLease:
        """Returns a lease that is kept alive until it is closed.

        Open an AsyncClient's lease with `await` or `async with`.

        ttl: how many seconds a new lease lasts without a renewal.
        id: the ID of an existing lease to keep alive. 0 grants a new lease.
        on_lost: called with the lease when it may have expired (`alive` is False), and again when
            it certainly has (`lost` is True). Renewals continue until then.
        """
        from kvnode.client.recipes.lease import AsyncLease

        return AsyncLease(self._link, ttl, id, on_lost, self.timeout)._owned_by(self)

    def lock(
        self, name: Data, *, ttl: int = 10, on_lost: Callable[[AsyncLock], object] | None = None
    ) -> AsyncLock:
        """Returns a distributed lock that is compatible with Go's clientv3 and `etcdctl lock`.

        Acquire it with `with` (`async with` for an AsyncClient) or with `acquire`. Writes with
        `guard=lock` are executed only while it is held.

        name: the lock's name, as bytes or str. Its keys start with NAME/.
        ttl: the lock is released this many seconds after its holder crashes.
        on_lost: called with the lock when its lease may have expired, or its key was deleted.
            The lock is then lost for good: stop the work, and release it. Without `on_lost`, the
            lock is held again if its lease survives an outage.

        Errors: TypeError or ValueError for a bad argument.
        """
        from kvnode.client.recipes.lock import AsyncLock

        return AsyncLock(self._watches, name, ttl, on_lost)._owned_by(self)

    def election(self, name: Data, *, ttl: int = 10) -> AsyncElection:
        """Returns a leader election that is compatible with Go's clientv3 and `etcdctl elect`.

        name: the election's name, as bytes or str. Its keys start with NAME/.
        ttl: a leader is replaced this many seconds after it crashes.

        Errors: TypeError or ValueError for a bad argument.
        """
        from kvnode.client.recipes.lock import AsyncElection

        return AsyncElection(self._watches, name, ttl)._owned_by(self)

    async def transaction[T](
        self,
        function: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        guard: Guard | None = None,
        timeout: float | None = None,
    ) -> T:
        """Runs a function as an atomic, optimistic transaction, and returns its result.

        function: called with an object that has `get`, `put` and `delete`. If someone changes
            a key that it has read, it runs again after a backoff of at most 2 seconds. If it
            raises, nothing is written. An AsyncClient needs a coroutine function.
        timeout: how many seconds all attempts may take together. When too little is left for
            another one, UnavailableError is raised. The function is never interrupted. With None,
            there is no overall limit, and each request has the client's timeout.
        """
        from kvnode.client.recipes.transaction import Attempts

        attempts = Attempts(guard, timeout)
        while True:
            transaction = self._new_transaction(attempts)
            with attempts.attempt():
                result = await function(transaction)
                await transaction._commit()
                return result
            await transaction._pause()

    def _new_transaction(self, attempts: Attempts) -> AsyncTransaction:
        from kvnode.client.recipes.transaction import AsyncTransaction

        return AsyncTransaction(self._link, self.timeout, attempts)._owned_by(self)


def _discard(link: Link) -> None:
    """Discards a link. Any thread may call this."""
    if link.inherited:
        _inherited_links.append(link)
    elif link.loop.is_closed():
        with suppress(RuntimeError):  # asyncio then closes the transport when it is collected
            link.close()
    else:
        link.call_from_any_thread(link.close)


def _discard_forgotten(link: Link, name: str) -> None:
    _discard(link)
    if not link.inherited:
        warnings.warn(
            f"unclosed {name}: await close() or use `async with`", ResourceWarning, stacklevel=3
        )
