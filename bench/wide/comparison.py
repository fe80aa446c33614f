"""What every part of the wide comparison yields: a row that has not been measured yet."""

from collections.abc import Callable
from typing import NamedTuple

from bench.wide.dataset import Fill
from bench.wide.store import Store

TOOL_GOAL = 2.5
"""For commands and clients on large inputs."""


class WrongAnswerError(Exception):
    """An operation has failed, or its result is not the expected one."""


class Cost(NamedTuple):
    """The cost of one operation. With many clients, `seconds` is the inverse of the throughput."""

    seconds: float
    cpu_seconds: float


Measure = Callable[[Store], Cost]


class Comparison(NamedTuple):
    interface: str
    operation: str
    fill: Fill
    """Writes the keys that both stores need."""
    peer: Measure | None
    """It gets etcd. None means that etcd has nothing to compare with."""
    kvnode: Measure
    goal: float | None
    """The highest acceptable ratio of CPU times, if there is one."""

    @property
    def name(self) -> str:
        return f"{self.interface}: {self.operation}"
