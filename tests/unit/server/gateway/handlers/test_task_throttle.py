"""Many tasks are woken over several turns."""

import asyncio
from functools import partial

from kvnode.server.gateway.handlers.task_throttle import WAKES_PER_TURN, wake_soon


def test_each_turn_wakes_a_share_in_order() -> None:
    async def wake_many() -> None:
        for _ in range(2):  # the queue starts again after it was empty
            woken: list[int] = []
            for n in range(3 * WAKES_PER_TURN):
                wake_soon(partial(woken.append, n))
            for turns in (1, 2, 3):
                await asyncio.sleep(0)
                assert woken == list(range(turns * WAKES_PER_TURN))

    asyncio.run(wake_many())
