"""Watches whose history has been compacted."""

from kvnode.base.codes import Code
from kvnode.conformance.rules import Rule
from kvnode.conformance.trial import Trial
from kvnode.conformance.watch_steps import TrialWatch, drop_progress, progress_revision


async def before_watch(trial: Trial) -> None:
    """A watch starts at a compacted revision."""
    await trial.connect(Rule.COMPACTED)
    watch = TrialWatch(trial)
    first = await watch.write()
    await _compact(trial, await watch.write())
    await watch.fails(Code.COMPACTED, first)
    await trial.put_and_get()


async def while_disconnected(trial: Trial) -> None:
    """Events are compacted before the watch can resume."""
    await trial.connect(Rule.COMPACTED)
    watch = TrialWatch(trial)
    await watch.open()
    await watch.catch_up()
    with watch.disconnected():
        await watch.write()
        await _compact(trial, await watch.write())
    await trial.expect(watch.id, code=Code.COMPACTED)


async def idle_watch(trial: Trial) -> None:
    """Only other keys change before a compaction, so the watch can resume."""
    await trial.connect(Rule.PROGRESS)
    watch = TrialWatch(trial)
    await watch.open()
    await watch.expect_creation(progress_notify=True)
    await trial.store.put("other")
    revision = (await trial.store.put("other")).revision
    progress: list[int] = []
    trial.proxy.faults.remove(drop_progress)
    trial.inject(lambda message: progress.extend(map(progress_revision, message.frame.responses)))
    await trial.wait(lambda: progress.count(revision) > 1, "the watch stays open")
    # This response follows the progress responses, so the binding has read them.
    await trial.expect(trial.adapter.send("get", key=trial.new_key()), value=None)
    with watch.disconnected():
        await _compact(trial, revision)
    await watch.expect_creation(start_revision=revision + 1)
    await watch.catch_up()


async def _compact(trial: Trial, revision: int) -> None:
    await trial.store.compact(revision)
    await trial.cluster.settled_revision()
