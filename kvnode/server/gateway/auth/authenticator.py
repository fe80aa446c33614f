"""Authentication in a gateway: logs users in, and resolves tokens and certificates to users.

`_core/admission/admission` calls it to identify clients, and the handlers in `api/handlers/auth` call it to
read users and roles. Tokens are issued by `tokens` or by `jwt_tokens`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvnode._core.admission.admission import Admission
from kvnode._core.mvcc.ranges import RangeReader
from kvnode._core.shared import metrics
from kvnode._core.shared.connection_errors import guarded
from kvnode._core.shared.counters import QUARANTINE, SharedCounters
from kvnode.base.codes import USER_NOBODY, USER_UNKNOWN, USER_UNRESOLVED, Code
from kvnode.base.connections.source_address import Peer
from kvnode.base.limits import NAME_BYTES_MAX
from kvnode.config.node_config import Config
from kvnode.server.gateway.auth.login_queue import LoginAttempt
from kvnode.server.gateway.auth.passwords import BYTES_MAX, PasswordHasher
from kvnode.server.gateway.auth.simple_tokens import SimpleTokens
from kvnode.server.gateway.auth.stored_users import StoredUsers
from kvnode.server.gateway.cluster_view import ClusterView
from kvnode.server.gateway.database_view import DatabaseView
from kvnode.server.gateway.requests.own_requests import OwnRequests
from kvnode.server.gateway.turns import TurnScheduler

if TYPE_CHECKING:
    from kvnode.server.gateway.auth.jwt_tokens import SignedTokens


class Authenticator(StoredUsers):
    """Implements `api.node.UserDirectory`, which documents the methods."""

    def __init__(
        self,
        admission: Admission,
        view: DatabaseView,
        counters: SharedCounters,
        cluster: ClusterView,
        requests: OwnRequests,
        turns: TurnScheduler,
        config: Config,
        number: int,
    ) -> None:
        """`number` identifies this gateway."""
        super().__init__(view)
        self.admission = admission
        self.counters = counters
        self.turns = turns
        self.passwords = PasswordHasher(turns.loop, config.bcrypt_cost)
        self.tokens: SimpleTokens | SignedTokens
        if config.auth_token == "simple":
            self.tokens = SimpleTokens(
                admission, self, cluster, requests, config.auth_token_ttl, expires=number == 0
            )
        else:
            from kvnode.server.gateway.auth.jwt_tokens import (  # costs 20 MiB
                SignedTokens,
                parse_options,
            )

            self.tokens = SignedTokens(admission, self, parse_options(config.auth_token))
        admission.user_of = self.user_of
        admission.newest = self.newest
        turns.on_serving.append(lambda: turns.every(self.tokens.tick_seconds, self.tick))

    def tick(self) -> None:
        self.tokens.tick(self.turns.loop.time())

    def newest(self) -> RangeReader | Code:
        """Return a snapshot with all acknowledged writes, or the reason why there is none."""
        if self.counters.get(QUARANTINE):
            return Code.QUARANTINED
        if self.view.reader is None:
            return Code.UNAVAILABLE
        reader = self.view.snapshot(newest=True)
        self.turns.soon()  # the end of a turn releases the snapshot
        return reader

    def state(self) -> tuple[bool, int]:
        reader = self.newest()
        if isinstance(reader, RangeReader):
            self.admission.use_snapshot(reader)
        return self.admission.on, self.admission.epoch >> 1

    def user_of(self, token: bytes, name: bytes) -> int:
        """Return the user of a call's token or, without one, of its certificate's common name."""
        if token:
            login = self.tokens.login_of(token)
            if login.user < USER_UNRESOLVED:
                self.admission.logins[token] = login
            return login.user
        if name:
            found = self.user(name.decode(errors="replace"))
            return found.number if found is not None else USER_UNKNOWN
        return USER_NOBODY

    def log_in(
        self, name: str, password: str, peer: Peer, done: Callable[[int, str, int], None]
    ) -> None:
        auth_enabled, _ = self.state()
        if not auth_enabled:
            done(Code.AUTH_NOT_ENABLED, "", 0)
            return
        # Both are cut, so that a queued login takes little memory. The outcome stays the same: a
        # name above the limit matches no user, and bcrypt ignores the rest of a password.
        name, password = name[: NAME_BYTES_MAX + 1], password[:BYTES_MAX]
        found = self.user(name)

        def checked(good: bool | None) -> None:
            if good is None:
                metrics.LOGINS_DROPPED.add()
                done(Code.TOO_MANY_REQUESTS, "", 0)
            elif found is not None and found.record.options.no_password:
                metrics.LOGINS_REFUSED.add()
                done(Code.NO_PASSWORD_USER, "", 0)
            elif not good or found is None:
                metrics.LOGINS_REFUSED.add()
                done(Code.AUTH_FAILED, "", 0)
            else:
                self.tokens.issue(
                    found.number, name, lambda code, token: issued(code, token, found.number)
                )
            self.turns.soon()

        def issued(code: int, token: str, number: int) -> None:
            latest = self.user(name)
            if latest is not None and latest.number != number:
                self.log_in(name, password, peer, done)  # the password has changed meanwhile
            else:
                done(code, token, number)

        stored = found.record.password if found is not None else None
        on_checked = guarded(checked, lambda: done(Code.UNAVAILABLE, "", 0))
        self.passwords.check(
            LoginAttempt(peer, name, password.encode()[:BYTES_MAX], stored or None, on_checked)
        )

    def hash_password(self, password: str, done: Callable[[bytes], None]) -> bool:
        def hashed(result: bytes) -> None:
            done(result)
            self.turns.soon()

        return self.passwords.create_hash(password, hashed)
