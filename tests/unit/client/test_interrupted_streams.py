"""A stream that was interrupted never looks complete."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from kvnode import AsyncClient
from kvnode.base.errors import CallerError
from kvnode.client.arguments import public


@pytest.mark.parametrize("call", ["snapshot", "range_stream key", "past_events key"])
def test_reading_again_after_a_timeout(call: str) -> None:
    async def case() -> None:
        method, *args = call.split()
        client = AsyncClient("tcp://127.0.0.1:1", timeout=None)
        stream = getattr(client, method)(*args)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await anext(stream)
        with pytest.raises(CallerError, match="start it again"):
            await anext(stream)
        await client.close()

    asyncio.run(case())


def test_a_stream_that_was_finished_or_closed_just_ends() -> None:
    @public
    async def numbers() -> AsyncIterator[int]:
        yield 1

    async def case(finished: Any, closed: Any) -> None:
        assert [number async for number in finished] == [1]
        await closed.aclose()
        assert await anext(finished, "end") == await anext(closed, "end") == "end"

    asyncio.run(case(numbers(), numbers()))
