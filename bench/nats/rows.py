"""Compares three members of kvnode with three of NATS, or with those of another build.

Each side gets its load from its own client. Its first connection goes to the leader.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from bench.harness.rows import CLIENT_CPU_SUFFIX, CPU_SUFFIX, ROOT, Options, Row
from bench.harness.servers import alternate, running
from bench.nats import programs
from bench.nats.cluster import MEMBERS, leader_first, running_nats
from bench.nats.programs import Cost, Job, Program
from tests.support.servers.process import Server

LOADS = {
    "Puts, one at a time": Job("put"),
    "Puts, 10 connections": Job("put", connections=10),
    "Puts, 32 connections": Job("put", connections=32),
    "Puts, 100 in flight": Job("put", tasks=100),
    "Puts, 1,000 in flight": Job("put", tasks=1000),
    "Gets, one at a time": Job("get"),
    "Serializable gets, one at a time": Job("serializable get"),
    "Gets, 32 connections": Job("get", connections=32),
    "Serializable gets, 32 connections": Job("serializable get", connections=32),
    "Gets, 1,000 in flight": Job("get", tasks=1000),
    "Serializable gets, 1,000 in flight": Job("serializable get", tasks=1000),
}


class Store(NamedTuple):
    """`checkout` has its clients, and is None for NATS. `turn` yields the URLs, leader first."""

    checkout: Path | None
    members: Sequence[Server]
    turn: Callable[[], AbstractContextManager[list[str]]]

    def measure(self, program: Program, job: Job) -> Cost:
        command = program(self.checkout)
        with self.turn() as urls:
            return programs.measure(command, job, urls, self.members)

    def fill(self) -> None:
        with self.turn() as urls:
            programs.fill(urls)


@contextmanager
def kvnode(options: Options, name: str, members: int) -> Iterator[Store]:
    """Starts "baseline" or "kvnode". It is paused between its turns, with its background work."""

    @contextmanager
    def turn() -> Iterator[list[str]]:
        side.resume()
        yield side.native_urls()
        side.pause()

    checkout = options.own_build if name == "kvnode" else options.other_build
    with running(options, name, members) as side:
        yield Store(checkout or ROOT, side.cluster.nodes, turn)


@contextmanager
def nats(options: Options) -> Iterator[Store]:
    """NATS is never paused, because it would then take seconds to elect its leaders."""

    @contextmanager
    def turn() -> Iterator[list[str]]:
        yield [member.endpoint for member in leader_first(members)]

    with running_nats(options.folder) as members:
        yield Store(None, members, turn)


def cost_rows(name: str, baseline: Sequence[Cost], own: Sequence[Cost]) -> Iterator[Row]:
    """Yields the throughput, and the CPU time per request of the members and of the client."""
    for suffix, unit, figure in (
        ("", "/s", attrgetter("rate")),
        (CPU_SUFFIX, "µs", attrgetter("members_us")),
        (CLIENT_CPU_SUFFIX, "µs", attrgetter("client_us")),
    ):
        values = [*map(figure, baseline)], [*map(figure, own)]
        yield Row(name + suffix, unit, *values, higher=not suffix)


def rows(options: Options, program: Program) -> Iterator[Row]:
    peer = kvnode(options, "baseline", MEMBERS) if options.other_build else nats(options)
    with peer as baseline, kvnode(options, "kvnode", MEMBERS) as own:
        baseline.fill()
        own.fill()
        for name, job in LOADS.items():
            job = replace(job, seconds=options.seconds)
            measure = partial(Store.measure, program=program, job=job)
            yield from cost_rows(name, *alternate(options.rounds, (baseline, own), measure))
