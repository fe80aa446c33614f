"""Simulates authentication: clients log in while an administrator changes their permissions.

The gateway uses the real classes on the member's database. `Admission` authorizes reads, and
`SimpleTokens` issues, renews and expires tokens. Passwords are stored without bcrypt.

The state machine authorizes writes. At the end, the model (tests/oracle/users) decides each request
again at its position in the log. A request that starts after a revocation was acknowledged must
come later in the log (`Checks.real_time`), so it can't succeed on any member.
"""

import base64
from collections.abc import Callable
from typing import TYPE_CHECKING

from google.protobuf.message import Message

from kvnode.base.codes import USER_UNRESOLVED, Code, Kind, Need
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.admission.admission import Login
from kvnode.server.gateway.auth.simple_tokens import SimpleTokens
from kvnode.server.gateway.auth.stored_users import StoredUsers
from tests.oracle.requests import Compact, Request, UserChange
from tests.sim.clients import LOG_IN_AGAIN, TIMEOUT_US, TRY_AGAIN, Client, Operation
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.gateway import Gateway, Reply
    from tests.sim.simulation import Simulation

ROOT = "root"
NAMES = ["al", "bo", "cy"]  # each has a role of the same name
ALL = b"\0"
READ, BOTH = authpb.Permission.READ, authpb.Permission.READWRITE
TOKEN_SECONDS = 6.0


class Users:
    """Replaces `server/gateway/auth/authenticator` for one run of a gateway."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.host = gateway.host
        self.admission = gateway.paths.admission
        self.stored = StoredUsers(gateway.view)
        self.tokens = SimpleTokens(
            self.admission,
            self.stored,
            gateway.cluster,
            gateway.paths.own,
            TOKEN_SECONDS,
            expires=gateway.number == 0,
        )
        self.tokens.generate = lambda: f"{self.host.sim.world.random.getrandbits(64):x}"
        gateway.loop.call_soon(lambda: gateway.turns.every(self.tokens.tick_seconds, self.tick))

    def tick(self) -> None:
        if self.gateway.has_database:
            self.tokens.tick(self.host.own_clock() / SECOND)

    def user_of(self, token: bytes) -> int:
        """Returns the token's user, as `Admission.identify` does."""
        login = self.admission.logins.get(token)
        if login is None:
            user = self.tokens.login_of(token).user if token else 0
            if 0 < user < USER_UNRESOLVED:
                self.admission.logins[token] = Login(user)
            return user
        login.used = True
        return login.user

    def admit(self, token: bytes, proceed: Callable[[int], None], reply: Reply) -> None:
        """Calls `proceed` with the token's user, or replies with a refusal.

        This member's database may lag, so an unknown token is looked up again after a read index.
        """

        def known() -> bool:
            user = self.user_of(token)
            if self.admission.admit(user, Need.KEYS):
                return False
            proceed(user)
            return True

        def caught_up(code: int) -> None:
            if code or not known():
                reply(TRY_AGAIN if code else LOG_IN_AGAIN, b"")

        if not known():
            self.gateway.paths.own.wait_read_index(caught_up)

    def log_in(self, name: str, password: bytes, done: Callable[[int, str, int], None]) -> None:
        """Checks the password after a read index, then calls `done(code, token, user)`."""

        def caught_up(code: int) -> None:
            found = None if code else self.stored.user(name)
            if found is None or found.record.password != password:
                done(Code.AUTH_FAILED, "", 0)
                return
            number = found.number
            self.tokens.issue(number, name, lambda code, token: done(code, token, number))

        self.gateway.paths.own.wait_read_index(caught_up)


class Accounts:
    """State that the clients share: whether authentication is on, and recent passwords."""

    def __init__(self) -> None:
        self.on = False
        self.passwords: dict[str, list[bytes]] = {}


class UserClient(Client):
    """A client that logs in, and does so again whenever its token becomes invalid.

    If its user number has changed, it opens a new session and abandons its pending request.
    """

    def __init__(self, sim: Simulation, number: int, accounts: Accounts, name: str = "") -> None:
        super().__init__(sim, number)
        self.accounts = accounts
        self.user_name = name or NAMES[number % len(NAMES)]

    def begin(self) -> None:
        if not self.accounts.on:
            self.sim.world.after(100 * MS, self.begin)
        elif self.token:
            super().begin()
        else:
            self.log_in()

    def send(self, operation: Operation) -> None:
        """Without a token, logs in first like a real client. `on_login` resends the operation."""
        if self.token or not self.user:
            super().send(operation)
        else:
            self.log_in()

    def log_in(self) -> None:
        """Tries to log in at random members until it succeeds."""
        self.attempt += 1
        attempt, member, world = self.attempt, self.member, self.sim.world
        password = world.random.choice(self.accounts.passwords[self.user_name])

        def respond(code: int, token: str, user: int) -> None:
            self.sim.network.send(
                member.id, self.name, lambda: self.on_login(attempt, code, token, user)
            )

        def again() -> None:
            if attempt == self.attempt and not self.token:
                self.member = self.sim.pick()
                self.log_in()

        def ask(gateway: Gateway, _: int) -> None:
            gateway.users.log_in(self.user_name, password, respond)

        number = self.sim.pick_gateway()
        self.sim.network.send(self.name, member.id, lambda: member.accept(number, ask))
        world.after(TIMEOUT_US, again)

    def on_login(self, attempt: int, code: int, token: str, user: int) -> None:
        if attempt != self.attempt or self.token or code:
            return
        self.token = token.encode()
        self.accounts.on = True
        if user != self.user:
            self.user = user
            self.leave_session()
            self.current = None
        if self.current is not None:
            self.send(self.current)
        elif not self.sim.ended:
            self.begin()

    def on_response(self, operation: Operation, attempt: int, code: int, *rest: object) -> None:
        if code != LOG_IN_AGAIN:
            if code == Code.INVALID_AUTH_TOKEN:
                self.token = b""
            super().on_response(operation, attempt, code, *rest)  # type: ignore[arg-type]
        elif self.current is operation and attempt == self.attempt:
            self.token = b""
            if self.ready and not operation.sequence:
                self.current = None  # reads are not retried
            self.log_in()


def grant(role: str, kind: authpb.Permission.Type.ValueType) -> UserChange:
    """Returns a request that grants a role the given access to all keys."""
    perm = authpb.Permission(permType=kind, key=ALL, range_end=ALL)
    return change(
        Kind.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name=role, perm=perm)
    )


def change(kind: Kind, message: Message) -> UserChange:
    return UserChange(kind, message.SerializeToString())


class Administrator(UserClient):
    """Creates users and enables authentication, then keeps revoking and restoring permissions."""

    give_up_chance = 0.0  # each step of its script needs those before it

    def __init__(self, sim: Simulation, number: int, accounts: Accounts) -> None:
        super().__init__(sim, number, accounts, ROOT)
        self.passwords = 0
        self.script: list[Request] = []
        for name in [ROOT, *NAMES]:
            self.script += [self.account(name), *self.role(name)]
        self.script.append(change(Kind.AUTH_ENABLE, pb.AuthEnableRequest()))

    def account(self, name: str) -> UserChange:
        """Returns a request that adds a user, and records the password."""
        self.accounts.passwords[name] = [b"first"]
        return change(
            Kind.USER_ADD,
            pb.AuthUserAddRequest(name=name, hashedPassword=base64.b64encode(b"first").decode()),
        )

    def role(self, name: str) -> list[Request]:
        """Returns the requests that give a user a role with full access."""
        return [
            change(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=name)),
            grant(name, BOTH),
            change(Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=name)),
        ]

    def begin(self) -> None:
        if self.accounts.on:
            super().begin()
        elif self.ready:
            self.sequence += 1
            self.run(self.script.pop(0), sequence=self.sequence)
        else:
            Client.begin(self)

    def on_response(self, operation: Operation, attempt: int, code: int, *rest: object) -> None:
        super().on_response(operation, attempt, code, *rest)
        if operation.request.kind == Kind.AUTH_ENABLE and operation.end is not None:
            self.accounts.on = True

    def write(self, roll: float) -> Request:
        random = self.sim.world.random
        if self.script:
            return self.script.pop(0)
        name, roll = random.choice(NAMES), random.random()
        if roll < 0.4:
            self.script = self.role(name)[2:]
            return change(Kind.USER_REVOKE_ROLE, pb.AuthUserRevokeRoleRequest(name=name, role=name))
        if roll < 0.55:
            self.script = [grant(name, BOTH)]
            return change(
                Kind.ROLE_REVOKE_PERMISSION,
                pb.AuthRoleRevokePermissionRequest(role=name, key=ALL, range_end=ALL),
            )
        if roll < 0.7:
            self.script = [grant(name, BOTH)]
            return grant(name, READ)
        if roll < 0.8:
            self.script = self.role(name)
            return change(Kind.ROLE_DELETE, pb.AuthRoleDeleteRequest(role=name))
        if roll < 0.9:
            self.passwords += 1
            new = b"%d" % self.passwords
            self.accounts.passwords[name] = [*self.accounts.passwords[name][-2:], new]
            return change(
                Kind.USER_CHANGE_PASSWORD,
                pb.AuthUserChangePasswordRequest(
                    name=name, hashedPassword=base64.b64encode(new).decode()
                ),
            )
        return Compact(max(1, self.sim.revision - random.randrange(1, 40)))
