"""`server/loop.Loop` in virtual time.

A turn handles the ready descriptors, then the due timers, then the `at_end` callbacks. If no
descriptor was ready, idle work follows. A process that was stopped therefore sees its input before
any timer. Before the loop sleeps, it checks that another turn would find no work.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.sim.world import SECOND

if TYPE_CHECKING:
    from tests.sim.applier import ApplierProcess
    from tests.sim.member import Member

Callback = Callable[[], None]

TURN_US = 20
"""A turn takes time too. Otherwise a process that polls would never see the clock advance."""


class Loop:
    """The loop of one run of a member's applier or, by default, of its consensus."""

    def __init__(self, member: Member, applier: ApplierProcess | None = None) -> None:
        self.member = member
        self.world = member.sim.world
        self.process = applier or member
        self.name = f"{'the applier' if applier else 'consensus'} of {member.id}"
        self.clock_us = member.own_clock
        self.now = self.clock_us() / SECOND
        self._callbacks: dict[int, Callback] = {}
        self._ready: list[int] = []
        self._due: list[Callback] = []
        self._at_end: list[Callback] = []
        self._idle: Callable[[], bool] = lambda: False
        self._scheduled = self.is_stopped = self._idle_wanted = False
        self._blocked_until = 0
        self._turn_by = -1  # the time that `turn_within` has requested

    def add(self, fd: int, callback: Callback) -> None:
        assert fd not in self._callbacks
        self._callbacks[fd] = callback

    def add_source(self, source: Any, callback: Callback) -> None:
        self.add(source.fileno(), callback)

    def remove(self, fd: int) -> None:
        del self._callbacks[fd]

    def at_end(self, callback: Callback) -> None:
        self._at_end.append(callback)

    def on_idle(self, work: Callable[[], bool]) -> None:
        self._idle = work
        self.want_idle()

    def want_idle(self) -> None:
        self._idle_wanted = True

    def after(self, seconds: float, callback: Callback) -> None:
        def due() -> None:
            self._due.append(callback)
            self._on_timer()

        delay = int(seconds * SECOND / self.member.rate)
        self.world.after(max(delay, TURN_US) if seconds > 0 else 0, due)

    def turn_within(self, seconds: float) -> None:
        by = self.world.now + TURN_US + max(0, int(seconds * SECOND / self.member.rate))
        if 0 <= self._turn_by <= by:
            return
        self._turn_by = by

        def due() -> None:
            if self._turn_by == by:
                self._on_timer()

        self.world.after(by - self.world.now, due)

    def every(self, seconds: float, callback: Callback) -> None:
        def again() -> None:
            self.after(seconds, again)
            callback()

        self.after(seconds * self.world.random.random(), again)

    def stop(self) -> None:
        self.is_stopped = True

    # --- the simulator's side -------------------------------------------------------------------

    def ready(self, fd: int) -> None:
        """Makes a descriptor readable."""
        self.world.wake_ups += 1
        if fd not in self._ready:
            self._ready.append(fd)
            self._schedule()

    def block(self, duration_us: int) -> None:
        """Runs no turn for a while, as if a disk had stalled. The other processes go on."""
        self._blocked_until = self.world.now + duration_us
        self.world.after(duration_us, self._wake)

    def _schedule(self) -> None:
        if not self._scheduled and not self.is_stopped:
            self._scheduled = True
            self.world.after(self.process.wake_delay(), self._wake)

    def _wake(self) -> None:
        if not self.is_stopped:
            self.process.deliver(self.turn)

    def _on_timer(self) -> None:
        if self._scheduled or self.is_stopped:
            return
        if self.process.on_time():
            self.process.guard(self.turn)
        else:
            self.process.deliver(self._schedule)

    def turn(self) -> None:
        """Runs one turn."""
        if self.is_stopped or self.world.now < self._blocked_until:
            return
        self._scheduled = False
        self._turn_by = -1
        self.now = self.clock_us() / SECOND
        ready, self._ready = self._ready, []
        due, self._due = self._due, []
        for fd in ready:
            if fd in self._callbacks:
                self._callbacks[fd]()
                if self.is_stopped:
                    return
        for callback in due + self._at_end:
            callback()
            if self.is_stopped:
                return
        if self._idle_wanted:
            self._idle_wanted = bool(ready) or self._idle()
            if self._idle_wanted:
                self._schedule()
        if not self._scheduled and self._turn_by < 0:
            self.world.check_no_work(self.name, self._turn_without_input)

    def _turn_without_input(self) -> None:
        for callback in self._at_end:
            callback()
