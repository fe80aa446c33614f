"""Tells the page whether a write whose outcome it has not learned is the one in the store.

The page gives each *attempt* to write a random ID. That the store now looks as the attempt would
leave it proves nothing, because a colleague may have made the same change.

Invariant: an attempt is reported as stored only on one of two kinds of evidence.
  1. The store confirmed it to this server, and only the response to the browser was lost.
  2. A later revision has its commit message, and no other user as its author. An author alone is
     not enough, because people share logins and addresses.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from kvnode.base.errors import CallerError, CompactedError, UnavailableError
from kvnode.base.text.key_names import Key
from kvnode.client.client import Client
from kvnode.client.results import Stamp
from kvnode.console.access import Json
from kvnode.console.keys import describe_stamp

_ATTEMPTS_MAX = 1000


@dataclass
class _Attempt:
    """`done` is None while the outcome is unknown."""

    id: str
    message: str
    done: bool | None = None


class Attempts:
    """Remembers the latest attempts. `user` is the console's user, or "" if that is unknown."""

    def __init__(self, client: Client, user: str) -> None:
        self._client = client
        self._user = user
        self._attempts: deque[_Attempt] = deque(maxlen=_ATTEMPTS_MAX)

    def run(self, id: str, message: str, write: Callable[[], Json]) -> Json:
        """Makes a write, and records its outcome. Errors: those of `write`."""
        attempt = _Attempt(id, message)
        self._attempts.append(attempt)
        try:
            result = write()
        except CallerError, UnavailableError:
            attempt.done = False
            raise
        attempt.done = result["done"]
        return result

    def outcome(self, ids: str, path: Key, folder: bool, sent_after: int) -> Json:
        """Returns whether one of some attempts is known to be `stored`.

        If not, `stamp` describes the last change of the key or the folder since, if it is known.

        ids: the attempts' IDs, separated by commas.
        sent_after: a revision from before the first of them.
        """
        attempts = [attempt for attempt in self._attempts.copy() if attempt.id in ids.split(",")]
        if any(attempt.done for attempt in attempts):
            return {"stored": True}
        messages = {each.message for each in attempts if each.done is None and each.message}
        stamp = None
        with suppress(CompactedError):
            for events in self._client.past_events(
                path, prefix=folder, start_revision=sent_after + 1, stamps=True
            ):
                for event in events:
                    stamp = event.kv.stamp
                    if stamp and stamp.message in messages and self._may_be_author(stamp):
                        return {"stored": True}
        return {"stored": False, "stamp": describe_stamp(stamp)}

    def _may_be_author(self, stamp: Stamp) -> bool:
        names_a_user = stamp.kind in ("USER", "CERTIFICATE")
        return not (names_a_user and self._user) or stamp.author == self._user
