"""What Chromium shows while a single node is paused, stopped, hung, full, corrupt or fenced."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from kvnode import Client
from kvnode.base.fence import MANUAL_FENCE
from kvnode.base.limits import MIB
from tests.faults.disk.disk_faults import fill, small_disk, why_not
from tests.integration.console.browsing import (
    MARKS,
    badge,
    click,
    paused,
    screenshot,
    tile,
    type_value,
    value,
    visit,
)
from tests.support.servers.console import WAIT_SECONDS, Console
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = MARKS


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node") / "data") as node:
        yield node
    node.fsck()


@pytest.fixture(scope="module")
def url(node: Node) -> str:
    return f"http://{node.address}"


def review(page: Page, console: Console, store: Client) -> None:
    store.put("k", "old")
    visit(page, console, "edit", path="k")
    type_value(page, "sent")
    click(page, "Review and save")
    expect(page.get_by_role("dialog")).to_be_visible()


def test_a_cancelled_write(page: Page, console: Console, store: Client, node: Node) -> None:
    editor = page.locator(".editing .cm-content")
    review(page, console, store)
    with paused(node, "gateway"):
        click(page, "Save")
        click(page, "Cancel")
        expect(page.get_by_text("The write may still happen.")).to_be_visible()
        editor.press("End")
        page.keyboard.type(" and more")
        screenshot(page, "cancelled-write")
    expect(page.get_by_text("The write has happened.")).to_be_visible()
    assert store.get("k").value == b"sent"
    expect(editor).to_have_text("sent and more")
    click(page, "Review and save")
    click(page, "Replace with mine")
    expect(page.get_by_role("link", name="Edit", exact=True)).to_be_visible()
    expect(value(page)).to_have_text("sent and more")
    expect(page.get_by_role("alert")).to_have_count(0)


def test_a_write_that_times_out(page: Page, url: str, store: Client, node: Node) -> None:
    unknown = "The write may have happened, or still may."
    with Console(url, "--command-timeout=3s") as console:
        review(page, console, store)
        with paused(node, "consensus"):
            click(page, "Save")
            expect(page.get_by_role("dialog")).to_contain_text(unknown)
            screenshot(page, "unknown-outcome")
            click(page, "Cancel")
            expect(page.get_by_text(unknown)).to_be_visible()
            expect(value(page)).to_have_text("sent")


def test_a_failure_after_a_timeout(page: Page, url: str, store: Client, node: Node) -> None:
    dialog, body = page.get_by_role("dialog"), page.locator("body")
    unknown = "The write may have happened, or still may."
    with Console(url, "--command-timeout=3s") as console:
        review(page, console, store)
        with paused(node, "consensus"):
            click(dialog, "Save")
            expect(dialog).to_contain_text(unknown)
        wait_until(lambda: store.get("k").value == b"sent", "the first save")
        node.stop()
        try:
            expect(badge(page)).to_have_text("Disconnected")
            click(dialog, "Save")
            expect(dialog).to_contain_text("An earlier attempt may have been written")
            expect(body).not_to_contain_text("nothing was changed")
            screenshot(page, "failure-after-doubt")
            click(dialog, "Save")
            click(dialog, "Cancel")
            expect(body).to_contain_text("The attempt that you cancelled has failed.")
            expect(body).to_contain_text(unknown)
            expect(body).not_to_contain_text("nothing was changed")
            screenshot(page, "cancelled-after-doubt")
        finally:
            node.start()
        expect(badge(page)).to_have_text("Live")
        click(page, "Review and save")
        expect(dialog).to_contain_text("The last change:")  # without a message, nothing proves more
        screenshot(page, "already-stored")
        click(dialog, "Done")
        expect(page.get_by_role("link", name="Edit", exact=True)).to_be_visible()
        expect(page.get_by_role("alert")).to_have_count(0)


def test_a_cancelled_delete_of_a_folder(
    page: Page, console: Console, store: Client, node: Node
) -> None:
    store.put("a/k")
    visit(page, console, path="a/")
    click(page, "Delete folder")
    expect(page.get_by_role("button", name="Delete 1 key")).to_be_visible()
    with paused(node, "gateway"):
        click(page, "Delete 1 key")
        page.keyboard.press("Escape")
        expect(page.get_by_text("The write may still happen.")).to_be_visible()
    expect(page.get_by_text("The write has happened.")).to_be_visible()
    expect(page.get_by_text("This folder is empty")).to_be_visible()
    expect(page.get_by_role("heading", level=1)).to_have_text("a/")


def test_no_member_responds(page: Page, console: Console, node: Node) -> None:
    visit(page, console, "cluster")
    expect(tile(page, "Members")).to_have_text("1 of 1 up")
    node.stop()
    try:
        expect(badge(page)).to_have_text("Disconnected")
        expect(page.get_by_role("alert")).to_contain_text("Check that the members are running")
        expect(tile(page, "Members")).to_have_count(0)
        screenshot(page, "no-member")
    finally:
        node.start()
    expect(tile(page, "Members")).to_have_text("1 of 1 up")
    expect(badge(page)).to_have_text("Live")


@pytest.mark.parametrize("title", ["Data is corrupt", "fenced for a migration"])
def test_the_corrupt_alarm(page: Page, console: Console, store: Client, title: str) -> None:
    member = MANUAL_FENCE if "fenced" in title else store.status().header.member_id
    visit(page, console)
    store.alarms("ACTIVATE", "CORRUPT", member)
    try:
        expect(page.get_by_role("alert")).to_contain_text(title)
        expect(badge(page)).to_have_text("Alarm")
    finally:
        store.alarms("DEACTIVATE", "CORRUPT", member)
    expect(badge(page)).to_have_text("Live")


def test_a_hung_process(page: Page, tmp_path: Path) -> None:
    with (
        Node(tmp_path / "data", env={"KVNODE_TEST_HEARTBEAT_SPEED": "10"}) as node,
        Console(node.address) as console,
    ):
        visit(page, console)
        with paused(node, "applier"):
            expect(page.get_by_text("A process hangs on default")).to_be_visible()
            expect(badge(page)).not_to_have_text("Live")
            screenshot(page, "hung-process")
        expect(badge(page)).to_have_text("Live")


def test_a_full_disk(page: Page, tmp_path: Path) -> None:
    if reason := why_not("mount"):
        pytest.skip(reason)
    with (
        small_disk(tmp_path) as disk,
        Node(disk / "data", "--wal-segment-bytes=1MiB") as node,
        Console(node.address) as console,
        Client(node.endpoint, WAIT_SECONDS) as client,
    ):
        visit(page, console)
        filler = fill(disk, MIB)
        wait_until(lambda: client.status().errors, "the alarm")
        expect(page.get_by_text("A disk is almost full on default")).to_be_visible()
        expect(badge(page)).to_have_text("Alarm")
        filler.unlink()
        expect(badge(page)).to_have_text("Live")
