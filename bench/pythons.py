"""Compares kvnode's Python clients with aetcd, an asyncio client for etcd.

The baseline is aetcd sending 256-byte puts to etcd. It is compared with AsyncClient on the same
etcd, and with Client on kvnode over tcp://. The last row measures reads from a mirror.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from bench import common, peers
from bench.common import Row, Sample
from tests.clients import programs

FLIGHT = 1000
SECONDS_MAX = 120
"""The timeout for one client process, from start to exit."""
LOAD = Path(__file__).with_name("pythonload.py")


def rows(args: argparse.Namespace) -> list[Row]:
    """Measures each client with one put at a time, and with many in flight."""
    interpreters = {"aetcd": str(programs.python("aetcd")), "": sys.executable}
    with peers.loaded(args, 0) as servers:
        def measure(side: str, client: str, flight: int) -> Callable[[int], Sample]:
            server = servers.get(side)

            def run(_: int) -> Sample:
                assert server is not None
                native = client in ("native", "mirror")
                port = server.zmq_port if native else server.port   # type: ignore[union-attr]
                before = server.cpu_seconds()
                done = subprocess.run(
                    [interpreters.get(client, interpreters[""]), str(LOAD), client, str(port),
                     str(flight), str(args.seconds)],
                    stdout=subprocess.PIPE, check=True, text=True, cwd=common.ROOT,
                    timeout=SECONDS_MAX,
                    env={"PYTHONPATH": str(common.ROOT)} if client != "aetcd" else {})
                found = json.loads(done.stdout)
                value = found["p50_us" if flight == 1 and client != "mirror" else "per_second"]
                return Sample(value, server.cpu_seconds() - before, found["cpu"])

            return run

        def compare(side: str, client: str, flight: int) -> dict[str, list[Sample]]:
            common.progress(f"{client}, {flight} in flight")
            return common.interleave(args, {
                "etcd": measure("etcd", "aetcd", flight), "kvnode": measure(side, client, flight)})

        found = {
            (client, flight): compare(side, client, flight)
            for side, client in (("etcd", "grpc"), ("kvnode", "native")) for flight in (1, FLIGHT)
        }
        reads = [measure("kvnode", "mirror", 1)(number) for number in range(args.rounds)
                 if "kvnode" in servers]
    # The latency bounds are the inverse of the required speedups.
    return [
        Row("AsyncClient on etcd, against aetcd: one put at a time, p50", "us", 1 / 1.1, 0.8,
            False, **found["grpc", 1]),
        Row("the same, 1,000 in flight", "/s", 3, 5, True, **found["grpc", FLIGHT]),
        Row("Client over tcp://, against aetcd on etcd: one put at a time, p50", "us", 1 / 1.5, 0.5,
            False, **found["native", 1]),
        Row("the same, 1,000 in flight", "/s", 15, 25, True, **found["native", FLIGHT]),
        Row("reading a mirror, against a million reads per second", "/s", 2, 3, True,
            kvnode=reads, ratios=[sample.value / 1e6 for sample in reads]),
    ]


if __name__ == "__main__":
    common.script(__doc__.splitlines()[0], rows)
