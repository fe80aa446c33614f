"""Simple tokens: random strings, of which only the SHA-256 is stored or replicated.

A token is valid while its record exists. Gateways track which tokens are used, and report them
through the Raft log in batches, each token at most twice per TTL. The leader's first gateway scans
the records and deletes those that were unused for a whole TTL. A new leader restarts that clock, so
a token may expire late but never early.

etcd's Go client logs in for each stream, and can do so hundreds of times a second. That many tokens
would evict the user's other ones. So a user gets TICK_TOKENS_MAX new tokens in a tick, and further
logins share the last one. A token says only who the user is, and no client can revoke one.

Invariants:
  1. Using a token only sets a flag. Each gateway looks a token up once, and again after each change
     to users or roles, which starts a new auth epoch.
  2. A gateway caches only tokens that were recently used there.
"""

import hashlib
import math
import secrets
from collections.abc import Callable, Sequence

from kvnode._core.auth.records import TOKEN, decode_token
from kvnode.base.codes import USER_UNRESOLVED, Code, Kind
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.admission.admission import Admission, Login
from kvnode.server.gateway.auth.stored_users import StoredUsers
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.dispatch.own_requests import OwnRequests

TTL_DEFAULT = 300.0
TICKS_PER_TTL = 16
TICK_SECONDS_MAX = 5.0
TICK_TOKENS_MAX = 8
ENTRY_TOKENS_MAX = 10_000

OnIssued = Callable[[int, str], None]


def digest(token: bytes) -> bytes:
    return hashlib.sha256(token).digest()


class SimpleTokens:
    """Issues and renews tokens. With `expires`, it also expires them while this member leads."""

    def __init__(
        self,
        admission: Admission,
        stored: StoredUsers,
        cluster: ClusterView,
        requests: OwnRequests,
        ttl: float,
        expires: bool,
    ) -> None:
        self.admission = admission
        self.stored = stored
        self.cluster = cluster
        self.requests = requests
        self.ttl = ttl or TTL_DEFAULT
        self.tick_seconds = min(self.ttl / TICKS_PER_TTL, TICK_SECONDS_MAX)
        self.expires = expires
        self.generate: Callable[[], str] = lambda: secrets.token_urlsafe(32)
        self.issued: dict[int, list[str]] = {}
        """The tokens that this gateway has made for each user since the last tick."""
        self.storing: dict[str, list[OnIssued]] = {}
        """The logins that wait for each token to pass through the Raft log."""
        self.used: dict[bytes, float] = {}
        """The last tick at which each token had been used at this gateway."""
        self.reported: dict[bytes, float] = {}
        """When this gateway last reported each token's use."""
        self.deadlines: dict[bytes, tuple[int, float]] = {}
        """The last-used index and expiry time of every token, while this member leads."""

    def login_of(self, token: bytes) -> Login:
        """Return the token's user, or USER_UNRESOLVED if this member does not know the token."""
        found = self.stored.get(TOKEN + digest(token))
        if not found:
            return Login(USER_UNRESOLVED)
        user, _, _ = decode_token(found)
        return Login(user)

    def issue(self, user: int, name: str, done: OnIssued) -> None:
        """Call done(code, token) for an authenticated user. The token is valid if code is OK."""
        issued = self.issued.setdefault(user, [])
        if len(issued) >= TICK_TOKENS_MAX and self._share(issued[-1], user, done):
            return

        def on_stored(code: int, _: bytes) -> None:
            for waiting in self.storing.pop(token):
                waiting(code, token)

        token = self.generate()
        issued.append(token)
        self.storing[token] = [done]
        given = kvnodepb.Token(sha256=digest(token.encode()), user=user)
        self.requests.propose(
            Kind.TOKENS, kvnodepb.TokenChanges(given=[given]).SerializeToString(), on_stored
        )

    def _share(self, token: str, user: int, done: OnIssued) -> bool:
        """Give a token to another login of its user. Return False if it is not valid."""
        if token in self.storing:
            self.storing[token].append(done)
            return True
        login = self.login_of(token.encode())
        if login.user != user:
            return False
        self.admission.logins[token.encode()] = login  # this counts as a use
        done(Code.OK, token)
        return True

    def tick(self, now: float) -> None:
        """Report the tokens that are in use. On the leader, expire the unused ones."""
        self.issued.clear()
        if self.admission.auth_enabled:
            self.report_used(now, self.admission.logins)
        may_expire = self.admission.auth_enabled and self.expires
        if may_expire and self.cluster.leader() == self.cluster.member:
            self.expire_unused(now)
        else:
            self.deadlines.clear()

    def report_used(self, now: float, logins: dict[bytes, Login]) -> None:
        """Collect the `used` flags that calls have set, and report the tokens that are due."""
        for token, login in list(logins.items()):
            if login.used:
                login.clear_used()
                self.used[token] = now
                # A token that is new to this gateway may be about to expire, so it is due at once.
                self.reported.setdefault(token, -math.inf)
            elif token not in self.used or now - self.used[token] > self.ttl / 2:
                del logins[token]
        tokens = []
        for token, used_at in list(self.used.items()):
            if now - self.reported[token] < self.ttl / 2:
                continue
            if used_at > self.reported[token]:
                idle_ms = int((now - used_at) * 1000)
                tokens.append(kvnodepb.Token(sha256=digest(token), idle_ms=idle_ms))
                self.reported[token] = now
            else:
                del self.used[token], self.reported[token]
        self.propose(tokens, expired=False)

    def expire_unused(self, now: float) -> None:
        """Propose to delete the tokens that no gateway has reported for a TTL.

        A token's `last_used_index` is the index of the entry that last reported it, so a new one
        shows a use. The proposal names that index, so that a token that is reported meanwhile
        stays.
        """
        tokens = []
        deadlines = {}
        for key, value in self.stored.scan(TOKEN):
            _, last_used_index, idle_ms = decode_token(value)
            known_index, deadline = self.deadlines.get(key, (0, 0.0))
            if last_used_index != known_index:
                # Another gateway may have reported a later use already.
                deadline = max(deadline, now + self.ttl - idle_ms / 1000)
            deadlines[key] = last_used_index, deadline
            if deadline < now:
                tokens.append(kvnodepb.Token(sha256=key.removeprefix(TOKEN), stamp=last_used_index))
        self.deadlines = deadlines
        self.propose(tokens, expired=True)

    def propose(self, tokens: Sequence[kvnodepb.Token], expired: bool) -> None:
        """Propose tokens as used or as expired."""
        for at in range(0, len(tokens), ENTRY_TOKENS_MAX):
            part = tokens[at : at + ENTRY_TOKENS_MAX]
            if expired:
                changes = kvnodepb.TokenChanges(over=part)
            else:
                changes = kvnodepb.TokenChanges(used=part)
            self.requests.propose(Kind.TOKENS, changes.SerializeToString(), self._on_proposed)

    def _on_proposed(self, code: int, _: bytes) -> None:
        """Make all used tokens due again, if a report may be lost.

        With a TTL of 300 s, a token is reported every 150 s. After one lost report, the next would
        come just as the leader deletes the token, although it is in use.
        """
        if code == Code.TIMEOUT:
            self.reported = dict.fromkeys(self.reported, -math.inf)
