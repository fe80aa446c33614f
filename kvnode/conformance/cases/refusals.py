"""How a client must handle retryable and ambiguous errors."""

from itertools import pairwise
from time import monotonic

from kvnode.base.codes import AMBIGUOUS, RETRYABLE, Code, Kind
from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import faults
from kvnode.conformance.faults import (
    MessageFilter,
    OneTimeFault,
    has_opcode,
    is_request,
    is_response,
    when,
)
from kvnode.conformance.proxy import Fault, Message
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import TrialWatch

CREDIT_BYTES = 4096
OUTAGE_SECONDS = 1.0
PAUSE_SECONDS_MIN = 0.015
"""The protocol asks for 20 ms, but a timer may fire a little early."""


async def again(trial: Trial) -> None:
    """A put and a get are refused once with each retryable code."""
    await trial.connect(Rule.RETRY)
    for code in sorted(RETRYABLE):
        trial.inject(
            OneTimeFault(is_request(Kind.PUT), faults.refuse(code)),
            OneTimeFault(is_request(Kind.RANGE), faults.refuse(code)),
        )
        await trial.put_and_get()


async def again_for_hello(trial: Trial) -> None:
    """HELLO is refused once with each retryable code."""
    await trial.connect(Rule.RETRY)
    for code in sorted(RETRYABLE):
        trial.inject(OneTimeFault(has_opcode(Opcode.HELLO), faults.refuse(code)))
        trial.proxy.cut()
        await trial.put_and_get()


async def again_for_watch(trial: Trial) -> None:
    """A watch is refused once with each retryable code."""
    await trial.connect(Rule.RETRY)
    for code in sorted(RETRYABLE):
        trial.inject(OneTimeFault(is_request(Kind.WATCH), faults.refuse(code)))
        watch = TrialWatch(trial)
        await watch.open(await watch.write())
        await watch.catch_up()
        await trial.expect(trial.adapter.send("cancel", watch=watch.id))


async def maybe(trial: Trial) -> None:
    """A put is executed, but gets an ambiguous code. Its retry is refused."""
    await trial.connect(Rule.DOUBT)
    for code in sorted(AMBIGUOUS):
        first = OneTimeFault(is_response(Kind.PUT), faults.refuse(code))
        with trial.injecting(first), trial.injecting(faults.refuse_retry(first)):
            put = trial.start_put()
            await trial.expect(put.id, code=Code.OUTCOME_UNKNOWN)
        await trial.stored(put.key, put.value)


async def too_large(trial: Trial) -> None:
    """A put is larger than the whole credit. It must fail, and hold up no other request."""
    limit = CREDIT_BYTES // 2
    trial.inject(
        faults.announce(credit_bytes=CREDIT_BYTES, max_request_bytes=limit, max_batch_bytes=limit)
    )
    await trial.connect(Rule.SIZE)
    await trial.expect(trial.start_put(b"v" * CREDIT_BYTES).id, code=Code.REQUEST_TOO_LARGE)
    await trial.put_and_get()


async def pause_after_lost_connections(trial: Trial) -> None:
    """For a second, every connection is cut at its HELLO, while many puts wait."""
    await _pauses(trial, has_opcode(Opcode.HELLO), faults.drop_and_cut, puts=20)


async def pause_after_again(trial: Trial) -> None:
    """For a second, every member refuses a put with NO_LEADER."""
    await _pauses(trial, is_request(Kind.PUT), faults.refuse(Code.NO_LEADER), puts=1)


async def _pauses(trial: Trial, attempt: MessageFilter, fault: Fault, puts: int) -> None:
    """Requires a pause within any two rounds of failures. A slow machine only lengthens pauses."""
    failures: list[float] = []

    def fail(message: Message) -> None:
        if not failures or monotonic() < failures[0] + OUTAGE_SECONDS:
            failures.append(monotonic())
            fault(message)

    await trial.connect(Rule.PAUSE)
    trial.inject(when(attempt, fail))
    trial.proxy.cut()
    await trial.finish(*[trial.start_put() for _ in range(puts)])
    starts = sorted([*failures, *(connection.opened_at for connection in trial.proxy.connections)])
    hurried = 0
    for failure, start in pairwise(starts):
        if failure in failures:
            hurried = hurried + 1 if start - failure < PAUSE_SECONDS_MIN else 0
        if hurried == 2 * len(trial.proxy.endpoints):
            raise Violation(
                trial.rule,
                "a pause before the next attempt",
                f"{len(failures)} attempts in {OUTAGE_SECONDS:g} s, "
                f"and {hurried} in a row without a pause",
            )
