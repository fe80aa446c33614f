"""The groups `nats`, `nats_python` and `bindings`. With another build, that is their baseline.

Each side gets its load from its own client. Its first connection goes to the leader.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from bench.harness.rows import CLIENT_CPU_SUFFIX, CPU_SUFFIX, ROOT, Options, Row
from bench.harness.servers import SIDES, alternate, running
from bench.native import programs
from bench.native.nats_cluster import MEMBERS, leader_first, running_nats
from bench.native.programs import Cost, Job, Program
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.process import Server

NATS_LOADS = {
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
MANY_GETS = Job("get", tasks=1000)
BINDING_LOADS = {
    "pyzmq: gets, a socket for each of 32 threads": (
        programs.plain_sockets(message_requests=1),
        Job("get", connections=32),
    ),
    "pyzmq: gets, one socket, a message for each": (
        programs.plain_sockets(message_requests=1),
        MANY_GETS,
    ),
    "pyzmq: gets, one socket, up to 250 in a message": (
        programs.plain_sockets(message_requests=250),
        MANY_GETS,
    ),
} | {
    # JavaScript's compiler needs a longer warm-up.
    f"{language} client: {operation}s": (program, Job(operation, tasks=1000, warm_up_seconds=1.5))
    for language, program in (
        ("Go", programs.go),
        ("Python", programs.python),
        ("JavaScript", programs.javascript),
    )
    for operation in ("get", "put")
}
CURVE_LOADS = {
    f"Go client with CURVE: {operation}s": BINDING_LOADS[f"Go client: {operation}s"]
    for operation in ("get", "put")
}


class Store(NamedTuple):
    """`checkout` has its clients, and is None for NATS. `turn` yields the URLs, leader first."""

    checkout: Path | None
    members: Sequence[Server]
    turn: Callable[[], AbstractContextManager[list[str]]]
    config: Mapping[str, object] | None = None
    """What a client needs to connect, as in `Job`."""

    def measure(self, program: Program, job: Job) -> Cost:
        command = program(self.checkout)
        with self.turn() as urls:
            return programs.measure(command, replace(job, config=self.config), urls, self.members)

    def fill(self) -> None:
        with self.turn() as urls:
            programs.fill(urls, config=self.config)


@contextmanager
def kvnode(options: Options, name: str, members: int, flags: Sequence[str] = ()) -> Iterator[Store]:
    """Starts "baseline" or "kvnode". It is paused between its turns, with its background work."""

    @contextmanager
    def turn() -> Iterator[list[str]]:
        side.resume()
        yield side.native_urls()
        side.pause()

    checkout = options.own_build if name == "kvnode" else options.other_build
    with running(options, name, members, flags) as side:
        yield Store(checkout or ROOT, side.cluster.nodes, turn)


@contextmanager
def kvnode_with_curve(options: Options) -> Iterator[Store]:
    with TemporaryDirectory(dir=options.folder.parent) as folder:
        keys = CurveKeys(Path(folder))
        with kvnode(options, "kvnode", members=1, flags=keys.flags) as store:
            yield store._replace(config={"Curve": keys.for_go()})


@contextmanager
def nats(options: Options) -> Iterator[Store]:
    """NATS is never paused, because it would then take seconds to elect its leaders."""

    @contextmanager
    def turn() -> Iterator[list[str]]:
        yield [member.endpoint for member in leader_first(members)]

    with running_nats(options.folder) as members:
        yield Store(None, members, turn)


def nats_rows(options: Options, program: Program) -> Iterator[Row]:
    """Three members of each store."""
    peer = kvnode(options, "baseline", MEMBERS) if options.other_build else nats(options)
    with peer as baseline, kvnode(options, "kvnode", MEMBERS) as own:
        loads = {name: (program, job) for name, job in NATS_LOADS.items()}
        yield from _rows(options, [baseline, own], loads)


def binding_rows(options: Options) -> Iterator[Row]:
    """One member. Without another build, there is no baseline. The rows with CURVE have none."""
    with ExitStack() as stack:
        names = SIDES if options.other_build else ["kvnode"]
        stores = [stack.enter_context(kvnode(options, name, members=1)) for name in names]
        yield from _rows(options, stores, BINDING_LOADS)
    with kvnode_with_curve(options) as store:
        yield from _rows(options, [store], CURVE_LOADS)


def _rows(
    options: Options, stores: Sequence[Store], loads: Mapping[str, tuple[Program, Job]]
) -> Iterator[Row]:
    """Yields each load's throughput, and the CPU time per request of the members and the client."""
    for store in stores:
        store.fill()
    for name, (program, job) in loads.items():
        measure = partial(Store.measure, program=program, job=replace(job, seconds=options.seconds))
        *others, own = alternate(options.rounds, stores, measure)
        baseline = others[0] if others else []
        for suffix, unit, figure in (
            ("", "/s", attrgetter("rate")),
            (CPU_SUFFIX, "µs", attrgetter("members_us")),
            (CLIENT_CPU_SUFFIX, "µs", attrgetter("client_us")),
        ):
            values = [*map(figure, baseline)], [*map(figure, own)]
            yield Row(name + suffix, unit, *values, higher=not suffix)
