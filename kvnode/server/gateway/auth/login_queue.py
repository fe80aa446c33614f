"""Decides which waiting login is checked next, and which is dropped. Caller: passwords.

A stranger can send more passwords than a member can check. So the queue counts the attempts since
it was last idle, and prefers the logins that look least like a flood. A login that succeeds is not
counted. The address with the fewest attempts goes first. Among the logins of one address:

  1. those whose password is not known to be wrong,
  2. then the connection with the fewest attempts,
  3. then a user name that has had few attempts, and root before other names,
  4. then the newest, whose client is most likely still waiting.

Invariants:
  1. The order reveals neither whether a user exists, nor whether an unchecked password is right.
  2. At most PASSWORDS_WAITING_MAX logins wait, and about COUNTS_MAX counts are kept.
"""

from __future__ import annotations

from bisect import insort
from collections import Counter
from collections.abc import Callable, Hashable
from itertools import count
from typing import NamedTuple

from kvnode.base.connections.source_address import SocketAddress, host_of, source_of
from kvnode.base.limits import PASSWORDS_WAITING_MAX

COUNTS_MAX = 8192
FEW_ATTEMPTS = 4


class LoginAttempt(NamedTuple):
    """One login. `stored` is the user's hash, or None for an unknown user."""

    peer: SocketAddress
    name: str
    password: bytes
    stored: bytes | None
    done: Callable[[bool | None], None]
    """Gets whether the password matches, or None if the login was dropped unchecked."""


class _Rank(NamedTuple):
    """Orders the logins of one address. The lowest goes first."""

    is_known_wrong: bool
    connection_attempts: int
    name_has_many_attempts: bool
    is_not_root: bool
    negated_arrival: int


def _count_keys(attempt: LoginAttempt) -> tuple[str, Hashable, Hashable]:
    """Returns the keys that count an attempt's address, connection and user name."""
    source = source_of(host_of(attempt.peer))
    return source, ("connection", attempt.peer), hash((source, attempt.name))


def _password_key(attempt: LoginAttempt) -> int:
    return hash((attempt.name, attempt.password))


class LoginQueue:
    def __init__(self) -> None:
        self.waiting: dict[str, list[tuple[_Rank, LoginAttempt]]] = {}
        """The logins of each address with their ranks, the best first."""
        self.size = 0
        self.counts: Counter[Hashable] = Counter()
        self.arrivals = count()

    def add(self, attempt: LoginAttempt) -> LoginAttempt | None:
        """Queues a login. If the queue is full, removes and returns the least preferred one."""
        if len(self.counts) > COUNTS_MAX:
            self.counts = Counter({key: n // 2 for key, n in self.counts.items() if n > 1})
        counts = self.counts
        source, connection, name = _count_keys(attempt)
        rank = _Rank(
            is_known_wrong=_password_key(attempt) in counts,
            connection_attempts=counts[connection],
            name_has_many_attempts=counts[name] > FEW_ATTEMPTS,
            is_not_root=attempt.name != "root",
            negated_arrival=-next(self.arrivals),
        )
        counts.update([source, connection, name])
        insort(self.waiting.setdefault(source, []), (rank, attempt))
        self.size += 1
        if self.size <= PASSWORDS_WAITING_MAX:
            return None
        busiest = max(self.waiting, key=counts.__getitem__)
        return self._remove(busiest, position=-1)

    def take(self) -> LoginAttempt:
        """Removes and returns the most preferred login. One must be waiting."""
        quietest = min(reversed(self.waiting), key=self.counts.__getitem__)
        return self._remove(quietest, position=0)

    def _remove(self, source: str, position: int) -> LoginAttempt:
        _, attempt = self.waiting[source].pop(position)
        self.size -= 1
        if not self.waiting[source]:
            del self.waiting[source]
        return attempt

    def on_checked(self, attempt: LoginAttempt, matches: bool) -> None:
        """Records the result for a login that `take` has returned."""
        if not self.size:
            self.counts.clear()
        elif matches:
            self.counts.subtract(key for key in _count_keys(attempt) if self.counts[key])
        else:
            self.counts[_password_key(attempt)] += 1

    def check(self) -> None:
        """Asserts the invariants. For tests."""
        assert self.size == sum(map(len, self.waiting.values())), "logins are miscounted"
        assert self.size <= PASSWORDS_WAITING_MAX
        for logins in self.waiting.values():
            assert logins and logins == sorted(logins)
