"""The comparison with NATS is fair only if NATS calls fsync, and the programs count correctly."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from bench.harness.rows import ROOT
from bench.native import programs
from bench.native.nats_cluster import leader_first, running_nats
from bench.native.programs import Job
from kvnode import Client
from tests.support.servers.node import Node


@contextmanager
def tracing_fsyncs(pid: int, trace: Path) -> Iterator[None]:
    argv = ["strace", "-f", "-y", "-e", "trace=fsync,fdatasync", "-o", trace, "-p", str(pid)]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as tracer:
        try:
            assert "attached" in tracer.stderr.readline()
            yield
        finally:
            tracer.terminate()


@pytest.mark.slow(seconds=100)
@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_nats_fsyncs_each_put_on_a_quorum(tmp_path: Path) -> None:
    puts = 200
    with running_nats(tmp_path) as members, ExitStack() as stack:
        programs.fill([members[0].endpoint], keys=1)
        for member in members:
            stack.enter_context(tracing_fsyncs(member.pid, tmp_path / member.member_name))
        programs.fill([leader_first(members)[0].endpoint], tasks=1, keys=puts)
    traces = [(tmp_path / member.member_name).read_text() for member in members]
    fsyncs = [len(re.findall(r"sync\(\d+<.*/msgs/\d+\.blk>", trace)) for trace in traces]
    print("fsyncs of message files:", fsyncs)
    assert sum(fsyncs) >= 2 * puts


@pytest.mark.slow(seconds=60)
@pytest.mark.parametrize("program", [programs.go, programs.python, programs.javascript])
def test_a_program_counts_only_executed_puts(tmp_path: Path, program: programs.Program) -> None:
    job = Job("put", connections=2, tasks=10, seconds=1, warm_up_seconds=0)
    with Node(tmp_path) as node, Client(node.endpoint) as client:
        printed = subprocess.check_output(
            [*program(ROOT), *programs.arguments(job, [node.endpoint])], timeout=60
        )
        counted = int(printed.splitlines()[-1].split()[0])
        assert 0 < counted < client.status().header.revision
