"""A member in one process, with load tables and rate limits on a clock that the test moves."""

from google.protobuf.message import Message

from kvnode.base.codes import Kind
from kvnode.base.limits import MIB
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.load.rate_limits import RateLimits
from kvnode.server.gateway.load.tables import LoadTables
from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts
from kvnode.server.gateway.watches.watch_calls import WatchCalls
from kvnode.server.gateway.watches.watch_hub import WatchHub
from tests.unit.server.gateway.one_member import OneMember

HOST = "10.0.0.1"


class ClientCall:
    """A call on a connection of its own."""

    def __init__(self, member: OneMember, kind: Kind, host: str, name: str, user: int) -> None:
        self.messages: list[bytes] = []
        self.status: int | None = None
        self.text = ""
        connection = AccountHolder(member.http2.accounts, lambda: None)
        connection.set_peer((host, 1))
        connection.count_as_client((host, 1), is_connection=False)
        self.made = member.http2.open_local(
            kind.request.rpc,
            self.messages.append,
            self.on_end,
            {"user-agent": name},
            user,
            (host, 1),
            connection=connection,
        )
        connection.close()

    def on_end(self, status: int, text: str) -> None:
        self.status = status
        self.text = text


class MeteredMember(OneMember):
    """The user with the number N is called userN."""

    def __init__(self, queue_bytes: int = 4 * MIB, accounts: MemoryAccounts | None = None) -> None:
        super().__init__(accounts=accounts)
        self.turns = TurnScheduler(self.loop, self.run)
        self.watches = WatchCalls(WatchHub(self.http2))
        self.http2.routes.add(Kind.WATCH.request.rpc.encode(), self.watches, 0, True, True)
        self.http2.attach(on_work=self.wake, on_parked=lambda *_: None)
        self.limits = RateLimits(
            self.turns, self.front.deadlines, queue_bytes, self.sinks.accounts.load.unbind_all
        )
        self.tables = LoadTables(
            self.sinks.accounts,
            self.limits,
            name_of="user{}".format,
            count_watches=self.watches.census,
            clock=self.loop.time,
        )

    def read(self) -> bool:
        has_events = self.watches.turn(self.reader, 1)
        return super().read() or has_events

    def ask(
        self, kind: Kind, request: Message, host: str = HOST, name: str = "app", user: int = 0
    ) -> ClientCall:
        """Starts a call. Only a watch's stream stays open for more requests."""
        call = ClientCall(self, kind, host, name, user)
        call.made.send(request.SerializeToString())
        if kind != Kind.WATCH:
            call.made.half_close()
        return call

    def wait(self, seconds: float = 0) -> None:
        self.run()
        self.loop.advance(seconds)

    def report(self, depth: int = 2) -> kvnodepb.GatewayLoad:
        self.run()
        return self.tables.report(depth)
