"""What real clients are told about an unhealthy member. tests/sim has all kinds of them."""

from pathlib import Path

import grpc
import pytest

from bench.harness.servers import urls_of
from bench.planned.unhealthy import hung_applier
from kvnode import Client
from kvnode.base.errors import KvnodeError
from tests.support.servers.cluster import Cluster
from tests.support.servers.membership import remove
from tests.support.waiting import wait_until


@pytest.mark.slow(seconds=20)
def test_a_refusal_names_the_member_except_to_the_clients_of_etcd(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    try:
        cluster.start()
        leader, (healthy, hung) = cluster.leader(), cluster.followers()
        healthy_id, hung_id = (cluster.status(node).header.member_id for node in (healthy, hung))
        detail = f"member {hung_id:x} ({hung.flag('--name')}) has a stalled applier"
        with hung_applier(hung):
            with Client(leader.endpoint) as client:
                client.put("k", "v")
            wait_until(lambda: not cluster.status(hung).leader, "the stall is noticed")
            for endpoint in (*urls_of([healthy]), healthy.endpoint):
                with Client(endpoint, 10) as client, pytest.raises(KvnodeError) as refusal:
                    client.member_remove(healthy_id)
                assert f"etcdserver: unhealthy cluster: {detail}" in str(refusal.value)
            with pytest.raises(grpc.RpcError) as error:
                remove(leader, healthy_id)
            assert error.value.details() == "etcdserver: unhealthy cluster"
            leader.wait_line(detail)
            remove(leader, hung_id)
    finally:
        cluster.kill()
