"""The load of a cluster: merges the reports of its gateways, and ranks the rows.

Each gateway counts only its own traffic, by client, by key and by prefix. A client may use several
gateways, so the counts become rates, and the rows with the same names are added up.
docs/reference/top.md explains the columns. The node has escaped all texts, so they are safe to
print.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from kvnode._core.codec.messages import decode_fields
from kvnode.base.codes import Kind
from kvnode.base.errors import DecodeError
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import MessageType, NamedFields
from kvnode.client.client import Client

MODEST = {
    "reads": 100,
    "writes": 100,
    "errors": 1,
    "bytes": 1_000_000,
    "work": 10_000,
    "connections": 20,
    "watches": 100,
    "watch_lag": 1000,
    "leases": 100,
    "waiting": 10,
}
"""For each column, a value that counts as negligible load. It makes the columns comparable.

Those of reads, writes, bytes and work each stand for roughly a millisecond of CPU per second. This
keeps many cheap requests from outranking a few costly ones."""
CONSOLE_NAME = "kvnode-console"
"""The name that `kvnode ui` sends."""
_OUTLIER_FACTOR = 3
_TRAFFIC = ("reads", "writes", "bytes", "work")
_NO_OWNER = "(others)"
_PERIOD_MS_MIN = 1000  # a gateway that has just started must not turn one request into a flood
_CLIENT_RATES = ("reads", "writes", "errors", "bytes_in", "bytes_out", "work")
_CLIENT_COUNTS = ("connections", "watches", "watch_lag", "leases", "waiting")
_KEY_RATES = ("reads", "writes", "bytes")


@dataclass(frozen=True)
class ClientLoad:
    """One client on all members. The floats are per second. A text is empty if it is unknown."""

    user: str
    address: str
    name: str
    connections: int = 0
    reads: float = 0
    writes: float = 0
    errors: float = 0
    bytes_in: float = 0
    bytes_out: float = 0
    work: float = 0
    watches: int = 0
    watch_lag: int = 0
    """The lag of its slowest watch, in revisions."""
    leases: int = 0
    waiting: int = 0
    """The number of its requests that rate limits are delaying."""
    limited: bool = False

    @property
    def bytes(self) -> float:
        """Both directions together."""
        return self.bytes_in + self.bytes_out


@dataclass(frozen=True)
class KeyLoad:
    """A key or a prefix. The numbers are per second, and are estimated from samples."""

    key: str
    reads: float
    writes: float
    bytes: float


@dataclass(frozen=True)
class RateLimit:
    """The limit of a user or of an address, in requests per second on each gateway."""

    user: str
    address: str
    rate: int
    total_rate: int
    """The sum over all gateways that have it. A client needs a connection to each to reach it."""
    seconds_left: float
    waiting: int
    refused: int
    members: list[str]
    """The members that have it on at least one gateway."""
    missing: list[str]
    """The members with a gateway that lacks it, or that has not answered."""

    def applies_to(self, client: ClientLoad) -> bool:
        """Returns whether the client has this user or this address."""
        return self.user == client.user if self.user else self.address == client.address


@dataclass(frozen=True)
class MemberAnswer:
    """`problem` says why some of the member's gateways are missing. It is empty if none is."""

    name: str
    problem: str


@dataclass(frozen=True)
class ClusterLoad:
    """The load of the last 5 to 10 seconds. The rows are in the order of `ranked`."""

    clients: list[ClientLoad]
    prefixes: list[KeyLoad]
    keys: list[KeyLoad]
    limits: list[RateLimit]
    members: list[MemberAnswer]


class _LimitKey(NamedTuple):
    """What the copies of one rate limit on several gateways have in common."""

    user: str
    address: str
    rate: int


def ranked[Row: (ClientLoad, KeyLoad)](rows: Iterable[Row], column: str = "load") -> list[Row]:
    """Sorts rows by a column of MODEST, the largest first.

    For "load", the outliers come first. A row's factor is how far it exceeds the usual value, in
    its most unusual column. The usual value is the column's median plus its MODEST value. If the
    median client makes 50 reads per second, one with 3,000 has the factor 3,000 / (50 + 100) = 20.

    A small factor means nothing: six idle connections would outrank 30 requests per second. So the
    other rows follow by their traffic. That of a console doesn't count, since it is only looking.
    """
    rows = sorted(rows, key=repr)  # equal rows keep their order from one report to the next
    if not rows or column != "load":
        return sorted(rows, key=lambda row: -getattr(row, column))
    usual = {
        name: modest + sorted(getattr(row, name) for row in rows)[(len(rows) - 1) // 2]
        for name, modest in MODEST.items()
        if hasattr(rows[0], name)
    }

    def load(row: Row) -> tuple[float, float, float]:
        factor = max(getattr(row, name) / usual[name] for name in usual)
        traffic = sum(getattr(row, name, 0) / MODEST[name] for name in _TRAFFIC)
        is_console = isinstance(row, ClientLoad) and row.name == CONSOLE_NAME
        return factor if factor >= _OUTLIER_FACTOR else 0, 0 if is_console else traffic, factor

    return sorted(rows, key=load, reverse=True)


def grouped(clients: Iterable[ClientLoad], by: str) -> list[ClientLoad]:
    """Returns one ranked row for each "user" or for each "address"."""
    blanks: dict[str, Any] = {name: "" for name in ("user", "address", "name") if name != by}
    return ranked(_merged(replace(client, **blanks) for client in clients))


def lease_notes(clients: Iterable[ClientLoad]) -> list[str]:
    """Explains the leases in the row of all other users, if it has any."""
    if any(client.leases and client.user == _NO_OWNER for client in clients):
        return ["Leases from etcd, or from before `kvnode upgrade finish`, count under (others)."]
    return []


def fetch_load(client: Client, depth: int = 2) -> ClusterLoad:
    """Asks a member for the load of all members. A prefix has at most `depth` folders.

    Errors: those of any call. etcd refuses with UNKNOWN_KIND.
    """
    return decode_load(client.call(Kind.LOAD_REPORT, protos.LoadRequest.encode(depth=depth)))


def decode_load(response: bytes) -> ClusterLoad:
    """Merges the reports in a LoadResponse. Errors: DecodeError."""
    whole = protos.LoadResponse.read(decode_fields(response, DecodeError))
    answers = [
        (
            MemberAnswer(_text(member, "name"), _text(member, "problem")),
            _messages(member, "gateways", protos.GatewayLoad),
        )
        for member in _messages(whole, "members", protos.MemberLoad)
    ]
    answers.sort(key=lambda answer: answer[0].name)
    clients: list[ClientLoad] = []
    prefixes: list[KeyLoad] = []
    keys: list[KeyLoad] = []
    for _, gateways in answers:
        for gateway in gateways:
            seconds = max(gateway.integer("period_ms"), _PERIOD_MS_MIN) / 1000
            clients += _clients(gateway, "clients", seconds)
            prefixes += _keys(gateway, "prefixes", seconds)
            keys += _keys(gateway, "keys", seconds)
    clients = _with_leases(_merged(clients), _clients(whole, "lease_owners", seconds=1))
    limits = _limits(answers)
    return ClusterLoad(
        clients=ranked(
            replace(client, limited=any(limit.applies_to(client) for limit in limits))
            for client in clients
        ),
        prefixes=ranked(_merged(prefixes)),
        keys=ranked(_merged(keys)),
        limits=limits,
        members=[member for member, _ in answers],
    )


def _messages(outer: NamedFields, name: str, inner: MessageType) -> list[NamedFields]:
    return [inner.read(decode_fields(data, DecodeError)) for data in outer.strings(name)]


def _text(message: NamedFields, name: str) -> str:
    return message.string(name).decode(errors="replace")


def _clients(outer: NamedFields, field: str, seconds: float) -> list[ClientLoad]:
    clients = []
    for row in _messages(outer, field, protos.ClientLoad):
        values: dict[str, Any] = {name: _text(row, name) for name in ("user", "address", "name")}
        values |= {name: row.integer(name) / seconds for name in _CLIENT_RATES}
        values |= {name: row.integer(name) for name in _CLIENT_COUNTS}
        clients.append(ClientLoad(**values))
    return clients


def _keys(gateway: NamedFields, field: str, seconds: float) -> list[KeyLoad]:
    return [
        KeyLoad(_text(row, "key"), *(row.integer(name) / seconds for name in _KEY_RATES))
        for row in _messages(gateway, field, protos.KeyLoad)
    ]


def _merged[Row: (ClientLoad, KeyLoad)](rows: Iterable[Row]) -> list[Row]:
    """Adds up the rows that have the same texts."""
    totals: dict[tuple[str, ...], Row] = {}
    for row in rows:
        texts = tuple(value for value in vars(row).values() if isinstance(value, str))
        totals[texts] = _added(totals[texts], row) if texts in totals else row
    return list(totals.values())


def _added[Row: (ClientLoad, KeyLoad)](total: Row, row: Row) -> Row:
    numbers = {}
    for name, value in vars(row).items():
        if name in ("watch_lag", "limited"):
            numbers[name] = max(getattr(total, name), value)
        elif not isinstance(value, str):
            numbers[name] = getattr(total, name) + value
    return replace(total, **numbers)


def _with_leases(clients: list[ClientLoad], owners: list[ClientLoad]) -> list[ClientLoad]:
    """Adds the counts of leases to the clients' rows.

    The store knows a lease's user and address, but not the name of its client. If only one client
    has that user and address, the leases count as its own. Otherwise they get a row without a name.
    """
    names: dict[tuple[str, str], str] = {}
    for client in clients:
        owner = client.user, client.address
        names[owner] = "" if owner in names else client.name
    named = [replace(row, name=names.get((row.user, row.address), "")) for row in owners]
    return _merged(clients + named)


def _limits(answers: list[tuple[MemberAnswer, list[NamedFields]]]) -> list[RateLimit]:
    """Merges the gateways' copies of each rate limit, and finds the members that lack one."""
    copies: dict[_LimitKey, list[tuple[str, NamedFields]]] = defaultdict(list)
    for member, gateways in answers:
        for gateway in gateways:
            for row in _messages(gateway, "limits", protos.LimitInForce):
                limit = _LimitKey(_text(row, "user"), _text(row, "address"), row.integer("rate"))
                copies[limit].append((member.name, row))
    limits = []
    for limit in sorted(copies):
        names, rows = zip(*copies[limit], strict=True)
        missing = [
            member.name
            for member, gateways in answers
            if member.problem or names.count(member.name) < len(gateways)
        ]
        limits.append(
            RateLimit(
                *limit,
                total_rate=limit.rate * len(rows),
                seconds_left=max(row.integer("left_ms") for row in rows) / 1000,
                waiting=sum(row.integer("waiting") for row in rows),
                refused=sum(row.integer("refused") for row in rows),
                members=sorted(set(names)),
                missing=missing,
            )
        )
    return limits
