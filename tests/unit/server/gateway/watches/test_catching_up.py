"""Tests that lagging watchers don't starve each other. Time is counted in turns."""

import pytest

from kvnode.proto.rpc_pb2 import WatchResponse
from tests.oracle.watch import WatchSpec
from tests.support.in_memory.watching import Client, Site

LAST = 2000  # the revision of the only event that the observed watcher wants


def long_history(**options: int) -> Site:
    """Returns a hub that reads about 20 revisions in a turn."""
    site = Site(step_work=60, **options)
    for revision in range(2, LAST):
        site.writer.write((b"a%d" % revision, b"v"))
    assert site.write((b"last", b"v")) == LAST
    return site


def has_last_event(responses: list[WatchResponse]) -> bool:
    return any(event.kv.key == b"last" for response in responses for event in response.events)


def turns_until_the_event(client: Client, behind: int, newcomers: list[WatchSpec]) -> int:
    """Watches from `behind` revisions ago, while the newcomers start again in every fifth turn."""
    client.watch(WatchSpec(b"last", start=LAST + 1 - behind))
    for turn in range(2000):
        if turn % 5 == 0:
            for spec in newcomers:
                client.watch(spec)
        client.site.now += 4000  # so that each turn is a full one; test_resuming.py has the others
        client.site.turn()
        if has_last_event(client.read()):
            return turn + 1
    raise AssertionError("the watcher starves")


@pytest.mark.parametrize("behind", [1, 8, 9, 300, 1500])
@pytest.mark.parametrize("starts", [[2], [LAST - 200], [2, 1000, LAST - 400, LAST]], ids=str)
def test_a_wait_depends_on_the_own_distance(behind: int, starts: list[int]) -> None:
    client = Client(long_history())
    alone = turns_until_the_event(client, behind, [])
    newcomers = [WatchSpec(b"quiet", start=start) for start in starts]
    assert turns_until_the_event(client, behind, newcomers) <= 6 * alone + 5


def test_old_watchers_that_fill_the_stream_let_a_recent_one_pass() -> None:
    client = Client(long_history(limit=200))
    old = WatchSpec(b"a", b"b", start=2)
    for _ in range(5):
        assert turns_until_the_event(client, 1, [old]) <= 10


def test_every_lag_bucket_gets_the_space_of_a_full_stream() -> None:
    client = Client(long_history(limit=200))
    for start in 2, LAST - 400, LAST - 300, LAST - 200:
        client.watch(WatchSpec(b"a", b"b", start=start))
    for _ in range(5):
        client.site.settle()
        client.read()
    client.watch(WatchSpec(b"last", start=LAST))
    for _ in range(5):
        client.site.settle()
        client.read()
    assert has_last_event(client.seen)


@pytest.mark.slow(seconds=3)
def test_a_slow_reader_does_not_wait_a_sweep_for_each_response() -> None:
    site = long_history(limit=200)
    slow, others = Client(site), Client(site)

    def reads_until_the_end(with_others: bool) -> int:
        slow.watch(WatchSpec(b"a", b"z", start=2))
        for reads in range(1500):
            if with_others and reads % 10 == 0:
                others.watch(WatchSpec(b"quiet", start=2))
                others.read()
            for _ in range(4):
                site.now += 4000
                site.turn()
            if has_last_event(slow.read()):
                return reads
        raise AssertionError("the watcher starves")

    assert reads_until_the_end(with_others=True) <= 8 * reads_until_the_end(with_others=False)


def test_a_flow_of_old_watchers_shares_the_sweeps() -> None:
    site = long_history()
    client = Client(site)
    for _ in range(50):
        client.watch(WatchSpec(b"last", start=2))
        site.turn()
    site.settle()
    assert sum(len(response.events) for response in client.read()) == 50
    assert site.hub.events_read <= 3 * LAST  # two sweeps, and the batches after the first
