"""Each write is executed once, whatever is lost."""

from kvnode.base.codes import Code, Kind
from kvnode.conformance import faults
from kvnode.conformance.faults import OneTimeFault, is_request, is_response, when
from kvnode.conformance.proxy import Fault
from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial
from kvnode.proto.kvnodepb_pb2 import SessionClose


async def lost_request(trial: Trial) -> None:
    """The connection is cut before a put reaches the member."""
    await _resent_after(trial, Rule.RESEND, OneTimeFault(is_request(Kind.PUT), faults.drop_and_cut))


async def lost_response(trial: Trial) -> None:
    """The connection is cut after a put was executed."""
    await _resent_after(
        trial, Rule.RESEND, OneTimeFault(is_response(Kind.PUT), faults.drop_and_cut)
    )


async def late_response(trial: Trial) -> None:
    """A put gets no response, although the member responds to PING."""
    await _resent_after(trial, Rule.LATE, OneTimeFault(is_response(Kind.PUT), faults.drop))


async def maybe_executed(trial: Trial) -> None:
    """A put is executed, but gets the code TIMEOUT."""
    await _resent_after(
        trial, Rule.AMBIGUOUS, OneTimeFault(is_response(Kind.PUT), faults.refuse(Code.TIMEOUT))
    )


async def lost_read(trial: Trial) -> None:
    """The connection is cut during a get."""
    trial.inject(OneTimeFault(is_response(Kind.RANGE), faults.drop_and_cut))
    await trial.connect(Rule.RESEND_READ)
    await trial.put_and_get()


async def lowest_open(trial: Trial) -> None:
    """Later puts finish while the response to an earlier one is missing."""
    lost = OneTimeFault(is_response(Kind.PUT), faults.drop)
    trial.inject(lost)
    await trial.connect(Rule.LOWEST_OPEN)
    first = trial.start_put()
    await trial.wait(lambda: lost.message, "a PUT")
    await trial.put_and_get()
    await trial.put_and_get()
    trial.proxy.cut()
    await trial.finish(first)


async def applied(trial: Trial) -> None:
    """The response to a put with prev_kv is lost, so the retry gets the code APPLIED."""
    key = trial.new_key()
    await trial.store.put(key, b"old")
    trial.inject(OneTimeFault(is_response(Kind.PUT), faults.drop_and_cut))
    await trial.connect(Rule.APPLIED)
    reply = await trial.reply(trial.start_put(b"new", key=key, prev_kv=True).id)
    trial.compare(reply, code=Code.APPLIED, revision=await trial.stored(key, b"new", writes=2))


async def refused_retry(trial: Trial) -> None:
    """A put is executed and its response is lost. A member with lower limits refuses the retry."""
    lost = OneTimeFault(is_response(Kind.PUT), faults.drop_and_cut)
    trial.inject(lost)
    trial.inject(faults.refuse_retry(lost))
    await trial.connect(Rule.IN_DOUBT)
    put = trial.start_put()
    await trial.expect(put.id, code=Code.OUTCOME_UNKNOWN)
    await trial.stored(put.key, put.value)


async def lost_refusal(trial: Trial) -> None:
    """A put is refused and that response is lost, so the retry gets a final refusal."""
    trial.inject(OneTimeFault(is_response(Kind.PUT), faults.drop_and_cut))
    await trial.connect(Rule.FINAL)
    await trial.expect(trial.start_put(lease=404).id, code=Code.LEASE_NOT_FOUND)


async def idle_session_ends(trial: Trial) -> None:
    """The session ends between two puts."""
    await trial.connect(Rule.NEW_SESSION)
    await trial.put_and_get()
    await _end_session(trial)
    await _done_or_unknown(trial)


async def busy_session_ends(trial: Trial) -> None:
    """The session ends after the response to a put was lost."""
    await trial.connect(Rule.SESSION_ENDED)
    lost = OneTimeFault(is_response(Kind.PUT), faults.drop)
    trial.inject(lost)
    with trial.injecting(when(is_response(Kind.PUT), faults.drop)):
        put = trial.start_put()
        await trial.wait(lambda: lost.message, "a PUT")
        await _end_session(trial)
        trial.proxy.cut()
    await trial.expect(put.id, code=Code.OUTCOME_UNKNOWN)
    await trial.stored(put.key, put.value)
    await trial.put_and_get()


async def evicted_sequence(trial: Trial) -> None:
    """A limit evicts the sequence of a put before it arrives. The session stays."""
    await trial.connect(Rule.EVICTED)
    await trial.put_and_get()
    trial.inject(await _evicting(trial, sequence=2))
    await _done_or_unknown(trial)


async def evicted_outcome(trial: Trial) -> None:
    """A limit evicts the outcome of a put whose response was lost. The session stays."""
    await trial.connect(Rule.EVICTED)
    await trial.put_and_get()
    lost = OneTimeFault(is_response(Kind.PUT), faults.drop_and_cut)
    trial.inject(lost)
    trial.inject(when(lambda _: bool(lost.message), await _evicting(trial, sequence=2)))
    put = trial.start_put()
    await trial.expect(put.id, code=Code.OUTCOME_UNKNOWN)
    await trial.stored(put.key, put.value)
    await trial.put_and_get()


async def _evicting(trial: Trial, sequence: int) -> Fault:
    """Refuses each attempt with this sequence of the first session."""
    session = await trial.session()
    return when(
        lambda message: (
            message.frame.session == session
            and any(request.sequence == sequence for request in message.frame.requests)
        ),
        faults.refuse(Code.OUTCOME_UNKNOWN),
    )


async def _done_or_unknown(trial: Trial) -> None:
    put = trial.start_put()
    reply = await trial.reply(put.id)
    if "error" in reply:  # The binding may leave the retry to its caller.
        trial.compare(reply, code=Code.OUTCOME_UNKNOWN)
    else:
        await trial.stored(put.key, put.value)
    await trial.put_and_get()


async def _resent_after(trial: Trial, rule: Rule, fault: Fault) -> None:
    trial.inject(fault)
    await trial.connect(rule)
    put = trial.start_put()
    first = await trial.sent(is_request(Kind.PUT), "a PUT")
    await trial.sent(lambda sent: sent is not first and is_request(Kind.PUT)(sent), first.frame)
    await trial.finish(put)


async def _end_session(trial: Trial) -> None:
    close = SessionClose(session=await trial.session())
    await trial.store.call(Kind.SESSION_CLOSE, close.SerializeToString(), repeats=True)
