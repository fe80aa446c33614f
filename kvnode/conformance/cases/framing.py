"""Frames, responses and refusals."""

from dataclasses import replace

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import faults
from kvnode.conformance.faults import OneTimeFault, has_opcode, is_response
from kvnode.conformance.frames import Frame, RequestItem
from kvnode.conformance.proxy import Message
from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial
from kvnode.proto.kvnodepb_pb2 import SessionClose


async def put_and_get(trial: Trial) -> None:
    """Keys and values are any bytes. An empty value differs from a missing key."""
    await trial.connect(Rule.RESPONSE)
    await trial.put_and_get()
    await trial.put_and_get(bytes(range(256)), key=trial.new_key() + b"\0\xff")
    await trial.put_and_get(b"")
    await trial.expect(trial.adapter.send("get", key=trial.new_key()), value=None)


async def large_value(trial: Trial) -> None:
    """A value has 1 MiB."""
    await trial.connect(Rule.RESPONSE)
    await trial.put_and_get(bytes(range(256)) * 4096)


async def refusal(trial: Trial) -> None:
    """A put names a lease that does not exist."""
    await trial.connect(Rule.REFUSAL)
    await trial.expect(trial.start_put(lease=7).id, code=Code.LEASE_NOT_FOUND)
    await trial.put_and_get()


async def response_order(trial: Trial) -> None:
    """Responses arrive late, together and in reverse order."""
    trial.inject(faults.delay_and_reverse())
    await trial.connect(Rule.ANY_ORDER)
    await trial.finish(*[trial.start_put() for _ in range(20)])


async def malformed(trial: Trial) -> None:
    """Bytes follow the last item of a frame."""

    def append_bytes(message: Message) -> None:
        message.frame.body = b"extra"

    fault = OneTimeFault(is_response(Kind.RANGE), append_bytes)
    trial.inject(fault)
    await trial.connect(Rule.WELL_FORMED)
    await trial.reply(trial.adapter.send("get", key=trial.new_key()))
    await trial.wait(
        lambda: fault.message and fault.message.connection.closed,
        "the binding closes the connection",
    )
    await trial.put_and_get()


async def goodbye(trial: Trial) -> None:
    """The program closes the client after a write."""
    await trial.connect(Rule.CLOSE)
    await trial.put_and_get()
    session = await trial.session()
    await trial.expect(trial.adapter.send("close"))
    close = RequestItem(
        1, Kind.SESSION_CLOSE, body=SessionClose(session=session).SerializeToString()
    )
    await trial.sent(
        lambda sent: any(replace(item, id=1) == close for item in sent.frame.requests),
        Frame(Opcode.REQUESTS, requests=[close]),
    )
    await trial.sent(has_opcode(Opcode.GOODBYE), Frame(Opcode.GOODBYE, session))
