"""Runs h2load against a gRPC port.

h2load repeats one prepared body, so all requests use the same key, which is etcd's best case.
kvnode's native load generator uses the whole key space. h2load can't see gRPC errors in trailers,
so `run` checks that every write advanced the store's revision.
"""

from __future__ import annotations

import re
import shutil
import statistics
import struct
import subprocess
from pathlib import Path
from typing import NamedTuple

from bench.common import Sample, children_cpu
from bench.peers import revision
from kvnode._core.loadgen.loadcore import key_text
from kvnode.proto import rpc_pb2 as pb
from tests.support.etcd import Etcd
from tests.support.node import Node

VALUE = b"h" * 256
WARM_UP_SECONDS = 1


class H2Result(NamedTuple):
    """The result of an h2load run. The CPU seconds include the warm-up."""

    requests: int
    per_second: float
    tool_cpu: float
    server_cpu: float
    p50_us: float
    p99_us: float


def body_of(message: object, path: Path) -> Path:
    """Writes a message to `path` as an uncompressed gRPC request body."""
    raw = message.SerializeToString()  # type: ignore[attr-defined]
    path.write_bytes(b"\0" + struct.pack(">I", len(raw)) + raw)
    return path


def put_body(seed: int, path: Path) -> Path:
    """Writes the body of a Put of one preloaded key."""
    return body_of(pb.PutRequest(key=key_text(seed, 0), value=VALUE), path / "put.grpc")


def range_body(seed: int, path: Path) -> Path:
    """Writes the body of a linearizable Range of one preloaded key."""
    return body_of(pb.RangeRequest(key=key_text(seed, 0)), path / "range.grpc")


def txn_body(seed: int, path: Path, puts: int) -> Path:
    """Writes the body of a Txn that puts the first preloaded keys."""
    ops = [
        pb.RequestOp(request_put=pb.PutRequest(key=key_text(seed, number), value=VALUE))
        for number in range(puts)
    ]
    return body_of(pb.TxnRequest(success=ops), path / "txn.grpc")


def run(server: Etcd | Node, method: str, body: Path, clients: int, streams: int,
        seconds: float = 0.0, requests: int = 0, url: str = "") -> H2Result:
    """Runs load for `seconds`, or sends `requests` and records their latencies.

    `url` defaults to the server's plaintext client port. Raises RuntimeError if a request fails.
    """
    url = url or f"http://127.0.0.1:{server.port}"
    program = shutil.which("h2load")
    if program is None:
        raise SystemExit("h2load is missing: apt-get install nghttp2-client")
    log = body.with_suffix(".log")
    log.unlink(missing_ok=True)
    amount = ["-D", f"{seconds:g}", f"--warm-up-time={WARM_UP_SECONDS}"]
    if requests:
        amount = ["-n", str(requests), f"--log-file={log}"]
    before = revision(server)
    tool, cpu = children_cpu(), server.cpu_seconds()
    done = subprocess.run(
        [program, *amount, "-c", str(clients), "-m", str(streams), "-t", "1", "-d", str(body),
         "-H", "content-type: application/grpc", "-H", "te: trailers",
         f"{url}/etcdserverpb.KV/{method}"],
        capture_output=True, text=True, check=True,
    )
    tool, cpu = children_cpu() - tool, server.cpu_seconds() - cpu
    total = re.search(r"requests: (\d+) total.*?(\d+) succeeded, (\d+) failed", done.stdout)
    speed = re.search(r"finished in [^,]+, ([\d.]+) req/s", done.stdout)
    if not total or not speed or int(total[3]) or not int(total[2]):
        raise RuntimeError(f"h2load:\n{done.stdout}{done.stderr}")
    succeeded = int(total[2])
    if method != "Range" and revision(server) - before < succeeded:
        raise RuntimeError("h2load's writes were not all executed")
    times = []
    if requests:
        times = sorted(float(line.split()[2]) for line in log.read_text().splitlines())
    return H2Result(
        succeeded, float(speed[1]), tool, cpu,
        statistics.median(times) if times else 0.0,
        times[int(len(times) * 0.99)] if times else 0.0,
    )


def throughput(server: Etcd | Node, method: str, body: Path, clients: int, streams: int,
               seconds: float, url: str = "") -> Sample:
    """Measures requests per second for `seconds`."""
    result = run(server, method, body, clients, streams, seconds, url=url)
    # The CPU times include the warm-up, so scale them to the measured period.
    share = seconds / (seconds + WARM_UP_SECONDS)
    return Sample(result.per_second, result.server_cpu * share, result.tool_cpu * share)
