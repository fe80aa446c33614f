"""Several watches that come and go. Each must report exactly the history of its prefix."""

from dataclasses import dataclass
from random import Random

from kvnode.conformance.mixed.history import StoreHistory
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial

WATCHES_MAX = 5


@dataclass
class RandomWatch:
    command: int
    prefix: bytes
    start: int
    """For a watch from now on, it is 0 until its first event."""
    created: bool = False
    checked: int = 0
    """An index into the history's events."""


class RandomWatches:
    """Starts and cancels watches through the binding, and compares their events."""

    def __init__(self, trial: Trial, history: StoreHistory, random: Random) -> None:
        self.trial = trial
        self.history = history
        self.random = random
        self.open: list[RandomWatch] = []

    async def change(self) -> None:
        """Perhaps cancels a watch, and starts one: from now on, in the past or in the future."""
        trial = self.trial
        history = self.history
        random = self.random
        if len(self.open) == WATCHES_MAX and random.random() < 0.4:
            await self.cancel(random.choice(self.open))
        if len(self.open) < WATCHES_MAX and trial.adapter.has("watch"):
            prefix = random.choice([*history.folders, trial.prefix, trial.prefix + b"a"])
            near = max(history.revision + random.randint(-100, 60), history.first)
            start = random.choice([0, near, near])
            command = trial.adapter.send("watch", prefix=prefix, start_revision=start)
            self.open.append(RandomWatch(command, prefix, start))

    async def cancel(self, watch: RandomWatch) -> None:
        self.open.remove(watch)
        self.trial.rule = Rule.CANCEL
        await self.trial.expect(self.trial.adapter.send("cancel", watch=watch.command))

    async def wait_created(self) -> None:
        """Waits for the new watches, and writes a key for each."""
        self.trial.rule = Rule.STREAM
        for watch in self.open:
            if not watch.created:
                await self.trial.expect(watch.command, created=True)
                # A watch from now on shows where it began only by its first event.
                await self.trial.store.put(watch.prefix + b"watched")
                watch.created = True

    async def check(self) -> None:
        """Requires all events of the history so far."""
        self.trial.rule = Rule.RESUME
        for watch in self.open:
            watch.start = watch.start or await self._first_revision(watch)
            for event in self.history.events[watch.checked :]:
                kv = event.kv
                if kv.key.startswith(watch.prefix) and kv.mod_revision >= watch.start:
                    value = {"value": kv.value} if event.type == "PUT" else {}
                    await self.trial.expect(
                        watch.command,
                        type=event.type,
                        revision=kv.mod_revision,
                        key=kv.key,
                        **value,
                    )
            watch.checked = len(self.history.events)

    async def _first_revision(self, watch: RandomWatch) -> int:
        last = self.history.revision
        expected = f"an event for command {watch.command}, up to revision {last}"
        replies = await self.trial.wait(lambda: self.trial.adapter.replies[watch.command], expected)
        revision = replies[0].get("revision")
        if not isinstance(revision, int) or revision > last:
            raise Violation(Rule.RESUME, expected, replies[0])
        return revision
