"""Throughput and latency of each kind of request, on filled stores with a watch open."""

from __future__ import annotations

from collections.abc import Iterator

from bench.rows import Options, Row, results_path
from bench.servers import Metered, Side, alternate, filled, p99_row, rate_row, row
from kvnode.loadgen.report import render
from kvnode.loadgen.results import Case, Run

PUTS = {"put": {"kind": "put"}}
SOME_PUTS = {"put": {"kind": "put", "rate": 1000, "clients": 1000}}
# The length of a turn, in units of --seconds. The turns of a row must span several flushes.
WRITE_TURN, PACED_TURN = 2.5, 30


def puts(options: Options, members: int = 1) -> Iterator[Row]:
    results = filled(options, members).run(PUTS, duration=WRITE_TURN * options.seconds)
    yield rate_row("Random puts, 1,000 in flight", results, goal=4.5 if members == 1 else None)
    yield row("Server CPU for each of those puts", "µs", results,
              lambda one: one.cpu_seconds / one.revisions * 1e6, higher=False)


def native_puts(options: Options, members: int = 1) -> Iterator[Row]:
    results = filled(options, members).run(PUTS, native=True, duration=WRITE_TURN * options.seconds)
    yield rate_row("Random puts, 1,000 in flight, kvnode over ZeroMQ", results,
                   goal=5 if members == 3 else None)


def single_puts(options: Options, members: int = 1) -> Iterator[Row]:
    pair = filled(options, members)
    results = alternate(options, pair.sides, lambda side: side.run(
        pair.workload(PUTS, clients=1, conns=1), urls=[f"http://{side.cluster.leader().address}"]))
    yield rate_row("Random puts, one at a time, at the leader", results)


def swaps(options: Options) -> Iterator[Row]:
    swap = {"kind": "swap", "among": 20_000, "distribution": "sequential"}
    results = filled(options).run({"swap": swap}, duration=WRITE_TURN * options.seconds)
    yield rate_row("Compare-and-swap on 20,000 of the keys", results, goal=5)


def paced_puts(options: Options) -> Iterator[Row]:
    """One long turn for each side. It starts and ends with everything flushed."""
    pair = filled(options)

    def turn(side: Side) -> Metered:
        one = side.run(pair.workload(PUTS, rate=5000, duration=PACED_TURN * options.seconds))
        return one._replace(device_bytes=one.device_bytes + side.wait_flushed())

    for side in pair.sides:
        side.wait_flushed()
    results = [[turn(side)] for side in pair.sides]
    yield p99_row("Put p99 at 5,000/s", results, goal=0.2)
    yield p99_row("From put to watch event, p99 at 5,000/s", results, "watch")
    if results[0][0].device_bytes:
        yield row("Written to the device for each put at 5,000/s", "B", results,
                  lambda one: one.device_bytes / one.revisions, higher=False, goal=1.5)


def puts_beside_compaction(options: Options) -> Iterator[Row]:
    """Each round first rewrites a fifth of the keys, so that there is history to discard."""
    pair = filled(options)
    seconds = 2 * options.seconds

    def turn(side: Side) -> Metered:
        pair.rewrite(side, options.keys // 5)
        # The first compaction is due after half of `every`, which is when the warm-up ends.
        return side.run(pair.workload(PUTS | {"compact": {"kind": "compact", "every": seconds}},
                                      rate=5000, warm_up=seconds / 2, duration=seconds * 0.99))

    results = alternate(options, pair.sides, turn)
    yield p99_row("Put p99 at 5,000/s beside a compaction", results, goal=0.5)
    yield row("Time of that compaction", "s", results,
              lambda one: one.turn.operations["compact"].latency(100), higher=False)


def puts_beside_defragmentation(options: Options) -> Iterator[Row]:
    pair = filled(options)

    def turn(side: Side) -> Metered:
        workload = pair.workload(PUTS, rate=1000, clients=10_000, duration=5 * options.seconds)
        with side.target.client() as client:
            return side.run_beside(client.defragment, workload)

    yield p99_row("Put p99 at 1,000/s beside a defragmentation",
                  alternate(options, pair.sides, turn))


def reads(options: Options, members: int = 1, native: bool = False) -> Iterator[Row]:
    results = filled(options, members).run(
        {"read": {"kind": "range"}} | SOME_PUTS, native, full_memtable=True)
    how = ", kvnode over ZeroMQ" if native else ""
    yield rate_row(f"Random reads, 1,000 in flight, beside 1,000 puts/s{how}", results, "read",
                   goal=4.5 if members == 1 and not native else None)


def lists(options: Options) -> Iterator[Row]:
    results = filled(options).run({"list": {"kind": "list", "limit": 500}} | SOME_PUTS, clients=1)
    yield row("List in pages of 500, beside 1,000 puts/s", "keys/s", results,
              lambda one: one.turn.operations["list"].key_rate, goal=50)


def counts(options: Options) -> Iterator[Row]:
    """Nine of ten counts follow a put, so a cache can't answer the median one."""
    results = filled(options).run(
        {"put": {"kind": "put", "weight": 9}, "count": {"kind": "count"}}, clients=1)
    yield row("Count of all keys after a put, 1 / median latency", "/s", results,
              lambda one: 1 / one.turn.operations["count"].latency(50), goal=30)


def mix(options: Options) -> Iterator[Row]:
    """Also writes the report that the README shows."""
    pair = filled(options)
    operations = {"read": {"kind": "range", "weight": 19, "distribution": "zipfian"},
                  "update": {"kind": "put", "distribution": "zipfian"}}
    results = pair.run(operations, clients=100)
    yield rate_row("95% reads and 5% puts of Zipfian keys, 100 in flight", results)
    case = Case(
        pair.workload(operations, clients=100, name=f"95% reads of {options.keys:,} keys"),
        {side.name: [one.turn for one in own]
         for side, own in zip(pair.sides, results, strict=True)})
    run = Run(targets={side.name: side.target.urls[0] for side in pair.sides}, cases=[case])
    path = results_path(options.keys).with_suffix(".html")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(render(run), encoding="utf-8")


def watch_events(options: Options) -> Iterator[Row]:
    results = filled(options).run(PUTS, clients=10, watchers=[{"streams": 10, "per_stream": 10}])
    yield rate_row("Events to 100 watches, from 10 writers", results, "watch")


def leases(options: Options) -> Iterator[Row]:
    yield rate_row("Leases granted and revoked", filled(options).run({"grant": {"kind": "grant"}}))
