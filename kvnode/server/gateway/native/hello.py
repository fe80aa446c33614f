"""The handshake of the native protocol.

A client's first message is HELLO. The response gives it its limits and, if it asks, a session. A
session is stored on all members, and remembers the outcomes of the client's recent writes. So the
client can resume it on another member and resend a write, which is still executed only once.

Some steps wait for a read index, so that this member has applied all acknowledged writes.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from google.protobuf.message import DecodeError

from kvnode import __version__
from kvnode._core.shared.connection_errors import contain_errors
from kvnode._core.shared.counters import QUARANTINE
from kvnode.base.codes import USER_INVALID, USER_NOBODY, USER_OLD, Code, Kind
from kvnode.base.connections.source_address import SocketAddress
from kvnode.base.limits import SESSION_WINDOW
from kvnode.base.system.clock import random_u64
from kvnode.base.text.phrases import SEES_NO_LEADER
from kvnode.base.wire.protocol import VERSION, Limit
from kvnode.net.native import ITEM_BYTES
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.admission.admission import Login
from kvnode.server.gateway.context.callers import Caller
from kvnode.server.gateway.member.local_member import LocalMember
from kvnode.server.gateway.native.native_connections import NativeConnections
from kvnode.server.gateway.native.waiting_requests import WaitingRequests

CLIENT_NAME_CHARS_MAX = 64
NO_SESSION = 0


def close_after_bug(conns: NativeConnections, conn: int, reuse_count: int) -> None:
    conns.reject(conn, reuse_count, Code.UNAVAILABLE, b"internal error, see the log of this member")


def contain_connection_errors(
    conns: NativeConnections, conn: int, reuse_count: int, work: Callable[..., None]
) -> Callable[..., None]:
    """Return a callback that runs `work`, and closes the connection if that raises."""
    return contain_errors(work, partial(close_after_bug, conns, conn, reuse_count))


@dataclass(eq=False)
class HelloExchange(Caller):
    """Handles one HELLO: checks the version, logs the user in, and resumes or opens a session.

    A step that has to wait passes the next one as a callback. The steps run in this order. Those
    that a client doesn't need are skipped, and each but the last may `reject` the client.

        start               checks the version
        log_in              checks the token or the password, after a read index
        on_login            receives the result for a password
        find_session        looks for the client's session in this member's database
        find_session_again  repeats that after a read index, because this member may lag
        open_session        proposes a new session
        accept              responds to the client
    """

    conns: NativeConnections
    conn: int
    reuse_count: int
    member: LocalMember
    charges: WaitingRequests
    batch_bytes_max: int
    login: Login | None = None
    """Set if the client has shown a token, which may expire."""
    hello: kvnodepb.Hello = field(init=False)
    user: int = field(init=False)
    token: str = field(init=False)

    def peer(self) -> SocketAddress:
        return self.conns.peer(self.conn, self.reuse_count)

    def reject(self, code: int, detail: str = "") -> None:
        self.conns.reject(self.conn, self.reuse_count, code, detail.encode())

    def contain_errors(self, step: Callable[..., None]) -> Callable[..., None]:
        return contain_connection_errors(self.conns, self.conn, self.reuse_count, step)

    def start(self, body: bytes) -> None:
        try:
            self.hello = hello = kvnodepb.Hello.FromString(body)
        except DecodeError:
            self.reject(Code.MALFORMED, "the bytes after HELLO's header must be a kvnodepb.Hello")
            return
        name = hello.client_name.encode()
        self.client = self.conns.on_hello(self.conn, self.reuse_count, name)
        if not hello.version_min <= VERSION <= hello.version_max:
            self.reject(
                Code.MALFORMED,
                f"this node speaks version {VERSION} of the protocol, not "
                f"{hello.version_min} to {hello.version_max}",
            )
        elif not hello.user and not hello.token:
            self.find_session(USER_NOBODY)
        elif self.member.counters.get(QUARANTINE):
            # The client can request the status. For anything else it must log in again later.
            self.find_session(USER_INVALID)
        else:
            self.charges.add((self.conn, self.reuse_count), self, len(body), self.on_disconnected)
            self.member.wait_read_index(self.contain_errors(self.log_in))

    def log_in(self, code: int) -> None:
        """Identify the user after a read index. Without authentication, everyone is anonymous."""
        hello = self.hello
        users = self.member.users
        auth_enabled, _ = users.refresh_state()
        user = users.user_of(hello.token.encode(), name=b"") if auth_enabled else USER_NOBODY
        if code:
            self.reject(code, "can't look up the user")
        elif not hello.token:
            users.log_in(hello.user, hello.password, self, self.contain_errors(self.on_login))
        elif user >= USER_OLD:  # the token is outdated or invalid, or its user is unknown
            self.reject(Code.INVALID_AUTH_TOKEN)
        else:
            self.login = users.admission.logins.get(hello.token.encode()) if user else None
            self.find_session(user)

    def on_login(self, code: int, token: str, user: int) -> None:
        if code == Code.AUTH_NOT_ENABLED:
            self.find_session(USER_NOBODY)
        elif code:
            self.reject(code)
        else:
            self.find_session(user, token)

    def find_session(self, user: int, token: str = "") -> None:
        """Continue as `user`. `token` is set if this handshake has issued one."""
        self.user = user
        self.token = token
        hello = self.hello
        member = self.member
        if not hello.session and not hello.want_session:
            self.accept(NO_SESSION)
        elif member.availability.closed:
            self.reject(member.availability.closed_code, "no session")
        elif hello.session and member.has_session(hello.session, user):
            self.accept(hello.session)
        elif member.cluster.has_peers and not member.cluster.reported_leader:
            # The next steps need a leader. The client can try another member.
            self.reject(Code.NO_LEADER, SEES_NO_LEADER)
        elif hello.session:
            member.wait_read_index(
                self.contain_errors(self.find_session_again)
            )  # this member may lag
        else:
            self.open_session()

    def find_session_again(self, code: int) -> None:
        if code:
            self.reject(code, "can't look up the session")
        elif self.member.has_session(self.hello.session, self.user):
            self.accept(self.hello.session)
        elif self.hello.want_session:
            self.open_session()
        else:
            self.accept(NO_SESSION)

    def open_session(self) -> None:
        session = random_u64()

        def done(code: int, _: bytes) -> None:
            if code:
                self.reject(code, "no session")
            else:
                self.accept(session)

        client_name = self.hello.client_name[:CLIENT_NAME_CHARS_MAX]
        body = kvnodepb.SessionOpen(session=session, client_name=client_name)
        self.member.requests.propose(
            Kind.SESSION_OPEN, body.SerializeToString(), self.contain_errors(done), self.user
        )

    def accept(self, session: int) -> None:
        self.charges.remove((self.conn, self.reuse_count), self)
        config = self.member.context.config
        cluster = self.member.cluster
        credit = min(Limit.CREDIT_BYTES, config.gateway_budget.client)
        body = kvnodepb.HelloOk(
            version=VERSION,
            server_version=__version__,
            cluster_id=cluster.id,
            member_id=cluster.member,
            session=session,
            window=SESSION_WINDOW,
            max_request_bytes=config.max_request_bytes,
            credit_bytes=credit,
            max_txn_ops=config.max_txn_ops,
            heartbeat_ms=Limit.HEARTBEAT_MS,
            leader=cluster.leader(),
            max_batch_bytes=min(self.batch_bytes_max, credit - ITEM_BYTES),
            token=self.token,
        ).SerializeToString()
        self.conns.accept_hello(
            self.conn, self.reuse_count, session, self.user, self.login, credit, body
        )
