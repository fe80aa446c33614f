"""A client that resumes its watches one by one does not wait for a full batch each time."""

from kvnode._core.shared.work import work_done
from tests.oracle.watch import WatchSpec
from tests.support.in_memory.watching import Client, Site


def test_most_turns_are_short_while_watches_are_resumed() -> None:
    site = Site(step_work=500)
    for _ in range(3000):
        site.writer.write((b"other", b""))
    site.commit()
    client = Client(site)

    def work_of_turn(after_us: int, resumes: bool) -> int:
        if resumes:
            client.watch(WatchSpec(b"key", start=2))
        site.now += after_us
        before = work_done()
        assert site.turn()
        return work_done() - before

    half = work_of_turn(0, resumes=True) / 2
    assert [work_of_turn(500, resumes=True) > half for _ in range(16)] == ([False] * 7 + [True]) * 2
    assert work_of_turn(1000, resumes=False) > half


def test_a_turn_reads_fewer_records_if_each_needs_a_long_search() -> None:
    def records_per_turn(prefixes: int) -> int:
        site = Site(step_work=2000)
        for number in range(1000):
            site.writer.write((b"%04d" % number, b""))
        site.commit()
        client = Client(site)
        for number in range(prefixes):
            client.watch(WatchSpec(b"%04d/" % number, b"%04d0" % number, start=2))
        assert site.turn()
        return site.hub.events_read

    assert records_per_turn(prefixes=1000) < 0.7 * records_per_turn(prefixes=1)
