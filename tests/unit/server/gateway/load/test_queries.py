"""A query gathers the gateways' answers, and the client merges them."""

from typing import Any
from unittest.mock import Mock

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.limits import COMPACTION_WORK, DEFRAG_WORK_PER_SECOND
from kvnode.cli.output.load_table import limit_line
from kvnode.client.load import (
    CONSOLE_NAME,
    ClientLoad,
    ClusterLoad,
    decode_load,
    grouped,
    lease_notes,
    ranked,
)
from kvnode.net.frames import Frame, LoadQuery
from kvnode.net.members import Member
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.load.queries import (
    ANSWER_SECONDS,
    WAITING_MAX,
    LoadQueries,
    limit_problem,
)
from kvnode.server.gateway.load.tables import OTHERS
from tests.unit.server.gateway.load.metered_member import HOST, MeteredMember


class Asker(MeteredMember):
    """The only gateway of member 1."""

    def __init__(self, members: int) -> None:
        super().__init__()
        rows = [Member(n, f"n{n}", ()) for n in range(1, members + 1)]
        self.sent: list[bytes] = []
        self.done = Mock()
        leases = {(b"ann", HOST.encode(), b""): 7}
        self.load_queries = LoadQueries(
            1, lambda: rows, lambda: None, 0, 1, self.turns, self.tables, self.send, lambda: leases
        )

    def send(self, kind: int, payload: bytes) -> None:
        self.sent.append(payload)

    def answer(self, member: int, gateway: int, gateway_count: int, **fields: Any) -> None:
        (query,) = [query for query in map(LoadQuery.decode, self.sent) if query.member == member]
        load = kvnodepb.GatewayLoad(**fields).SerializeToString()
        answer = query.answer(gateway, gateway_count, load)
        self.load_queries.on_frame(Frame.LOAD_ANSWER, answer.encode())

    def result(self) -> ClusterLoad:
        code, body = self.done.call_args.args
        assert code == Code.OK
        return decode_load(body)


def test_gateways_are_added_up_as_soon_as_all_have_answered() -> None:
    asker = Asker(members=2)
    asker.load_queries.ask(kvnodepb.LoadRequest(), Mock(), asker.done)
    row = {"user": "ann", "address": HOST, "name": "app", "reads": 50, "watches": 1, "watch_lag": 4}
    asker.answer(2, 0, 2, period_ms=5000, clients=[row])
    assert not asker.done.called
    asker.answer(2, 1, 2, period_ms=10_000, clients=[row])
    expected = ClientLoad("ann", HOST, "app", reads=15, watches=2, watch_lag=4, leases=7)
    assert asker.result().clients == [expected]


def test_it_names_the_members_without_an_answer_or_a_limit() -> None:
    asker = Asker(members=4)
    limit = kvnodepb.LimitRequest(user="ann", rate=5, duration_ms=60_000)
    asker.load_queries.ask(limit, Mock(), asker.done)
    assert [LoadQuery.decode(data).member for data in asker.sent] == [1, 2, 3, 4]
    asker.answer(2, 0, 2, limits=[{"user": "ann", "rate": 5}])
    asker.answer(3, 0, 0)
    asker.wait(ANSWER_SECONDS)
    load = asker.result()
    assert [member.problem for member in load.members] == [
        "",
        "only 1 of its 2 gateways answered",
        "it can't be reached",
        "it did not answer within 1.5 s",
    ]
    assert "on n1, n2 (partly), but is not known to be on n3, n4." in limit_line(load.limits[0])
    assert load.clients[0].limited


def test_a_flood_of_questions_is_shared_and_bounded() -> None:
    asker = Asker(members=1)
    for depth in [0] * 20 + list(range(WAITING_MAX + 1)):
        asker.load_queries.ask(kvnodepb.LoadRequest(depth=depth), Mock(), asker.done)
    assert [call.args[0] for call in asker.done.call_args_list] == [0, Code.TOO_MANY_REQUESTS]
    asker.wait(10)
    assert (len(asker.sent), asker.done.call_count) == (1 + WAITING_MAX, 21 + WAITING_MAX)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"user": "ann", "address": HOST},
        {"user": "a" * 501},
        {"address": f"{HOST}:80"},
        {"user": "ann", "rate": 1},
        {"user": "ann", "rate": 1, "duration_ms": 2**64 - 1},
    ],
)
def test_an_invalid_limit_is_not_taken_from_another_member(fields: dict[str, Any]) -> None:
    asker = Asker(members=2)
    request = kvnodepb.LimitRequest(**fields)
    assert limit_problem(request)
    for body in (request.SerializeToString(), b"\xff"):
        asker.load_queries.on_frame(
            Frame.LOAD_QUERY, LoadQuery(9, 2, 0, 1, Kind.LOAD_LIMIT, body).encode()
        )
    assert not asker.sent and not asker.limits.in_force


@pytest.mark.parametrize(
    "noise", [{"errors": 5}, {"watches": 900}, {"leases": 900}, {"bytes_out": 1e7}, {"work": 1e5}]
)
def test_a_client_that_stands_out_in_any_column_comes_first(noise: dict[str, Any]) -> None:
    well_behaved = [
        ClientLoad("app", f"10.0.0.{n}", "", reads=1000 + n, watches=3) for n in range(20)
    ]
    noisy = ClientLoad("app", "10.0.1.1", "", **noise)
    assert ranked([*well_behaved, noisy])[0] == noisy
    assert [row.watches for row in grouped(well_behaved, "user")] == [60]


@pytest.mark.parametrize(
    "noise",
    [
        {"writes": 5, "work": 5 * 200_000},
        {"writes": 10, "work": 10 * COMPACTION_WORK},
        {"work": DEFRAG_WORK_PER_SECOND},
        {"watches": 3000},
        {"leases": 3000},
        {"connections": 600},
    ],
)
def test_a_culprit_comes_before_busy_clients(noise: dict[str, Any]) -> None:
    reader = ClientLoad("", "10.0.0.1", "", reads=2000, bytes_out=4e5, work=30_000)
    writer = ClientLoad("", "10.0.0.2", "", writes=1000, bytes_in=2e5, work=20_000)
    lister = ClientLoad("", "10.0.0.3", "", reads=10, bytes_out=5e6, work=30_000)
    culprit = ClientLoad("", "10.0.0.4", "", **noise)
    assert ranked([reader, writer, lister, culprit])[0] == culprit


@pytest.mark.parametrize("traffic", [{"reads": 30}, {"writes": 30}, {"reads": 2}])
@pytest.mark.parametrize(("connections", "is_outlier"), [(6, False), (62, False), (63, True)])
def test_a_working_client_comes_before_idle_ones(traffic, connections, is_outlier) -> None:
    worker = ClientLoad("", "10.0.0.1", "", connections=1, **traffic)
    console = ClientLoad("", "10.0.0.2", CONSOLE_NAME, connections=4, reads=40, errors=0.5)
    idle = ClientLoad("", "10.0.0.3", "", connections=connections)
    quiet = ClientLoad("", "10.0.0.4", "", connections=1)
    assert ranked([console, idle, quiet, worker])[0] == (idle if is_outlier else worker)


def test_a_console_can_be_an_outlier() -> None:
    worker = ClientLoad("", "10.0.0.1", "", reads=30)
    console = ClientLoad("", "10.0.0.2", CONSOLE_NAME, bytes_out=1e7)
    assert ranked([worker, console])[0] == console


def test_leases_without_an_owner_are_explained() -> None:
    others = OTHERS.decode()
    assert lease_notes([ClientLoad(others, others, others, leases=1)])
    assert not lease_notes([ClientLoad(others, others, others), ClientLoad("al", "", "", leases=1)])
