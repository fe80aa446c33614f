"""The timers of an event loop, on a clock that the test moves."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial


@dataclass
class Timer:
    due: float
    run: Callable[[], object]

    def cancel(self) -> None:
        self.run = lambda: None


class ManualLoop:
    def __init__(self) -> None:
        self.now = 100.0
        self.timers: list[Timer] = []
        self.call_soon = partial(self.call_later, 0)

    def time(self) -> float:
        return self.now

    def call_later(self, seconds: float, work: Callable[..., object], *arguments: object) -> Timer:
        self.timers.append(Timer(self.now + seconds, partial(work, *arguments)))
        return self.timers[-1]

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while due := [timer for timer in self.timers if timer.due <= end]:
            timer = min(due, key=lambda timer: timer.due)
            self.timers.remove(timer)
            self.now = timer.due
            timer.run()
        self.now = end
