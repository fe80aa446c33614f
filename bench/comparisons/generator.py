"""Measures the `kvnode bench` command itself, against etcd's `benchmark`."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from collections.abc import Iterator
from operator import call

import msgspec

from bench.harness.rows import Options, Row
from bench.harness.servers import Side, alternate, running
from kvnode.loadgen.results import Measurement, Run
from tests.support.servers.etcd import find

SHAPE = ("--conns=10", "--clients=1000", "--key-size=56", "--val-size=256", "--key-space-size=1")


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
