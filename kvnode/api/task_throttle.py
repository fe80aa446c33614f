"""Spreads the steps of many tasks over turns.

One event can wake thousands of tasks: a connection closes, or a key that they all watch changes.
asyncio would run them all before it reads from any other client.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable

WAKES_PER_TURN = 64  # a woken task runs for about 0.2 ms

Wake = Callable[[], object]

_waiting: dict[asyncio.AbstractEventLoop, OrderedDict[Wake, int]] = {}


def wake_soon(wake: Wake, weight: int = 1) -> None:
    """Call `wake`, such as a task's `cancel`, after those that are waiting. It must not raise.

    weight: it counts as this many of a turn's wakes.
    """
    loop = asyncio.get_running_loop()
    if loop not in _waiting:
        _waiting[loop] = OrderedDict()
        loop.call_soon(_wake_some, loop)
    _waiting[loop][wake] = weight


def _wake_some(loop: asyncio.AbstractEventLoop) -> None:
    waiting = _waiting[loop]
    wakes_left = WAKES_PER_TURN
    while waiting and wakes_left > 0:
        wake, weight = waiting.popitem(last=False)
        wakes_left -= weight
        wake()
    if waiting:
        loop.call_soon(_wake_some, loop)
    else:
        del _waiting[loop]
