"""A quiet cluster: a few clients, each of which waits for its answer.

Single rounds differ by 15% here, so take many short ones:

    make bench ARGS="few_clients one_client --seconds 1 --rounds 11"
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.comparisons import etcd_benchmark
from bench.harness.rows import Options, Row
from bench.harness.servers import PUTS, Metered, Pair, Side, both_running, rate_row


def few_clients(options: Options) -> Iterator[Row]:
    with both_running(options, 3) as sides:
        for kind in ("put", "read"):
            for clients in (1, 10):
                yield etcd_benchmark.rate_row(options, sides, kind, clients)
        yield from etcd_benchmark.steady_rows(options, sides)


def one_client(options: Options) -> Iterator[Row]:
    options = options.scaled(0.01)
    alone = {"clients": 1, "conns": 1, "watchers": []}
    with both_running(options, 3) as sides:
        pair = Pair(options, sides)

        def through_follower(side: Side) -> Metered:
            return side.run(pair.workload(PUTS, **alone), urls=side.target.urls[1:2])

        yield rate_row("Puts to the leader", pair.run(PUTS, **alone))
        yield rate_row(
            "Puts to the leader, with a watch on each member",
            pair.run(PUTS, clients=1, conns=3, watchers=[{"streams": 3}]),
            "put",
        )
        yield rate_row("Puts through a follower", pair.measure_both(through_follower))
    with both_running(options, 1) as sides:
        yield rate_row("Puts to a sole member", Pair(options, sides).run(PUTS, **alone))
