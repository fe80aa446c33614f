"""Chromium shows locks and leases as they were at one moment, however briefly they last."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page, expect

from kvnode import Client, put
from kvnode.base.errors import CallerError
from kvnode.base.limits import CONSOLE_LEASES_MAX, CONSOLE_PAGE_ENTRIES
from kvnode.console.access import Access
from kvnode.console.leases import READ_ATTEMPTS, LeaseRoutes
from tests.integration.console.browsing import MARKS, click, screenshot, tile, visit
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.console import Console

pytestmark = MARKS


@pytest.fixture(autouse=True)
def revoke_leases(store: Client) -> Iterator[None]:
    yield
    for lease in store.leases().leases:
        store.revoke(lease.id)


def queue_up(store: Client) -> int:
    """Asks for the lock /locks/job. Returns the lease."""
    lease = store.grant(600).id
    store.put(f"/locks/job/{lease:x}", "worker", lease=lease)
    return lease


@contextmanager
def busy_lock(store: Client) -> Iterator[None]:
    """Passes a lock on as fast as it can. It always has a holder, and two or three waiters."""

    def pass_on() -> None:
        while not stop.is_set():
            leases.append(queue_up(store))
            store.revoke(leases.pop(0))

    leases, stop = [queue_up(store) for _ in range(3)], Event()
    with ThreadPoolExecutor(1) as pool:
        passing = pool.submit(pass_on)
        try:
            yield
        finally:
            stop.set()
        passing.result()


@contextmanager
def distant_console(url: str) -> Iterator[Console]:
    parts = urlsplit(url)
    with (
        TcpProxy(parts.port, round_trip=0.1) as link,
        Console(f"{parts.scheme}://{link.address}") as console,
    ):
        yield console


def test_a_busy_lock(page: Page, url: str, store: Client) -> None:
    for _ in range(60):
        store.grant(600)
    with distant_console(url) as console, busy_lock(store):
        for _ in range(3):
            found = console.get("locks")
            (lock,) = found["locks"]
            then = store.range(
                "/locks/", prefix=True, revision=found["revision"], sort_target="CREATE"
            )
            assert [entry["path"].encode() for entry in lock["queue"]] == [
                stored.key for stored in then.kvs
            ]
        visit(page, console, "locks")
        expect(page.get_by_role("row", name="Holder")).to_contain_text("worker")
        expect(page.get_by_role("row", name="Waiter 2")).to_be_visible()
        expect(page.get_by_role("main")).to_contain_text("As of revision")
        screenshot(page, "busy-lock")


def test_leases_that_end_while_they_are_read(page: Page, url: str, store: Client) -> None:
    with distant_console(url) as console, busy_lock(store):
        visit(page, console, "leases")
        expect(page.get_by_role("row", name="Has just ended").first).to_be_visible()


def test_all_waiters_can_be_reached(page: Page, console: Console, store: Client) -> None:
    for _ in range(CONSOLE_PAGE_ENTRIES + 2):
        queue_up(store)
    visit(page, console, "locks")
    click(page, "and 2 more", "link")
    expect(page.get_by_text("102 keys in all")).to_be_visible()


def test_all_keys_of_a_lease_can_be_reached(page: Page, console: Console, store: Client) -> None:
    lease, keys = store.grant(600).id, [f"k/{n:04}" for n in range(CONSOLE_LEASES_MAX + 5)]
    for at in range(0, len(keys), 100):
        store.txn(then=[put(key, lease=lease) for key in keys[at : at + 100]])
    visit(page, console, "leases")
    click(page, "and 1,000 more", "link")
    click(page, "and 5 more", "link")
    expect(page.locator(".lease-keys a")).to_have_text(keys[-5:])


def test_an_id_has_its_leading_zeros(page: Page, console: Console, store: Client) -> None:
    lease, as_etcdctl = store.grant(600, 0xABC).id, "0000000000000abc"
    store.put("job/abc", lease=lease)
    visit(page, console, "key", path="job/abc")
    expect(tile(page, "Lease")).to_have_text(as_etcdctl)
    for view in ("locks", "leases"):
        visit(page, console, view)
        click(page, as_etcdctl, "link")
        expect(page.get_by_role("heading", level=1)).to_have_text(f"Lease {as_etcdctl}")
        expect(page.get_by_role("link", name="job/abc")).to_be_visible()


@pytest.mark.parametrize("before", ["past_events", "range"])
@pytest.mark.parametrize("compactions", [READ_ATTEMPTS - 1, READ_ATTEMPTS])
def test_a_compaction_while_locks_are_read(store: Client, before: str, compactions: int) -> None:
    """The compaction comes just before the replay, or before the read of the lock's queue."""
    left = iter(range(compactions))

    def compact_first(*arguments, **options):
        reads_the_past = options.keys() & {"start_revision", "sort_target"}
        if reads_the_past and next(left, None) is not None:
            store.compact(store.put("other").revision, physical=True)
        return getattr(store, before)(*arguments, **options)

    def list_leases():
        store.put("other")  # so there is something to replay
        return store.leases()

    holder = queue_up(store)
    client = Mock(wraps=store, leases=list_leases, **{before: compact_first})
    routes = LeaseRoutes(client, Access(store, ""))
    if compactions == READ_ATTEMPTS:
        with pytest.raises(CallerError, match="compacted each time"):
            routes.locks()
    (lock,) = routes.locks()["locks"]
    assert [int(entry["lease"], 16) for entry in lock["queue"]] == [holder]
    assert next(left, None) is None
