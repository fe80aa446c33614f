"""Tests when the link to a peer is blocked, and what the server log says about it."""

from contextlib import closing
from functools import partial

import pytest

from kvnode.net.members import encode_members
from kvnode.net.peers.link_health import (
    RECONNECT_ROUNDS,
    REPEAT_ROUNDS,
    SILENT_ROUNDS,
    SKEW_US_MAX,
    LinkHealth,
)
from kvnode.net.peers.peer_frames import PeerFrame, Ping
from kvnode.net.peers.peer_sockets import PeerSockets
from tests.support.clients.peer_frames import CLUSTER, FIRST_START
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

Log = pytest.LogCaptureFixture
ENDPOINT = b"tcp://peer"


@pytest.fixture
def link() -> LinkHealth:
    health = LinkHealth(0xAB, ["http://peer"])
    health.set_reached(True)
    health.on_bulk_opened(ENDPOINT)
    return health


def run_rounds(link: LinkHealth, count: int, responds: bool = True) -> None:
    for _ in range(count):
        link.on_round(["http://own"])
        if responds:
            link.on_response()


def test_a_working_link_with_a_dead_second_url_is_left_alone(link: LinkHealth, caplog: Log) -> None:
    link.on_bulk_closed(b"tcp://second")
    run_rounds(link, 100)
    assert not link.blocked and not caplog.messages


def test_probes_that_reset_their_connection_back_off(link: LinkHealth) -> None:
    probes = 0
    for _ in range(100):
        link.on_bulk_closed(ENDPOINT)
        link.on_bulk_opened(ENDPOINT)
        probes += link.take_probe()
    assert probes == 3
    run_rounds(link, 1)
    assert link.take_probe()


def test_only_a_probe_ends_a_block(link: LinkHealth, caplog: Log) -> None:
    link.on_bulk_closed(ENDPOINT)
    link.on_bulk_opened(ENDPOINT)
    run_rounds(link, RECONNECT_ROUNDS - 1)
    assert link.blocked and not caplog.messages
    run_rounds(link, 1)
    assert "check the MTU" in caplog.text
    link.on_probe_passed()
    run_rounds(link, RECONNECT_ROUNDS)
    assert not link.blocked


@pytest.mark.parametrize("bulk_first", [False, True])
def test_after_a_restart_only_a_missing_bulk_connection_blocks(
    link: LinkHealth, bulk_first: bool
) -> None:
    if bulk_first:
        link.on_bulk_closed(ENDPOINT)
    link.set_reached(False)
    link.on_bulk_closed(ENDPOINT)
    link.set_reached(True)
    run_rounds(link, RECONNECT_ROUNDS - 1)
    assert not link.blocked
    run_rounds(link, 1)
    assert link.blocked


@pytest.mark.parametrize(("dials", "text"), [(2, "refuses connections"), (1, "can't be reached")])
def test_a_peer_that_is_down_is_named_once_a_minute(
    link: LinkHealth, caplog: Log, dials: int, text: str
) -> None:
    link.set_reached(False)
    counts = []
    for _ in range(RECONNECT_ROUNDS + REPEAT_ROUNDS):
        for _ in range(dials):
            link.on_failed_dial()
        run_rounds(link, 1, responds=False)
        counts.append(caplog.text.count(f"member ab {text} at 'http://peer'"))
    assert counts == [0] * (RECONNECT_ROUNDS - 1) + [1] * REPEAT_ROUNDS + [2]
    assert "a refused certificate" in caplog.text


def test_a_silent_peer_is_not_blamed_on_the_mtu(link: LinkHealth, caplog: Log) -> None:
    link.on_bulk_closed(ENDPOINT)
    run_rounds(link, SILENT_ROUNDS - 1, responds=False)
    assert not caplog.messages
    run_rounds(link, 1, responds=False)
    (message,) = caplog.messages
    assert "can't connect to this member at 'http://own'" in message


def test_a_wrong_clock_is_named_once_although_the_link_flaps(link: LinkHealth, caplog: Log) -> None:
    link.on_response(SKEW_US_MAX)
    assert not caplog.messages
    for _ in range(REPEAT_ROUNDS):
        link.set_reached(False)
        link.set_reached(True)
        run_rounds(link, 1)
        link.on_response(SKEW_US_MAX + 1)
    assert len(caplog.messages) == 1


def test_a_probe_is_answered_by_a_member_that_has_not_dialed_yet() -> None:
    near_urls, far_urls = ([f"http://127.0.0.1:{port}"] for port in free_ports(2))
    with (
        closing(PeerSockets(CLUSTER, 1, FIRST_START, near_urls)) as near,
        closing(PeerSockets(CLUSTER, 2, FIRST_START, far_urls)) as far,
    ):
        near.set_members({2: far_urls})
        send_probe = partial(near.send, 2, PeerFrame.PING, Ping(0, encode_members([])).encode())
        wait_until(lambda: not near.receive() and send_probe(), "the probe is sent")
        far.on_ping(wait_until(far.receive, "the probe has arrived")[0])
        assert wait_until(near.receive, "it is answered")[0].kind == PeerFrame.PONG
