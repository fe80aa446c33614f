"""Observes a running node's storage."""

import os
import re
import time

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from kvnode.storage.wal.state import parse_name
from tests.support.faults.corruption import page
from tests.support.servers.node import Node


def metric(node: Node, name: str) -> float:
    values = re.findall(rf"^{name} (\S+)", page(node, "/metrics"), re.M)
    assert values, f"the node has no metric {name}"
    return float(values[0])


def first_in_log(node: Node) -> int:
    folder = node.data_dir / "member" / "wal"
    segments = [parse_name(str(folder), name) for name in os.listdir(folder)]
    return min(segment.first for segment in segments if segment is not None)


def put_within(client: Client, seconds: float) -> float:
    """Retries a put until it is accepted and returns the elapsed seconds."""
    begun = time.monotonic()
    while True:
        try:
            client.put(b"again", b"works")
            return time.monotonic() - begun
        except RequestError as error:
            assert error.code == Code.NO_SPACE, error
            assert time.monotonic() - begun < seconds, f"refused for {seconds} s"
        time.sleep(0.02)
