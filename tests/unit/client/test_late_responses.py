"""What leases and watches conclude from responses that arrive late. The test plays the member."""

import asyncio
from collections.abc import Awaitable, Callable
from unittest.mock import patch

import pytest
from google.protobuf.message import Message

from kvnode.base.codes import Kind
from kvnode.base.errors import RequestError, UnavailableError, UncertainError
from kvnode.client.credentials import Login
from kvnode.client.endpoints import parse_endpoints
from kvnode.client.links.link import IN_DOUBT, Link, Stream
from kvnode.client.reads.watch import AsyncWatch, WatchStream
from kvnode.client.recipes.lease import AsyncLease
from kvnode.proto import rpc_pb2 as pb

TTL = 3000


class Member(Link, Stream):
    """A link that is also its own watch stream. The clock moves only when the test moves it."""

    def __init__(self) -> None:
        Link.__init__(self, parse_endpoints("http://127.0.0.1:1"), Login())
        self.now = 0.0
        self.loop.time = lambda: self.now  # type: ignore[method-assign]
        self.requests: asyncio.Queue[bytes] = asyncio.Queue()
        self.responses: asyncio.Queue[Message | None] = asyncio.Queue()

    async def call(
        self, kind: Kind, body: bytes, timeout: float | None = None, repeats: bool = False
    ) -> bytes:
        """Grants or renews a lease. The response takes two thirds of the TTL to arrive."""
        self.now += TTL * 2 / 3
        response = pb.LeaseGrantResponse if kind == Kind.LEASE_GRANT else pb.LeaseKeepAliveResponse
        return response(ID=7, TTL=TTL).SerializeToString()

    async def stream(self, kind: Kind) -> Stream:
        return self

    def send(self, body: bytes) -> None:
        self.requests.put_nowait(body)

    async def receive(self) -> bytes | None:
        response = await self.responses.get()
        return None if response is None else response.SerializeToString()

    def close(self) -> None:
        """The next stream uses the same queues."""

    async def creation(self) -> pb.WatchCreateRequest:
        return pb.WatchRequest.FromString(await self.requests.get()).create_request


def play(case: Callable[[Member], Awaitable[None]]) -> None:
    async def main() -> None:
        await case(Member())

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(main())


@pytest.mark.parametrize("id", [0, 7], ids=["granted", "renewed"])
def test_a_lease_counts_its_time_from_the_request(id: int) -> None:
    """The leader may have started the TTL as soon as the request was sent."""

    async def case(member: Member) -> None:
        async with AsyncLease(member, TTL, id, None, None) as lease:
            assert lease.alive
            member.now = TTL + 1
            assert not lease.alive

    play(case)


@pytest.mark.parametrize(("notified", "resumed_at"), [(9, 5), (10, 11)])
def test_progress_that_may_be_older_than_a_watch_does_not_skip_its_events(
    notified: int, resumed_at: int
) -> None:
    """etcd's response to a creation can overtake a progress notification for the other watches."""

    async def case(member: Member) -> None:
        watch = AsyncWatch(WatchStream(member), b"k", start_revision=5)
        reader = asyncio.create_task(watch.take())
        id = (await member.creation()).watch_id
        for response in (
            pb.WatchResponse(header={"revision": 9}, watch_id=id, created=True),
            pb.WatchResponse(header={"revision": notified}, watch_id=-1),
            None,
        ):
            member.responses.put_nowait(response)
        assert (await member.creation()).start_revision == resumed_at
        await watch.close()
        assert await reader == []

    play(case)


def test_a_watch_fails_if_the_server_chooses_its_own_ids() -> None:
    """etcd's gRPC proxy counts from 0. The first watch would get the events of the second."""

    async def case(member: Member) -> None:
        reader = asyncio.create_task(AsyncWatch(WatchStream(member), b"k", start_revision=5).take())
        id = (await member.creation()).watch_id
        for response in (
            pb.WatchResponse(watch_id=0, created=True),
            pb.WatchResponse(watch_id=id, events=[{"kv": {"key": b"other"}}]),
        ):
            member.responses.put_nowait(response)
        with pytest.raises(RequestError, match="grpc-proxy"):
            await reader

    play(case)


def test_a_lease_whose_grant_is_in_doubt_was_not_opened() -> None:
    async def case(member: Member) -> None:
        with (
            patch.object(member, "call", side_effect=UncertainError(f"late; {IN_DOUBT}")),
            pytest.raises(UnavailableError, match=r"not opened: late$"),
        ):
            await AsyncLease(member, TTL, 0, None, None).open()
        assert not member.tasks

    play(case)
