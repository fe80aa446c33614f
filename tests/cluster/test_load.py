"""`kvnode top` and `kvnode limit` on real members, with several gateways and all protocols."""

import asyncio
import json
import os
import subprocess
import termios
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvnode import AsyncClient, Client, version
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from kvnode.base.limits import DEFRAG_WORK_PER_SECOND
from kvnode.base.wire import protos
from kvnode.base.wire.protocol import Opcode
from kvnode.client.credentials import Credentials
from kvnode.client.load import ClusterLoad, decode_load, fetch_load
from kvnode.console.traffic import fetch_metrics
from tests.support.clients.binding import Binding, get, put, watch
from tests.support.clients.commands import KVNODE
from tests.support.clients.users import FLAGS, Server
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

HOST = "127.0.0.1"
LARGE_VALUE = bytes(1_500_000)  # at a rate of 1, the next read waits for 90 s


def grpc_url(node: Node) -> str:
    return f"http://{HOST}:{node.port}"


def run(url: str, command: str) -> str:
    argv = [*KVNODE, "--endpoints", url, "--command-timeout=60s", *command.split()]
    return subprocess.check_output(argv, text=True, stderr=subprocess.STDOUT, timeout=90)


def http_status(node: Node, method: str, path: str, body: str | None = None) -> int:
    with closing(HTTPConnection(HOST, node.port, 60, source_address=("127.0.0.9", 0))) as http:
        http.request(method, path, body, {"User-Agent": "script"})
        return http.getresponse().status


def complete_load(client: Client) -> ClusterLoad:
    def maybe_load() -> ClusterLoad | None:
        load = fetch_load(client)
        return None if any(member.problem for member in load.members) else load

    return wait_until(maybe_load, "all gateways answer")


def test_all_gateways_are_covered_and_no_quorum_is_needed(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, "--gateways=2")
    first, second, third = cluster.nodes
    with ExitStack() as stack:
        stack.callback(cluster.kill)
        cluster.start()
        for node in cluster.nodes * 4:
            client = stack.enter_context(Client(grpc_url(node), 60, name="grpc"))
            client.put("/a/b/c", "")
            binding = stack.enter_context(closing(Binding(node.endpoint)))
            binding.hello(client_name="native")
            binding.stream(1, Kind.WATCH, watch(b"k"))
            binding.message(1)
        operator = stack.enter_context(Client(first.endpoint, 60))
        assert http_status(third, "POST", "/v3/kv/put", '{"key": "L2EvYi9j"}') == 200
        rows = {row.name: row for row in complete_load(operator).clients}
        assert rows["grpc"].connections == rows["native"].connections == 12
        assert rows["native"].watches == 12
        assert rows["script"].address == "127.0.0.9" and rows["script"].writes

        run(grpc_url(second), "limit set address ::ffff:127.0.0.9 --rate 5")
        (limit,) = complete_load(operator).limits
        assert (limit.address, len(limit.members), limit.missing) == ("127.0.0.9", 3, [])
        assert limit.total_rate == 30
        third.kill_process("gateway")
        assert len(complete_load(operator).limits[0].missing) == 1

        second.kill()
        third.kill()
        wait_until(lambda: not cluster.status(first).leader, "the leader is lost")
        for url in (grpc_url(first), first.endpoint):
            table = run(url, "top")
            assert "Address 127.0.0.9 is limited to 5/s per gateway (10/s in total)" in table
            assert table.count("Warning: member") == 2
        run(grpc_url(first), "limit lift address 127.0.0.9")
        wait_until(lambda: not fetch_load(operator).limits, "both gateways have lifted it")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """It has one gateway, so that all connections share one copy of a rate limit."""
    with Node(tmp_path / "data", "--gateways=1", *FLAGS) as made:
        yield made


@pytest.mark.parametrize("protocol", ["grpc", "native"])
def test_a_limited_root_keeps_its_lease_and_can_lift_the_limit(node: Node, protocol: str) -> None:
    url = grpc_url(node) if protocol == "grpc" else node.endpoint
    server = Server(node.port)
    server.make_user("al")
    server.start_auth()
    with Client(url, 60, user="al", password="pw") as al:
        for kind in (Kind.LOAD_REPORT, Kind.LOAD_LIMIT):
            with pytest.raises(RequestError, match="permission denied"):
                al.call(kind, protos.LimitRequest.encode(user="root"))

    async def flood() -> None:
        async with AsyncClient(url, 80, user="root", password="pw") as root:
            lease = (await root.grant(600)).id
            run(url, "--user root:pw limit set user root --rate 1")
            await root.put("large", LARGE_VALUE)
            puts = asyncio.gather(*(root.put("k", "") for _ in range(1100)))
            while not decode_load(await root.call(Kind.LOAD_REPORT, b"")).limits[0].refused:
                assert not puts.done()
            assert (await root.keep_alive(lease)).ttl == 600
            await root.revoke(lease)
            assert http_status(node, "GET", "/readyz") == 200
            await asyncio.to_thread(run, url, "--user root:pw limit lift user root")
            assert sorted(result.revision for result in await puts) == list(range(3, 1103))

    asyncio.run(flood())


def test_native_requests_wait_without_becoming_late(node: Node) -> None:
    run(node.endpoint, f"limit set address {HOST} --rate 1")
    with closing(Binding(node.endpoint)) as earlier, closing(Binding(node.endpoint)) as binding:
        earlier.hello()
        assert earlier.ask(Kind.PUT, put(b"large", LARGE_VALUE)).code == Code.OK
        binding.hello()
        binding.request((1, Kind.RANGE, 0, get(b"k")), (2, Kind.PUT, 0, put(b"k", b"")))
        binding.send(Opcode.PING)
        assert binding.receive()[0] == Opcode.RECEIVING
        binding.send(Opcode.CANCEL, (1).to_bytes(4, "little"))
        assert binding.answer(1).code == Code.CANCELLED
        lifted = run(node.endpoint, f"limit lift address {HOST} -w json")
        assert json.loads(lifted)["limits"] == []
        assert binding.answer(2).code == Code.OK


def test_an_unlock_is_not_throttled(node: Node) -> None:
    with Client(node.endpoint) as client:
        client.put("big", LARGE_VALUE)
        client.put("own", "")
        run(node.endpoint, "limit set address 127.0.0.9 --rate 1")
        assert http_status(node, "POST", "/v3/kv/range", '{"key": "Ymln"}') == 200
        assert http_status(node, "POST", "/v3/lock/unlock", '{"key": "b3du"}') == 200
        assert client.get("own") is None


def test_a_small_write_waits_only_for_the_writes_of_its_native_connection(node: Node) -> None:
    run(node.endpoint, f"limit set address {HOST} --rate 1")
    with closing(Binding(node.endpoint)) as writer, closing(Binding(node.endpoint)) as reader:
        writer.hello()
        reader.hello()
        assert writer.ask(Kind.PUT, put(b"large", LARGE_VALUE)).code == Code.OK
        writer.request((1, Kind.PUT, 0, put(b"k", bytes(5000))), (2, Kind.PUT, 0, put(b"k", b"2")))
        reader.request((1, Kind.RANGE, 0, get(b"k")), (2, Kind.PUT, 0, put(b"k", b"1")))
        assert reader.answer(2).code == Code.OK
        with Client(node.endpoint) as client:
            assert fetch_load(client).limits[0].waiting == 3
            run(node.endpoint, f"limit lift address {HOST}")
            assert writer.answer(2).code == Code.OK
            assert [kv.value for kv in client.range("k").kvs] == [b"2"]


@pytest.mark.parametrize("protocol", ["grpc", "native"])
def test_maintenance_counts_in_the_row_of_its_client(node: Node, protocol: str) -> None:
    url = grpc_url(node) if protocol == "grpc" else node.endpoint
    with Client(url, 60) as client:
        client.publish({f"k{number}": "" for number in range(20_000)})
    Server(node.port).start_auth()
    for kind, work in (Kind.HASH_KV, 20_000), (Kind.DEFRAG, DEFRAG_WORK_PER_SECOND):
        with Client(url, 60, user="root", password="pw", name=kind.name) as root:
            root.call(kind, b"")
            (row,) = [row for row in fetch_load(root).clients if row.name == kind.name and row.user]
        assert (row.user, row.address, row.connections) == ("root", HOST, 1)
        assert row.work > work / 20


def test_q_ends_top_and_restores_the_terminal(node: Node) -> None:
    screen, terminal = os.openpty()
    settings = termios.tcgetattr(terminal)
    argv = [*KVNODE, "top", "--endpoints", node.endpoint]
    with ExitStack() as stack:
        stack.callback(os.close, screen)
        stack.callback(os.close, terminal)
        top = stack.enter_context(subprocess.Popen(argv, stdin=terminal, stdout=terminal))
        stack.callback(top.kill)
        wait_until(lambda: termios.tcgetattr(terminal) != settings, "it waits for a key")
        os.write(screen, b"xq")
        assert top.wait(60) == 0 and termios.tcgetattr(terminal) == settings
        assert b"ADDRESS" in os.read(screen, 4096)


def test_wrong_passwords_for_root_are_slowed_and_root_is_not(node: Node) -> None:
    Server(node.port).start_auth()
    run(node.endpoint, f"--user root:pw limit set address {HOST} --rate 1")
    wrong = protos.AuthenticateRequest.encode(name="root", password="wrong")
    with closing(Binding(node.endpoint)) as binding:
        binding.hello(client_name="guesser")
        binding.request(*((number, Kind.AUTHENTICATE, 0, wrong) for number in range(30)))
        with Client(grpc_url(node), 60, user="root", password="pw") as root:
            wait_until(lambda: fetch_load(root).limits[0].waiting > 20, "the refusals wait")
            run(node.endpoint, f"--user root:pw limit lift address {HOST}")
            assert {binding.answer(number).code for number in range(30)} == {Code.AUTH_FAILED}
            worst = max(fetch_load(root).clients, key=lambda row: row.errors)
            assert (worst.user, worst.address, worst.name) == ("", HOST, "guesser")


def test_a_healthy_reader_causes_neither_errors_nor_writes(node: Node) -> None:
    with Client(grpc_url(node), 60) as client, client.watch("k"):
        client.txn(version("k") == 0)
        assert not any(row.errors or row.writes for row in fetch_load(client).clients)
    metrics = fetch_metrics(grpc_url(node), Credentials(), 60)
    assert metrics.requests["read-only"] == 1
