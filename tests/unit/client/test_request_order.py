"""The order in which a native link sends its requests."""

from unittest.mock import Mock

import pytest

from kvnode.base.codes import Kind
from kvnode.client.concurrency.futures import NEVER
from kvnode.client.links.native_requests import NativeRequest, OpenRequests
from kvnode.net.native import HelloOk


@pytest.mark.parametrize("was_sent", [False, True])
def test_a_keep_alive_goes_before_the_resent_writes(was_sent: bool) -> None:
    def add(kind: Kind) -> None:
        future = Mock(done=lambda: False)
        requests.add(NativeRequest(kind, b"", future, NEVER, repeats=kind is not Kind.PUT))

    requests = OpenRequests(uses_session=True)
    requests.on_hello_ok(HelloOk(version=1, session=7, window=8, credit_bytes=1000))
    add(Kind.PUT)
    add(Kind.PUT)
    requests.send_queued(Mock())
    add(Kind.LEASE_KEEP_ALIVE)
    if was_sent:
        requests.send_queued(Mock())
    add(Kind.PUT)
    requests.on_disconnected("lost")
    order = [(request.kind, request.sequence) for request in requests.queue]
    assert order == [(Kind.LEASE_KEEP_ALIVE, 0), (Kind.PUT, 1), (Kind.PUT, 2), (Kind.PUT, 0)]
