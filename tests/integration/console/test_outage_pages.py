"""What Chromium shows in an outage: alarms, refused writes, gaps, and who loads the store."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from bench.noisy.scenario import PASSWORD, Scenario, running_scenario
from kvnode import Client, __version__
from kvnode.console.traffic import PAUSE_SECONDS_MAX
from tests.integration.console.browsing import HOSTILE, MARKS, click, screenshot, visit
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


def test_who_loads_the_store(page: Page, scenario: Scenario) -> None:
    load = page.get_by_role("region", name="Load")
    first = load.locator("tbody tr").first
    with (
        scenario.round("shared", "large-lists", "web-1") as current,
        Console(scenario.urls, f"--user=root:{PASSWORD}") as console,
        Client(scenario.urls, WAIT_SECONDS, user="shop", password=PASSWORD, name=HOSTILE) as odd,
    ):
        visit(page, console, "clients", by="prefix", sort="bytes")
        expect(first).to_contain_text("/shop/catalog/")
        screenshot(page, "prefixes")
        click(page, "1")
        expect(first.get_by_role("cell").first).to_have_text("/shop/")
        click(page, "Client", "link")
        expect(first).to_contain_text(current.noisy.address)
        scenario.run(f"kvnode limit set address {current.noisy.address} --rate 200", "shared")
        expect(first).to_contain_text("Limited")
        expect(page.get_by_role("region", name="Limits")).to_contain_text("n0, n1, n2")
        screenshot(page, "clients")
        with odd.watch("/shop/a"), odd.watch("/shop/b"):
            click(page, "Watches", "link")
            expect(first).to_contain_text(HOSTILE)
        assert console.try_get("clients", by="key", sort="leases").status == 400
        with Console(scenario.urls, f"--user=shop:{PASSWORD}") as restricted:
            assert restricted.try_get("clients").status == 403

        _, *others = scenario.cluster.nodes
        try:
            for node in others:
                node.kill()
            expect(page.get_by_text("The load on n2 is missing")).to_be_visible()
            expect(page.get_by_text("Not on n1, n2")).to_be_visible()
            screenshot(page, "clients-no-quorum")
        finally:
            scenario.cluster.start(others)
