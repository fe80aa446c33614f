"""The part of asyncio's loop that a gateway uses, in virtual time.

An *iteration* runs the callbacks that were scheduled before it, and then those of the sockets that
have input, in a random order. Each callback takes time, so other processes run between any two of
them. For example, another gateway may acknowledge a write after a Status call has opened a
snapshot, and before the turn that releases it.

A real loop decides which sockets to read when the iteration begins, but reads all that they hold
by then. So input that arrives during an iteration sometimes joins it.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from tests.sim.effects import Effect
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.member import Member

Callback = Callable[[], object]
JOIN_CHANCE = 0.5
PAUSE_CHANCE = 0.5
SLOW_CALLBACK_US_MAX = 20 * MS


@dataclass
class Handle:
    call: Callback | None

    def cancel(self) -> None:
        self.call = None


class GatewayLoop:
    """The loop of one run of a gateway, on its member's clock. `guard` runs each callback.

    A longer time than `stall_seconds` between two callbacks is recorded in `stalled_until`.
    """

    def __init__(
        self, host: Member, guard: Callable[[Callback], None], stall_seconds: float
    ) -> None:
        self.host = host
        self.world = host.sim.world
        self.guard = guard
        self.is_stopped = self.is_paused = self.is_slow = False
        self.stall_seconds = stall_seconds
        self.stalled_until = 0  # in the world's time, or 0 if it has never stalled
        self.ran_at = self.time()
        self._scheduled: list[Handle] = []
        self._inputs: list[Handle] = []
        self._iteration: deque[Handle] = deque()
        self._will_step = False
        self._next_pause_us = 0

    def time(self) -> float:
        return self.host.own_clock() / SECOND

    def call_soon(self, call: Callback) -> Handle:
        handle = Handle(call)
        self._schedule(handle)
        return handle

    def call_later(self, seconds: float, call: Callable[..., object], *arguments: object) -> Handle:
        handle = Handle(partial(call, *arguments))
        self.world.after(int(seconds * SECOND / self.host.rate), partial(self._schedule, handle))
        return handle

    def stop(self) -> None:
        self.is_stopped = True

    # --- the simulator's side -------------------------------------------------------------------

    @property
    def is_running(self) -> bool:
        return not (self.is_stopped or self.is_paused or self.host.frozen)

    def on_input(self, call: Callback) -> None:
        """Makes a socket readable. `call` reads it."""
        if (self._will_step or self.is_paused) and self.world.chance(JOIN_CHANCE):
            self._iteration.append(Handle(call))
        else:
            self._inputs.append(Handle(call))
        self.wake()

    def pause(self, duration_us: int) -> None:
        """Stops the process after one of the next callbacks that leave work for another.

        A simulated gateway is nearly always idle, so a pause at a random time would hardly ever
        separate a request's arrival from its turn.
        """
        self._next_pause_us = duration_us

    def pause_now(self, duration_us: int) -> None:
        self.is_paused = True
        self.world.after(duration_us, self.resume)
        self.world.log_step(f"a gateway of {self.host.id} pauses for {duration_us} us")

    def resume(self) -> None:
        """Ends a pause, or cancels one that has not begun."""
        self._next_pause_us = 0
        self.is_paused = False
        self.wake()

    def wake(self) -> None:
        """Runs the next callback after a delay. Call it also when the whole member resumes."""
        self.world.wake_ups += 1
        if not self._will_step and not self.is_stopped:
            self._will_step = True
            longest_us = SLOW_CALLBACK_US_MAX if self.is_slow else 100
            self.world.after(self.world.between(10, longest_us), self._step)

    def _schedule(self, handle: Handle) -> None:
        if handle.call is not None:
            self._scheduled.append(handle)
            self.wake()

    def _step(self) -> None:
        """Runs one callback, which may be the first of a new iteration."""
        self._will_step = False
        if not self.is_running:
            return
        ran_at, self.ran_at = self.ran_at, self.time()
        if self.ran_at - ran_at > self.stall_seconds:
            self.stalled_until = self.world.now
            self.world.count(Effect.GATEWAY_STALL)
        if not self._iteration:
            self.world.random.shuffle(self._inputs)
            self._iteration.extend(self._scheduled + self._inputs)
            self._scheduled, self._inputs = [], []
        while self._iteration:
            if call := self._iteration.popleft().call:
                self.guard(call)
                break
        if self._next_pause_us and self._scheduled and self.world.chance(PAUSE_CHANCE):
            self.pause_now(self._next_pause_us)
        if self._iteration or self._scheduled or self._inputs:
            self.wake()
