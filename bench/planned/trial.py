"""Takes one cluster through the operations, first alone and then in pairs."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from bench.planned.load import Costs, Load
from bench.planned.members import Members
from bench.planned.operations import BESIDE_UNHEALTHY, ONLINE, OPERATIONS, UPGRADE, Operator, Step
from tests.cluster.versions.builds import Build
from tests.soak.evidence import Evidence

PAIRS, PAIRS_WITH_REMOVAL = "Random pairs", "Random pairs with a removal"
PAIR_PAUSE_SECONDS_MAX = 0.5


@dataclass(frozen=True)
class Plan:
    """What a trial does. Without a `build` it runs etcd, and without `previous` no upgrade.

    The operations of BESIDE_UNHEALTHY need a trial of their own, without pairs.
    """

    build: Build | None
    operations: Sequence[str] = tuple(OPERATIONS)
    runs: int = 1
    pair_seconds: float = 0
    gateways: int = 1
    previous: Build | None = None
    seed: int = 0
    timeout_seconds: float = 10
    """The time limit of the clients' requests."""


class Run(NamedTuple):
    """One step that was carried out. `row` is the title under which the report counts it."""

    row: str
    description: str
    seconds: float
    costs: Costs


def run_trial(plan: Plan, evidence: Evidence, on_run: Callable[[Run], None]) -> None:
    """Leaves the clients' history in `evidence`. An operation that can't finish is a violation."""
    with ExitStack() as stack, evidence.guard("the trial"):
        _Trial(plan, evidence, stack, on_run).run()


class _Trial:
    def __init__(
        self, plan: Plan, evidence: Evidence, stack: ExitStack, on_run: Callable[[Run], None]
    ) -> None:
        self.plan, self.on_run = plan, on_run
        self.rng = Random(plan.seed)
        can_upgrade = plan.build and plan.previous
        self.names = [name for name in plan.operations if name != "upgrade" or can_upgrade]
        # The previous build bootstraps the cluster, so that the first upgrade meets its files.
        first_build = plan.previous if "upgrade" in self.names else plan.build
        has_spare = any(name in BESIDE_UNHEALTHY for name in self.names)
        self.members = Members(evidence, stack, first_build, plan.gateways, self.rng, has_spare)
        self.load = Load(evidence, stack, self.members, plan.timeout_seconds)
        self.operator = Operator(self.members, self.load, plan.build, plan.previous)

    def run(self) -> None:
        self.load.settle()
        self.load.recorder.take_costs()  # those of the clients' start
        if "upgrade" in self.names:
            self._run_alone(UPGRADE)
        for _ in range(self.plan.runs):
            for name in self.names:
                for step in (OPERATIONS | BESIDE_UNHEALTHY)[name]:
                    self._run_alone(step)
        end = time.monotonic() + self.plan.pair_seconds
        while self.names and time.monotonic() < end:
            self._run_pair()
        self.load.finish(self.members)

    def _run_alone(self, step: Step) -> None:
        start = time.monotonic()
        step.run(self.operator)
        self._report(step.title, step.title, start)

    def _run_pair(self) -> None:
        """Runs any operation, and beside it another one that stops no member."""
        first = self.rng.choice(self.names)
        others = [name for name in ONLINE if name != first]
        (second,) = ONLINE[self.rng.choice([n for n in others if n in self.names] or others)]
        for step in OPERATIONS[first]:
            start, is_done = time.monotonic(), threading.Event()
            with ThreadPoolExecutor(1) as pool:
                beside = pool.submit(self._repeat, second, is_done)
                try:
                    time.sleep(self.rng.uniform(0, PAIR_PAUSE_SECONDS_MAX / 10))
                    step.run(self.operator)
                finally:
                    is_done.set()
                beside.result()
            row = PAIRS_WITH_REMOVAL if step.removals else PAIRS
            self._report(row, f"{step.title} + {second.title}", start)

    def _repeat(self, step: Step, is_done: threading.Event) -> None:
        """Most such steps take milliseconds, so a single one would miss most of a restart."""
        step.run(self.operator)
        while not is_done.wait(self.rng.uniform(0, PAIR_PAUSE_SECONDS_MAX)):
            step.run(self.operator)

    def _report(self, row: str, description: str, start: float) -> None:
        self.load.settle()
        seconds = time.monotonic() - start
        self.on_run(Run(row, description, seconds, self.load.recorder.take_costs()))
