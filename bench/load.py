"""Builds and runs load.c, a load generator with a token and a certificate per connection.

`check` compares it with h2load on a plaintext port:

    python -m bench.load --rounds 5
"""

from __future__ import annotations

import argparse
import json
import subprocess
from pathlib import Path
from typing import NamedTuple

from bench import common, h2, peers
from bench.common import Row, Sample
from tests.support.etcd import Etcd
from tests.support.node import Node

SOURCE = Path(__file__).with_suffix(".c")
PROGRAM = common.ROOT / "build" / "load"


class Identity(NamedTuple):
    """The credential files for load.c, and the TLS port. Port 0 selects the plaintext port."""

    tokens: Path | None = None
    certificates: Path | None = None
    authority: Path | None = None
    port: int = 0


ANONYMOUS = Identity()


def program() -> Path:
    """Returns the generator's path, and rebuilds it first if its source has changed."""
    if not PROGRAM.exists() or PROGRAM.stat().st_mtime < SOURCE.stat().st_mtime:
        PROGRAM.parent.mkdir(exist_ok=True)
        libraries = ["-lnghttp2", "-lssl", "-lcrypto"]
        done = subprocess.run(["cc", "-O2", "-o", PROGRAM, SOURCE, *libraries],
                              capture_output=True, text=True)  # fmt: skip
        if done.returncode:
            raise SystemExit(f"{done.stderr}\nload.c needs libnghttp2-dev and libssl-dev")
    return PROGRAM


def command_line(server: Etcd | Node, path: str, body: Path, identity: Identity,
                 connections: int, streams: int, seconds: float) -> list[str]:
    """Returns the generator's command line."""
    flags = {"-T": identity.tokens, "-C": identity.certificates, "-A": identity.authority}
    given = [word for flag, file in flags.items() if file for word in (flag, str(file))]
    return [
        str(program()), "-p", str(identity.port or server.port), "-m", path, "-d", str(body), "-c",
        str(connections), "-s", str(streams), "-t", f"{seconds:g}", *given,
    ]  # fmt: skip


def run(server: Etcd | Node, path: str, body: Path, identity: Identity = ANONYMOUS,
        connections: int = 100, streams: int = 10, seconds: float = 4.0,
        wanted: str = "per_second") -> Sample:
    """Runs the generator once. Raises RuntimeError if any request is refused.

    `wanted` selects the sample's value: "per_second", or a percentile such as "p99_us".
    """
    tool, cpu = common.children_cpu(), server.cpu_seconds()
    done = subprocess.run(command_line(server, path, body, identity, connections, streams, seconds),
                          capture_output=True, text=True)  # fmt: skip
    tool, cpu = common.children_cpu() - tool, server.cpu_seconds() - cpu
    if done.returncode:
        raise RuntimeError(f"load: {done.stderr}")
    result = json.loads(done.stdout)
    if result["refused"] or not result["requests"]:
        raise RuntimeError(f"load {path}: {done.stdout}")
    result["per_second"] = result["requests"] / result["seconds"]
    share = seconds / (seconds + h2.WARM_UP_SECONDS)
    return Sample(result[wanted], cpu * share, tool * share,
                  f"p50 {result['p50_us'] / 1000:.1f} ms, p99 {result['p99_us'] / 1000:.1f} ms")


def check(args: argparse.Namespace) -> list[Row]:
    """Compares h2load (in the etcd column) with load.c, on one node without TLS."""
    rows = []
    with peers.folder(args) as path, peers.node(args, path) as node:
        for method, body in (("Put", h2.put_body), ("Range", h2.range_body)):
            file, row = body(args.seed, args.dir), Row(
                f"gRPC {method}, 100 x 10: h2load, and load.c", "/s", 0.8, 1, True)
            if method == "Range":
                h2.run(node, "Put", h2.put_body(args.seed, args.dir), 1, 1, requests=1)
            for _ in range(args.rounds):
                other = h2.run(node, method, file, 100, 10, args.seconds)
                row.etcd.append(Sample(other.per_second, other.server_cpu, other.tool_cpu))
                row.kvnode.append(run(node, f"/etcdserverpb.KV/{method}", file,
                                      seconds=args.seconds))  # fmt: skip
            rows.append(row)
    return rows


if __name__ == "__main__":
    common.script("Is the load generator as fast as h2load?", check)
