"""Draws the requests of a workload in advance: when each is due, what it does, and on which key.

A *request plan* is an array of the next requests.

The same seed gives the same plan, so all targets get the same requests.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping
from math import ceil

import numpy as np

from kvnode.loadgen.sending.send_loop import RequestSource
from kvnode.loadgen.workload import Workload, WorkloadOperation

PLAN_REQUESTS = 2048
"""The loop pauses to draw the next request plan, so a plan is short."""
ZIPF_EXPONENT = 0.99  # as in YCSB
ZIPF_RANKS = 10**10
ZIPF_SUM = 26.46902820178302
"""The sum of `rank ** -ZIPF_EXPONENT` over all ranks."""
NEVER_NS = 1e18

Draw = Callable[[int], np.ndarray]


def sources(workload: Workload, skipped: int = 0, elapsed_ns: int = 0) -> list[RequestSource]:
    """Returns a request source for the mix, and one for each operation with a rate of its own.

    The mix comes first, so that its first client uses the first endpoint.
    """
    numbered = list(enumerate(workload.operations.values()))
    groups = [
        ({number: operation}, operation.own_rate, operation.clients or workload.clients)
        for number, operation in numbered
        if operation.own_rate
    ]
    if mix := {number: operation for number, operation in numbered if not operation.own_rate}:
        groups.insert(0, (mix, workload.rate, workload.clients))
    return [
        RequestSource(plans(workload, group, rate, skipped, elapsed_ns), rate, clients)
        for group, rate, clients in groups
    ]


def plans(
    workload: Workload,
    operations: Mapping[int, WorkloadOperation],
    rate: float,
    skipped: int = 0,
    elapsed_ns: int = 0,
) -> Iterator[np.ndarray]:
    """Yields int64 arrays of shape (4, n) for ever, without the first `skipped` requests.

    The rows are the due time in nanoseconds, the operation's number, the key's number, and a random
    number for sizes and limits. `rate` is per second, or 0 if there is no schedule.

    elapsed_ns: the time that earlier rounds have measured. The schedule goes on from there. So in
        rounds of 1 s, an operation with `every: 2s` is measured in every other round.
    """
    sent_before = ceil(round(elapsed_ns / 1e9 * rate - 0.5, 9))
    rng = np.random.default_rng([workload.seed, *operations])
    weights = np.array([operation.weight for operation in operations.values()])
    draws = {
        number: _key_draw(operation, workload.keys[operation.keys].count, rng)
        for number, operation in operations.items()
    }
    for first in itertools.count(0, PLAN_REQUESTS):
        plan = np.zeros((4, PLAN_REQUESTS), np.int64)
        due, operation, key, random = plan
        if rate:
            numbers = np.arange(PLAN_REQUESTS) + first + sent_before
            due[:] = np.clip(np.rint((numbers + 0.5) * 1e9 / rate) - elapsed_ns, 0, NEVER_NS)
        operation[:] = rng.choice(list(operations), PLAN_REQUESTS, p=weights / weights.sum())
        for number, draw in draws.items():
            chosen = np.flatnonzero(operation == number)
            key[chosen] = draw(len(chosen)) * operations[number].txn_ops
        random[:] = rng.integers(1 << 62, size=PLAN_REQUESTS)
        if skipped < first + PLAN_REQUESTS:
            yield np.ascontiguousarray(plan[:, max(skipped - first, 0) :])


def _key_draw(operation: WorkloadOperation, key_count: int, rng: np.random.Generator) -> Draw:
    """Returns a function that draws n groups of `txn_ops` keys. The loop counts `latest` back from
    the newest key, and numbers `new` keys itself."""
    groups = ceil(min(operation.among or key_count, key_count) / operation.txn_ops)
    if operation.distribution == "sequential":
        numbers = itertools.count()
        return lambda n: np.fromiter(numbers, np.int64, n) % groups
    if operation.distribution == "zipfian":
        # Like YCSB, fold a fixed number of ranks onto the keys. So the share of the hottest keys
        # does not depend on the number of keys.
        return lambda n: _zipf_ranks(rng.random(n)) % groups
    if operation.distribution == "latest":
        # numpy's own Zipf distribution is unbounded, and needs an exponent above 1.
        cumulative = np.cumsum(np.arange(1, groups + 1) ** -ZIPF_EXPONENT)
        return lambda n: np.searchsorted(cumulative, rng.random(n) * cumulative[-1])
    return lambda n: rng.integers(groups, size=n)


def _zipf_ranks(uniform: np.ndarray) -> np.ndarray:
    """Maps numbers in [0, 1) to ranks from 0, by the approximation that YCSB uses.

    Source: Gray et al., Quickly generating billion-record synthetic databases, SIGMOD 1994.
    """
    power = 1 - ZIPF_EXPONENT
    share_of_first = 1 / ZIPF_SUM
    share_of_two = (1 + 2**-ZIPF_EXPONENT) / ZIPF_SUM
    slope = (1 - (2 / ZIPF_RANKS) ** power) / (1 - share_of_two)
    ranks = (ZIPF_RANKS * (1 - slope * (1 - uniform)) ** (1 / power)).astype(np.int64)
    return np.select([uniform < share_of_first, uniform < share_of_two], [0, 1], ranks)
