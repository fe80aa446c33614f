"""What a flood of wrong passwords leaves to other clients, with whom bcrypt shares the CPU."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from threading import Event

from bench.harness.rows import Options, Row
from bench.harness.servers import PUTS, Metered, Pair, Side, both_running, rate_row
from tests.support.clients.users import Server

GATEWAYS = 4
FLOOD_CONNECTIONS = GATEWAYS, 4 * GATEWAYS
"""To each member. The first occupies all gateways, with the fewest concurrent checks for etcd."""


def _connect(side: Side, member: int = 0) -> Server:
    """Once authentication is enabled, the client certificate makes its calls those of root."""
    return Server(side.cluster.nodes[member].port, tls=side.cluster.credentials)


@contextmanager
def _guessing(side: Side, connections: int) -> Iterator[None]:
    """Keeps a wrong password in flight on so many connections to each member."""

    def guess(member: int) -> None:
        server = _connect(side, member)
        with server.channel:
            while not ended.is_set():
                _, text = server.log_in("root", secrets.token_hex())
                # Under this load, etcd may lose its leader, and then answers with other errors.
                assert "authentication failed" in text or side.name == "etcd", text

    ended = Event()
    members = [*range(len(side.cluster.nodes))] * connections
    with ThreadPoolExecutor(len(members)) as pool:
        guessers = pool.map(guess, members)
        try:
            yield
        finally:
            ended.set()
    list(guessers)  # raises their errors


def beside_a_flood(options: Options) -> Iterator[Row]:
    def measure(connections: int, side: Side) -> Metered:
        workload = pair.workload(PUTS | {"read": {"kind": "range"}}, clients=100)
        term = side.cluster.status(side.node).raftTerm
        with _guessing(side, connections):
            metered = side.run(workload)
        elections[side] += side.cluster.status(side.node).raftTerm - term
        return metered

    flags = f"--gateways={GATEWAYS}", *options.node_flags
    options = replace(options.scaled(0.01), node_flags=flags)
    with both_running(options, 3, mutual_tls=True) as sides:
        for side in sides:
            _connect(side).start_auth()
        pair = Pair(options, sides)
        elections = dict.fromkeys(sides, 0.0)
        for count in FLOOD_CONNECTIONS:
            name = f"Puts and reads, beside {count} wrong passwords in flight on each member"
            yield rate_row(name, pair.measure_both(partial(measure, count)))
    baseline, kvnode = elections.values()
    yield Row("Elections during the floods", "", [baseline], [kvnode], higher=False, limit=0)
