"""Measures the `kvnode bench` command itself, against etcd's `benchmark` and h2load."""

from __future__ import annotations

import os
import re
import resource
import shutil
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from operator import call
from pathlib import Path

import msgspec

from bench.harness.rows import Options, Row
from bench.harness.servers import Side, alternate, running
from kvnode.loadgen.results import ALL, Measurement, Run
from kvnode.proto import rpc_pb2
from tests.support.servers.etcd import find

SHAPE = ("--conns=10", "--clients=1000", "--key-size=56", "--val-size=256", "--key-space-size=1")
KEY = b"k" * 56


def execute(*words: object) -> tuple[str, resource.struct_rusage]:
    """Returns a command's output, and the resources that it used."""
    with subprocess.Popen(
        [str(word) for word in words], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise RuntimeError(f"{words[0]} failed: {output[-1000:]}")
    return output, usage


def _peak_mib(*words: str) -> float:
    """Returns a command's peak memory. Its `ru_maxrss` would include this process's peak."""
    kib = 0
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        status = Path(f"/proc/{process.pid}/status")
        while found := re.search(r"VmHWM:\s*(\d+)", status.read_text()):
            kib = int(found[1])
            time.sleep(0.1)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, words)
    return kib / 1024


def _command(side: Side, *words: str) -> list[str]:
    return [sys.executable, "-m", "kvnode", "bench", "--endpoints", side.node.address, *words]


def _measure(side: Side, *words: str) -> Measurement:
    output, _ = execute(*_command(side, *SHAPE, "-wjson", *words))
    run = msgspec.json.decode(output.splitlines()[-1], type=Run)
    ((measurement,),) = run.cases[0].measurements.values()
    return measurement


def cpu(options: Options) -> Iterator[Row]:
    """Both tools send the same puts to kvnode. Python's start-up is left out."""
    total = int(10_000 * options.seconds)

    def theirs() -> float:
        _, usage = execute(
            find("benchmark"), "put", "--endpoints", side.node.address, *SHAPE, f"--total={total}"
        )
        return (usage.ru_utime + usage.ru_stime) / total * 1e6

    def ours() -> float:
        return _measure(side, "put", f"--total={total}").generator_cpu / total * 1e6

    with running(options, "kvnode") as side:
        yield Row(
            "CPU for each put, against etcd's `benchmark`",
            "µs",
            *alternate(options.rounds, [theirs, ours], call),
            higher=False,
        )


def throughput(options: Options, server: str) -> Iterator[Row]:
    if not shutil.which("h2load"):
        raise RuntimeError("h2load is missing: install the package nghttp2-client")
    duration, warm_up = f"{options.seconds * 200:.0f}ms", f"{options.seconds * 40:.0f}ms"

    def theirs(method: str, body: bytes) -> float:
        path = options.folder / "request"
        path.write_bytes(struct.pack(">BI", 0, len(body)) + body)
        output, _ = execute(
            "timeout",
            60 + options.seconds,
            "h2load",
            "-c10",
            "-m100",
            "-D",
            duration,
            "--warm-up-time",
            warm_up,
            "-d",
            path,
            "-H",
            "content-type: application/grpc",
            "-H",
            "te: trailers",
            f"{side.target.urls[0]}/etcdserverpb.KV/{method}",
        )
        return float(re.search(r"([\d.]+) req/s", output)[1])

    def ours(method: str) -> float:
        measurement = _measure(side, method.lower(), "--duration", duration, "--warm-up", warm_up)
        return measurement.operations[ALL].rate

    put = rpc_pb2.PutRequest(key=KEY, value=os.urandom(256))
    name = "baseline" if server == "etcd" else server
    with running(options, name) as side, side.target.client() as client:
        client.put(put.key, put.value)
        for method, request in (("Range", rpc_pb2.RangeRequest(key=KEY)), ("Put", put)):
            tools = partial(theirs, method, request.SerializeToString()), partial(ours, method)
            yield Row(
                f"{method} of one key on {server}, against h2load",
                "/s",
                *alternate(options.rounds, tools, call),
            )


def memory(options: Options) -> Iterator[Row]:
    """With the default --seconds, this compares ten minutes with one."""
    short, long = 6 * options.seconds, 60 * options.seconds
    with running(options, "kvnode") as side:
        command = _command(
            side,
            "ycsb-d",
            "--verify",
            "--streams=1",
            "--rate=20000",
            f"--key-space-size={options.keys // 10}",
        )
        peaks = [[_peak_mib(*command, f"--duration={seconds}s")] for seconds in (short, long)]
    yield Row(f"Peak memory in {long:g} s, against {short:g} s", "MiB", *peaks, False)
