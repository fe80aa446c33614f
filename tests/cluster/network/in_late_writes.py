"""A failed write is never applied later, over any protocol (docs/internals/deadlines.md).

test_networks.py runs each test in a network of its own.
"""

import base64
import json
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path

import grpc
import pytest

from kvnode.base.errors import PeerError, RequestError
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.writes.open_proposals import OVERDUE
from tests.cluster.nemesis import suspended
from tests.support.clients.commands import KVNODE
from tests.support.faults.netns import HUB, Net
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

GUARANTEE_SECONDS = 15
PATIENCE_SECONDS = 0.5
PREFIXES = "native/", "grpc/", "json/"


class Site:
    """Three members in their own namespaces. `stack` closes the clients."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.stack = stack
        self.net = Net(3)
        self.cluster = stack.enter_context(serving(Cluster(folder, 3, hosts=self.net.hosts)))
        self.leader = self.cluster.leader()
        self.follower, self.healthy = self.cluster.followers()

    def client(self, endpoint: str) -> Client:
        client = self.stack.enter_context(Client(endpoint, 60))
        client.put("connected", "")
        return client

    def raw_put(self, node: Node) -> grpc.UnaryUnaryMultiCallable:
        channel = self.stack.enter_context(grpc.insecure_channel(node.address))
        return channel.unary_unary("/etcdserverpb.KV/Put", pb.PutRequest.SerializeToString)

    @contextmanager
    def cut_off(self, node: Node, until_noticed: bool = False) -> Iterator[None]:
        number = self.cluster.nodes.index(node)
        self.net.partition([number], sorted({0, 1, 2} - {number}))
        if until_noticed:
            wait_until(lambda: not self.cluster.status(node).leader, "it has lost its leader")
        yield
        self.net.restore()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def delete_with_json(node: Node, timeout: float) -> None:
    keys = {"key": b"json/", "range_end": b"json0"}
    body = json.dumps({name: base64.b64encode(key).decode() for name, key in keys.items()})
    urllib.request.urlopen(f"http://{node.address}/v3/kv/deleterange", body.encode(), timeout)


def must_fail(request: Callable[..., object]) -> None:
    with pytest.raises((PeerError, RequestError, OSError)):
        request(timeout=PATIENCE_SECONDS)


def wait_for_late_writes(client: Client) -> None:
    client.put("healed", "")
    time.sleep(OVERDUE.longest + 2)  # by then, its member has noticed each copy that was lost


def fill_with_failed_puts(site: Site) -> None:
    put, request = site.raw_put(site.follower), pb.PutRequest(key=b"k", value=bytes(100_000))
    for _ in range(11):
        calls = [put.future(request, timeout=PATIENCE_SECONDS) for _ in range(100)]
        assert all(call.exception() for call in calls)


def check_failed_requests(site: Site, victim: Node, fault: AbstractContextManager[None]) -> None:
    """Lets deletes and a role's grant fail on `victim`, and later writes on another member."""
    native, over_grpc = site.client(victim.endpoint), site.client(f"http://{victim.address}")
    elsewhere = site.client(site.healthy.endpoint)
    elsewhere.user_add("user", "password")
    requests = [
        partial(native.delete, "native/", prefix=True),
        partial(over_grpc.delete, "grpc/", prefix=True),
        partial(delete_with_json, victim),
        partial(native.user_grant_role, "user", "role"),
        partial(over_grpc.user_grant_role, "user", "role"),
    ]
    with fault, ThreadPoolExecutor(len(requests)) as pool:
        list(pool.map(must_fail, requests))
        time.sleep(GUARANTEE_SECONDS)
        elsewhere.role_add("role")
        for prefix in PREFIXES:
            elsewhere.put(prefix + "new", "")
    wait_for_late_writes(native)
    assert [prefix for prefix in PREFIXES if not elsewhere.get(prefix + "new")] == []
    assert not elsewhere.user_get("user").roles


def test_a_follower_without_a_leader(site: Site) -> None:
    check_failed_requests(site, site.follower, site.cut_off(site.follower, until_noticed=True))


def test_a_follower_that_has_not_noticed_yet(site: Site) -> None:
    check_failed_requests(site, site.follower, site.cut_off(site.follower))


def test_a_leader_that_is_cut_off(site: Site) -> None:
    check_failed_requests(site, site.leader, site.cut_off(site.leader))


def test_a_frozen_follower(site: Site) -> None:
    check_failed_requests(site, site.follower, suspended(site.follower))


def test_a_frozen_consensus(site: Site) -> None:
    check_failed_requests(site, site.follower, suspended(site.follower, "consensus"))


def check_abandoned_puts(
    site: Site, fault: AbstractContextManager[None], connections: int, pipelined: int = 1
) -> None:
    """Sends JSON puts of the key "k" to the follower, from clients that don't wait for them."""
    put = b'POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 15\r\n\r\n{"key": "aw=="}'
    host, _, port = site.follower.address.partition(":")
    elsewhere, clients = site.client(site.healthy.endpoint), []
    for _ in range(connections):
        clients.append(site.stack.enter_context(socket.create_connection((host, int(port)), 60)))
        clients[-1].sendall(put)
    assert all(b"200 OK" in client.recv(1000) for client in clients)
    with fault:
        for client in clients:
            client.sendall(pipelined * put)
            client.shutdown(socket.SHUT_WR)
        time.sleep(GUARANTEE_SECONDS)
        elsewhere.put("k", "new")
    wait_for_late_writes(site.client(site.follower.endpoint))
    assert elsewhere.get("k").value == b"new"


@pytest.mark.usefixtures("many_files")
def test_a_backlog_that_takes_long_to_read(site: Site) -> None:
    check_abandoned_puts(site, suspended(site.follower), connections=3000)


def test_pipelined_requests(site: Site) -> None:
    check_abandoned_puts(site, site.cut_off(site.follower), connections=1, pipelined=5)


def test_a_gateway_that_is_full_while_consensus_is_frozen(site: Site) -> None:
    @contextmanager
    def fault() -> Iterator[None]:
        with suspended(site.follower, "consensus"):
            fill_with_failed_puts(site)
            yield

    check_abandoned_puts(site, fault(), connections=1)


def test_the_queue_of_a_rate_limit(site: Site) -> None:
    limited = site.client(site.follower.endpoint)
    limited.put("large", bytes(1 << 20))
    limit = [*KVNODE, "--endpoints", site.follower.endpoint, "limit"]
    subprocess.run([*limit, "set", "address", HUB, "--rate", "1"], check=True, timeout=60)
    limited.get("large")  # this uses up the rate for a long time
    value = bytes(5000)  # a write of up to 4 KiB would not wait for that
    must_fail(partial(limited.put, "native", value))
    with pytest.raises(grpc.RpcError, match="nothing was executed"):
        site.raw_put(site.follower)(pb.PutRequest(key=b"grpc", value=value), timeout=60)
    subprocess.run([*limit, "lift", "address", HUB], check=True, timeout=60)
    limited.put("after", "")
    assert not limited.get("native") and not limited.get("grpc")


def test_cancelled_puts_are_not_repeated_before_their_deadline(site: Site) -> None:
    put, elsewhere = site.raw_put(site.follower), site.client(site.healthy.endpoint)
    with site.cut_off(site.follower, until_noticed=True):
        for number in range(30):
            key = b"key/%d" % number
            with pytest.raises(grpc.RpcError):
                put(pb.PutRequest(key=key, value=b"old"), timeout=0.1)
            elsewhere.put(key, "new")
    site.client(site.follower.endpoint)
    assert {kv.value for kv in elsewhere.range("key/", prefix=True).kvs} == {b"new"}


def test_failed_writes_free_their_memory(site: Site) -> None:
    reader = site.client(f"http://{site.follower.address}")
    with site.cut_off(site.follower, until_noticed=True):
        fill_with_failed_puts(site)
        assert reader.get("connected", serializable=True)
        assert reader.status().leader == 0
