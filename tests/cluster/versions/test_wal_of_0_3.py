"""Release 0.3 writes no copy of the sync mark, and fills the last block of a segment."""

from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from kvnode import Client
from kvnode.base.errors import KvnodeError
from tests.cluster.versions.builds import NEW, build_release
from tests.support.servers.node import Node
from tests.support.waiting import wait_until


@pytest.mark.slow(seconds=280)  # The first run builds the release.
def test_each_version_continues_the_wal_of_the_other_after_kill_9(tmp_path: Path) -> None:
    node = Node(tmp_path, "--wal-segment-bytes=64KiB", "--flush-interval=1h")
    acknowledged: dict[bytes, bytes] = {}
    numbers = itertools.count()

    def write_until_killed() -> None:
        with suppress(KvnodeError), Client(node.endpoint, timeout=2) as client:
            for number in numbers:
                key, value = b"k%d" % number, Random(number).randbytes(number * 97 % 3000)
                client.put(key, value)
                acknowledged[key] = value

    try:
        for build in [build_release("0.3.0"), NEW] * 4:
            build.adopt(node).start()
            with Client(node.endpoint, timeout=60) as client:
                stored = {kv.key: kv.value for kv in client.range("k", prefix=True).kvs}
            assert acknowledged.items() <= stored.items()
            enough = len(acknowledged) + 100
            with ThreadPoolExecutor(4) as pool:
                for _ in range(4):
                    pool.submit(write_until_killed)
                wait_until(lambda enough=enough: len(acknowledged) > enough)
                node.kill()
    finally:
        node.kill()
