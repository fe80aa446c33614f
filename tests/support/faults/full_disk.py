"""Fills a node's disk with keys, and reads its health pages."""

import json
from itertools import count

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from tests.support.faults.corruption import page
from tests.support.servers.node import Node

BATCH_BYTES = 200_000


def put_until_full(client: Client, key_bytes: int, value_bytes: int, prefix: bytes = b"k0") -> int:
    """Returns the number of keys that were stored before the first NO_SPACE."""
    numbers, stored, value = count(), 0, bytes(value_bytes)
    size = max(1, BATCH_BYTES // (key_bytes + value_bytes + 30))
    while True:
        batch = [(prefix + b"%0*d" % (key_bytes - 2, next(numbers)), value) for _ in range(size)]
        try:
            client.put_batch(batch)
        except RequestError as error:
            assert error.code == Code.NO_SPACE, error
            return stored
        stored += size


def health(node: Node, query: str = "") -> str:
    """Returns why /health fails, or "" if it passes."""
    return str(json.loads(page(node, f"/health{query}").partition(" ")[2])["reason"])
