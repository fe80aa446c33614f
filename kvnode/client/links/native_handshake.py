"""The client's side of HELLO: its login, its deadline, and who waits for it.

HELLO is the first message of a native connection. It is repeated on the same connection to open a
session, or to log in again.
"""

import asyncio

from kvnode.base.wire.protocol import VERSION
from kvnode.client.concurrency.futures import NEVER, reject, resolve
from kvnode.client.credentials import Login
from kvnode.net import native


class ClientHandshake:
    """It outlives each connection, so the next HELLO can present the token from the last one."""

    def __init__(self, login: Login, client_name: str) -> None:
        self.token = login.token if isinstance(login.token, str) else ""
        self.deadline = NEVER  # for HELLO_OK
        self.waiters: list[asyncio.Future[None]] = []  # of streams that are being opened
        self._login = login
        self._client_name = client_name

    @property
    def must_fetch_token(self) -> bool:
        return callable(self._login.token) and not self.token

    async def fetch_token(self) -> None:
        """Calls the program's token function, and passes its errors on."""
        self.token = await self._login.fetch_token()

    def forget_token(self) -> None:
        self.token = ""

    def encode_hello(self, session: int, want_session: bool) -> bytes:
        hello = native.Hello(
            version_min=VERSION,
            version_max=VERSION,
            client_name=self._client_name,
            token=self.token,
            session=session,
            want_session=want_session,
            user="" if self.token else self._login.user,
            password="" if self.token else self._login.password,
        )
        return native.encode_hello(hello)

    def expect_response_by(self, deadline: float) -> None:
        self.deadline = deadline

    def on_hello_ok(self, hello: native.HelloOk) -> None:
        self.deadline = NEVER
        self.token = hello.token or self.token
        for waiter in self.waiters:
            resolve(waiter)
        self.waiters.clear()

    def on_disconnected(self) -> None:
        self.deadline = NEVER

    def add_waiter(self, waiter: asyncio.Future[None]) -> None:
        """The next HELLO_OK completes the future."""
        self.waiters.append(waiter)

    def fail_waiters(self, error: Exception) -> None:
        for waiter in self.waiters:
            reject(waiter, error)
        self.waiters.clear()

    def prune_waiters(self) -> None:
        """Removes the cancelled waiters, which would pile up during an outage."""
        self.waiters = [waiter for waiter in self.waiters if not waiter.done()]
