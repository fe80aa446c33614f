"""Compares member commands: etcdctl against etcd, and etcdctl and `kvnode` against kvnode.

Each cluster has three members. Ids, ports and times are replaced by names before comparing.
"""

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.servers.cluster import Cluster
from tests.support.servers.etcd import EtcdMember, etcd_cluster, find, why_missing
from tests.support.servers.node import CLI, Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

COMMAND_SECONDS_MAX = 40
UNKNOWN = "77"


class Result(NamedTuple):
    """The result of a command."""

    status: int
    out: list[str]
    error: str


class Ctl:
    """Runs etcdctl or kvnode against the members of a cluster."""

    def __init__(
        self,
        argv: Sequence[str],
        endpoints: Sequence[str],
        members: Sequence[Node | EtcdMember],
        native: Sequence[str] = (),
    ) -> None:
        self.argv = [*argv, "--endpoints", ",".join(endpoints)]
        self.new_port = free_ports(2)
        self.names: dict[str, str] = {}
        for number, member in enumerate(members):
            self.names[f"127.0.0.1:{member.port}"] = f"client-{number}"
            self.names[member.peer_url.removeprefix("http://")] = f"peer-{number}"
        for number, endpoint in enumerate(native):
            self.names[endpoint] = f"http://client-{number}"
        for number, port in enumerate(self.new_port):
            self.names[f"127.0.0.1:{port}"] = f"new-{number}"
        self.ids: dict[str, str] = {}

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.argv, *words], capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX
        )

    def learn(self) -> None:
        """Records the ids of the cluster and its current members."""
        for line in self.run("member", "list").stdout.splitlines():
            number, _, name = line.split(", ")[:3]
            self.ids.setdefault(name or "new", number)
        listed = json.loads(self.run("member", "list", "-w", "json").stdout)
        self.ids["cluster"] = f"{listed['header']['cluster_id']:x}"

    def __call__(self, *words: str) -> Result:
        """Runs a command. {NAME} expands to that member's id, and {0} and {1} to new peer URLs."""
        urls = [f"http://127.0.0.1:{port}" for port in self.new_port]
        done = self.run(*(word.format(*urls, **self.ids) for word in words))
        lines = [self.plain(line) for line in done.stdout.splitlines()]
        errors = [self.plain(e) for e in done.stderr.splitlines() if e.startswith("Error: ")]
        return Result(done.returncode, sorted(lines), "\n".join(errors))

    def plain(self, line: str) -> str:
        for text, name in self.names.items():
            line = line.replace(text, name)
        for name, number in self.ids.items():
            line = re.sub(rf" *\b{number}\b", f" <{name}>", line)
        line = re.sub(r"took = \S+", "took = TIME", line)
        if match := re.fullmatch(r'(ETCD_INITIAL_CLUSTER=)"(.*)"', line):
            return match[1] + ",".join(sorted(match[2].split(",")))
        return line

    def json(self, *words: str) -> object:
        """Returns a command's JSON output with numbers masked and kvnode's extra field removed."""
        done = self.run(*words, "-w", "json")
        assert done.returncode == 0, done.stderr

        def strip(value: object) -> object:
            if isinstance(value, dict):
                return {k: strip(v) for k, v in value.items() if k != "zmqURLs"}
            if isinstance(value, list):
                return sorted((strip(v) for v in value), key=str)
            return self.plain(value) if isinstance(value, str) else type(value).__name__

        return strip(json.loads(done.stdout))


@contextlib.contextmanager
def etcd(folder: Path) -> Iterator[Ctl]:
    members, program = etcd_cluster(folder, 3), find("etcdctl")
    assert program is not None
    with contextlib.ExitStack() as stack:
        for member in members:
            stack.callback(member.kill)
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda member: member.start(), members))
        yield Ctl([str(program)], [f"127.0.0.1:{m.port}" for m in members], members)


@contextlib.contextmanager
def kvnode(folder: Path, natively: bool) -> Iterator[Ctl]:
    cluster = Cluster(folder, 3)
    try:
        cluster.start()
        native = [node.endpoint for node in cluster.nodes]
        ports = [f"127.0.0.1:{node.port}" for node in cluster.nodes]
        if natively:
            yield Ctl(CLI, native, cluster.nodes, native)
        else:
            yield Ctl([str(find("etcdctl"))], ports, cluster.nodes)
        cluster.settle()
        cluster.stop()
    finally:
        cluster.kill()
    cluster.fsck()


def scenario(c: Ctl) -> list[object]:
    """Runs typical operator commands and returns each one with its result."""
    # Members publish their names once they are serving.
    wait_until(lambda: c.run("member", "list").stdout.count(" started, n") == 3)
    c.learn()
    results: list[object] = []

    def record(*words: str) -> None:
        results.append((words, c(*words)))

    record("member", "list")
    record("member", "list", "--consistency", "s")
    results.append(c.json("member", "list"))
    record("endpoint", "health", "--cluster")
    health = c.json("endpoint", "health", "--cluster")
    assert isinstance(health, list)
    results.append([row.pop("took") and row for row in health])
    rows = [line.split(", ") for line in c("endpoint", "status", "--cluster").out]
    results.append([(row[0], row[1], len(row), row[9], row[13:]) for row in rows])
    assert [row[8] for row in rows].count("true") == 1
    hashes = [line.split(", ") for line in c("endpoint", "hashkv", "--cluster").out]
    results.append([row[0] for row in hashes])
    assert len({row[1] for row in hashes}) == 1 and len(hashes) == 3

    added: list[Result] = []

    def add() -> bool:
        added.append(c("member", "add", "d", "--peer-urls={0}", "--learner"))
        return added[-1].status == 0

    # etcd rejects membership changes until all members have been connected for 5 seconds.
    wait_until(add)
    c.learn()
    results.append(sorted(c.plain(line) for line in added[-1].out))
    record("member", "list")
    refusal = c("member", "promote", "{new}")  # kvnode's command adds the cause to etcd's text
    results.append(
        refusal._replace(error=refusal.error.removesuffix(": member <new> does not respond"))
    )
    record("member", "promote", "{n0}")
    record("member", "promote", UNKNOWN)
    # etcd derives the id from the URLs and the time in seconds. Within the same second, it reports
    # a duplicate id instead of a duplicate URL.
    add_again = ("member", "add", "e", "--peer-urls={0}")
    wait_until(lambda: "member ID already exist" not in c(*add_again).error)
    record(*add_again)
    record("member", "update", "{new}", "--peer-urls={1}")
    results.append(c.json("member", "update", c.ids["new"], f"--peer-urls=http://127.0.0.1:"
                       f"{c.new_port[1]}"))  # fmt: skip
    record("member", "update", UNKNOWN, "--peer-urls={1}")
    record("member", "list")
    record("member", "remove", UNKNOWN)
    record("member", "remove", "{new}", "-w", "table")
    results.append(c("member", "list").out)
    if any("<new>" in line for line in results[-1]):  # `kvnode` rejects -w table before sending
        c("member", "remove", "{new}")
    results[-2:] = []
    record("member", "remove", "{new}")

    for name in ("n0", "n1"):
        leads = [row for row in c.run("endpoint", "status").stdout.splitlines()
                 if row.split(", ")[8] == "true"]  # fmt: skip
        leader = c.plain(leads[0]).split(", ")[1].strip(" <>")
        target = name if leader != name else "n2"
        result = c("move-leader", f"{{{target}}}")
        assert result.status == 0 and result.out == [
            f"Leadership transferred from <{leader}> to <{target}>"
        ], result
    record("move-leader", UNKNOWN)
    record("move-leader")
    record("member", "add")
    record("member", "add", "d", "http://x:1")
    record("member", "remove")
    record("endpoint", "hashkv", "--rev", "1000")
    return results


@pytest.mark.parametrize("natively", [False, True], ids=["etcdctl", "kvnode"])
def test_commands_about_members_agree(tmp_path: Path, natively: bool) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    with etcd(tmp_path / "etcd") as c:
        expected = scenario(c)
    with kvnode(tmp_path / "kvnode", natively) as c:
        found = scenario(c)
    assert len(found) == len(expected) > 20
    for ours, theirs in zip(found, expected, strict=True):
        assert ours == theirs
