"""`Client`: the blocking client. It runs an `AsyncClient` on one background thread.

    with Client("http://127.0.0.1:2379") as client:
        client.put("greeting", "hello")
        print(client.get("greeting").value)

`blocking` is imported on first use, so that a command that reads one key starts quickly.
"""

from __future__ import annotations

from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from functools import partial, wraps
from inspect import signature
from os import PathLike
from typing import TYPE_CHECKING, Any, Concatenate, NoReturn, Self

from kvnode.base.errors import CallerError
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.times import When
from kvnode.client.arguments import argument_checker, public
from kvnode.client.async_client import TIMEOUT_SECONDS, AsyncClient
from kvnode.client.concurrency.forks import current_process
from kvnode.client.concurrency.loop_thread import BackgroundLoop
from kvnode.client.concurrency.threads import in_thread
from kvnode.client.credentials import Credentials, Token
from kvnode.client.messages import Data
from kvnode.client.operations.single_write import Guard
from kvnode.client.operations.split_batch import write_pairs
from kvnode.client.results import BatchResult
from kvnode.client.shared_docstrings import same_help

if TYPE_CHECKING:
    from kvnode.client.blocking import (
        Election,
        Lease,
        Lock,
        Mirror,
        Registration,
        Transaction,
        Watch,
    )
    from kvnode.client.recipes.health_checks import Probe


def _blocking[**P, T](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    """Turns a coroutine method of AsyncClient into a blocking method of Client."""
    unchecked = method.__wrapped__  # type: ignore[attr-defined]
    check = argument_checker(unchecked)

    @wraps(method)
    def run(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        checked = check((self._async, *args), kwargs)
        work: Callable[[], Coroutine[Any, Any, T]] = partial(unchecked, *checked, **kwargs)
        return self._background.run(work)

    # unittest.mock follows __wrapped__, and would find a coroutine function.
    # So provide what `inspect` would have found there.
    del run.__wrapped__
    run.__signature__ = signature(unchecked)  # type: ignore[attr-defined]
    return run


def _blocking_iterator[**P, T](
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Client, P], Iterator[T]]:
    """Turns an asynchronous generator of AsyncClient into a blocking generator of Client."""

    def read(background: BackgroundLoop, source: AsyncIterator[T]) -> Iterator[T]:
        # If the reader stops early, asyncio closes the source when it is collected.
        process = current_process()
        with suppress(StopAsyncIteration):
            while process == current_process():
                yield background.run(source.__anext__)
            raise CallerError("this stream started before a fork: start it again in the child")

    @wraps(method)
    def iterate(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return read(self._background, method(self._async, *args, **kwargs))

    return iterate


@public
class Client:
    """A client for programs without asyncio. Threads and forked children may share it."""

    _async_class = AsyncClient

    @public
    @same_help(AsyncClient.__init__)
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
        self._async = self._async_class(
            endpoints,
            timeout,
            user=user,
            password=password,
            token=partial(in_thread, token) if callable(token) else token,  # type: ignore[arg-type]
            credentials=credentials,
            session=session,
            name=name,
        )
        self.endpoints = self._async.endpoints
        """The parsed endpoints, in a list. Each has a `url`, a `scheme`, a `host` and a `port`."""
        self._background = BackgroundLoop(repr(self), self._async.close)

    def __repr__(self) -> str:
        return f"<kvnode.Client {','.join(endpoint.url for endpoint in self.endpoints)}>"

    def __reduce__(self) -> NoReturn:
        self._async.__reduce__()

    @property
    def endpoint(self) -> str:
        """The URL of the connected endpoint, or "" if there is none."""
        return self._async.endpoint

    @property
    def timeout(self) -> float | None:
        """How many seconds a call may take, unless it has its own timeout."""
        return self._async.timeout

    @timeout.setter
    def timeout(self, timeout: float | None) -> None:
        self._async.timeout = timeout

    @same_help(AsyncClient.close)
    def close(self) -> None:
        self._background.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- watches, mirrors, leases, locks, elections, transactions ---------------------------------

    @same_help(AsyncClient.watch)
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
    ) -> Watch:
        from kvnode.client.blocking import Watch

        return Watch(
            self._background,
            partial(
                self._async.watch,
                key,
                range_end,
                prefix=prefix,
                start_revision=start_revision,
                puts=puts,
                deletes=deletes,
                prev_kv=prev_kv,
                stamps=stamps,
                metadata=metadata,
                timeout=timeout,
            ),
        )

    @same_help(AsyncClient.mirror)
    def mirror(self, prefix: Data = b"", *, cache: str | PathLike[str] | None = None) -> Mirror:
        from kvnode.client.blocking import Mirror

        return Mirror(self._background, partial(self._async.mirror, prefix, cache=cache))

    @same_help(AsyncClient.register)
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
    ) -> Registration:
        from kvnode.client.blocking import Registration

        return Registration(
            self._background,
            partial(
                self._async.register,
                name,
                address,
                check=check,
                ttl=ttl,
                interval=interval,
                check_timeout=check_timeout,
                dns=dns,
                dns_path=dns_path,
            ),
        )

    @same_help(AsyncClient.lease)
    def lease(
        self, ttl: int = 60, *, id: int = 0, on_lost: Callable[[Lease], object] | None = None
    ) -> Lease:
        from kvnode.client.blocking import Lease

        return Lease(self._background, partial(self._async.lease, ttl, id=id), on_lost)

    @same_help(AsyncClient.lock)
    def lock(
        self, name: Data, *, ttl: int = 10, on_lost: Callable[[Lock], object] | None = None
    ) -> Lock:
        from kvnode.client.blocking import Lock

        return Lock(self._background, partial(self._async.lock, name, ttl=ttl), on_lost)

    @same_help(AsyncClient.election)
    def election(self, name: Data, *, ttl: int = 10) -> Election:
        from kvnode.client.blocking import Election

        return Election(self._background, partial(self._async.election, name, ttl=ttl))

    @same_help(AsyncClient.transaction)
    def transaction[T](
        self,
        function: Callable[[Transaction], T],
        *,
        guard: Guard | None = None,
        timeout: float | None = None,
    ) -> T:
        from kvnode.client.blocking import Transaction
        from kvnode.client.recipes.transaction import Attempts

        attempts = Attempts(guard, timeout)
        create = partial(self._async._new_transaction, attempts)
        while True:
            transaction = Transaction(self._background, create)
            with attempts.attempt():
                result = function(transaction)
                transaction._commit()
                return result
            transaction._pause()

    @same_help(AsyncClient.put_batch)
    def put_batch(
        self,
        pairs: Mapping[Any, Any] | Iterable[tuple[Data, Data]],
        *,
        one_revision: bool = False,
        timeout: float | None = None,
        progress: Progress = no_progress,
    ) -> BatchResult:
        send = partial(self._async._call, timeout=timeout)
        return self._background.run_here(partial(write_pairs, pairs, one_revision, progress, send))

    # --- single requests: see operations/ ---------------------------------------------------------

    call = _blocking(AsyncClient.call)
    put = _blocking(AsyncClient.put)
    get = _blocking(AsyncClient.get)
    range = _blocking(AsyncClient.range)
    range_stream = _blocking_iterator(AsyncClient.range_stream)
    revision_at = _blocking(AsyncClient.revision_at)
    delete = _blocking(AsyncClient.delete)
    txn = _blocking(AsyncClient.txn)
    compact = _blocking(AsyncClient.compact)
    txn_batch = _blocking(AsyncClient.txn_batch)
    publish = _blocking(AsyncClient.publish)
    supports_metadata = _blocking(AsyncClient.supports_metadata)
    past_events = _blocking_iterator(AsyncClient.past_events)
    grant = _blocking(AsyncClient.grant)
    revoke = _blocking(AsyncClient.revoke)
    keep_alive = _blocking(AsyncClient.keep_alive)
    time_to_live = _blocking(AsyncClient.time_to_live)
    leases = _blocking(AsyncClient.leases)
    store_identity = _blocking(AsyncClient.store_identity)
    member_list = _blocking(AsyncClient.member_list)
    member_add = _blocking(AsyncClient.member_add)
    member_remove = _blocking(AsyncClient.member_remove)
    member_update = _blocking(AsyncClient.member_update)
    member_promote = _blocking(AsyncClient.member_promote)
    status = _blocking(AsyncClient.status)
    defragment = _blocking(AsyncClient.defragment)
    hash = _blocking(AsyncClient.hash)
    hash_kv = _blocking(AsyncClient.hash_kv)
    snapshot = _blocking_iterator(AsyncClient.snapshot)
    end_sessions = _blocking(AsyncClient.end_sessions)
    move_leader = _blocking(AsyncClient.move_leader)
    alarms = _blocking(AsyncClient.alarms)
    downgrade = _blocking(AsyncClient.downgrade)
    auth_status = _blocking(AsyncClient.auth_status)
    auth_enable = _blocking(AsyncClient.auth_enable)
    auth_disable = _blocking(AsyncClient.auth_disable)
    authenticate = _blocking(AsyncClient.authenticate)
    user_list = _blocking(AsyncClient.user_list)
    user_get = _blocking(AsyncClient.user_get)
    user_add = _blocking(AsyncClient.user_add)
    user_delete = _blocking(AsyncClient.user_delete)
    user_change_password = _blocking(AsyncClient.user_change_password)
    user_grant_role = _blocking(AsyncClient.user_grant_role)
    user_revoke_role = _blocking(AsyncClient.user_revoke_role)
    role_list = _blocking(AsyncClient.role_list)
    role_get = _blocking(AsyncClient.role_get)
    role_add = _blocking(AsyncClient.role_add)
    role_delete = _blocking(AsyncClient.role_delete)
    role_grant_permission = _blocking(AsyncClient.role_grant_permission)
    role_revoke_permission = _blocking(AsyncClient.role_revoke_permission)
