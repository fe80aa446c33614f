"""--max-request-bytes limits a value in every kind of request, but not what is already stored."""

from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.codes import Code, Kind
from kvnode.base.errors import RequestError
from tests.oracle.requests import Publish, Put, PutBatch, Txn
from tests.support.servers.node import Node

LIMIT = 10_000
FLAG = f"--max-request-bytes={LIMIT}"
LARGEST = Put(b"k", bytes(LIMIT - 6))  # its encoding has LIMIT bytes
SMALL = Put(b"small", b"v")


def code_of(client: Client, request) -> Code:
    try:
        client.call(request.kind, request.encode())
    except RequestError as error:
        return error.code
    return Code.OK


def test_a_batch_accepts_exactly_what_a_put_accepts(tmp_path: Path) -> None:
    above = Put(LARGEST.key, LARGEST.value + b"x")
    with Node(tmp_path, FLAG) as node, Client(node.endpoint) as client:
        for put, code in (above, Code.REQUEST_TOO_LARGE), (LARGEST, Code.OK):
            assert code_of(client, put) == code
            assert code_of(client, PutBatch((SMALL, put, put))) == code
            assert (client.get(SMALL.key) is not None) == (code == Code.OK)


@pytest.mark.parametrize("put", [Put(b"k", bytes(LIMIT + 1)), Put(b"k" * (LIMIT + 1))])
def test_no_request_stores_more(tmp_path: Path, put: Put) -> None:
    txn = Txn(success=(put,))
    requests = [
        put,
        txn,
        Txn(failure=(txn,)),
        PutBatch((SMALL, put)),
        PutBatch((Txn(success=(SMALL,)), txn), Kind.TXN_BATCH),
        Publish((SMALL, put)),
    ]
    with Node(tmp_path, FLAG) as node, Client(node.endpoint) as client:
        assert {code_of(client, request) for request in requests} == {Code.REQUEST_TOO_LARGE}
        assert client.status().header.revision == 1


def test_a_replay_executes_a_batch_that_is_above_the_limit(tmp_path: Path) -> None:
    value = b"v" * (10 * LIMIT)
    node = Node(tmp_path)
    node.start()
    try:
        with Client(node.endpoint) as client:
            client.put_batch({"large": value})
    finally:
        node.kill()  # before a flush, so that only the WAL has the value
    with Node(tmp_path, FLAG) as node, Client(node.endpoint) as client:
        assert client.get("large").value == value
        assert client.delete("large").deleted == 1
