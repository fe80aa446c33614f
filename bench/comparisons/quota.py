"""How much of the quota a key takes. The figures don't depend on the machine's speed."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.rows import Options, Row
from bench.harness.servers import SIDES, unstarted, urls_of
from kvnode import Client, put
from kvnode.base.limits import MIB

SIZES = (256, 1000, 2100, 3000, 4200, 5000, 7000, 8192, 10_000, 20_000)
KEY = "/registry/pods/default/service-{:09d}"
LOAD_BYTES = 16 * MIB
TXN_PUTS = 10


def rows(options: Options) -> Iterator[Row]:
    for size in SIZES:
        baseline, kvnode = ([_bytes_per_key(options, name, size)] for name in SIDES)
        yield Row(f"A value of {size:,} bytes", "bytes", baseline, kvnode, higher=False)


def _bytes_per_key(options: Options, name: str, value_bytes: int) -> float:
    """Returns a new database's bytes in use for each key. Keys are put in a scattered order."""
    count = min(options.keys // 50, LOAD_BYTES // value_bytes) // TXN_PUTS * TXN_PUTS
    puts = [put(KEY.format(n * 7919 % count), bytes(value_bytes)) for n in range(count)]
    with unstarted(options, name) as cluster:
        cluster.start()
        with Client(urls_of(cluster.nodes)) as client:
            for at in range(0, count, TXN_PUTS):
                client.txn(then=puts[at : at + TXN_PUTS])
        cluster.stop()  # until a flush, kvnode only estimates the size
        cluster.start()
        return cluster.status(cluster.nodes[0]).dbSizeInUse / count
