"""Decides which waiting login is checked next.

An unauthenticated client can send more passwords than a member can check. So the queue counts the
attempts since it was last idle, and prefers the logins that look least like a flood.

The address with the lowest score goes first. Each wrong password adds one to it, and so does each
of the first few waiting logins. So a burst of valid logins from one address soon overtakes an
attacker. Among the logins of one address, these go first:

  1. those whose password is not known to be wrong,
  2. then the connection with the fewest attempts that have not succeeded,
  3. then a user name that has had few such attempts, and root before other names,
  4. then the newest, whose client has the most time left.

The queue has no limit. Each login is charged to its connection, and leaves with its client.

Invariants:
  1. The order reveals neither whether a user exists, nor whether an unchecked password is right.
  2. About COUNTS_MAX counts are kept, and at most twice as many penalties.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import cached_property
from itertools import count
from typing import NamedTuple

from kvnode.base.connections.source_address import SocketAddress, host_of, source_of

COUNTS_MAX = 8192
FEW_ATTEMPTS = 4
MOVES_MAX = 256  # bounds the work of one `take`
WRONG_PENALTY = 1.0
RIGHT_PENALTY = 0.001  # so that a flood of right passwords can't keep other addresses waiting


@dataclass(eq=False, repr=False)
class LoginAttempt:
    """One login. `stored` is the user's hash, or None for an unknown user."""

    peer: SocketAddress
    name: str
    password: bytes
    stored: bytes | None
    done: Callable[[bool], None]
    """Gets whether the password matches."""

    @cached_property
    def source(self) -> str:
        return source_of(host_of(self.peer))


class _LoginRank(NamedTuple):
    is_known_wrong: bool
    connection_attempts: int
    name_has_many_attempts: bool
    is_not_root: bool
    negated_arrival: int


class _Ranking[Item: Hashable, Rank: tuple[float, ...]]:
    """Items in the order of their ranks, the lowest first. No two ranks may be equal."""

    def __init__(self) -> None:
        self.ranks: dict[Item, Rank] = {}
        self.order: list[tuple[Rank, Item]] = []

    def place(self, item: Item, rank: Rank) -> None:
        """Adds an item, or moves it."""
        self.discard(item)
        self.ranks[item] = rank
        insort(self.order, (rank, item))

    def discard(self, item: Item) -> None:
        if item in self.ranks:
            del self.order[bisect_left(self.order, (self.ranks.pop(item), item))]

    def check(self) -> None:
        assert self.order == sorted((rank, item) for item, rank in self.ranks.items())


def _count_keys(attempt: LoginAttempt) -> tuple[Hashable, Hashable]:
    """Returns the keys that count an attempt's connection and user name."""
    return ("connection", attempt.peer), hash(("name", attempt.source, attempt.name))


def _password_key(attempt: LoginAttempt) -> int:
    return hash((attempt.name, attempt.password, attempt.stored))


class LoginQueue:
    def __init__(self) -> None:
        self.waiting: dict[str, _Ranking[LoginAttempt, _LoginRank]] = {}
        """The logins of each address that has some."""
        self.sources: _Ranking[str, tuple[float, int]] = _Ranking()
        # The attempts of each connection and user name, and the failures of each password.
        self.counts: Counter[Hashable] = Counter()
        self.penalties: dict[str, float] = {}
        """What the checked logins add to the score of each address."""
        self.arrivals = count()
        self.checks = count(1)

    def add(self, attempt: LoginAttempt) -> None:
        connection, name = _count_keys(attempt)
        rank = _LoginRank(
            is_known_wrong=_password_key(attempt) in self.counts,
            connection_attempts=self.counts[connection],
            name_has_many_attempts=self.counts[name] > FEW_ATTEMPTS,
            is_not_root=attempt.name != "root",
            negated_arrival=-next(self.arrivals),
        )
        self._count(connection, name)
        self.waiting.setdefault(attempt.source, _Ranking()).place(attempt, rank)
        self._place_source(attempt.source)

    def take(self) -> LoginAttempt:
        """Removes and returns the most preferred login. One must be waiting."""
        _, source = self.sources.order[0]
        logins = self.waiting[source]
        for _ in range(MOVES_MAX):
            rank, attempt = logins.order[0]
            if rank.is_known_wrong or _password_key(attempt) not in self.counts:
                break
            # Its password has failed since it arrived.
            logins.place(attempt, rank._replace(is_known_wrong=True))
        self.remove(attempt)
        return attempt

    def remove(self, attempt: LoginAttempt) -> bool:
        """Removes a login, which still counts as an attempt. Returns whether it was waiting."""
        logins = self.waiting.get(attempt.source)
        if logins is None or attempt not in logins.ranks:
            return False
        logins.discard(attempt)
        if not logins.order:
            del self.waiting[attempt.source]
        self._place_source(attempt.source)
        return True

    def on_checked(self, attempt: LoginAttempt, matches: bool) -> None:
        """Records the result for a login that `take` has returned."""
        if not self.waiting:
            self.counts.clear()
            self.penalties.clear()
        elif matches:
            self.counts.subtract(key for key in _count_keys(attempt) if self.counts[key])
            self._penalize(attempt.source, RIGHT_PENALTY)
        else:
            self._count(_password_key(attempt))
            self._penalize(attempt.source, WRONG_PENALTY)

    def _count(self, *keys: Hashable) -> None:
        if len(self.counts) > COUNTS_MAX:
            # Halving forgets the keys that occurred once, and keeps the frequent ones (invariant
            # 2).
            self.counts = Counter({key: n // 2 for key, n in self.counts.items() if n > 1})
        self.counts.update(keys)

    def _penalize(self, source: str, penalty: float) -> None:
        self.penalties[source] = self.penalties.get(source, 0) + penalty
        self._place_source(source)
        if next(self.checks) % COUNTS_MAX == 0:
            earlier = self.penalties
            self.penalties = {key: n / 2 for key, n in earlier.items() if n >= 2 * WRONG_PENALTY}
            for key in earlier:
                self._place_source(key)

    def _place_source(self, source: str) -> None:
        logins = self.waiting.get(source)
        if logins is None:
            self.sources.discard(source)
            return
        score = self.penalties.get(source, 0) + min(len(logins.order), FEW_ATTEMPTS)
        rank, _ = logins.order[0]
        self.sources.place(source, (score, rank.negated_arrival))

    def check(self) -> None:
        """Asserts that the rankings agree. For tests."""
        assert self.sources.ranks.keys() == self.waiting.keys(), "an address is not ranked"
        self.sources.check()
        for logins in self.waiting.values():
            assert logins.order
            logins.check()
