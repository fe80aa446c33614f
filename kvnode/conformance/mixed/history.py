"""The changes of the case's keys, as read directly from the store.

The binding's replies are judged by them. A read is right if it matches any state since its call
began. Every written value is unique, so `by_value` shows a repeated write.
"""

from bisect import bisect_right
from collections import defaultdict

from kvnode import Event, KeyValue
from kvnode.conformance.trial import Trial

Keys = dict[bytes, KeyValue]


class StoreHistory:
    """It is complete up to `revision`. The store has at least reached `acknowledged`."""

    def __init__(self, trial: Trial, revision: int) -> None:
        self.trial = trial
        self.first = self.revision = self.acknowledged = revision
        self.folders = [trial.prefix + name for name in (b"a/", b"ab/", b"b\xff", b"\0/")]
        self.keys = [b"%s%d" % (folder, n) for folder in self.folders for n in range(6)]
        self.events: list[Event] = []
        self.by_value: dict[bytes, list[KeyValue]] = defaultdict(list)
        self._states: dict[int, Keys] = {revision: {}}

    async def update(self) -> None:
        """Reads the changes up to now."""
        async for events in self.trial.store.past_events(
            self.trial.prefix, prefix=True, start_revision=self.revision + 1
        ):
            for event in events:
                self._add(event)
        self.acknowledged = self.revision

    def on_acknowledged(self, revision: int) -> None:
        """The store has acknowledged a write at this revision."""
        self.acknowledged = revision

    def _add(self, event: Event) -> None:
        kv = event.kv
        keys = dict(self._states[self.revision])
        if event.type == "PUT":
            keys[kv.key] = kv
            self.by_value[kv.value].append(kv)
        else:
            del keys[kv.key]
        self.events.append(event)
        self.revision = kv.mod_revision
        self._states[self.revision] = keys

    def states_since(self, revision: int) -> list[Keys]:
        """Returns the keys at this revision, and at each later one."""
        revisions = list(self._states)
        return [
            self._states[changed_at]
            for changed_at in revisions[bisect_right(revisions, revision) - 1 :]
        ]
