"""Virtual time, the event queue and the simulated network.

All randomness in a run derives from the seed, and nothing reads a real clock. Times are in
microseconds. Simultaneous events run in the order they were scheduled, so a seed replays exactly.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from random import Random

from tests.sim.effects import Effect

MS = 1000
SECOND = 1000 * MS

Steps = Iterator[int]
"""An activity that takes time. It yields the microseconds to wait before each further step."""


class SafetyError(AssertionError):
    """A safety property was violated."""


class Crashed(Exception):
    """Unwinds the stack of a process that crashes in mid-step. `World.run` then calls `end`."""

    def __init__(self, end: Callable[[], None]) -> None:
        self.end = end
        super().__init__()


class World:
    """The virtual clock and the event queue."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.random = Random(seed)
        self.now = 0
        self.steps = 0
        self.wake_ups = 0  # of consensus or an applier, even if its turn was scheduled already
        self.faults: Counter[str] = Counter()  # what was injected
        self.effects: Counter[Effect] = Counter()  # what the members went through
        self.trace: list[str] | None = None
        self._due: list[tuple[int, int, Callable[[], None]]] = []
        self._count = 0

    def after(self, delay: int, call: Callable[[], None]) -> None:
        """Calls `call` after `delay` microseconds."""
        self._count = count = self._count + 1
        heapq.heappush(self._due, (self.now + delay if delay > 0 else self.now, count, call))

    def spawn(self, steps: Steps) -> None:
        """Runs the next of `steps` now, and the others when they are due."""
        if (delay := next(steps, None)) is not None:
            self.after(delay, partial(self.spawn, steps))

    def run(self, until: int) -> None:
        """Runs all events up to the time `until`."""
        due, pop = self._due, heapq.heappop
        while due and due[0][0] <= until:
            self.now, _, call = pop(due)
            self.steps += 1
            try:
                call()
            except Crashed as crashed:
                crashed.end()
        self.now = until

    def check_no_work(self, process: str, turn: Callable[[], None]) -> None:
        """Checks a process that is about to sleep: one more turn must have no effect.

        Frames, responses and disk writes take time here, so they show as new events.
        """
        before = self._count, self.wake_ups
        turn()
        if (self._count, self.wake_ups) != before:
            text = f"{process} sleeps although it has work"
            raise SafetyError(f"seed {self.seed} at {self.now / SECOND:.3f} s: {text}")

    def count(self, effect: Effect) -> None:
        self.effects[effect] += 1

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def between(self, low: int, high: int) -> int:
        """Returns a random integer in [low, high). This is faster than `randrange`."""
        return low + int(self.random.random() * (high - low))

    def log_step(self, text: str) -> None:
        """Adds a line to the trace, if tracing is on."""
        if self.trace is not None:
            self.trace.append(f"{self.now / SECOND:10.4f} {text}")


class Network:
    """Connects members and clients. It can delay, lose, duplicate, reorder and block messages."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.loss = 0.0
        self.repeat = 0.0
        self.long_delays = 0.01  # the part of the messages that take far longer
        self.delay_us = (100, 2 * MS)
        self.slow: dict[object, int] = {}
        self.late: dict[tuple[object, object], int] = {}  # extra delay per link
        self.cut: set[tuple[object, object]] = set()
        self.resets: Counter[tuple[object, object]] = Counter()
        """How often each link's connection was reset, which loses the messages in flight."""
        self.has_gap: set[tuple[object, object]] = set()  # links that have just lost a message
        self.ordered_until: Counter[tuple[object, object]] = Counter()  # see `send`
        self.sent = 0
        self.longest_delay_us = 0
        self.newest: dict[tuple[object, object], int] = {}

    def send(
        self, source: object, target: object, arrive: Callable[[], None], in_order: bool = False
    ) -> None:
        """Schedules `arrive` to run at the target once, twice or never.

        Messages that are sent `in_order` overtake each other only while the network is lossy.
        """
        world, link = self.world, (source, target)
        if link in self.cut:
            return
        if self.loss and world.chance(self.loss):
            self.has_gap.add(link)
            return
        self.sent = number = self.sent + 1
        resets = self.resets.get(link)
        extra_delay = self.slow.get(target, 0) + self.late.get(link, 0)

        def deliver() -> None:
            if link in self.cut or self.resets.get(link) != resets:
                return
            newest = self.newest.get(link, 0)
            if number > newest:
                self.newest[link] = number
            else:
                is_copy = number == newest
                world.count(Effect.REPEATED_MESSAGE if is_copy else Effect.REORDERED_MESSAGE)
            if link in self.has_gap:
                self.has_gap.remove(link)
                world.count(Effect.MESSAGE_GAP)
            if extra_delay:
                world.count(Effect.DELAYED_MESSAGE)
            arrive()

        for _ in range(2 if self.repeat and world.chance(self.repeat) else 1):
            delay = world.between(*self.delay_us) + extra_delay
            if world.chance(self.long_delays):
                delay += world.between(0, 3 * SECOND if world.chance(0.1) else 50 * MS)
            if in_order and not self.loss:
                delay = max(delay, self.ordered_until[link] - world.now)
                self.ordered_until[link] = world.now + delay
            self.longest_delay_us = max(self.longest_delay_us, delay)
            world.after(delay, deliver)

    def isolate(self, name: object, others: list[object], inward: bool, outward: bool) -> None:
        """Cuts `name` off from `others`, in one direction or both."""
        for other in others:
            if inward:
                self.cut.add((other, name))
            if outward:
                self.cut.add((name, other))

    def restore(self) -> None:
        """Clears all network faults."""
        self.cut.clear()
        self.slow.clear()
        self.late.clear()
        self.loss = self.repeat = 0.0
        self.delay_us = (100, 2 * MS)
