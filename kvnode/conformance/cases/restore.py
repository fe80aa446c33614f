"""Watches that resume after the store was replaced. The proxy changes the responses' headers."""

from kvnode.conformance.proxy import Fault
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import TrialWatch, rewrite_headers


async def other_cluster(trial: Trial) -> None:
    """A watch resumes on a cluster with another ID."""
    await _fails(await _resumed(trial, rewrite_headers(reads=True, cluster_id=404)))


async def older_state(trial: Trial) -> None:
    """A watch resumes on a cluster whose revision has gone back."""
    await _fails(await _resumed(trial, rewrite_headers(reads=True, revision=1)))


async def lagging_member(trial: Trial) -> None:
    """A watch resumes on a member that lags, so it must continue."""
    watch = await _resumed(trial, rewrite_headers(reads=False, revision=1))
    await watch.creation()
    await watch.catch_up()
    # These responses follow that to the binding's own read, which must not end the watch.
    await trial.expect(trial.adapter.send("get", key=trial.new_key()), value=None)
    await watch.catch_up()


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
