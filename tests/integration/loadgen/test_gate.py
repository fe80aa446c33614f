"""Relative objectives against real servers: the guide's CI job and program, and bench/gate.py."""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml

from bench import gate
from kvnode import Client
from kvnode.base.errors import CallerError
from kvnode.loadgen.api import compare, measure
from kvnode.loadgen.target import Target
from tests.integration.loadgen.loads import ETCD, needs_etcd, url
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.paths import ROOT
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node

GUIDE = (ROOT / "docs/guides/run-a-load-test.md").read_text()
FAR_SECONDS = 0.1
"""A round trip that no noise of a test machine comes near."""


def block(language: str, containing: str) -> str:
    [text] = (b for b in re.findall(rf"(?s)```{language}\n(.*?)```", GUIDE) if containing in b)
    return text


@pytest.fixture(params=["kvnode", ETCD])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Node | Etcd]:
    if needs_etcd(request.param):
        with Etcd(tmp_path / "etcd") as etcd:
            yield etcd
    else:
        yield request.getfixturevalue("node")


@pytest.mark.slow(seconds=15)
def test_a_distant_target_has_regressed(
    bench: Callable[..., str], server: Node | Etcd, tmp_path: Path
) -> None:
    with TcpProxy(server.port, round_trip=FAR_SECONDS) as proxy:
        said = bench(
            f"range --target near={server.address} --target far={proxy.address} --rounds 10 "
            "--total 3 --clients 3 --conns 1 --key-space-size 5 --slo p50<=+10% -w markdown "
            f"--save {tmp_path / 'run.json'}",
            11,
        )
    assert "kvnode bench: regressed" in said and "Regressed: range on far, p50<=+10%" in said
    assert compare(tmp_path / "run.json", slo="p50<=+100000000%").verdict == "passed"


def test_python_measures_and_cleans_up(server: Node | Etcd) -> None:
    targets = [Target(name, [url(server)], timeout=60) for name in "ab"]
    result = measure(targets, "put", slo="p99<=+10%,max<1h", rounds=2, total=5, verify=True)
    assert [(check.verdict, check.rounds_needed) for check in result.checks] == [
        ("inconclusive", 100),
        ("passed", None),
    ]
    with Client(url(server), timeout=60) as client:
        assert not client.range("", prefix=True).kvs


@pytest.mark.parametrize(
    ("names", "arguments", "complaint"),
    [
        ("", {}, "at least one target"),
        ("aa", {}, "no name twice"),
        ("a", {"rounds": 0}, "at least 1"),
        ("a", {"slo": "p99<+10%"}, "needs a baseline"),
        ("a", {"raet": 5}, "`raet` is not a field"),
    ],
)
def test_wrong_arguments_send_nothing(names: str, arguments: dict, complaint: str) -> None:
    with pytest.raises(CallerError, match=complaint):
        measure([Target(name, ["http://127.0.0.1:1"]) for name in names], "put", **arguments)


def test_the_benchmark_has_the_settings_of_the_guide() -> None:
    flags = [f"--{name.replace('_', '-')} {value}" for name, value in gate.SETTINGS.items()]
    flags += [f"bench {gate.WORKLOAD} ", f"--rounds {gate.ROUNDS} ", gate.OBJECTIVES[0]]
    for text in block("sh", "--target old="), block("yaml", "jobs:"):
        assert [flag for flag in flags if flag not in text] == []


@pytest.mark.slow(seconds=15)
def test_the_job_of_the_guide(node: Node, tmp_path: Path) -> None:
    steps = yaml.safe_load(block("yaml", "jobs:"))["jobs"]["compare"]["steps"]
    [script] = (step["run"] for step in steps if step.get("name") == "Measure")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with TcpProxy(node.port, round_trip=FAR_SECONDS / 2) as proxy:
        variables = {"PATH": path, "OLD": url(node), "NEW": f"http://{proxy.address}"}
        done = subprocess.run(
            ["bash", "-ec", script], cwd=tmp_path, env=os.environ | variables, timeout=300
        )
    assert done.returncode == 11
    assert "kvnode bench: regressed" in (tmp_path / "summary.md").read_text()


@pytest.mark.slow(seconds=5)
def test_the_program_of_the_guide(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    program = re.sub(r"127\.0\.0\.1:\d+", node.address, block("python", "measure("))
    exec(program.replace("rounds=24", "rounds=1").replace("yesterday", "today"), {})
    said = capsys.readouterr().out
    assert said.startswith("inconclusive\n") and "run 2/new, p99<=+10%" in said


@pytest.mark.slow(seconds=10)
def test_the_benchmark_counts_the_verdicts(capsys: pytest.CaptureFixture[str]) -> None:
    gate.main(["--runs", "2", "--rounds", "1"])
    counts = re.findall(r"(?m)^\| (\w+) \| `p50<=\+10%` \| \S+ (.*)", capsys.readouterr().out)
    assert counts == [(row, "| 0 | 2 | 0 | 0 |") for row in gate.ROWS]
