"""What someone sees who tries the client in a notebook."""

import asyncio
from typing import Any

import pytest

from kvnode import AsyncClient, Client, RequestError, UnavailableError
from kvnode.client import endpoints
from tests.support.servers.node import Node


def test_each_object_shows_its_state(client: Client) -> None:
    revision = client.put("/a/1", "x").revision
    with client.mirror("/a/") as mirror, client.lease(60) as lease, client.lock("job") as lock:
        assert repr(mirror) == (
            f"<kvnode.Mirror b'/a/', revision={revision}, connected=True, len=1: {{b'/a/1': b'x'}}>"
        )
        assert repr(lease) == f"<kvnode.Lease id={lease.id}, ttl=60, alive=True>"
        assert repr(lock) == "<kvnode.Lock b'job', held=True>"
    assert client.transaction(repr) == "<kvnode.Transaction revision=0>"
    client.close()
    assert "connected=False" in repr(mirror) and "held=False" in repr(lock)


def test_an_object_can_be_shown_before_it_is_open() -> None:
    async def parts() -> list[Any]:
        async with AsyncClient("127.0.0.1:1") as client:
            election = client.election("/a")
            keyed = client.mirror("/a"), client.watch("/a"), client.register("/a", "host:1")
            return [*keyed, election, election.lead(""), client.lease(5)]

    for part in asyncio.run(parts()):
        assert repr(part).startswith(f"<kvnode.{type(part).__name__} ")


def test_the_calls_that_need_the_native_protocol(node: Node) -> None:
    with Client(node.address, timeout=60) as client:
        for call in client.put_batch, client.txn_batch:
            with pytest.raises(RequestError, match="tcp://"):
                call([])
        assert client.put_batch({"a": "1"}, one_revision=True) and client.publish({"a": "2"})


def test_a_timeout_on_etcds_port_names_the_port_of_zeromq(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    for url, is_wrong in (
        ("tcp://a:2379", True),
        ("a:2382", True),
        ("tcp://a:2382", False),
        ("a:2379", False),
    ):
        assert bool(endpoints.port_advice(endpoints.parse_endpoints(url))) == is_wrong
    with Client(f"tcp://{node.address}", timeout=0.05) as client:
        monkeypatch.setattr(endpoints, "ETCD_PORTS", [client.endpoints[0].port])
        for call in client.get, client.delete, client.mirror, client.watch:
            with pytest.raises(UnavailableError, match=r"ZeroMQ, which .* 2382"):
                call("a")
