"""Prints how much quota a value takes in etcd and in kvnode: the table in docs/reference/limits.md.

Run `python -m bench.features.value_sizes`. Each size is loaded into new servers. The figures don't
depend on the machine or its load.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from kvnode import Client, put
from kvnode.base.limits import MIB
from tests.support.servers.cluster import Cluster, EtcdCluster

SIZES = (256, 1000, 2100, 3000, 4200, 5000, 7000, 8192, 10_000, 20_000)
KEY = "/registry/pods/default/service-{:09d}"
LOAD_BYTES = 16 * MIB
KEYS_MAX = 20_000
TXN_PUTS = 10


def bytes_per_key(kind: type[Cluster], value_bytes: int) -> float:
    """Returns the database's bytes in use for each key. Keys are put in a scattered order."""
    count = min(KEYS_MAX, LOAD_BYTES // value_bytes) // TXN_PUTS * TXN_PUTS
    keys = [KEY.format(n * 7919 % count) for n in range(count)]
    with TemporaryDirectory() as folder:
        cluster = kind(Path(folder), 1)
        try:
            cluster.start()
            with Client(f"http://{cluster.nodes[0].address}") as client:
                for at in range(0, count, TXN_PUTS):
                    client.txn(then=[put(k, bytes(value_bytes)) for k in keys[at : at + TXN_PUTS]])
            cluster.stop()  # until a flush, kvnode only estimates the size
            cluster.start()
            return cluster.status(cluster.nodes[0]).dbSizeInUse / count
        finally:
            cluster.kill()


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", type=int, default=SIZES, help="of values, in bytes")
    print("| value | in etcd | in kvnode | ratio |\n|---|---|---|---|")
    for size in parser.parse_args(argv).sizes:
        theirs, ours = (bytes_per_key(kind, size) for kind in (EtcdCluster, Cluster))
        print(f"| {size:,} | {theirs:,.0f} | {ours:,.0f} | {ours / theirs:.2f} |", flush=True)


if __name__ == "__main__":
    main()
