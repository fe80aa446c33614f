"""What a later version of kvnode may send."""

from kvnode.base.codes import Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import faults
from kvnode.conformance.faults import is_request, when
from kvnode.conformance.frames import Frame
from kvnode.conformance.proxy import Fault, Message
from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import TrialWatch

UNKNOWN_FIELDS = bytes.fromhex("a006 8101  a906 0102030405060708  b206 03 6e6577  bd06 01020304")
"""Fields 100 to 103: a varint, 8 bytes, a string and 4 bytes."""


async def opcode(trial: Trial) -> None:
    """A frame with an unknown opcode precedes every frame."""
    unknown = Frame(200, body=b"from the future")
    await _ignores(trial, Rule.UNKNOWN_OPCODE, lambda message: message.connection.deliver(unknown))


async def flags(trial: Trial) -> None:
    """Unknown flags, unknown state bits and unused fields are set."""

    def set_bits(message: Message) -> None:
        message.frame.unused = 0xFF
        for response in message.frame.responses:
            response.state |= 0xF0

    await _ignores(trial, Rule.UNKNOWN_FLAGS, set_bits)


async def fields(trial: Trial) -> None:
    """HELLO_OK and all responses have unknown protobuf fields."""

    def add_fields(message: Message) -> None:
        if message.frame.opcode == Opcode.HELLO_OK:
            message.frame.body = UNKNOWN_FIELDS + message.frame.body
        for response in message.frame.responses:
            if not response.code:
                response.body = UNKNOWN_FIELDS + response.body

    await _ignores(trial, Rule.UNKNOWN_FIELDS, add_fields)


async def code(trial: Trial) -> None:
    """A put is refused with an unknown code."""
    await trial.connect(Rule.UNKNOWN_CODE)
    with trial.injecting(when(is_request(Kind.PUT), faults.refuse(250))):
        reply = await trial.reply(trial.start_put().id)
    if "error" not in reply:  # The binding need not pass the number on.
        trial.compare(reply, code=250)
    await trial.put_and_get()


async def _ignores(trial: Trial, rule: Rule, fault: Fault) -> None:
    watch = TrialWatch(trial)
    trial.inject(when(lambda message: not message.from_binding, fault))
    await trial.connect(rule)
    await trial.put_and_get()
    if "watch" in trial.adapter.parts:
        await trial.cluster.settled_revision()
        await watch.open()
        await watch.catch_up()
