"""The faults that several cases give to the proxy, and the conditions that select messages.

For example, `when(is_response(Kind.PUT), drop)` loses every response to a put.
"""

import asyncio
from collections.abc import Callable

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance.frames import Frame, ResponseItem
from kvnode.conformance.proxy import Fault, Message, ProxiedConnection
from kvnode.proto.kvnodepb_pb2 import HelloOk

MessageFilter = Callable[[Message], bool]
DELAY_SECONDS = 0.05


def is_request(kind: Kind) -> MessageFilter:
    return lambda message: any(item.kind == kind for item in message.frame.requests)


def is_response(kind: Kind) -> MessageFilter:
    return lambda message: any(item.kind == kind for item in message.frame.responses)


def has_opcode(opcode: Opcode) -> MessageFilter:
    return lambda message: message.frame.opcode == opcode


def when(condition: MessageFilter, fault: Fault) -> Fault:
    """Applies `fault` to every message that meets the condition."""
    return lambda message: condition(message) and fault(message)


class OneTimeFault:
    """Applies `fault` to the first message that meets the condition, and keeps that message."""

    def __init__(self, condition: MessageFilter, fault: Fault) -> None:
        self.condition = condition
        self.fault = fault
        self.message: Message | None = None

    def __call__(self, message: Message) -> None:
        if self.message is None and self.condition(message):
            self.message = message
            self.fault(message)


def drop(message: Message) -> None:
    message.withheld = True


def drop_and_cut(message: Message) -> None:
    drop(message)
    message.connection.cut()


def refuse(code: int) -> Fault:
    """Responds with `code` to HELLO or to requests, or in place of the real responses."""

    def fault(message: Message) -> None:
        drop(message)
        if message.frame.opcode == Opcode.HELLO:
            refusal = Frame(Opcode.ERROR, body=code.to_bytes(4, "little"))
        else:
            numbers = {item.id for item in message.frame.items}
            refusal = Frame(Opcode.RESPONSES, responses=[ResponseItem(n, code) for n in numbers])
        message.connection.deliver(refusal)

    return fault


def refuse_retry(first: OneTimeFault) -> Fault:
    """Refuses each put after the fault `first`, as a member with lower limits would."""
    return when(
        lambda message: bool(first.message) and is_request(Kind.PUT)(message),
        refuse(Code.REQUEST_TOO_LARGE),
    )


def delay(seconds: float) -> Fault:
    """Delivers a frame to the binding later. Other frames overtake it."""

    def fault(message: Message) -> None:
        drop(message)
        asyncio.get_running_loop().call_later(seconds, message.connection.deliver, message.frame)

    return fault


def announce(**limits: int) -> Fault:
    """Replaces fields of HELLO_OK."""

    def fault(message: Message) -> None:
        hello_ok = HelloOk.FromString(message.frame.body)
        for name, limit in limits.items():
            setattr(hello_ok, name, limit)
        message.frame.body = hello_ok.SerializeToString()

    return when(has_opcode(Opcode.HELLO_OK), fault)


def delay_and_reverse() -> Fault:
    """Collects responses for a moment, and delivers them in one frame with the last one first."""
    held: dict[ProxiedConnection, list[ResponseItem]] = {}

    def release(connection: ProxiedConnection) -> None:
        connection.deliver(Frame(Opcode.RESPONSES, responses=held.pop(connection)[::-1]))

    def fault(message: Message) -> None:
        drop(message)
        if message.connection not in held:
            asyncio.get_running_loop().call_later(DELAY_SECONDS, release, message.connection)
        held.setdefault(message.connection, []).extend(message.frame.responses)

    return when(has_opcode(Opcode.RESPONSES), fault)
