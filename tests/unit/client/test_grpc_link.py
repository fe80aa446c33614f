"""Which requests the client's gRPC link retries when servers misbehave, and how often."""

import asyncio
import selectors
import subprocess
import sys
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import AppliedError, RequestError, UnavailableError, UncertainError
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.client.concurrency import loop_thread
from kvnode.client.links import grpc_channel
from kvnode.client.links.grpc_link import GrpcLink
from kvnode.client.links.link import ConnectionLost
from kvnode.client.messages import put_request
from kvnode.proto import rpc_pb2
from tests.support.checkers.collector import no_collection
from tests.support.clients.outcomes import call_all
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.unit.client.grpc_stub import GrpcStub, Reply

Answer = Callable[[str, str, bytes], Reply]


@pytest.fixture
def stub() -> Iterator[Callable[[Answer], GrpcStub]]:
    """Returns a function that starts stub servers, which are closed after the test."""
    started: list[GrpcStub] = []

    def start(answer: Answer) -> GrpcStub:
        started.append(GrpcStub(answer))
        return started[-1]

    yield start
    for server in started:
        server.close()


@pytest.fixture
def fresh_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a fresh connection, a request is sent without a probe, before its deadline can pass."""
    monkeypatch.setattr(grpc_channel, "FRESH_SECONDS", SECONDS_MAX)


def script(*replies: Reply) -> Answer:
    """Returns a handler that sends these replies in order, and empty responses after that."""
    left = list(replies)
    return lambda path, token, body: left.pop(0) if left else b""


def test_a_lost_read_is_repeated_a_write_is_not(stub: Callable[[Answer], GrpcStub]) -> None:
    """If the response to a write is lost, the error reports that its outcome is unknown."""
    server = stub(script("close", b"", "close"))
    with Client(server.endpoint) as client:
        assert client.get("k") is None
        assert server.connections == 2
        with pytest.raises(UncertainError, match="may have been executed"):
            client.put("k", "v")
        assert client.put("k", "v").revision == 0


@pytest.mark.parametrize(
    "reply", ["refuse", (14, "etcdserver: no leader"), (14, "there is no connection available")]
)
def test_an_unexecuted_request_is_retried_on_another_member(
    stub: Callable[[Answer], GrpcStub], reply: Reply
) -> None:
    """This is safe even for a write."""
    first, second = stub(script(reply)), stub(script())
    with Client([first.endpoint, second.endpoint]) as client:
        client.put("k", "v")
        assert client.endpoint == second.endpoint


def test_lost_and_refused_connections_keep_no_buffers(stub: Callable[[Answer], GrpcStub]) -> None:
    """The archiver opens a new client after each failure, so a leak would add up."""
    dead, server = stub(script()), stub(script(*["close", b""] * 10))
    dead.close()
    with no_collection():
        tracemalloc.start()
        try:
            for _ in range(10):
                with Client([dead.endpoint, server.endpoint], 20) as client:
                    client.get("k")
            kept = tracemalloc.take_snapshot()
        finally:
            tracemalloc.stop()
    own = kept.filter_traces([tracemalloc.Filter(True, grpc_channel.__file__)])
    assert sum(trace.size for trace in own.traces) < 2 * grpc_channel.READ_BYTES


def test_the_only_survivor_serves_serializable_reads(stub: Callable[[Answer], GrpcStub]) -> None:
    survivor, dead = stub(script()), stub(script())
    survivor.has_leader = False
    dead.close()
    with Client([survivor.endpoint, dead.endpoint], 20) as client:
        assert client.get("k", serializable=True) is None
        with pytest.raises(UnavailableError):
            client.get("k", timeout=0.1)


def test_a_change_that_every_member_refuses_is_not_repeated(
    stub: Callable[[Answer], GrpcStub],
) -> None:
    servers = [stub(script((14, "etcdserver: unhealthy cluster"))) for _ in range(2)]
    with (
        Client([server.endpoint for server in servers]) as client,
        pytest.raises(RequestError) as error,
    ):
        client.member_add(["http://127.0.0.1:1"])
    assert error.value.code == Code.UNHEALTHY


def test_goaway(stub: Callable[[Answer], GrpcStub]) -> None:
    """The caller does not notice a proxy that closes the connection after each call."""
    server = stub(lambda path, token, body: "goaway")
    with Client(server.endpoint) as client:
        for _ in range(5):
            client.put("k", "v")
    assert server.connections == 5


def test_a_closed_connection_is_noticed_before_a_write(stub: Callable[[Answer], GrpcStub]) -> None:
    """The server closes the connection while the client is idle."""
    server = stub(script())
    with Client(server.endpoint) as client:
        client.put("k", "v")
        connection = server._open[0]
        connection.shutdown(2)
        client.put("k", "v")
    assert server.connections == 2


def test_silence(stub: Callable[[Answer], GrpcStub], monkeypatch: pytest.MonkeyPatch) -> None:
    """The client fails over from a member that responds to neither calls nor pings."""
    monkeypatch.setattr(grpc_channel, "HEARTBEAT_SECONDS", 0.05)
    thawed = threading.Event()

    def freeze(path: str, token: str, body: bytes) -> Reply:
        thawed.wait(60)
        return b""

    first, second = stub(freeze), stub(script())
    with Client([first.endpoint, second.endpoint]) as client:
        assert client.get("k") is None
        assert client.endpoint == second.endpoint
    thawed.set()


@pytest.mark.usefixtures("fresh_connections")
def test_deadline(stub: Callable[[Answer], GrpcStub]) -> None:
    """The error distinguishes a write that may have been executed from one that was never sent."""
    server = stub(script(b"", None, None))
    with Client(server.endpoint, timeout=0.05) as client:
        client.get("k", timeout=SECONDS_MAX)
        with pytest.raises(UncertainError):
            client.put("k", "v")
        with pytest.raises(UnavailableError, match="nothing was changed") as caught:
            client.get("k")
        assert not isinstance(caught.value, UncertainError)
        server.close()

        def has_noticed_the_close() -> bool:
            with pytest.raises(UnavailableError) as caught:
                client.get("k")
            return "refused" in str(caught.value)

        wait_until(has_noticed_the_close)
        with pytest.raises(UnavailableError, match=r"refused|closed") as caught:
            client.put("k", "v")
        assert not isinstance(caught.value, UncertainError)


def test_a_short_deadline_after_a_long_one(stub: Callable[[Answer], GrpcStub]) -> None:
    with Client(stub(script(b"", None)).endpoint) as client:
        client.get("k", timeout=3600)
        with pytest.raises(UnavailableError):
            client.get("k", timeout=0.01)


@pytest.mark.usefixtures("fresh_connections")
def test_a_member_is_left_after_one_missed_renewal(stub: Callable[[Answer], GrpcStub]) -> None:
    first, second = stub(script(b"", None)), stub(script())
    with Client([first.endpoint, second.endpoint]) as client:
        client.keep_alive(7)
        with pytest.raises(UnavailableError):
            client.keep_alive(7, timeout=0.3)
        client.keep_alive(7)
        assert client.endpoint == second.endpoint


def test_members_are_down_for_ten_minutes(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Retries back off and log only a few lines.

    The waiting call completes about a second after a member returns. The test uses a virtual clock.
    """
    now = 0.0
    tried: list[float] = []

    class Selector(selectors.DefaultSelector):
        def select(self, timeout: float | None = None) -> Any:
            nonlocal now
            now += timeout or 0
            return super().select(timeout and 0)

    class Loop(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return now

    class Channel:
        endpoint, last_received, usable = "http://a:1", 0, True

        def call(self, path: bytes, body: bytes, metadata: object, answer: Any) -> None:
            answer.set_result((0, b""))

        def close(self) -> None:
            pass

    async def open_channel(link: GrpcLink) -> Channel:
        tried.append(now)
        if now < 600:
            raise ConnectionLost("refused")
        return Channel()

    monkeypatch.setattr(loop_thread, "new_loop", lambda: Loop(Selector()))
    monkeypatch.setattr(GrpcLink, "_open", open_channel)
    with Client("http://a:1,http://b:1", timeout=None) as client:
        client.put("k", "v")
    assert 600 <= now < 601.1
    assert len([at for at in tried if at < 1]) > 6
    pauses = [b - a for a, b in pairwise(sorted(set(tried))) if a > 2]
    assert 0.499 < min(pauses) < 0.6 and 0.9 < max(pauses) < 1.001  # 1 s, with jitter
    assert len(tried) < 2 * len(pauses) + 20
    assert 1 <= len(caplog.records) <= 5


def test_errors_carry_the_servers_text(stub: Callable[[Answer], GrpcStub]) -> None:
    """This includes errors without a kvnode code, and characters that gRPC escapes."""
    server = stub(script((3, "etcdserver: key is not provided"), (9, "a%25b %C3%BC"), "http 404"))
    with Client(server.endpoint) as client:
        with pytest.raises(RequestError, match=r"^etcdserver: key is not provided$") as caught:
            client.put("")
        assert caught.value.code is Code.EMPTY_KEY
        with pytest.raises(RequestError, match=r"^a%b ü$") as caught:
            client.put("k")
        assert caught.value.grpc == 9
        with pytest.raises(UncertainError, match="404"):
            client.put("k")


@pytest.mark.parametrize(
    "reply",
    [
        (4, "context deadline exceeded"),
        (2, "context deadline exceeded"),
        (1, "context canceled"),
        (1, "grpc: the client connection is closing"),
        (14, "etcdserver: leader changed"),
        (14, "etcdserver: request timed out, possibly due to previous leader failure"),
        (14, "upstream connect error"),
    ],
)
def test_an_interrupted_call_is_not_a_refusal(
    stub: Callable[[Answer], GrpcStub], reply: Reply
) -> None:
    with Client(stub(script(reply, b"", reply)).endpoint) as client:
        assert client.get("k") is None
        with pytest.raises(UncertainError):
            client.put("k")


@pytest.mark.parametrize("status", [2, 13, 15])
def test_an_unexplained_failure_is_not_a_refusal(
    stub: Callable[[Answer], GrpcStub], status: int
) -> None:
    server = stub(script((status, "something broke")))
    with Client(server.endpoint) as client, pytest.raises(UncertainError, match="something broke"):
        client.put("k")


@pytest.mark.usefixtures("fresh_connections")
@pytest.mark.parametrize("second", [None, (7, "etcdserver: permission denied")])
def test_a_repeated_write_stays_in_doubt(stub: Callable[[Answer], GrpcStub], second: Reply) -> None:
    server = stub(script(b"", "close", second))
    with Client(server.endpoint) as client:
        client.get("k")
        with pytest.raises(UncertainError):
            client.call(Kind.PUT, put_request("k"), timeout=0.3, repeats=True)


@pytest.mark.parametrize("succeeded", [None, True, False])
def test_an_executed_write_without_its_response(
    stub: Callable[[Answer], GrpcStub], succeeded: bool | None
) -> None:
    server = stub(script((14, str(AppliedError(52, succeeded)))))
    with Client(server.endpoint) as client, pytest.raises(AppliedError) as caught:
        client.txn()
    assert (caught.value.revision, caught.value.succeeded) == (52, succeeded)


def test_tokens(stub: Callable[[Answer], GrpcStub]) -> None:
    """A rejected token is renewed transparently, whatever the reason."""
    issued: list[str] = []
    valid: list[str] = []

    def answer(path: str, token: str, body: bytes) -> Reply:
        if path.endswith("Authenticate"):
            assert body == protos.AuthenticateRequest.encode(name="root", password="pw")
            issued.append(f"t{len(issued)}")
            valid.append(issued[-1])
            return rpc_pb2.AuthenticateResponse(token=issued[-1]).SerializeToString()
        if token not in valid:
            return 3, "etcdserver: revision of auth store is old"
        return b""

    server = stub(answer)
    with Client(server.endpoint, user="root", password="pw") as client:
        for times in range(1, 4):
            client.put("k", "v")
            client.get("k")
            assert len(issued) == times
            valid.clear()
    valid.append("one")
    with Client(server.endpoint, token=lambda: valid[-1]) as client:
        client.put("k", "v")
        valid[:] = ["other"]
        client.put("k", "v")
    with Client(server.endpoint, token="old") as client, pytest.raises(RequestError):
        client.put("k", "v")


def test_the_client_avoids_heavy_imports(stub: Callable[[Answer], GrpcStub]) -> None:
    """`import kvnode` loads no other module.

    The blocking client imports no packages that an application may need in a different version.
    """
    server = stub(script())
    program = f"""
import sys
before = set(sys.modules)
import kvnode
print(*(set(sys.modules) - before))
with kvnode.connect("{server.endpoint}") as client:
    client.get("k")
print(*({{"google", "grpc", "numpy", "zmq"}} & set(sys.modules)))
"""
    done = subprocess.run([sys.executable, "-c", program], check=True, capture_output=True)
    assert done.stdout.decode().split("\n") == ["kvnode", "", ""]


def test_large_responses(stub: Callable[[Answer], GrpcStub]) -> None:
    """Several concurrent responses exceed the HTTP/2 frame size and initial window."""
    body = rpc_pb2.RangeResponse(kvs=[{"key": b"k", "value": b"v" * 1_000_000}]).SerializeToString()
    server = stub(lambda path, token, request: body)
    with Client(server.endpoint) as client:
        assert call_all(client, [(Kind.RANGE, b"")] * 5) == [body] * 5
