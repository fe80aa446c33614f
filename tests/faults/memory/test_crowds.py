"""Every large request gets its turn, and the gateway keeps its limit. `-rP` prints the figures.

KVNODE_SEED changes the crowds of `test_search`. In each turn, the gateway also checks that its
charged memory is within its sum.
"""

import asyncio
import os
import random
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.codes import Code
from kvnode.base.limits import CLIENT_BYTES_DEFAULT, CLIENTS_BYTES_DEFAULT, MIB
from tests.faults.memory import crowd, stalled
from tests.faults.memory.bounded_node import bounded
from tests.faults.memory.crowd import Plan, request_of
from tests.support.clients.binding import Binding
from tests.support.servers.node import Node

MB = 1_000_000
SEED = int(os.environ.get("KVNODE_SEED", 1))
CHART_BYTES = 207 * MIB  # what the chart's limit of 512 MiB leaves to the clients


def check_crowd(folder: Path, limit: int, plans: list[Plan], frozen: Sequence[Plan] = ()) -> None:
    requests = [request for plan in plans for request in plan.requests]
    stored = max(each.keys for plan in [*plans, *frozen] for each in plan.requests)
    protocols = {plan.protocol for plan in plans}
    kinds = {request.kind.name for request in requests}
    print(f"{len(plans)} clients, a limit of {limit // MIB} MiB, {protocols}, {kinds}")
    with (
        bounded(folder, limit, stored * crowd.VALUE_BYTES, frozen=len(frozen)) as node,
        ExitStack() as stack,
    ):
        for protocol, (request,) in frozen:
            stack.enter_context(stalled.freeze(node, protocol, request))
        outcomes = asyncio.run(crowd.run(node, plans))
        print(outcomes)
        assert outcomes == {"answered": len(requests)}


def random_crowd(seed: int, limits: list[int], times_limit: int) -> tuple[int, list[Plan]]:
    rng = random.Random(seed)
    limit = rng.choice(limits) * MIB
    return limit, crowd.random_plans(rng, limit, times_limit * limit)


def random_frozen(seed: int, limit: int) -> list[Plan]:
    """Returns up to six clients that will stop in the middle of a request or its response."""
    rng = random.Random(-seed)
    plans = []
    for protocol in rng.choices(stalled.PROTOCOLS, k=rng.choice([0, 2, 4, 6])):
        size = rng.randint(crowd.VALUE_BYTES, limit // 8)
        request = request_of(rng.choice(crowd.READS + crowd.WRITES), min(size, 15 * MB), "json")
        plans.append(Plan(protocol, [request]))
    return plans


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", [36, 3, 4, 5, 22])
def test_a_short_search(tmp_path: Path, seed: int) -> None:
    """Seed 36 has native lists that would fill the memory if each were half built. 3 has it all."""
    check_crowd(tmp_path, *random_crowd(seed, [64], times_limit=3))


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("trial", range(12))
def test_search(tmp_path: Path, trial: int) -> None:
    seed = SEED * 100 + trial
    limit, plans = random_crowd(seed, [64, 64, 96, 128, 256], times_limit=4)
    check_crowd(tmp_path, limit, plans, random_frozen(seed, limit))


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
