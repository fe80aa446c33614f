"""Authentication in a gateway: logs users in, and resolves tokens and certificates to users.

Tokens are issued by `simple_tokens` or by `jwt_tokens`.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared import metrics
from kvnode._core.shared.connection_errors import contain_errors
from kvnode._core.shared.counters import QUARANTINE
from kvnode.base.auth_epoch import auth_revision_of
from kvnode.base.codes import USER_NOBODY, USER_UNKNOWN, USER_UNRESOLVED, Code
from kvnode.base.limits import NAME_BYTES_MAX
from kvnode.config.node_config import Config
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.auth.login_queue import LoginAttempt
from kvnode.server.gateway.auth.passwords import BYTES_MAX, PasswordHasher
from kvnode.server.gateway.auth.simple_tokens import SimpleTokens
from kvnode.server.gateway.auth.stored_users import StoredUsers
from kvnode.server.gateway.context.callers import Caller
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.database_view import DatabaseView
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.dispatch.own_requests import OwnRequests
from kvnode.server.gateway.load.rate_limits import RateLimits
from kvnode.server.gateway.responses.request_log import RequestLog

if TYPE_CHECKING:
    from kvnode.server.gateway.auth.jwt_tokens import SignedTokens


class Authenticator(StoredUsers):
    """This member's users and roles, with their logins and tokens."""

    def __init__(
        self,
        admission: Admission,
        view: DatabaseView,
        cluster: ClusterView,
        requests: OwnRequests,
        turns: TurnScheduler,
        config: Config,
        limits: RateLimits,
        request_log: RequestLog,
    ) -> None:
        super().__init__(view)
        self.admission = admission
        self.counters = cluster.counters
        self.turns = turns
        self.deadlines = requests.deadlines
        self.limits = limits
        self.request_log = request_log
        self.passwords = PasswordHasher(turns.loop, config.bcrypt_cost, config.gateways)
        self.tokens: SimpleTokens | SignedTokens
        if config.auth_token == "simple":
            self.tokens = SimpleTokens(
                admission, self, cluster, requests, config.auth_token_ttl, expires=view.number == 0
            )
        else:
            # This import costs 20 MiB.
            from kvnode.server.gateway.auth.jwt_tokens import SignedTokens, parse_options

            self.tokens = SignedTokens(admission, self, parse_options(config.auth_token))
        admission.attach(user_of=self.user_of, newest=self.newest)
        turns.when_serving(lambda: turns.every(self.tokens.tick_seconds, self.tick))

    def tick(self) -> None:
        self.tokens.tick(self.turns.loop.time())
        # A gateway without clients would otherwise never learn that authentication was enabled,
        # and would not expire the tokens that other gateways have issued.
        self.refresh_state()

    def newest(self) -> RangeReader | Code:
        """Return a snapshot with all acknowledged writes, or the reason why there is none."""
        if self.counters.get(QUARANTINE):
            return Code.QUARANTINED
        if self.view.reader is None:
            return Code.UNAVAILABLE
        reader = self.view.snapshot()
        self.turns.soon()  # the end of a turn releases the snapshot
        return reader

    def refresh_state(self) -> tuple[bool, int]:
        """Read the newest snapshot. Return whether authentication is enabled, and its revision."""
        reader = self.newest()
        if isinstance(reader, RangeReader):
            self.admission.use_snapshot(reader)
        return self.admission.auth_enabled, auth_revision_of(self.admission.epoch)

    def user_of(self, token: bytes, name: bytes) -> int:
        """Return the user of a call's token or, without one, of its certificate's common name."""
        if token:
            login = self.tokens.login_of(token)
            if login.user < USER_UNRESOLVED:
                self.admission.logins[token] = login
            return login.user
        if name:
            user = self.user(name.decode(errors="replace"))
            return user.number if user is not None else USER_UNKNOWN
        return USER_NOBODY

    def log_in(
        self, name: str, password: str, caller: Caller, done: Callable[[int, str, int], None]
    ) -> None:
        """Call done(code, token, user number), unless the caller leaves first. It must have waited
        for a read index."""

        # A rate limit delays the response, and never the check of the password. Until that is done,
        # the real root looks like a client that guesses root's password. Root would then wait
        # behind those guesses, and could not log in to lift the limit.
        def on_outcome(code: int, token: str, user: int) -> None:
            respond = partial(done, code, token, user)
            if code in (Code.AUTH_FAILED, Code.NO_PASSWORD_USER):
                self.limits.pace_failed_login(caller, respond)
            elif code == Code.OK and name == "root":
                respond()
            else:
                self.limits.pace_login(name, caller, respond)

        self._check_login(name, password, caller, on_outcome if self.limits.in_force else done)

    def _check_login(
        self, name: str, password: str, caller: Caller, done: Callable[[int, str, int], None]
    ) -> None:
        def refuse(code: Code) -> None:
            done(code, "", USER_NOBODY)

        if not caller.open:
            metrics.LOGINS_DROPPED.add()
            return
        auth_enabled, _ = self.refresh_state()
        if not auth_enabled:
            refuse(Code.AUTH_NOT_ENABLED)
            return
        # Both are cut, so that a queued login takes little memory. The outcome stays the same: a
        # name above the limit matches no user, and bcrypt ignores the rest of a password.
        name = name[: NAME_BYTES_MAX + 1]
        password = password[:BYTES_MAX]
        user = self.user(name)
        peer = caller.peer()
        *_, client_name = caller.client

        def fail(code: Code) -> None:
            metrics.LOGINS_REFUSED.add()
            number = user.number if user else USER_NOBODY
            self.request_log.on_failed_login(code, number, peer, client_name)
            refuse(code)

        def checked(matches: bool) -> None:
            caller.when_disconnected(None)
            if user is not None and user.record.options.no_password:
                fail(Code.NO_PASSWORD_USER)
            elif not matches or user is None:
                fail(Code.AUTH_FAILED)
            elif caller.open:
                self.tokens.issue(
                    user.number, name, lambda code, token: issued(code, token, user.number)
                )
            self.turns.soon()

        def issued(code: int, token: str, number: int) -> None:
            latest = self.user(name)
            if latest is not None and latest.number != number:
                self._check_login(name, password, caller, done)  # the password has changed
            else:
                done(code, token, number)

        stored = user.record.password if user is not None else None
        on_checked = contain_errors(checked, lambda: refuse(Code.UNAVAILABLE))
        encoded = password.encode()[:BYTES_MAX]
        attempt = LoginAttempt(peer, name, encoded, stored or None, on_checked)
        caller.when_disconnected(self.passwords.verify(attempt))

    def hash_password(self, password: str, caller: Caller, done: Callable[[bytes], None]) -> None:
        """Call done(hash), unless the caller leaves before its turn. Raises ValueError if the
        password is too long."""

        def hashed(result: bytes) -> None:
            caller.when_disconnected(None)
            done(result)
            self.turns.soon()

        cancel = self.passwords.create_hash(password, self.deadlines.keeping(hashed))
        caller.when_disconnected(cancel)
