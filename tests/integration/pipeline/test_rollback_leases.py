"""A comparison of two revisions leaves out a key that has a lease in only one of them."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode import Client, pipeline
from tests.support.servers.node import Node
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.full


@pytest.mark.parametrize("is_saved", [False, True])
def test_a_key_that_has_lost_its_lease_stays(node: Node, tmp_path: Path, is_saved: bool) -> None:
    prefix = f"/{tmp_path.name}/"
    with Client(node.endpoint, SECONDS_MAX) as client:
        client.put(f"{prefix}plain", "1")
        target = client.put(f"{prefix}service", "leased", ttl=600).header.revision
        for name in "new", "plain", "service":
            client.put(prefix + name, "2")
        plan = pipeline.plan_rollback(client, prefix=prefix, to=target)
        assert plan.leased == 1
        if is_saved:
            plan.save(tmp_path / "plan", max_deletes=9)
            plan = pipeline.load_plan(client, tmp_path / "plan")
        plan.apply(max_deletes=9)
        left = client.range(prefix, prefix=True).kvs
        assert [(kv.key[len(prefix) :], kv.value) for kv in left] == [
            (b"plain", b"1"),
            (b"service", b"2"),
        ]


def test_a_key_that_has_got_a_lease_is_not_listed_as_deleted(node: Node) -> None:
    with Client(node.endpoint, SECONDS_MAX) as client:
        since = client.put("/since/service", "plain").header.revision
        client.put("/since/service", "leased", ttl=600)
        assert not list(pipeline.plan_since(client, prefix="/since/", since=since).changes())
