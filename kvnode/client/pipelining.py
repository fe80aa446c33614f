"""The calls that `Client.submit` has started, as the client's thread sees them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import cached_property

from kvnode.base.codes import Kind
from kvnode.client.async_client import AsyncClient
from kvnode.client.background import Pending
from kvnode.client.futures import wait_next
from kvnode.client.link import Link


class Pipeline:
    """Counts the open calls of one process."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self.open = 0
        self.completed = asyncio.Event()    # set if a call has completed since the last poll

    @cached_property
    def link(self) -> Link:
        return self._client._link

    async def drain(self) -> None:
        """Waits until no call is open."""
        while self.open:
            await wait_next(self.completed)

    async def poll(self, seconds: float) -> None:
        """Waits for at most `seconds` until a call has completed since the last poll."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.completed.wait()
        self.completed.clear()


class SubmittedCall:
    """The job that starts a call, and the `link.Receiver` of its response.

    An asyncio future with callbacks would double the client's work for the call.
    """

    __slots__ = ("_body", "_kind", "_pending", "_pipeline", "_timeout")

    def __init__(
        self, pipeline: Pipeline, pending: Pending[bytes], kind: Kind, body: bytes,
        timeout: float | None,
    ) -> None:
        self._pipeline, self._pending = pipeline, pending
        self._kind, self._body, self._timeout = kind, body, timeout

    def __call__(self) -> None:
        self._pipeline.open += 1
        try:
            self._pipeline.link.submit(self._kind, self._body, self._timeout, self)
        except Exception as error:
            self.set_exception(error)

    def done(self) -> bool:
        return self._pending._outcome is not None

    def set_result(self, result: bytes, error: BaseException | None = None) -> None:
        self._pipeline.open -= 1
        self._pipeline.completed.set()
        self._pending._finish(result, error)

    def set_exception(self, error: BaseException) -> None:
        self.set_result(b"", error)
