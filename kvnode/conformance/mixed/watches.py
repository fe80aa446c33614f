"""Several watches that come and go. Each must report exactly the history of its prefix."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from kvnode.conformance.mixed.history import History
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.trial import Trial

WATCHES_MAX = 5


@dataclass
class Watch:
    command: int
    prefix: bytes
    start: int
    """For a watch from now on, it is 0 until its first event."""
    created: bool = False
    checked: int = 0
    """An index into the history's events."""


class Watches:
    def __init__(self, trial: Trial, history: History, random: Random) -> None:
        self.trial, self.history, self.random = trial, history, random
        self.open: list[Watch] = []

    async def change(self) -> None:
        """Perhaps cancels a watch, and starts one: from now on, in the past or in the future."""
        trial, history, random = self.trial, self.history, self.random
        if len(self.open) == WATCHES_MAX and random.random() < 0.4:
            await self.cancel(random.choice(self.open))
        if len(self.open) < WATCHES_MAX and trial.adapter.has("watch"):
            prefix = random.choice([*history.folders, trial.prefix, trial.prefix + b"a"])
            near = max(history.revision + random.randint(-100, 60), history.first)
            start = random.choice([0, near, near])
            command = trial.adapter.send("watch", prefix=prefix, start_revision=start)
            self.open.append(Watch(command, prefix, start))

    async def cancel(self, watch: Watch) -> None:
        self.open.remove(watch)
        self.trial.rule = Rule.CANCEL
        await self.trial.expect(self.trial.adapter.send("cancel", watch=watch.command))

    async def wait_created(self) -> None:
        """Waits for the new watches, and writes a key for each."""
        self.trial.rule = Rule.STREAM
        for watch in self.open:
            if not watch.created:
                await self.trial.expect(watch.command, created=True)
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

    async def _first_revision(self, watch: Watch) -> int:
        last = self.history.revision
        expected = f"an event for command {watch.command}, up to revision {last}"
        replies = await self.trial.wait(lambda: self.trial.adapter.replies[watch.command], expected)
        revision = replies[0].get("revision")
        if not isinstance(revision, int) or revision > last:
            raise Violation(Rule.RESUME, expected, replies[0])
        return revision
