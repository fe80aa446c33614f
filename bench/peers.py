"""Starts and preloads the etcd and kvnode servers for a benchmark.

Both run with their defaults, which sync every write, and with the same raised quota. Each has its
own directory under --dir, which is removed at the end.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import grpc

from bench import gen
from bench.common import progress
from kvnode._core.loadgen.loadcore import encode_put_batches
from kvnode.loadgen import bulk
from kvnode.proto import rpc_pb2 as pb
from tests.support.authority import Certificate
from tests.support.etcd import QUOTA_BYTES, Etcd, find, why_missing
from tests.support.node import Node
from tests.support.process import free_ports

FILE_KEYS_MAX = 1_000_000
FEED_BYTES = 1 << 20


class Feed(NamedTuple):
    """The results that the Go feeder prints."""

    keys: int
    seconds: float
    keys_per_s: float
    cpu_s: float
    p50_us: int
    p99_us: int
    p999_us: int
    max_us: int


@contextlib.contextmanager
def folder(args: argparse.Namespace) -> Iterator[Path]:
    """Yields an empty directory and removes it afterwards."""
    path = Path(tempfile.mkdtemp(dir=args.dir))
    try:
        yield path
    finally:
        shutil.rmtree(path)


def etcd(path: Path) -> Etcd:
    """Returns a new etcd server that is not started yet."""
    if find("etcd") is None:
        raise SystemExit(why_missing())
    return Etcd(path / "etcd")


def node(args: argparse.Namespace, path: Path) -> Node:
    """Returns a new kvnode server that is not started yet."""
    return Node(path / "node", "--quota-backend-bytes", str(QUOTA_BYTES), *args.node_flag)


def add_tls_port(server: Etcd | Node, certificate: Certificate) -> int:
    """Gives a server that is not started yet a second client port, with TLS, and returns it.

    HTTP/1.1 moves to a third port, because etcd's TLS is several times slower on a shared one.
    """
    port, http = free_ports(2)
    server.argv[server.argv.index("--listen-client-urls") + 1] += f",https://127.0.0.1:{port}"
    server.argv += [f"--listen-client-http-urls=http://127.0.0.1:{http}",
                    f"--cert-file={certificate.cert}", f"--key-file={certificate.key}"]
    return port


def record_files(args: argparse.Namespace, count: int,
                 value_bytes: int = gen.VALUE_BYTES) -> list[Path]:
    """Returns files with the seed's first `count` records. They are cached in --dir."""
    paths = []
    for first in range(0, count, FILE_KEYS_MAX):
        n = min(FILE_KEYS_MAX, count - first)
        path = args.dir / f"records-{args.seed}-{first}-{n}-{value_bytes}.bin"
        if not path.exists():
            progress(f"writing {path.name}")
            partial = path.with_suffix(".partial")
            gen.write_records(partial, args.seed, n, first, value_bytes)
            partial.rename(path)
        paths.append(path)
    return paths


def feeder(server: Etcd, path: Path, **flags: float) -> Feed:
    """Runs the Go feeder on a record file, with the given command-line flags."""
    program = find("feeder")
    if program is None:
        raise SystemExit(why_missing())
    words = [word for name, value in flags.items() for word in (f"-{name}", f"{value:g}")]
    done = subprocess.run(
        [str(program), "-endpoints", server.endpoint, "-file", str(path), *words],
        capture_output=True, text=True,
    )
    if done.returncode:
        raise RuntimeError(f"feeder: {done.stderr}")
    printed = json.loads(done.stdout)
    return Feed(**{name: printed[name] for name in Feed._fields})


def preload(args: argparse.Namespace, server: Etcd | Node, count: int,
            value_bytes: int = gen.VALUE_BYTES) -> None:
    """Puts the first `count` records into a server."""
    for path in record_files(args, count, value_bytes):
        if isinstance(server, Etcd):
            feeder(server, path, clients=50, batch=max(1, min(100, FEED_BYTES // value_bytes)))
        else:
            batch = max(1, min(1000, FEED_BYTES // value_bytes))
            bulk.feed(server.endpoint, encode_put_batches(path.read_bytes(), batch))
    progress(f"{server.name}: {count:,} keys preloaded")


def revision(server: Etcd | Node) -> int:
    """Returns the store's revision."""
    with grpc.insecure_channel(f"127.0.0.1:{server.port}") as channel:
        call = channel.unary_unary("/etcdserverpb.KV/Range")
        response = call(pb.RangeRequest(key=b"none").SerializeToString(), timeout=30)
    return pb.RangeResponse.FromString(response).header.revision


@contextlib.contextmanager
def loaded(args: argparse.Namespace, count: int,
           value_bytes: int = gen.VALUE_BYTES) -> Iterator[dict[str, Etcd | Node]]:
    """Yields a running server for each side, preloaded with `count` keys."""
    with folder(args) as path, contextlib.ExitStack() as stack:
        servers: dict[str, Etcd | Node] = {}
        for side in (args.only,) if args.only else ("etcd", "kvnode"):
            server = etcd(path) if side == "etcd" else node(args, path)
            stack.enter_context(server)
            preload(args, server, count, value_bytes)
            servers[side] = server
        yield servers
