"""Tests the Python client's failover on clusters of kvnode and of etcd."""

import signal
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from kvnode.base.errors import UnavailableError, UncertainError
from tests.support.clients.styles import STYLES, run
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.etcd import etcd_cluster, find, why_missing
from tests.support.servers.process import Server, send_signal


@pytest.fixture(scope="module", params=["etcd", "kvnode"])
def members(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, Server]]:
    """Three members, keyed by endpoint."""
    folder = tmp_path_factory.mktemp(request.param)
    if request.param == "kvnode":
        with serving(Cluster(folder, 3)) as made:
            yield {f"http://{node.address}": node for node in made.nodes}
        return
    if find("etcd") is None:
        pytest.skip(why_missing())
    initial_members = etcd_cluster(folder, 3)
    start(initial_members)
    yield {
        f"http://127.0.0.1:{initial_member.port}": initial_member
        for initial_member in initial_members
    }
    for initial_member in initial_members:
        initial_member.stop()


def start(servers: Iterable[Server]) -> None:
    """Starts the servers in parallel, because an etcd member is not ready without a quorum."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda server: server.start(), servers))


def signal_member(server: Server, number: signal.Signals) -> None:
    """Sends a signal to all processes of a member."""
    for pid in server.pids():
        send_signal(pid, number)


@pytest.mark.slow(seconds=120)
@pytest.mark.parametrize("style", STYLES)
def test_client_fails_over_from_a_suspended_member(members: dict[str, Server], style: str) -> None:
    """The member accepts connections but never responds. Reads fail over automatically. A write in
    flight either succeeds or raises UncertainError."""

    async def case(client: Any) -> None:
        await client.put("k", "1")
        for turn in range(2):
            stopped = members[client.endpoint]
            signal_member(stopped, signal.SIGSTOP)
            try:
                if turn:
                    assert (await client.get("k", timeout=60)).value == b"1"
                else:
                    try:
                        await client.put("k", "1", timeout=60)
                    except UncertainError:
                        await client.put("k", "1", timeout=60)
                assert members[client.endpoint] is not stopped
            finally:
                signal_member(stopped, signal.SIGCONT)

    run(case, style, list(members))


@pytest.mark.slow(seconds=120)
@pytest.mark.parametrize("style", STYLES)
def test_all_members_restart(members: dict[str, Server], style: str) -> None:
    """Calls time out while all members are down, and the same client works again afterwards."""

    async def case(client: Any) -> None:
        await client.put("k", "1")
        for member in members.values():
            member.stop()
        with pytest.raises(UnavailableError) as caught:
            await client.put("k", "2", timeout=1)
        assert not isinstance(caught.value, UncertainError)
        start(members.values())
        assert (await client.get("k", timeout=60)).value == b"1"
        await client.put("k", "1", timeout=60)

    run(case, style, list(members))
