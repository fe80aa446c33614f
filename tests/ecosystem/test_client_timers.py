"""Our clients keep a slow member and leave a frozen one. Their conformance adapters drive them."""

import json
import os
import signal
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvnode import Client
from kvnode.conformance.adapter import to_json
from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import ROOT, Node
from tests.support.servers.process import send_signal


class Program:
    """A running adapter."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdin and process.stdout
        self.commands, self.replies = process.stdin, process.stdout
        self.last_id = 0

    def ask(self, op: str, **fields: object) -> Any:
        self.last_id += 1
        print(to_json({"id": self.last_id, "op": op, **fields}), file=self.commands, flush=True)
        return self.reply()

    def reply(self) -> Any:
        reply = json.loads(self.replies.readline())
        assert "error" not in reply, reply["error"]
        return reply

    def put(self, key: bytes, value: bytes = b"v") -> None:
        self.ask("put", key=key, value=value, lease=0, prev_kv=False)


@contextmanager
def running(command: Sequence[str], endpoints: list[str]) -> Iterator[Program]:
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        try:
            program = Program(process)
            program.ask("connect", endpoints=endpoints, user="", password="")
            yield program
        finally:
            process.kill()


@pytest.fixture(scope="module", params=["python", "grpc", "go", "javascript"])
def language(request: pytest.FixtureRequest) -> str:
    """`grpc` is the Python client with http:// endpoints."""
    return str(request.param)


@pytest.fixture(scope="module")
def adapter(language: str, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    folder = tmp_path_factory.mktemp(language)
    if language == "go":
        return [str(need(programs.go_binding, "./internal/adapter", folder))]
    if language == "javascript":
        return ["node", f"{need(programs.javascript_binding, folder)}/tools/adapter.js"]
    return [sys.executable, str(ROOT / "examples" / "conformance_adapter.py")]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path / "data", "--max-request-bytes=13000000") as started:
        yield started


def url_of(node: Node, language: str) -> str:
    return f"http://{node.address}" if language == "grpc" else node.endpoint


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


@pytest.mark.clients(seconds=90)
@pytest.mark.parametrize(("size", "rate"), [(12_000_000, 1_000_000), (200_000, 20_000)])
def test_a_long_message_crosses_a_slow_link_once(
    node: Node, language: str, adapter: list[str], size: int, rate: int
) -> None:
    url, value = url_of(node, language), os.urandom(size)
    with (
        TcpProxy(port_of(url), rate, round_trip=0.08) as link,
        running(adapter, [url.replace(str(port_of(url)), str(link.port))] * 2) as program,
    ):
        program.put(b"k", value)
        assert program.ask("get", key=b"k")["value"] == b64encode(value).decode()
        program.ask("watch", prefix=b"k", start_revision=1)
        assert program.reply()["value"] == b64encode(value).decode()
        assert link.up.bytes < 1.1 * size and link.down.bytes < 2.1 * size


@pytest.mark.clients(seconds=60)
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_frozen_member_is_left(
    language: str, adapter: list[str], role: str, tmp_path: Path
) -> None:
    with serving(Cluster(tmp_path)) as cluster, ExitStack() as stack:
        frozen = cluster.leader() if role == "leader" else cluster.followers()[0]
        others = [node for node in cluster.nodes if node is not frozen]
        urls = [url_of(node, language) for node in (frozen, *others)]
        watcher, caller, newcomer = (stack.enter_context(running(adapter, urls)) for _ in range(3))
        watcher.ask("watch", prefix=b"k", start_revision=0)
        caller.put(b"before")
        for pid in frozen.pids():
            send_signal(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        if language == "grpc":  # without a session, a write can't be resent
            caller.ask("get", key=b"k")
        caller.put(b"k")
        assert watcher.reply()["type"] == "PUT"
        newcomer.put(b"new")
        with Client(others[0].endpoint) as store:
            assert store.get("k").version == 1


@pytest.mark.clients(seconds=60)
def test_each_address_of_a_name_is_tried(
    node: Node, language: str, adapter: list[str], tmp_path: Path
) -> None:
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("a private /etc/hosts needs root")
    hosts, url = ["127.0.0.2", "127.0.0.3", "127.0.0.4"], url_of(node, language)
    (tmp_path / "hosts").write_text("".join(f"{host} members.test\n" for host in hosts))
    script = f'mount --bind {tmp_path}/hosts /etc/hosts && exec "$@"'
    with ExitStack() as stack:
        port = port_of(url)
        links = [stack.enter_context(TcpProxy(port, host=host, port=port)) for host in hosts]
        program = stack.enter_context(
            running(
                ["unshare", "--mount", "sh", "-c", script, "-", *adapter],
                [url.replace("127.0.0.1", "members.test")],
            )
        )
        program.put(b"k")
        for _ in range(2):
            link = next(link for link in links if link.connections)
            link.freeze()
            links.remove(link)
            assert program.ask("get", key=b"k")["value"]
