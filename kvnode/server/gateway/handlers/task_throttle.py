"""Spreads the steps of many tasks over turns.

One event can wake thousands of tasks: a connection closes, or a key that they all watch changes.
asyncio would run them all before it reads from any other client.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable

WAKES_PER_TURN = 64  # a woken task runs for about 0.2 ms
DIRECT_WAKES_MAX = 256  # each writes a small response, in about 20 microseconds

Wake = Callable[[], object]

_waiting: dict[asyncio.AbstractEventLoop, OrderedDict[Wake, int]] = {}
_direct_wakes = 0
"""Their weight since waiting ones were last woken."""


def wake_soon(wake: Wake, weight: int = 1) -> None:
    """Call `wake`, such as a task's `cancel`, after those that are waiting. It must not raise.

    weight: it counts as this many of a turn's wakes.
    """
    loop = asyncio.get_running_loop()
    if loop not in _waiting:
        _waiting[loop] = OrderedDict()
        loop.call_soon(_wake_some, loop)
    _waiting[loop][wake] = weight


def wake_now_or_soon(wake: Wake, weight: int) -> None:
    """Call `wake` at once, unless many others have been called so. Then use `wake_soon`."""
    global _direct_wakes
    if _direct_wakes < DIRECT_WAKES_MAX:
        _direct_wakes += weight
        wake()
    else:
        wake_soon(wake, weight)


def _wake_some(loop: asyncio.AbstractEventLoop) -> None:
    global _direct_wakes
    _direct_wakes = 0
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
