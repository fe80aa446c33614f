"""Times transactions that pass over many keys, on etcd and on kvnode. Fails if one is refused.

Run `python -m bench.features.large_transactions`, and again with `--scale 10`.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from kvnode import Client
from kvnode.base.codes import Kind
from tests.oracle.requests import Compare, Delete, Put, Range, Txn
from tests.support.servers.cluster import Cluster, EtcdCluster

SERVERS = {"etcd": EtcdCluster, "kvnode": Cluster}
TXN_PUTS = 10_000


def fill(client: Client, prefix: bytes, count: int) -> None:
    for at in range(0, count, TXN_PUTS):
        puts = tuple(Put(b"%s%08d" % (prefix, n), b"v") for n in range(at, at + TXN_PUTS))
        client.call(Kind.TXN, Txn((), puts).encode())


def delete_ten_prefixes(client: Client, scale: int) -> Txn:
    for n in range(10):
        fill(client, b"%d/" % n, 20_000 * scale)
    return Txn((), tuple(Delete(b"%d/" % n, b"%d0" % n) for n in range(10)))


def clear_after_deleted_keys(client: Client, scale: int) -> Txn:
    for n in range(scale):
        fill(client, b"q/%d/" % n, 270_000)
        client.delete(b"q/%d/" % n, prefix=True)
    client.put("q/live", "v")
    all_exist = Compare(b"q/", target=0, result=1, end=b"q0")
    return Txn((all_exist,), (Range(b"q/", b"q0"), Delete(b"q/", b"q0")))


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=1, help="1 means 200,000 and 270,000 keys")
    parser.add_argument("--servers", nargs="+", choices=SERVERS, default=list(SERVERS))
    args = parser.parse_args(argv)
    print("| server | transaction | seconds |\n|---|---|---|")
    for name in args.servers:
        with TemporaryDirectory() as folder:
            cluster = SERVERS[name](Path(folder), 1, f"--max-txn-ops={TXN_PUTS}")
            try:
                cluster.start()
                with Client(f"http://{cluster.nodes[0].address}", timeout=120) as client:
                    for prepare in delete_ten_prefixes, clear_after_deleted_keys:
                        body = prepare(client, args.scale).encode()
                        started = time.monotonic()
                        client.call(Kind.TXN, body)
                        seconds = time.monotonic() - started
                        assert client.range("", prefix=True, count_only=True).count == 0
                        print(f"| {name} | {prepare.__name__} | {seconds:.2f} |", flush=True)
            finally:
                cluster.kill()


if __name__ == "__main__":
    main()
