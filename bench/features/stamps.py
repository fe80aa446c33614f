"""Compares a read at a time with a read at a revision, in a node with a long history.

Run `python -m bench.features.stamps`. Both kinds of read ask for the same random keys and moments,
in alternating measurements. It prints a table in Markdown, and fails if a time costs more than
twice as much.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from bench.harness.servers import QUOTA_FLAG
from kvnode import Client
from kvnode.base.codes import Code, Kind
from kvnode.proto.kvnodepb_pb2 import RevisionAtRequest, RevisionAtResponse
from kvnode.proto.rpc_pb2 import RangeRequest
from tests.support.clients.binding import Binding
from tests.support.servers.node import Node

VERSIONS = 10  # of each key
BATCH = 2000
ROUNDS = 5
IN_FLIGHT = 200
RATIO_MAX = 2


def key_of(number: int) -> bytes:
    return b"/config/%09d" % number


def fill(node: Node, revisions: int) -> tuple[int, int]:
    """Writes the history. Returns the first and the last time in it, in ms."""
    with Client(node.endpoint, timeout=60) as client:
        client.put(b"first", b"")
        first_ms = time.time_ns() // 10**6
        for start in range(0, revisions, BATCH):
            client.put_batch(
                [
                    (key_of(n % (revisions // VERSIONS)), b"%020d" % n)
                    for n in range(start, start + BATCH)
                ]
            )
    return first_ms, time.time_ns() // 10**6


def ask_all(binding: Binding, kind: Kind, bodies: list[bytes], in_flight: int) -> list[bytes]:
    responses = []
    for start in range(0, len(bodies), in_flight):
        items = list(enumerate(bodies[start : start + in_flight]))
        binding.request(*((number, kind, 0, body) for number, body in items))
        responses += [binding.answer(number) for number, _ in items]
    assert all(response.code == Code.OK for response in responses)
    return [response.body for response in responses]


def compare(
    binding: Binding,
    moments: Callable[[], list[tuple[bytes, int]]],
    in_flight: int,
    clock: Callable[[], float],
) -> tuple[float, float]:
    """Returns the microseconds of a read at a revision and at a time, for (key, time) pairs."""
    costs: tuple[list[float], list[float]] = [], []
    for _ in range(ROUNDS):
        for by_time, found in enumerate(costs):
            reads = [RangeRequest(key=key, time_ms=time_ms) for key, time_ms in moments()]
            if not by_time:
                asked = [RevisionAtRequest(time_ms=r.time_ms).SerializeToString() for r in reads]
                answers = ask_all(binding, Kind.REVISION_AT, asked, IN_FLIGHT)
                for read, answer in zip(reads, answers, strict=True):
                    read.revision, read.time_ms = RevisionAtResponse.FromString(answer).revision, 0
            bodies = [read.SerializeToString() for read in reads]
            started = clock()
            ask_all(binding, Kind.RANGE, bodies, in_flight)
            found.append((clock() - started) / len(bodies) * 1e6)
    return median(costs[0]), median(costs[1])


def report(node: Node, binding: Binding, keys: int, period: tuple[int, int]) -> bool:
    """Prints the table. Returns whether all ratios are within the bound."""
    rng, missed = random.Random(1), False
    print("| reads | at a revision, us | at a time, us | ratio | |\n|---|---|---|---|---|")
    for name, count, in_flight, clock in (
        ("latency of one client", 2000, 1, time.perf_counter),
        (f"the node's CPU time, {IN_FLIGHT} in flight", 40_000, IN_FLIGHT, node.cpu_seconds),
    ):

        def moments(count: int = count) -> list[tuple[bytes, int]]:
            return [(key_of(rng.randrange(keys)), rng.randint(*period)) for _ in range(count)]

        plain, timed = compare(binding, moments, in_flight, clock)
        verdict = "**missed**" if timed > RATIO_MAX * plain else ""
        missed |= bool(verdict)
        print(f"| {name} | {plain:.1f} | {timed:.1f} | {timed / plain:.2f} | {verdict} |")
    return not missed


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--revisions", type=int, default=10_000_000)
    revisions = parser.parse_args(argv).revisions
    with TemporaryDirectory() as folder, Node(Path(folder) / "data", QUOTA_FLAG) as node:
        period = fill(node, revisions)
        # Connect only now: the node closes a connection that stays without HELLO.
        with closing(Binding(node.endpoint)) as binding:
            binding.hello()
            return int(not report(node, binding, revisions // VERSIONS, period))


if __name__ == "__main__":
    sys.exit(main())
