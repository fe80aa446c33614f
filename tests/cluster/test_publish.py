"""The largest publication is replicated whole, while another client writes leased keys."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import PUBLISH_BYTES_MAX, PUBLISH_CHANGES_MAX
from tests.oracle.requests import Guard, Publish, Put
from tests.support.clients.binding import Binding
from tests.support.servers.cluster import Cluster, serving


@pytest.mark.slow(seconds=20)
def test_the_largest_publication_through_a_follower(tmp_path: Path) -> None:
    value = bytes(PUBLISH_BYTES_MAX // PUBLISH_CHANGES_MAX - 8)
    puts = tuple(Put(b"a/%06d" % n, value) for n in range(PUBLISH_CHANGES_MAX))
    body = Publish(puts, (), 1, (Guard(b"a/", b"a0"),)).encode()
    with serving(Cluster(tmp_path, 3)) as cluster:
        cluster.settle()
        follower = cluster.followers()[0]
        with (
            Client(follower.endpoint, timeout=60) as client,
            client.lease(60) as lease,
            closing(Binding(follower.endpoint)) as publisher,
            ThreadPoolExecutor() as pool,
        ):
            publisher.hello()
            published = pool.submit(publisher.ask, Kind.PUBLISH, body)
            while not published.done():
                client.put("a/leased", "v", lease=lease.id)
                assert client.range("a/0", "a/1", count_only=True).count in (0, len(puts))
            assert published.result().code == Code.OK
