"""Many writes at once, and the limits on them."""

from kvnode.base.codes import Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import faults
from kvnode.conformance.faults import OneTimeFault, is_request, is_response
from kvnode.conformance.frames import Frame
from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial

CREDIT_BYTES = 90
"""Two puts fit. The body of a third would fit too, but not with its 24 bytes."""


async def refused_item(trial: Trial) -> None:
    """One put of a batch has an empty key."""
    await trial.connect(Rule.BATCH_REFUSAL)
    keys = [trial.new_key(), b"", trial.new_key()]
    await _put_batch(trial, keys, refused=[{"index": 1, "code": Code.EMPTY_KEY}])


async def lost_response(trial: Trial) -> None:
    """The connection is cut after a batch was executed."""
    trial.inject(OneTimeFault(is_response(Kind.PUT_BATCH), faults.drop_and_cut))
    await trial.connect(Rule.BATCH)
    await _put_batch(trial, [trial.new_key() for _ in range(20)], refused=[])
    await trial.put_and_get()


async def window(trial: Trial) -> None:
    """There are more writes than the session's deduplication window allows."""
    trial.inject(faults.announce(window=4), faults.delay_and_reverse())
    await trial.connect(Rule.WINDOW)
    await trial.finish(*[trial.start_put() for _ in range(20)])


async def credit(trial: Trial) -> None:
    """There are more requests than the credit in HELLO_OK allows."""
    trial.inject(faults.announce(credit_bytes=CREDIT_BYTES), faults.delay_and_reverse())
    await trial.connect(Rule.CREDIT)
    await trial.finish(*[trial.start_put() for _ in range(20)])


async def lowered_credit(trial: Trial) -> None:
    """CREDIT lowers the limit of an open connection."""
    lower = Frame(Opcode.CREDIT, body=CREDIT_BYTES.to_bytes(8, "little"))
    trial.inject(
        OneTimeFault(is_response(Kind.PUT), lambda message: message.connection.deliver(lower)),
        faults.delay_and_reverse(),
    )
    await trial.connect(Rule.CREDIT)
    await trial.put_and_get()
    await trial.finish(*[trial.start_put() for _ in range(20)])


async def _put_batch(trial: Trial, keys: list[bytes], refused: list[dict[str, int]]) -> None:
    batch = trial.adapter.send("put_batch", puts=[{"key": key, "value": b"v"} for key in keys])
    await trial.expect(batch, refused=refused)
    await trial.sent(is_request(Kind.PUT_BATCH), "a request of the kind PUT_BATCH")
    for key in filter(None, keys):
        await trial.stored(key, b"v")
