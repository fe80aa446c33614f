"""A write is done, not done or unknown, also after rare errors. The test plays the member."""

import asyncio
import struct
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock, patch

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import (
    AppliedError,
    LockLostError,
    RequestError,
    UnavailableError,
    UncertainError,
)
from kvnode.base.wire.protocol import VERSION, Opcode
from kvnode.client.conditions import mod_revision
from kvnode.client.credentials import Login
from kvnode.client.links.link import ConnectionLost
from kvnode.client.links.native_requests import NativeRequest, OpenRequests
from kvnode.client.operations.single_write import SingleWrite
from kvnode.client.recipes.lock import AsyncLock
from kvnode.client.recipes.transaction import AsyncTransaction, Attempts, Conflict
from kvnode.net.native import RESPONSE, encode_message
from tests.unit.client.native_stub import Member, play


@pytest.mark.parametrize("code", [Code.STOPPED, Code.OUTCOME_UNKNOWN])
def test_a_sent_write_is_not_repeated_in_a_new_session(code: Code) -> None:
    async def case(member: Member) -> None:
        write = await member.put()
        await member.accept(session=7)
        await member.respond(Opcode.ERROR, struct.pack("<I", code))
        await member.accept(session=8)
        assert isinstance(write.exception(), UncertainError)
        assert member.sent.count(Opcode.REQUESTS) == 1

    play(case)


@pytest.mark.parametrize("gives_up", [False, True])
def test_a_queued_write_is_sent_only_while_its_caller_waits(gives_up: bool) -> None:
    """The session's window holds eight writes, so the ninth waits for the first response."""

    async def case(member: Member) -> None:
        writes = [await member.put() for _ in range(9)]
        await member.accept(session=7)
        member.sent.clear()
        if gives_up:
            writes[-1].cancel()
        await member.settle()
        response = RESPONSE.pack(1, 0, Code.OK, 0, 0, 0)
        member.on_message(encode_message(Opcode.RESPONSES, response, count=1))
        await member.settle()
        assert member.sent == ([] if gives_up else [Opcode.REQUESTS])
        for write in writes:
            write.cancel()

    play(case)


def test_a_rate_limit_does_not_fail_a_request_that_is_unsafe_to_repeat() -> None:
    async def case(member: Member) -> None:
        change = asyncio.create_task(member.link.call(Kind.ROLE_ADD, b""))
        await member.settle()
        await member.accept(session=0)
        refusal = RESPONSE.pack(1, 0, Code.RATE_LIMITED, 0, 0, 0)
        member.on_message(encode_message(Opcode.RESPONSES, refusal, count=1))
        await member.settle()
        assert [request.attempts for request in member.link._requests.queue] == [1]
        assert change.cancel()

    play(case)


def test_a_member_with_another_protocol_receives_no_write() -> None:
    async def case(member: Member) -> None:
        write = await member.put()
        await member.accept(session=7, version=VERSION + 1)
        member.link.close()
        await member.settle()
        assert isinstance(write.exception(), UnavailableError)
        assert member.sent == [Opcode.HELLO] * 2

    play(case)


def test_a_failed_token_function_leaves_only_the_sent_write_in_doubt() -> None:
    error = OSError("no token")

    async def case(member: Member) -> None:
        sent = await member.put()
        await member.accept(session=7)
        member.on_lost(ConnectionLost("expired", Code.INVALID_AUTH_TOKEN))
        watch = asyncio.create_task(member.link.stream(Kind.WATCH))
        unsent = await member.put()
        assert isinstance(sent.exception(), UncertainError)
        assert unsent.exception() is watch.exception() is error

    play(case, Login(token=Mock(side_effect=["token", error])))


@pytest.mark.parametrize(
    ("code", "error"), [(Code.COMPACTED, Conflict), (Code.PERMISSION_DENIED, RequestError)]
)
def test_a_refused_read_repeats_a_transaction_only_after_a_compaction(
    code: Code, error: type[Exception]
) -> None:
    transaction = AsyncTransaction(
        Mock(request=AsyncMock(side_effect=RequestError(code))), None, Attempts(None, None)
    )
    with pytest.raises(error):
        asyncio.run(transaction.get("k"))


@pytest.mark.parametrize(
    ("succeeded", "error"), [(True, None), (False, Conflict), (None, UncertainError)]
)
def test_a_transaction_whose_response_is_lost_is_repeated_only_if_it_failed(
    succeeded: bool | None, error: type[Exception] | None
) -> None:
    link = Mock(request=AsyncMock(side_effect=AppliedError(5, succeeded)))
    transaction = AsyncTransaction(link, None, Attempts(None, None))
    transaction.put("k", "v")
    with pytest.raises(error) if error else nullcontext():
        asyncio.run(transaction._commit())


@pytest.mark.parametrize(
    ("succeeded", "error"), [(True, AppliedError), (False, LockLostError), (None, UncertainError)]
)
def test_a_guarded_write_whose_response_is_lost_is_not_done_only_if_the_guard_failed(
    succeeded: bool | None, error: type[Exception]
) -> None:
    link = Mock(request=AsyncMock(side_effect=AppliedError(5, succeeded)))
    with pytest.raises(error):
        asyncio.run(SingleWrite(link, None, Mock(condition=mod_revision("l") == 1)).txn(b""))


@pytest.mark.parametrize(
    ("cause", "error"),
    [(UncertainError("late"), UnavailableError), (RequestError(Code.NO_SPACE), RequestError)],
)
def test_a_lock_whose_key_is_refused_or_in_doubt_is_not_held(
    cause: Exception, error: type[Exception]
) -> None:
    lock = AsyncLock(Mock(), "l", 10, None)
    attempts = [RequestError(Code.LEASE_NOT_FOUND), cause]  # an expired lease is replaced
    with patch.object(lock, "_enqueue", side_effect=attempts), pytest.raises(error) as raised:
        asyncio.run(lock._compete(None))
    assert cause in (raised.value, raised.value.__cause__) and not lock.held


@pytest.mark.parametrize(("refused_at", "ends"), [(5.9, False), (8.0, True)])
def test_a_long_call_that_is_refused_after_its_deadline_ends(refused_at: float, ends: bool) -> None:
    """A member without a quorum holds each attempt for seconds, and answers all heartbeats."""
    requests = OpenRequests(uses_session=False)
    requests.on_credit(1000)
    request = NativeRequest(Kind.COMPACT, b"", Mock(done=bool), 6.0, repeats=True, is_long=True)
    requests.add(request)
    requests.send_queued(Mock())
    assert not requests.advance_deadlines(refused_at)
    assert list(requests.complete([(request.id, Code.TIMEOUT, 0, b"")]))
    requests.retry(request, Code.TIMEOUT)
    requests.send_queued(Mock())
    assert requests.advance_deadlines(refused_at + 1) == ([request] if ends else [])
