"""What a gateway does before and after the removal or the promotion of its member."""

import asyncio
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from kvnode.base.codes import STATUS, Code, Kind
from kvnode.base.limits import SESSION_WINDOW
from kvnode.net.frames import ChangeNotice, Frame, Members
from kvnode.net.link import LinkMessage
from kvnode.net.members import Member, MemberOp, encode_members
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.proto.v3lock_pb2 import LockRequest, UnlockRequest
from kvnode.server.gateway.gateway import Gateway
from kvnode.server.gateway.writes.open_proposals import OWN_OPEN_MAX
from tests.support.in_memory.gateway import Applier, Call, applier, gateway, store
from tests.support.in_memory.native_client import NativeClient, run_until

__all__ = ["applier", "gateway", "store"]  # fixtures

DONE = 0, ""
LONG_SECONDS = 600


def put(gateway: Gateway) -> Call:
    return Call(gateway, "/etcdserverpb.KV/Put", rpcpb.PutRequest(key=b"k").SerializeToString())


def tell(gateway: Gateway, kind: Frame, payload: bytes = b"") -> None:
    gateway.on_consensus(LinkMessage(None, kind, payload))


def announce(gateway: Gateway, op: MemberOp, seconds: float = LONG_SECONDS) -> Mock:
    """Returns the function that sends the gateway's confirmation."""
    preparation = gateway.paths.preparation
    preparation.election_seconds = preparation.request_seconds = seconds
    link = preparation.consensus = Mock()
    tell(gateway, Frame.CHANGE_NOTICE, ChangeNotice(1, op).encode())
    return link.send


def become_learner(gateway: Gateway, promote: bool) -> None:
    row = Member(gateway.cluster.member, "n1", ("http://a:1",), learner=True, promote=promote)
    tell(gateway, Frame.MEMBERS, Members(5, encode_members([row])).encode())


def test_a_write_is_either_executed_or_never_sent(gateway: Gateway, applier: Applier) -> None:
    sent = put(gateway)
    gateway.pump()
    confirm = announce(gateway, MemberOp.REMOVE)
    held = put(gateway)
    gateway.turns.loop.run_until_complete(asyncio.sleep(0.01))
    assert not confirm.called
    applier.turn()
    run_until(gateway.turns.loop, lambda: confirm.called)
    assert sent.ended == DONE and held.ended is None
    gateway.on_removed = Mock()
    tell(gateway, Frame.REMOVED)
    late = put(gateway)
    applier.turn()
    assert held.ended == late.ended == STATUS[Code.REMOVED]
    assert applier.machine.revision == 2 and gateway.on_removed.called


def test_a_write_that_was_sent_is_never_said_to_be_refused(
    gateway: Gateway, applier: Applier
) -> None:
    sent = put(gateway)
    gateway.pump()
    gateway.on_removed = Mock()
    tell(gateway, Frame.REMOVED)
    run_until(gateway.turns.loop, lambda: sent.ended)
    assert sent.ended == STATUS[Code.STOPPED]


def test_a_native_client_gets_a_code_that_it_retries(gateway: Gateway, applier: Applier) -> None:
    client = NativeClient(gateway)
    gateway.on_removed = Mock()
    tell(gateway, Frame.REMOVED)
    client.request((1, 1, 0, rpcpb.PutRequest(key=b"k").SerializeToString()))
    client.wait_for_router()
    gateway.ports.native.on_socket()
    assert client.answer(1).code == Code.STOPPED
    client.close()


def test_writes_go_on_if_the_removal_is_not_made(gateway: Gateway, applier: Applier) -> None:
    announce(gateway, MemberOp.REMOVE, seconds=0.001)
    held = put(gateway)
    run_until(gateway.turns.loop, lambda: gateway.paths.proposals.open)
    applier.turn()
    assert held.ended == DONE


@pytest.mark.parametrize("count", [OWN_OPEN_MAX + 2, SESSION_WINDOW + 2])
def test_held_writes_go_on_although_they_fill_the_deduplication_window(
    gateway: Gateway, applier: Applier, count: int
) -> None:
    """Each change of the user takes a sequence number, even before the write is sent."""
    announce(gateway, MemberOp.REMOVE, seconds=0.001)
    codes: list[int] = []
    body = rpcpb.PutRequest(key=b"k").SerializeToString()
    for number in range(count):
        gateway.paths.own.propose(Kind.PUT, body, lambda code, _: codes.append(code), number % 2)
    last = put(gateway)  # a client's write waits for room in the window
    run_until(gateway.turns.loop, lambda: not gateway.paths.proposals.is_paused)
    applier.turn()
    applier.turn()
    assert last.ended == DONE
    assert len(codes) == count
    assert codes.count(Code.OK) == applier.machine.revision - 2 == min(count, SESSION_WINDOW)


@pytest.mark.parametrize("promote", [False, True])
def test_only_a_learner_that_was_asked_for_refuses(
    gateway: Gateway, applier: Applier, promote: bool
) -> None:
    become_learner(gateway, promote)
    call = put(gateway)
    applier.turn()
    assert call.ended == (DONE if promote else STATUS[Code.NOT_FOR_LEARNER])


def test_a_learner_refuses_again_if_its_promotion_is_not_made(
    gateway: Gateway, applier: Applier
) -> None:
    become_learner(gateway, promote=False)
    assert announce(gateway, MemberOp.PROMOTE, seconds=0.001).called
    served = put(gateway)
    applier.turn()
    run_until(gateway.turns.loop, lambda: gateway.paths.availability.refuses_as_learner)
    refused = put(gateway)
    applier.turn()
    assert (served.ended, refused.ended) == (DONE, STATUS[Code.NOT_FOR_LEARNER])


def call_lock_service(gateway: Gateway, method: str, request: Message) -> Call:
    """Returns once the call has made its first call to the KV service. It needs a running loop."""

    async def start() -> Call:
        return Call(gateway, f"/v3lockpb.Lock/{method}", request.SerializeToString())

    call = gateway.turns.loop.run_until_complete(start())
    run_until(gateway.turns.loop, lambda: gateway.paths.http2.open_streams == 2)
    return call


@pytest.mark.parametrize(
    ("method", "message"),
    [("Lock", LockRequest(name=b"l", lease=7)), ("Unlock", UnlockRequest(key=b"l/7"))],
)
def test_a_held_call_of_the_lock_service_may_be_repeated(
    gateway: Gateway, applier: Applier, method: str, message: Message
) -> None:
    announce(gateway, MemberOp.REMOVE)
    call = call_lock_service(gateway, method, message)
    gateway.on_removed = Mock()
    tell(gateway, Frame.REMOVED)
    run_until(gateway.turns.loop, lambda: call.ended)
    assert call.ended == STATUS[Code.REMOVED]


def test_a_lock_that_has_put_its_key_is_never_said_to_be_refused(
    gateway: Gateway, applier: Applier
) -> None:
    grant = rpcpb.LeaseGrantRequest(ID=7, TTL=60)
    Call(gateway, "/etcdserverpb.Lease/LeaseGrant", grant.SerializeToString())
    holder = rpcpb.PutRequest(key=b"l/holder")
    Call(gateway, "/etcdserverpb.KV/Put", holder.SerializeToString())
    applier.turn()
    call = call_lock_service(gateway, "Lock", LockRequest(name=b"l", lease=7))
    gateway.on_removed = Mock()
    gateway.turns.loop.call_soon(applier.turn)
    gateway.turns.loop.call_soon(tell, gateway, Frame.REMOVED)
    run_until(gateway.turns.loop, lambda: call.ended)
    assert applier.machine.revision == 3 and call.ended == STATUS[Code.STOPPED]
