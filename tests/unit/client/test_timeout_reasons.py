"""Without a quorum, a timeout reports "no leader", and not whichever member was tried last."""

import asyncio
import re
import struct
from contextlib import closing

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import VERSION, Opcode
from kvnode.client.client import AsyncClient
from kvnode.client.links.link import ConnectionLost, Link
from kvnode.client.messages import range_request
from kvnode.net.native import RESPONSE, encode_message
from kvnode.proto.kvnodepb_pb2 import HelloOk
from tests.support.waiting import async_wait_until
from tests.unit.client.grpc_stub import GrpcStub
from tests.unit.client.native_stub import Member, play

HELLO_WITHOUT_LEADER = HelloOk(version=VERSION, session=7, window=8).SerializeToString()


def reason(link: Link) -> str:
    return str(link.timeout_error(in_doubt=False)).partition("nothing was changed: ")[2]


async def answer(member: Member, code: Code) -> None:
    """Responds to the link's first request or stream."""
    response = RESPONSE.pack(1, 0, code, 0, 0, 0)
    member.on_message(encode_message(Opcode.RESPONSES, response, count=1))
    await member.settle()


@pytest.mark.parametrize("message", ["error", "hello", "response", "stream"])
def test_native_reports_no_leader_while_that_member_is_up(message: str) -> None:
    async def case(member: Member) -> None:
        link = member.link
        opening = link.stream(Kind.WATCH) if message == "stream" else link.call(Kind.PUT, b"")
        request = asyncio.create_task(opening)
        await member.settle()
        if message == "error":
            await member.respond(Opcode.ERROR, struct.pack("<I", Code.NO_LEADER))
        elif message == "hello":
            await member.respond(Opcode.HELLO_OK, HELLO_WITHOUT_LEADER)
            member.on_lost(ConnectionLost("not answered in time"))
        else:
            await member.accept(session=7)
            await answer(member, Code.NO_LEADER)
        member.on_lost(ConnectionLost("the second is down"))
        assert re.fullmatch(r"tcp://127\.0\.0\.1:1: .* no leader", reason(link))
        member.on_lost(ConnectionLost("the first is down"))
        assert reason(link) == "the first is down"
        request.cancel()

    play(case)


@pytest.mark.parametrize("serializable", [False, True])
def test_native_forgets_it_after_a_response_that_needs_a_leader(serializable: bool) -> None:
    async def case(member: Member) -> None:
        body = range_request(b"k", serializable=serializable)
        read = asyncio.create_task(member.link.call(Kind.RANGE, body))
        await member.settle()
        await member.respond(Opcode.HELLO_OK, HELLO_WITHOUT_LEADER)
        await answer(member, Code.OK)
        await read
        assert ("no leader" in reason(member.link)) == serializable

    play(case)


def test_a_member_is_not_named_with_the_failure_of_another() -> None:
    async def case(member: Member) -> None:
        stream = asyncio.create_task(member.link.stream(Kind.WATCH))
        await member.settle()
        member.on_lost(ConnectionLost("cannot connect"))
        await member.settle()
        await member.accept(session=0)
        await stream
        await answer(member, Code.STOPPED)
        assert reason(member.link).endswith("server stopped")

    play(case)


@pytest.mark.parametrize("recovers", [False, True])
def test_grpc_reports_no_leader_while_it_is_true(recovers: bool) -> None:
    async def case() -> None:
        async with AsyncClient([up.endpoint, "http://127.0.0.1:1"], 60) as client:
            link = client._link
            read = asyncio.create_task(client.get("k"))
            await async_wait_until(lambda: up.connections > 1 and "refused" in link._last_error)
            assert reason(link) == f"{up.endpoint}: etcdserver: no leader"
            if recovers:
                up.has_leader = True
            else:
                up.close()
            await async_wait_until(lambda: f"{up.endpoint}: etcdserver" not in reason(link))
            read.cancel()

    with closing(GrpcStub(lambda *_: b"")) as up:
        up.has_leader = False
        asyncio.run(case())
