"""What a gateway counts for each client and key, and the bounds of its tables."""

import pytest

from kvnode.base.codes import Kind
from kvnode.base.limits import LOAD_NAMES_MAX
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.load import tables
from tests.unit.server.gateway.load.metered_member import HOST, MeteredMember

GET = pb.RangeRequest(key=b"/a/b/c")
PUT = pb.PutRequest(key=b"/a/b/c", value=bytes(1000))


def test_a_client_is_counted_after_its_connections_have_closed() -> None:
    member = MeteredMember()
    member.ask(Kind.PUT, PUT, user=1)
    member.ask(Kind.TXN, pb.TxnRequest(failure=[{"request_put": PUT}]), user=1)
    member.ask(Kind.TXN, pb.TxnRequest(success=[{"request_range": GET}]), user=1)
    member.ask(Kind.RANGE, GET, user=1)
    member.ask(Kind.RANGE, pb.RangeRequest(), user=1)
    report = member.report()
    (row,) = report.clients
    assert (row.user, row.address, row.name) == ("user1", HOST, "app")
    assert (row.reads, row.writes, row.errors, row.connections) == (3, 2, 1, 0)
    assert 2000 < row.bytes_in < 2200 and 2000 < row.bytes_out < 2200 and row.work
    assert [(row.key, row.reads, row.writes) for row in report.keys] == [("/a/b/c", 2, 2)]
    member.tables.start_period()
    assert member.report().clients == [row]
    member.tables.start_period()
    assert not member.report().clients


def test_watches_and_their_lag() -> None:
    member = MeteredMember()
    create = pb.WatchRequest(create_request={"key": b"k"})
    member.ask(Kind.WATCH, create, name="reads").made.send(create.SerializeToString())
    member.ask(Kind.WATCH, create, name="stuck").made.pause()
    for _ in range(6):
        member.run()
        member.ask(Kind.PUT, pb.PutRequest(key=b"k", value=bytes(600_000)))
    rows = {row.name: (row.watches, row.watch_lag) for row in member.report().clients}
    assert rows == {"reads": (2, 0), "stuck": (1, 6), "app": (0, 0)}


def test_texts_are_short_and_safe_to_print() -> None:
    member = MeteredMember()
    member.ask(Kind.RANGE, pb.RangeRequest(key=b"\x1b\xff/" + b"k" * 999), name="\n" + "n" * 999)
    report = member.report()
    assert report.clients[0].name == r"\n" + "n" * 63
    assert report.prefixes[0].key == r"\x1b\xff/"
    assert report.keys[0].key == r"\x1b\xff/" + "k" * 253


@pytest.mark.parametrize(
    ("key", "depth", "prefix"),
    [
        (b"/a/b/c/d", 2, "/a/b/"),
        (b"a/b/c/d", 3, "a/b/c/"),
        (b"/a", 2, "/"),
        (b"a", 1, "(no folder)"),
    ],
)
def test_prefixes(key: bytes, depth: int, prefix: str) -> None:
    member = MeteredMember()
    member.ask(Kind.RANGE, pb.RangeRequest(key=key))
    assert [row.key for row in member.report(depth).prefixes] == [prefix]


def test_changing_names_dont_hide_an_address() -> None:
    member = MeteredMember()
    for number in range(LOAD_NAMES_MAX + 5):
        member.ask(Kind.RANGE, GET, name=str(number))
    rows = {(row.address, row.name): row.reads for row in member.report().clients}
    assert rows.pop((HOST, "(others)")) == 5
    assert len(rows) == LOAD_NAMES_MAX


@pytest.mark.parametrize("bound", ["LOAD_CLIENTS_MAX", "LOAD_ROWS_PER_COLUMN"])
def test_the_total_of_many_clients_is_kept(monkeypatch: pytest.MonkeyPatch, bound: str) -> None:
    monkeypatch.setattr(tables, bound, 3)
    member = MeteredMember()
    for number in range(50):
        member.ask(Kind.PUT, PUT, user=1)
        member.ask(Kind.PUT, PUT, user=1, host=f"10.0.1.{number}")
    rows = {(row.user, row.address): row.writes for row in member.report().clients}
    assert (len(rows), rows["user1", HOST], rows["user1", "(others)"]) == (4, 50, 48)


def test_samples_find_a_hot_key_and_a_rare_list() -> None:
    member = MeteredMember()
    for number in range(4):
        member.ask(Kind.PUT, pb.PutRequest(key=b"/big/%d" % number, value=bytes(250_000)))
    for number in range(8000):
        key = b"/hot" if number % 4 == 0 else b"/cold/%d" % number
        member.ask(Kind.RANGE, pb.RangeRequest(key=key))
        if number % 2000 == 1999:
            member.ask(Kind.RANGE, pb.RangeRequest(key=b"/big/", range_end=b"/big0"))
            member.run()
    rows = {row.key: row for row in member.report().keys}
    assert rows.pop("/hot").reads == pytest.approx(2000, rel=0.2)
    assert rows.pop("/big/...").bytes == pytest.approx(4_000_000, rel=0.01)
    assert max(row.reads for row in rows.values()) == 1
    assert len(member.tables.current.samples) < 2000
