"""A watcher that stops reading misses no events, and the node's memory stays bounded."""

from pathlib import Path

import pytest

from kvnode.base.codes import Kind
from kvnode.client.client import Client
from kvnode.client.messages import put_batch
from tests.faults.memory.slow_watcher import Stalled, load
from tests.support.clients.outcomes import call_all
from tests.support.servers.etcd import find, why_missing
from tests.support.servers.node import Node


def check(folder: Path, puts: int, watchers: int) -> None:
    if find("benchmark") is None:
        pytest.skip(why_missing())
    with_it = load(folder / "stalled", puts, watchers, stall=True)
    without = load(folder / "reading", puts, watchers, stall=False)
    print(f"\none of {watchers} stalled: {with_it}\nall read: {without}")
    assert with_it.caught_up == puts
    assert with_it.peak_mib < without.peak_mib + 32


@pytest.mark.slow
def test_one_of_ten_stops_reading(tmp_path: Path) -> None:
    check(tmp_path, 10_000, 10)


@pytest.mark.slow(seconds=20)
def test_late_readers_catch_up_without_another_write(tmp_path: Path) -> None:
    """Pending events are sent once the flow-control window opens, without another write."""
    with Node(tmp_path) as node, Client(node.endpoint, timeout=60) as client:
        client.put(b"first", b"")
        for number in range(12):
            late = Stalled(node.port)
            size = (300, 1500, 64)[number % 3]
            call_all(
                client,
                [
                    (Kind.PUT_BATCH, put_batch([(b"%d/%d" % (number, n), b"v" * size)]))
                    for n in range(2000)
                ],
            )
            assert late.read_until(late.revision + 2000) == 2000
            late.close()


@pytest.mark.slow(seconds=180)
@pytest.mark.parametrize(("puts", "watchers"), [(50_000, 1000), (500_000, 50)])
def test_one_of_many_stops_reading(tmp_path: Path, puts: int, watchers: int) -> None:
    check(tmp_path, puts, watchers)
