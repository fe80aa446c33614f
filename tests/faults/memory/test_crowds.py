"""Every large request gets its turn, and the gateway keeps its limit. `-rP` prints the figures.

KVNODE_SEED changes the crowds of `test_search`.
"""

import asyncio
import os
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.codes import Code
from kvnode.base.limits import CLIENT_BYTES_DEFAULT, CLIENTS_BYTES_DEFAULT, MIB
from tests.faults.memory import crowd
from tests.faults.memory.crowd import Plan, request_of
from tests.faults.memory.storm import metric
from tests.support.clients.binding import Binding
from tests.support.servers.node import Node
from tests.support.servers.process import anonymous_bytes

MB = 1_000_000
SEED = int(os.environ.get("KVNODE_SEED", 1))
CHART_BYTES = 207 * MIB  # what the chart's limit of 512 MiB leaves to the clients


@contextmanager
def bounded(folder: Path, limit: int, stored: int, growth_max: int = 0) -> Iterator[Node]:
    """Runs a node, and checks that its gateway keeps the limit without disconnecting anybody."""
    flags = ("--gateways=1", f"--max-all-clients-bytes={limit}", f"--quota-backend-bytes={8 << 30}")
    with Node(folder / "data", *flags) as node, ThreadPoolExecutor(1) as thread:
        crowd.store(node, stored)
        (pid,) = node.gateway_pids()
        sizes = [anonymous_bytes(pid)]  # the resident size would include the database's pages
        is_running = True

        def sample() -> None:
            while is_running:
                sizes.append(anonymous_bytes(pid))
                time.sleep(0.005)

        thread.submit(sample)
        started = time.monotonic()
        try:
            yield node
        finally:
            is_running = False
            growth = max(sizes) - sizes[0]
            print(f"the gateway grew by {growth // MIB} MiB in {time.monotonic() - started:.0f} s")
        assert metric(node.port, "kvnode_clients_ended_total") == 0
        assert growth <= (growth_max or limit)


def check_crowd(folder: Path, limit: int, plans: list[Plan]) -> None:
    requests = [request for plan in plans for request in plan.requests]
    stored = max(request.keys for request in requests) * crowd.VALUE_BYTES
    protocols = {plan.protocol for plan in plans}
    kinds = {request.kind.name for request in requests}
    print(f"{len(plans)} clients, a limit of {limit // MIB} MiB, {protocols}, {kinds}")
    with bounded(folder, limit, stored) as node:
        outcomes = asyncio.run(crowd.run(node, plans))
        print(outcomes)
        assert outcomes == {"answered": len(requests)}


def random_crowd(seed: int, limits: list[int], times_limit: int) -> tuple[int, list[Plan]]:
    rng = random.Random(seed)
    limit = rng.choice(limits) * MIB
    return limit, crowd.random_plans(rng, limit, times_limit * limit)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", [36, 3, 4, 5, 22])
def test_a_short_search(tmp_path: Path, seed: int) -> None:
    """Seed 36 has native lists that would fill the memory if each were half built. 3 has it all."""
    check_crowd(tmp_path, *random_crowd(seed, [64], times_limit=3))


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("trial", range(12))
def test_search(tmp_path: Path, trial: int) -> None:
    check_crowd(tmp_path, *random_crowd(SEED * 100 + trial, [64, 64, 96, 128, 256], times_limit=4))


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize(
    ("clients", "name", "size", "limit"),
    [
        (200, "list", 10 * MB, CLIENTS_BYTES_DEFAULT),
        (600, "list", 4 * MB, CLIENTS_BYTES_DEFAULT),
        (600, "list", MB // 2, 96 * MIB),  # less than the first steps of all these reads take
        (900, "put", crowd.PUT_BYTES, CLIENTS_BYTES_DEFAULT),
        (250, "put", crowd.PUT_BYTES, CHART_BYTES),
    ],
)
def test_a_native_crowd(tmp_path: Path, clients: int, name: str, size: int, limit: int) -> None:
    check_crowd(tmp_path, limit, [Plan("native", [request_of(name, size)])] * clients)


@pytest.mark.slow(seconds=40)
@pytest.mark.parametrize("name", ["txn with list", "txn with gets"])
@pytest.mark.parametrize("protocol", crowd.CLIENTS)
def test_a_crowd_of_writes_with_large_responses(tmp_path: Path, protocol: str, name: str) -> None:
    plans = [Plan(protocol, [request_of(name, 8 * MB)])] * 160
    check_crowd(tmp_path, CLIENTS_BYTES_DEFAULT, plans)


@pytest.mark.slow(seconds=10)
def test_writes_wait_for_json_responses_that_are_still_being_sent(tmp_path: Path) -> None:
    plans = [Plan("json", [request_of("txn with list", 7 * MB)])] * 30
    check_crowd(tmp_path, 64 * MIB, plans)


@pytest.mark.slow(seconds=20)
def test_a_crowd_of_python_clients(tmp_path: Path) -> None:
    request = request_of("list", 50 * MB)

    def count_keys(node: Node) -> int:
        with Client(node.endpoint, timeout=120) as client:
            body = client.call(request.kind, request.message.SerializeToString())
        return crowd.count_keys(request.kind, body)

    with bounded(tmp_path, CLIENTS_BYTES_DEFAULT, 50 * MB) as node, ThreadPoolExecutor(20) as pool:
        assert list(pool.map(count_keys, [node] * 20)) == [request.keys] * 20


@pytest.mark.slow(seconds=10)
def test_a_native_client_that_does_not_read_keeps_its_limit(tmp_path: Path) -> None:
    request = request_of("list", 5 * MB)
    body = request.message.SerializeToString()
    with (
        bounded(tmp_path, CLIENTS_BYTES_DEFAULT, 5 * MB, growth_max=CLIENT_BYTES_DEFAULT) as node,
        closing(Binding(node.endpoint, messages_max=1)) as client,
        Client(node.endpoint, timeout=60) as other,
    ):
        client.hello()
        client.request(*[(number, request.kind, 0, body) for number in range(100)])
        for _ in range(1000):  # each takes a turn, in which the reads could go on
            other.get("other")
        assert {client.answer(number).code for number in range(100)} == {Code.OK}
