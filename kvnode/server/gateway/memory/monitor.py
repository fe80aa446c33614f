"""Keeps a gateway's measured memory within --max-all-clients-bytes.

The accounts (`accounts`) make clients wait long before this limit. But libzmq, OpenSSL and
the WebSocket library allocate on their own, and hostile input can cost them many times its size. So
this module measures the process. At the limit, it disconnects the clients with the largest
accounts. docs/internals/memory.md lists what a client can make the gateway allocate.
"""

import asyncio
import gc
import os
import resource
import time
from collections.abc import Callable

from kvnode._core.shared import metrics
from kvnode._core.shared.connection_errors import log
from kvnode.base.limits import KIB, MIB
from kvnode.base.system import malloc
from kvnode.server.gateway.context.turns import QUIET_SECONDS, seconds_to_next
from kvnode.server.gateway.memory.accounts import MemoryAccounts

TICK_SECONDS = 0.01  # while clients hold much memory, and for BUSY_SECONDS after that
BUSY_SECONDS = 1.0
ROUND_SECONDS = 0.02  # evicted clients have this long to free their memory
RELEASED_SECONDS = 1.0  # memory that clients have released is returned after this long
SMALL_BYTES = 256 * KIB
PATIENCE_SECONDS = 0.25  # clients below SMALL_BYTES are spared for this long
GIVE_UP_SECONDS = 10.0  # if evictions have not helped by then, the memory is not the clients'


class ProcessMemory:
    """The anonymous memory of this process. malloc may keep `spare` free bytes."""

    def __init__(self, spare: int) -> None:
        self.statm = os.open("/proc/self/statm", os.O_RDONLY)
        malloc.limit_spare(spare)

    def size(self) -> int:
        _, resident, in_files, _ = os.pread(self.statm, 128, 0).split(maxsplit=3)
        return (int(resident) - int(in_files)) * resource.getpagesize()

    def collect(self) -> None:
        """Return unused memory to the system."""
        gc.collect()
        malloc.trim()


class MemoryMonitor:
    """Evicts clients once the process has grown by its budget. `request_turn` schedules a turn,
    which frees memory or uses the freed memory."""

    def __init__(
        self,
        accounts: MemoryAccounts,
        request_turn: Callable[[], None],
        memory: ProcessMemory,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.accounts = accounts
        self.budget = accounts.budget
        self.request_turn = request_turn
        self.memory = memory
        self.now = now
        self.base = memory.size()
        self.used = 0  # the growth of the process above `base`
        self.used_at_collect = 0
        self.fine_at = 0.0  # when memory was last below the limit
        self.evicted_at = 0.0
        self.uncharged_min = 0  # since the last collection
        self.near_min_at = 0.0  # when the uncharged memory was last close to that minimum
        self.busy_until = 0.0
        self.planned_seconds = 0.0  # the pause before the next tick
        self.schedule: Callable[[], object] = lambda: None
        accounts.attach(measure=self.measure)

    def run(self, loop: asyncio.AbstractEventLoop) -> None:
        """Call `tick` from now on, as often as `pause_seconds` says."""

        def on_timer() -> None:
            self.tick()
            schedule()

        timer = loop.call_soon(on_timer)

        def schedule() -> None:
            nonlocal timer
            timer.cancel()
            self.planned_seconds = self.pause_seconds()
            timer = loop.call_later(seconds_to_next(self.planned_seconds, loop), on_timer)

        self.schedule = schedule

    def pause_seconds(self) -> float:
        """Return the time between ticks. An idle gateway should sleep."""
        return TICK_SECONDS if self.now() < self.busy_until else QUIET_SECONDS

    def stay_busy(self) -> None:
        """Tick often for a while, and bring the next tick forward."""
        self.busy_until = self.now() + BUSY_SECONDS
        if self.planned_seconds > TICK_SECONDS:
            self.schedule()

    def measure(self) -> None:
        """Update `exhausted`. This also runs in the middle of long turns."""
        size = self.memory.size()
        self.base = min(self.base, size)
        self.used = size - self.base
        self.used_at_collect = min(self.used_at_collect, self.used)
        accounts = self.accounts
        accounts.on_measured(exhausted=self.used > self.budget.evict_at)
        if accounts.charged_bytes > self.budget.busy or accounts.overloaded or accounts.exhausted:
            self.stay_busy()

    def tick(self) -> None:
        """Let waiting requests try again, return free memory, or evict clients."""
        if self.accounts.has_waiting_requests:
            self.request_turn()
        self.measure()
        if not self.accounts.exhausted:
            self.fine_at = self.now()
            self.maybe_collect()
        elif self.now() > self.evicted_at + ROUND_SECONDS:
            self.collect()  # malloc may hold free memory, also from the last round
            if self.accounts.exhausted:
                self.evict()
                self.request_turn()

    def uncharged_bytes(self) -> int:
        """Return the memory that no client is charged for. It includes malloc's free memory."""
        return self.used - self.accounts.charged_bytes

    def maybe_collect(self) -> None:
        """Collect if the process has grown, or if its uncharged memory has grown and stays.

        malloc may keep what clients have released, and the next large client would be evicted
        for it.
        """
        uncharged = self.uncharged_bytes()
        self.uncharged_min = min(self.uncharged_min, uncharged)
        if uncharged < self.uncharged_min + self.budget.slack:
            self.near_min_at = self.now()
        much_was_released = self.now() > self.near_min_at + RELEASED_SECONDS
        threshold = max(self.budget.collect_at, self.used_at_collect + self.budget.slack)
        if much_was_released or self.used > threshold:
            self.collect()

    def collect(self) -> None:
        self.memory.collect()
        self.measure()
        self.used_at_collect = self.used
        self.uncharged_min = self.uncharged_bytes()

    def evict(self) -> None:
        """Disconnect the largest clients, until the process should be back at `evict_to`.

        A client's real cost is unknown, so it is taken to be in proportion to its account. If the
        process must shrink by a fifth, clients with a fifth of all charged bytes are disconnected.
        """
        self.evicted_at = self.now()
        exhausted_seconds = self.evicted_at - self.fine_at
        size_min = SMALL_BYTES if exhausted_seconds < PATIENCE_SECONDS else 0
        holders = [holder for holder in self.accounts.holders if holder.size >= size_min]
        total = sum(holder.size for holder in holders)
        if exhausted_seconds > GIVE_UP_SECONDS and total < self.budget.busy:
            log.error("the gateway keeps %d MiB that no client accounts for", self.used // MIB)
            self.base += self.used  # otherwise it would never serve anyone again
            return
        excess = total * (1 - self.budget.evict_to / self.used)
        for holder in sorted(holders, key=lambda holder: holder.size, reverse=True):
            if excess > 0 and holder.evict is not None:
                excess -= holder.size
                metrics.CLIENTS_ENDED.add()
                log.warning(
                    "a client that held %d KiB was disconnected, because clients have "
                    "reached --max-all-clients-bytes",
                    holder.size // KIB,
                    extra={"fields": {"remote": holder.remote or "unknown"}},
                )
                holder.evict()
