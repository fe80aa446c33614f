"""Tests how Http2 counts calls in the metrics of RPCs."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode._core.shared import meters, metrics
from kvnode.base.codes import Grpc
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.http.metrics import render
from kvnode.server.gateway.load.rate_limits import Target
from tests.ext.echo_calls import CHAT, ECHO, EchoMethods
from tests.support.clients.h2_client import SECOND, START, Pair, Server, message
from tests.support.metrics import readings, values
from tests.unit.server.gateway.load.metered_member import HOST, MeteredMember

PUT, WATCH = "/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch"
LOCK, CAMPAIGN = "/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"
PUT_LABELS = "grpc_method=Put,grpc_service=etcdserverpb.KV,grpc_type=unary"
WATCH_LABELS = "grpc_method=Watch,grpc_service=etcdserverpb.Watch,grpc_type=bidi_stream"
MS = SECOND // 1000


@pytest.fixture
def server() -> Server:
    made = Server()
    methods = EchoMethods(made.http2, [])
    for path in (PUT, LOCK, CAMPAIGN):
        made.http2.routes.add(path.encode(), methods, ECHO)
    made.http2.routes.add(WATCH.encode(), methods, CHAT, True, True)
    return made


@pytest.fixture
def region(tmp_path: Path) -> meters.Region:
    """The region in which this process counts."""
    (tmp_path / "counters").touch()
    meters.create(str(tmp_path / "counters"), 1)
    meters.attach(str(tmp_path / "counters"), meters.GATEWAY)
    return meters.Region(str(tmp_path / "counters"), meters.GATEWAY)


def scrape(region: meters.Region) -> dict[tuple[str, str], float]:
    regions = [region] * (meters.GATEWAY + 1)
    return values(render(replace(readings(), regions=regions)).decode())


def handled(region: meters.Region, path: str) -> dict[Grpc, int]:
    """Returns the number of finished calls by status."""
    first = metrics.RPC_SERIES[path] * len(metrics.GRPC_CODE_NAMES)
    counts = {code: region.read(metrics.RPCS_HANDLED, first + code)[0] for code in Grpc}
    return {code: count for code, count in counts.items() if count}


def test_counters(server: Server, region: meters.Region) -> None:
    pair = Pair(server.http2)
    pair.call(PUT, message(b"abc"))
    stream = pair.open(WATCH, grpc_timeout="1S")
    pair.run()
    server.later(2 * SECOND)
    pair.run()
    assert pair.answers[stream].status == Grpc.DEADLINE_EXCEEDED

    got = scrape(region)
    for name in ("started_total", "msg_received_total", "msg_sent_total", "handling_seconds_count"):
        assert got[f"grpc_server_{name}", PUT_LABELS] == 1
    for direction in ("received", "sent"):
        assert got[f"etcd_network_client_grpc_{direction}_bytes_total", ""] == 3
    assert got["grpc_server_handled_total", f"grpc_code=OK,{PUT_LABELS}"] == 1
    assert got["grpc_server_handled_total", f"grpc_code=DeadlineExceeded,{WATCH_LABELS}"] == 1
    assert got["grpc_server_handling_seconds_bucket", f"{WATCH_LABELS},le=0.5"] == 0
    assert got["grpc_server_handling_seconds_bucket", f"{WATCH_LABELS},le=1.0"] == 1
    assert 1.0 <= got["grpc_server_handling_seconds_sum", WATCH_LABELS] < 1.2


def reset(pair: Pair, stream: int) -> None:
    pair.client.reset_stream(stream)
    pair.run()


def disconnect(pair: Pair, stream: int) -> None:
    pair.connection.connection_lost(None)


@pytest.mark.parametrize("give_up", [reset, disconnect])
@pytest.mark.parametrize(
    "path, timeout, after_ms, status",
    [
        (PUT, "5S", 4499, Grpc.CANCELLED),
        (PUT, "5S", 4500, Grpc.DEADLINE_EXCEEDED),
        (PUT, "999700u", 990, Grpc.DEADLINE_EXCEEDED),  # what Go sends for 1 s
        (PUT, "900m", 890, Grpc.CANCELLED),
        (PUT, "", 4999, Grpc.CANCELLED),
        (LOCK, "5S", 4999, Grpc.CANCELLED),
        (CAMPAIGN, "5S", 4999, Grpc.CANCELLED),
        (WATCH, "5S", 4999, Grpc.CANCELLED),
    ],
)
def test_a_call_that_is_given_up_at_its_deadline_has_timed_out(
    server: Server,
    region: meters.Region,
    give_up: Callable[[Pair, int], None],
    path: str,
    timeout: str,
    after_ms: int,
    status: Grpc,
) -> None:
    pair = Pair(server.http2)
    stream = pair.open(path, grpc_timeout=timeout) if timeout else pair.open(path)
    pair.run()
    server.later(after_ms * MS)
    give_up(pair, stream)
    assert handled(region, path) == {status: 1}


def test_a_call_that_waits_for_its_rate_limit_is_no_timeout_of_the_member(
    region: meters.Region,
) -> None:
    member, path = MeteredMember(), "/etcdserverpb.KV/Range"
    member.limits.set(Target(address=HOST.encode()), rate=1, seconds=60)
    member.http2.set_clock(START)
    pair = Pair(member.http2, peer=(HOST, 1))
    streams = [pair.open(path, grpc_timeout="5S") for _ in range(20)]
    for stream in streams:
        pair.send(stream, message(pb.RangeRequest(key=b"k").SerializeToString()), end=True)
    pair.run()
    member.http2.set_clock(START + 4990 * MS)
    reset(pair, streams[-1])
    assert handled(region, path) == {Grpc.CANCELLED: 1}


@pytest.mark.parametrize("metadata, calls", [(None, 0), ({"user-agent": "curl"}, 1)])
def test_only_the_local_calls_of_clients_are_counted(
    server: Server, region: meters.Region, metadata: dict[str, str] | None, calls: int
) -> None:
    responses: list[bytes] = []
    call = server.http2.open_local(PUT, responses.append, lambda *_: None, metadata)
    call.send(b"x")
    call.half_close()
    server.http2.flush()
    assert responses == [b"x"]
    got = scrape(region)
    for name in ("started_total", "msg_received_total", "msg_sent_total"):
        assert got[f"grpc_server_{name}", PUT_LABELS] == calls
    for direction in ("received", "sent"):
        assert got[f"etcd_network_client_grpc_{direction}_bytes_total", ""] == calls
    assert sum(handled(region, PUT).values()) == calls


def test_the_open_calls_of_a_dead_gateway_are_counted_once(
    server: Server, region: meters.Region
) -> None:
    pair = Pair(server.http2)
    pair.call(PUT, message(b""))
    for path in (PUT, WATCH, WATCH):
        pair.open(path)
    pair.run()
    for _ in range(2):
        metrics.count_lost_calls(region)
        assert handled(region, PUT) == {Grpc.OK: 1, Grpc.UNAVAILABLE: 1}
        assert handled(region, WATCH) == {Grpc.UNAVAILABLE: 2}
