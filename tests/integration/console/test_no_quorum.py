"""Without a quorum, the console shows the data of the member that is left."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode import Client
from kvnode.base.errors import UnavailableError
from kvnode.console.access import Access
from kvnode.console.failures import NO_QUORUM
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.console import WAIT_SECONDS, Console
from tests.support.waiting import wait_until


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("as_ann", [True, False], ids=["grpc with a user", "native"])
def test_keys_are_shown_as_stale(tmp_path: Path, as_ann: bool) -> None:
    with serving(Cluster(tmp_path, 3, "--bcrypt-cost=4")) as cluster:
        *others, survivor = cluster.nodes
        urls = ",".join(
            f"http://{node.address}" if as_ann else node.endpoint for node in cluster.nodes
        )
        with Client(survivor.endpoint, WAIT_SECONDS) as client:
            revision = client.put("a/k", "v").revision
            client.put("secret", "v")
            for name in ("root", "ann"):
                client.user_add(name, "pw")
                client.role_add(name)
                client.user_grant_role(name, name)
            client.role_grant_permission("ann", "READ", "a/", prefix=True)
            if as_ann:
                client.auth_enable()
        with Console(urls, *["--user=ann:pw"] * as_ann) as console:
            assert not console.get("key", path="a/k")["stale"]
            for node in others:
                node.kill()
            console.get("session")  # as when the page is reloaded
            found = console.get("key", path="a/k", since=revision)
            assert found["stale"] and found["key"]["modified"] == revision
            folder = console.get("folder", path="a/", values=True)
            assert folder["stale"] and folder["entries"][0]["size"] == 1
            assert console.get("folder", path="")["count"] == (1 if as_ann else 2)
            assert console.get("search", prefix="", text="V", values=True)["matches"]
            assert console.try_get("key", path="secret").status == (403 if as_ann else 200)
            assert console.try_get("revisions", path="a/k", folder=False).status == NO_QUORUM
            cluster.start(others)
            wait_until(lambda: not console.get("key", path="a/k")["stale"])


@pytest.mark.parametrize(("leader", "stale", "timeouts"), [(7, False, [3, 6]), (0, True, [3])])
def test_slow_is_not_stale(leader: int, stale: bool, timeouts: list[int]) -> None:
    client = Mock(Client)
    client.range.side_effect = [UnavailableError("too late"), None]
    client.status.return_value.leader = leader
    assert Access(client, "").probe_quorum() == (not stale)
    assert [call.kwargs["timeout"] for call in client.range.call_args_list] == timeouts
