"""Which revisions share a response."""

import pytest

from tests.oracle.watch import WatchSpec
from tests.support.in_memory.watching import Client, Site


def watching(site: Site, spec: WatchSpec) -> Client:
    client = Client(site)
    client.watch(spec)
    site.settle()
    assert client.read(1)[0].created
    return client


@pytest.mark.parametrize(("revisions", "sizes"), [(128, [2] * 128), (129, [258])])
def test_only_a_watch_that_is_far_behind_gets_them_merged(revisions: int, sizes: list[int]) -> None:
    site = Site()
    client = watching(site, WatchSpec(b"a", b"b"))
    for _ in range(revisions):
        site.write((b"a1", b""), (b"a2", b""))
    site.settle()
    assert [len(response.events) for response in client.read()] == sizes


def test_the_history_of_a_new_watch_is_merged_and_later_revisions_are_not() -> None:
    site = Site()
    for _ in range(3):
        site.write((b"a", b""))
    client = watching(site, WatchSpec(b"a", start=2))
    for _ in range(3):
        site.write((b"a", b""))
    site.settle()
    assert [len(response.events) for response in client.read()] == [3, 1, 1, 1]


def test_revisions_after_the_batch_count_too() -> None:
    site = Site(step_bytes=1000)
    client = watching(site, WatchSpec(b"a"))
    for _ in range(300):
        site.write((b"a", bytes(100)))
    site.settle()
    sizes = [len(response.events) for response in client.read()]
    assert sizes[0] > 1 and sizes[-100:] == [1] * 100


def test_a_quiet_key_in_a_busy_store_is_not_behind() -> None:
    site = Site()
    client = watching(site, WatchSpec(b"a"))
    for key in [b"a", b"a", *[b"other"] * 300]:
        site.write((key, b""))
    site.settle()
    assert [response.header.revision for response in client.read()] == [2, 3]


def test_fragments_end_with_their_revision_and_a_filtered_one_sends_nothing() -> None:
    site = Site(fragment_bytes=300)
    client = watching(site, WatchSpec(b"a", b"b", fragment=True, nodelete=True))
    site.write((b"a1", bytes(200)), (b"a2", bytes(200)))
    site.write((b"a1", None))
    site.write((b"a1", b""), (b"a2", None))
    site.settle()
    parts = [(response.header.revision, response.fragment) for response in client.read()]
    assert parts == [(2, True), (2, False), (4, False)]
