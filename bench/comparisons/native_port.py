"""Compares the native port of two builds: its speed, its balance, and what floods cost.

With one member, the gateway's share of a request is as large as possible. Both sides get
their load from the baseline's client, because a newer client may refuse an older node. Without
`--against`, this build is its own baseline, which shows how much the rows vary.
"""

from __future__ import annotations

import resource
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

import msgspec

from bench.comparisons.generator import execute
from bench.comparisons.python_clients import BATCH_KEYS, KEYS, SECONDS_MAX
from bench.comparisons.requests import point_name
from bench.harness import other_build
from bench.harness.rows import ROOT, Options, Row
from bench.harness.servers import (
    SIDES,
    WARM_UP_PART,
    Side,
    alternate,
    both_running,
    run_rounds,
    running,
)
from kvnode.base.limits import MIB
from kvnode.loadgen.results import ALL, Run
from tests.support.clients.zmtp import Raw
from tests.support.faults.zmtp_floods import EMPTY_FRAMES, ping_flood
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.node import Node
from tests.support.servers.process import open_files, peak_bytes

LOADS = (("read", "range", 1000), ("put", "put", 1000), ("read", "range", 1))
"""The kind of a row, its workload in `kvnode bench`, and the number of requests in flight."""
PUT_BATCHES = f"""
import sys, time
from kvnode import Client
from kvnode.client.credentials import Credentials

url, seconds, *keys = sys.argv[1:]
credentials = Credentials(**dict(zip(("curve_key", "curve_server_key"), keys)))
with Client(url, 60, credentials=credentials) as client:
    client.put("warm", "up")
    count, started = 0, time.perf_counter()
    while time.perf_counter() - started < float(seconds):
        numbers = range(count, count + {BATCH_KEYS})
        assert client.put_batch({{b"key/%d" % (n % {KEYS}): bytes(256) for n in numbers}})
        count += {BATCH_KEYS}
    print(count / (time.perf_counter() - started))
"""
IDLE_CLIENTS = 5000
GATEWAYS = 4
LIMIT_MIB = 192
GROWTH_MIB_MAX = 4 * LIMIT_MIB
"""The flood of empty frames ends here, to protect the machine."""
PING_CONNECTIONS = 200
NEW_NODES_MAX = 3
"""The most rounds of a measurement that starts a node for each."""


def throughput(options: Options, uses_curve: bool, members: int = 1) -> Iterator[Row]:
    def run_baseline_python(*words: str) -> str:
        """Returns the last line of its output."""
        output, _ = execute(
            "env", f"PYTHONPATH={build}", other_build.python_of(build), "-P", *words
        )
        return output.splitlines()[-1]

    def request_rate(workload: str, in_flight: int, side: Side) -> float:
        output = run_baseline_python(
            *("-m", "kvnode", "bench", workload, "-wjson", "--key-space-size=1000"),
            f"--endpoints={side.node.endpoint}",
            f"--clients={in_flight}",
            f"--conns={min(in_flight, 9)}",
            f"--duration={options.seconds * 1000:.0f}ms",
            f"--warm-up={WARM_UP_PART * options.seconds * 1000:.0f}ms",
            *map("{}={}".format, ("--curve-key", "--curve-server-key"), client_keys, strict=False),
        )
        run = msgspec.json.decode(output, type=Run)
        ((measurement,),) = run.cases[0].measurements.values()
        if errors := measurement.operations[ALL].errors:
            raise RuntimeError(f"{side.name}: {errors}")
        return measurement.operations[ALL].rate

    def batch_rate(side: Side) -> float:
        words = side.node.endpoint, str(options.seconds), *client_keys
        return float(run_baseline_python("-c", PUT_BATCHES, *words))

    build = options.other_build or ROOT
    flags, client_keys, suffix = [], (), ""
    if uses_curve:
        keys = CurveKeys(options.folder)
        flags, suffix = keys.flags, ", with CURVE"
        client_keys = keys.credentials.curve_key, keys.credentials.curve_server_key
    if members > 1:
        suffix += f", {members} members"
    with both_running(replace(options, other_build=build), members, flags=flags) as sides:
        measure = partial(run_rounds, options.rounds, sides)
        for kind, workload, in_flight in LOADS:
            rates = measure(partial(request_rate, workload, in_flight))
            yield Row(point_name(kind, in_flight) + suffix, "/s", *rates)
        yield Row("`put_batch`" + suffix, "keys/s", *measure(batch_rate))


def _on_new_nodes[T](
    options: Options, rounds: int, measure: Callable[[Node], T], *flags: str
) -> list[list[T]]:
    """Alternates between the builds, and starts a node for each measurement."""

    def on_new_node(name: str) -> T:
        with running(options, name, flags=flags) as side:
            return measure(side.node)

    options = replace(options, other_build=options.other_build or ROOT)
    return alternate(min(rounds, NEW_NODES_MAX), SIDES, on_new_node)


def idle_clients(options: Options) -> Iterator[Row]:
    """The clients connect in bursts of 100, as after a restart."""

    def count_clients(node: Node) -> list[int]:
        with ExitStack() as stack:
            ports = set()
            for _ in range(IDLE_CLIENTS // 100):
                burst = [stack.enter_context(Raw(node.zmq_port, False)) for _ in range(100)]
                for client in burst:
                    with suppress(OSError):
                        client.handshake()
                        client.hello()
                        ports.add(client.sock.getsockname()[1])
            sockets = _accepted_sockets(node.zmq_port, ports)
            return [len(sockets & open_files(pid)) for pid in node.gateway_pids()]

    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    results = _on_new_nodes(options, options.rounds, count_clients, f"--gateways={GATEWAYS}")
    name = f"{IDLE_CLIENTS:,} idle clients on {GATEWAYS} gateways"
    connected = ([float(sum(counts)) for counts in side] for side in results)
    yield Row(f"{name}: connected", "", *connected, limit=IDLE_CLIENTS)
    imbalance = ([max(counts) / statistics.mean(counts) for counts in side] for side in results)
    yield Row(f"{name}: the busiest gateway, against the mean", "", *imbalance, False, limit=1.3)


def _accepted_sockets(port: int, client_ports: set[int]) -> set[str]:
    """Returns the node's ends of these clients' open connections, as /proc/PID/fd names them."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return {
        f"socket:[{row[9]}]"
        for row in rows
        if int(row[1][-4:], 16) == port and int(row[2][-4:], 16) in client_ports
    }


def floods(options: Options) -> Iterator[Row]:
    """The flood of empty frames runs once, for five times the length of a measurement."""

    def growth_mib(node: Node) -> float:
        (gateway,) = node.gateway_pids()
        before = peak_bytes(gateway)
        for _ in EMPTY_FRAMES.run(node.zmq_port, None, 5 * options.seconds):
            if peak_bytes(gateway) - before > GROWTH_MIB_MAX * MIB:
                break
        return (peak_bytes(gateway) - before) / MIB

    def median_put_ms(node: Node) -> float:
        times: list[float] = []
        with (
            closing(HTTPConnection("127.0.0.1", node.port, SECONDS_MAX)) as http,
            ping_flood(node.zmq_port, PING_CONNECTIONS),
        ):
            while sum(times) < options.seconds:
                started = time.perf_counter()
                http.request("POST", "/v3/kv/put", '{"key": "aw=="}')
                if b"revision" not in (answer := http.getresponse().read()):
                    raise RuntimeError(f"a put has failed: {answer!r}")
                times.append(time.perf_counter() - started)
        return 1000 * statistics.median(times)

    limit_flag = f"--max-all-clients-bytes={LIMIT_MIB}MiB"
    yield Row(
        f"Empty frames and reconnections: the gateway's growth at a limit of {LIMIT_MIB} MiB",
        "MiB",
        *_on_new_nodes(options, 1, growth_mib, "--gateways=1", limit_flag),
        higher=False,
        note=f"the flood ends at {GROWTH_MIB_MAX} MiB",
        limit=1.2 * LIMIT_MIB,
    )
    yield Row(
        f"{PING_CONNECTIONS} clients flood with PINGs: the median put over HTTP",
        "ms",
        *_on_new_nodes(options, options.rounds, median_put_ms, "--gateways=1"),
        higher=False,
    )
