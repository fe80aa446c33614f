"""How rollbacks, reverts and comparisons of two revisions treat keys with a lease."""

from pathlib import Path

import pytest

from kvnode import Client, RequestError, pipeline, put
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


def test_a_rollback_names_each_key_that_it_skips(node: Node) -> None:
    with Client(node.endpoint, SECONDS_MAX) as client:
        for name in "gone-1", "gone-2", "overwritten", "excluded":
            target = client.put(f"/named/{name}", "leased", ttl=600).header.revision
        client.delete("/named/gone-", prefix=True)
        client.put("/named/overwritten", "plain")
        client.put("/named/new", "leased", ttl=600)
        plan = pipeline.plan_rollback(client, prefix="/named/", to=target, exclude="excluded")
        assert not plan
        assert plan.warnings == [
            "/named/new: has a lease, so it is not deleted",
            "/named/overwritten: had a lease at that revision, so it is left as it is",
            "/named/gone-1, /named/gone-2: had a lease at that revision, so it is not restored",
        ]


def test_two_revisions_do_not_differ_by_a_key_that_got_a_lease(node: Node) -> None:
    with Client(node.endpoint, SECONDS_MAX) as client:
        old = client.put("/compared/service", "plain").header.revision
        new = client.put("/compared/service", "leased", ttl=600).header.revision
        assert not pipeline.compare_revisions(client, prefix="/compared/", old=old, new=new)


def test_a_revert_of_one_key_leaves_its_neighbours(node: Node) -> None:
    with Client(node.endpoint, SECONDS_MAX) as client:
        revision = client.publish({"/one/k": "1", "/one/k2": "1", "/one/k/sub": "1"}).last_revision
        plan = pipeline.plan_revert(client, revision, key="/one/k")
        assert [(change.key, change.action) for change in plan.changes()] == [
            (b"/one/k", "deleted")
        ]
        with pytest.raises(pipeline.OptionError, match="not both"):
            pipeline.plan_revert(client, revision, key="/one/k", prefix="/one/")


def test_a_folder_with_only_a_leased_key_is_not_called_empty(node: Node) -> None:
    with Client(node.endpoint, SECONDS_MAX) as client:
        before = client.put("/only/lock", ttl=600).header.revision - 1
        plan = pipeline.plan_rollback(client, prefix="/only/", to=before)
        assert plan.warnings == ["/only/lock: has a lease, so it is not deleted"]


def test_a_revert_names_each_change_of_a_lease(node: Node) -> None:
    with Client(node.endpoint, SECONDS_MAX) as client:
        one, other = client.grant(600).id, client.grant(600).id
        before = {"/l/gains": one, "/l/loses": 0, "/l/moves": one, "/l/same": one}
        after = {"/l/gains": 0, "/l/lock": one, "/l/loses": one, "/l/moves": other, "/l/same": one}
        for value, leases in ("old", before), ("new", after):
            written = client.txn(then=[put(key, value, lease=id) for key, id in leases.items()])
        assert pipeline.plan_revert(client, written.revision).warnings == [
            "/l/gains, /l/moves: gets its old lease back, so it is deleted when that ends",
            "/l/lock: has a lease, so a running program may need it, but it is deleted",
            "/l/loses: loses its lease, so it becomes permanent",
        ]


def test_a_planned_revert_does_not_turn_into_a_delete(node: Node) -> None:
    with Client(node.endpoint, SECONDS_MAX) as client:
        lease = client.grant(600).id
        client.put("/turn/k", "leased", lease=lease)
        plan = pipeline.plan_revert(client, client.put("/turn/k", "precious").revision)
        client.revoke(lease)
        client.put("/turn/k", "precious")  # so the plan has to compare again
        with pytest.raises(RequestError, match="lease not found"):
            plan.apply()
        assert client.get("/turn/k").value == b"precious"
