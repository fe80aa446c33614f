"""Watches that resume after the store was replaced. The proxy changes the responses' headers."""

from kvnode.base.codes import Kind
from kvnode.conformance.frames import RESPONSE_TYPES
from kvnode.conformance.proxy import Fault, Message
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import TrialWatch, watch_response


async def other_cluster(trial: Trial) -> None:
    """A watch resumes on a cluster with another ID."""
    await _fails(await _resumed(trial, _rewrite(reads=True, cluster_id=404)))


async def older_state(trial: Trial) -> None:
    """A watch resumes on a cluster whose revision has gone back."""
    await _fails(await _resumed(trial, _rewrite(reads=True, revision=1)))


async def lagging_member(trial: Trial) -> None:
    """A watch resumes on a member that lags, so it must continue."""
    watch = await _resumed(trial, _rewrite(reads=False, revision=1))
    await watch.creation()
    await watch.catch_up()
    # These responses follow that to the binding's own read, which must not end the watch.
    await trial.expect(trial.adapter.send("get", key=trial.new_key()), value=None)
    await watch.catch_up()


def _rewrite(reads: bool, **fields: int) -> Fault:
    """Sets fields in the header of each `created` response, and of each RANGE if `reads` is set."""

    def fault(message: Message) -> None:
        for response in message.frame.responses:
            is_read = response.kind == Kind.RANGE and not response.code
            if watch_response(response).created or (reads and is_read):
                decoded = RESPONSE_TYPES[response.kind].FromString(response.body)
                for name, value in fields.items():
                    setattr(decoded.header, name, value)
                response.body = decoded.SerializeToString()

    return fault


async def _resumed(trial: Trial, fault: Fault) -> TrialWatch:
    await trial.connect(Rule.REPLACED)
    watch = TrialWatch(trial)
    await watch.open()
    await watch.catch_up()
    with watch.disconnected():
        trial.inject(fault)
    return watch


async def _fails(watch: TrialWatch) -> None:
    expected = "an error that ends the watch"
    reply = await watch.trial.reply(watch.id, expected)
    if "error" not in reply:
        raise Violation(Rule.REPLACED, expected, reply)
