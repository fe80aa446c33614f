"""Exercises each part of a server once, and lists the system calls and files that it uses."""

import re
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from kvnode.cli.main import run
from kvnode.client.client import Client
from tests.support.faults.corruption import page
from tests.support.servers import catch_up, membership
from tests.support.servers.cluster import Cluster
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

SECONDS = 30
FLAGS = ("--peer-auto-tls", "--bcrypt-cost=4")


def strace(output: Path, *options: str) -> list[str]:
    """Returns a prefix for a server's command. The server stays the child of this process."""
    return ["strace", "-D", "-f", "-qq", "--signal=none", "-A", "-o", str(output), *options]


def used_in(trace: Path) -> set[str]:
    """Returns the system calls, and the paths in /proc and /sys."""
    text = trace.read_text()
    used = set(re.findall(r"^\d+ +(\w+)\(", text, re.MULTILINE))
    # If a thread is killed in a call, strace can take the call's result for its number.
    used -= set(re.findall(r"\b(syscall_0x\w+).* = \?$", text, re.MULTILINE))
    for path in re.findall(r'^\d+ +\w+\((?:AT_FDCWD, )?"(/(?:proc|sys)\b[^"]*)', text, re.M):
        path = re.sub(r"(/fd|/fs/cgroup)/.*", r"\1/*", path)
        used.add(re.sub(r"/\d+", "/PID", path))
    return used


def _new_cluster(folder: Path, prefix: Sequence[str]) -> Cluster:
    """Returns a cluster of one. `prefix` precedes its command, and that of a second member."""
    return Cluster(
        folder,
        1,
        *FLAGS,
        *catch_up.FLAGS,
        env={"KVNODE_TEST_LOG_KEPT_BYTES": str(catch_up.KEPT_BYTES)},
        hosts=[("127.0.0.1", prefix)] * 2,
        scheme="https",
    )


def use_api(server: Node | Etcd) -> None:
    """Uses what both servers have."""
    url = f"http://{server.address}"
    with Client(url, timeout=SECONDS) as client:
        revision = client.put("key", "value").revision
        with client.watch("key", start_revision=revision) as watch:
            assert next(iter(watch))
        client.compact(revision)
        client.defragment(timeout=SECONDS)
        assert client.get("key").value == b"value"
    for words in (
        ["lease", "grant", "60"],
        ["user", "add", "ann:secret"],
        ["snapshot", "save", f"{server.data_dir}.db"],
    ):
        assert run([f"--endpoints={url}", f"--command-timeout={SECONDS}s", *words]) == 0
    for path in ("/metrics", "/debug/vars", "/livez"):
        assert wait_until(lambda path=path: page(server, path), path, SECONDS).startswith("200")


def _use_cluster(cluster: Cluster) -> None:
    """Also sends a snapshot to a new member, and asks for stacks. Then stops the cluster."""
    (first,) = cluster.nodes
    use_api(first)
    catch_up.fill(first, count=200)
    second = cluster.new_node("n1")
    membership.add(first, second.peer_url, learner=True)
    second.start(SECONDS)
    cluster.settle()
    first.signal_processes(signal.SIGUSR1, "gateway")
    first.wait_line("the stacks of a thread")
    cluster.stop()


def assert_serves(folder: Path, prefix: Sequence[str]) -> None:
    """Asserts that nodes whose commands have this prefix do everything, and no process dies."""
    cluster = _new_cluster(folder, prefix)
    try:
        cluster.start()
        _use_cluster(cluster)
    finally:
        cluster.kill()
    for node in cluster.nodes:
        assert not re.search("Traceback|Errno|died", "\n".join(node.tail))
    cluster.fsck()


def refusal(folder: Path, prefix: Sequence[str]) -> str:
    """Asserts that a new node fails with a single line, and returns that line."""
    node = Node(folder / "data", prefix=prefix)
    done = subprocess.run(node.argv, env=node.env, capture_output=True, text=True, timeout=SECONDS)
    assert done.returncode > 0 and len(done.stderr.splitlines()) == 1, done.stderr
    assert not re.search("Errno|damage| corrupt|backup|verify", done.stderr)
    return done.stderr
