"""Clients that keep watching a prefix while members fail, like a Kubernetes informer.

tests/support/checkers/linear runs one thread per member. When a stream ends or stays silent for a
while, the thread moves to the next member and resumes after the last revision it saw.

Each write in a recorded history produces one event in its own revision. A client must therefore see
every revision exactly once, in order, with the value that was written.
"""

import threading
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from kvnode.client.credentials import Credentials
from tests.support.clients.watch_stream import Ended, WatchStream, dial

QUIET_SECONDS = 2.0
DELETE = 1


class Event(NamedTuple):
    """One event for a key. `value` is empty for a delete."""

    revision: int
    key: str
    value: str


class EventReader(threading.Thread):
    """Watches `prefix` from `revision` on, starting at member `first`."""

    def __init__(
        self,
        hosts: Sequence[str],
        first: int,
        prefix: bytes,
        revision: int,
        tls: Credentials | None = None,
    ) -> None:
        super().__init__(name=f"event_reader-{first}", daemon=True)
        self.hosts = hosts
        self.tls = tls
        self.at = first
        self.prefix = prefix
        self.next = revision
        self.events: list[Event] = []
        self.streams = 0
        self.ending = threading.Event()
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            while not self.ending.is_set():
                self.follow(self.hosts[self.at % len(self.hosts)])
                self.at += 1
        except BaseException as error:
            self.error = error

    def follow(self, host: str) -> None:
        """Reads one stream until it ends or goes silent."""
        self.streams += 1
        with dial(host, tls=self.tls) as channel:
            stream = WatchStream(channel)
            end = self.prefix[:-1] + bytes((self.prefix[-1] + 1,))
            stream.create(key=self.prefix, range_end=end, start_revision=self.next)
            heard = time.monotonic()
            try:
                while not self.ending.is_set() and time.monotonic() - heard < QUIET_SECONDS:
                    response = stream.get(0.2)
                    if response is None:
                        continue
                    heard = time.monotonic()
                    assert not response.canceled, response
                    for event in response.events:
                        kv = event.kv
                        value = "" if event.type == DELETE else kv.value.decode()
                        self.events.append(Event(kv.mod_revision, kv.key.decode(), value))
                        self.next = kv.mod_revision + 1
            except Ended:
                pass
            finally:
                stream.close()

    def wait(self, revision: int, seconds: float = 30) -> None:
        """Waits until the thread has seen `revision`, then stops it."""
        until = time.monotonic() + seconds
        while self.next <= revision and self.error is None and time.monotonic() < until:
            time.sleep(0.01)
        self.ending.set()
        self.join(20)
        if self.error is not None:
            raise self.error


def wrong_events(
    events: Sequence[Event], first: int, last: int, writes: Sequence[dict[str, Any]]
) -> list[str]:
    """Describes the events that are missing, out of order, repeated or have the wrong content.

    Events after `last` are allowed, because a write may still execute after its client gave up.
    """
    found = []
    known = {o["revision"]: (o["key"], o["value"]) for o in writes}
    wanted = first
    for event in events:
        if event.revision != wanted:
            found.append(f"got revision {event.revision}, expected {wanted}")
        wanted = event.revision + 1
        written = known.get(event.revision)
        if written is not None and written != (event.key, event.value):
            found.append(f"{event} was acknowledged as {written}")
    if wanted <= last:
        found.append(f"the last event had revision {wanted - 1}, not {last}")
    return found
