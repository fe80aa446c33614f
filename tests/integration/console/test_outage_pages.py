"""What Chromium shows in an outage: alarms, refused writes, gaps, and who loads the store."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from bench.noisy.scenario import Scenario, running_scenario
from kvnode import Client, __version__
from kvnode.console.traffic import PAUSE_SECONDS_MAX
from tests.integration.console.browsing import MARKS, screenshot, visit
from tests.support.servers.console import WAIT_SECONDS, Console

pytestmark = MARKS


@pytest.fixture(scope="module")
def scenario(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scenario]:
    with running_scenario(tmp_path_factory.mktemp("cluster")) as scenario:
        yield scenario


def wait_for_points(page: Page, count: int) -> None:
    for _ in range(count):
        page.wait_for_event("response", lambda response: "scrape=true" in response.url)


def test_an_alarm_is_on_every_page(page: Page, scenario: Scenario) -> None:
    badge = page.get_by_role("banner").get_by_role("status")
    with (
        scenario.round("none", "hot-key", "web-1"),
        Console(scenario.urls) as console,
        Client(scenario.urls, WAIT_SECONDS) as store,
    ):
        visit(page, console, "cluster")
        expect(page.get_by_role("row", name="n0")).to_contain_text(f"kvnode {__version__}")
        wait_for_points(page, 4)
        members = [member.id for member in store.member_list().members]
        for member in members:
            store.alarms("ACTIVATE", "NOSPACE", member)
        for view in ("clients", "leases", "locks", "search", "no-such-page", "folder"):
            visit(page, console, view)
            expect(page.get_by_role("alert")).to_have_text(re.compile("n0, n1, n2.*kvnode du"))
            expect(badge).to_have_text("Alarm")
        screenshot(page, "alarm")
        page.wait_for_timeout(1000 * PAUSE_SECONDS_MAX)  # so that the chart has to draw a gap
        visit(page, console, "cluster")
        wait_for_points(page, 4)
        chart = page.get_by_role("region", name="Requests")
        expect(chart).to_contain_text(re.compile("writes0errors[1-9]"))
        expect(page.get_by_role("alert")).to_have_count(1)
        screenshot(page, "refused-writes")
        for member in members:
            store.alarms("DEACTIVATE", "NOSPACE", member)
        expect(badge).to_have_text("Live")

        store.alarms("ACTIVATE", "CORRUPT", members[0])
        visit(page, console)
        page.reload()
        expect(page.get_by_role("alert")).to_contain_text("Data is corrupt")
        screenshot(page, "corrupt")
        store.alarms("DEACTIVATE", "CORRUPT", members[0])
