"""What Chromium says about a write that has failed, or whose response was lost."""

import re

import pytest
from playwright.sync_api import Page, Route, expect

from kvnode import Client
from kvnode.base.limits import KIB, REQUEST_BYTES_DEFAULT
from tests.integration.console.browsing import (
    HOSTILE,
    MARKS,
    click,
    screenshot,
    type_value,
    value,
    visit,
)
from tests.support.servers.console import Console

pytestmark = MARKS
UNKNOWN = "The write may have happened, or still may."


def lose(page: Page, name: str, what: str = "response") -> None:
    """Loses the next request with this name, or only its response."""

    def handle(route: Route) -> None:
        if what == "response":
            route.fetch()
        route.abort()

    page.route(re.compile(rf"/api/{name}\?"), handle, times=1)


def review(page: Page, console: Console, text: str, message: str = "Why") -> None:
    visit(page, console, "edit", path="k")
    type_value(page, text)
    click(page, "Review and save")
    page.get_by_label("Message").fill(message)


@pytest.mark.parametrize("again", [["Save"], ["Cancel", "Review and save"]], ids=" and ".join)
def test_a_save_after_a_lost_response(
    page: Page, console: Console, store: Client, again: list[str]
) -> None:
    dialog = page.get_by_role("dialog")
    first = store.put("k", "old").revision
    review(page, console, "new")
    lose(page, "save")
    click(dialog, "Save")
    expect(dialog).to_contain_text(UNKNOWN)
    for name in again:
        click(page, name)
    expect(dialog.get_by_role("heading")).to_have_text("The first save went through")
    expect(dialog).not_to_contain_text("Your message was not stored")
    screenshot(page, "went-through")
    click(dialog, "Done")
    expect(page.get_by_role("link", name="Edit", exact=True)).to_be_visible()
    expect(value(page)).to_have_text("new")
    expect(page.get_by_text(UNKNOWN)).to_have_count(0)
    assert store.get("k").mod_revision == first + 1


@pytest.mark.parametrize("url", ["grpc"], indirect=True)
@pytest.mark.parametrize(
    "message", ["OPS-1\tpasted", "Pourquoi\u00a0?", "\U0001f469\u200d\U0001f4bb", HOSTILE]
)
def test_any_message_is_recognized_after_a_lost_response(
    page: Page, console: Console, store: Client, message: str
) -> None:
    dialog = page.get_by_role("dialog")
    store.put("k", "old")
    review(page, console, "new", message)
    lose(page, "save")
    click(dialog, "Save")
    expect(dialog).to_contain_text(UNKNOWN)
    click(dialog, "Save")
    expect(dialog.get_by_role("heading")).to_have_text("The first save went through")


@pytest.mark.parametrize("url", ["grpc"], indirect=True)
def test_the_write_of_another_client_is_not_taken_for_ours(
    page: Page, console: Console, store: Client
) -> None:
    dialog = page.get_by_role("dialog")
    store.put("k", "old")
    review(page, console, "new")
    lose(page, "save", "request")
    click(dialog, "Save")
    expect(dialog).to_contain_text(UNKNOWN)
    store.put("k", "new")
    click(dialog, "Save")
    expect(dialog).to_contain_text("An earlier attempt may have been written.")
    expect(dialog).not_to_contain_text("went through")


each_other_write = pytest.mark.parametrize(
    ("view", "path", "opens", "request_name", "confirms"),
    [
        ("key", "a/k", "Delete", "save", "Delete"),
        ("folder", "a/", "Delete folder", "delete_folder", "Delete 1 key"),
        ("folder-history", "a/", "Roll back all", "rollback", "Roll back"),
        ("folder-history", "a/", "Revert only", "revert", "Revert"),
        ("key-history", "a/k", "Roll back all", "save", "Save"),
    ],
)


@each_other_write
def test_other_writes_after_a_lost_response(
    page: Page,
    console: Console,
    store: Client,
    view: str,
    path: str,
    opens: str,
    request_name: str,
    confirms: str,
) -> None:
    dialog = page.get_by_role("dialog")
    store.put("a/k", "1")
    last = store.put("a/k", "2").revision
    visit(page, console, view, path=path)
    page.get_by_role("button", name=opens).click()
    lose(page, request_name)
    click(dialog, confirms)
    expect(dialog).to_contain_text(UNKNOWN)
    click(dialog, confirms)
    expect(dialog.get_by_role("heading")).to_contain_text("went through")
    click(dialog, "Done")
    expect(dialog).to_have_count(0)
    assert store.range("a/k").revision == last + 1


@each_other_write
def test_a_doubt_outlasts_failures_and_a_colleagues_change(
    page: Page,
    console: Console,
    store: Client,
    view: str,
    path: str,
    opens: str,
    request_name: str,
    confirms: str,
) -> None:
    dialog = page.get_by_role("dialog")
    notice = page.locator("body > .alert", has_text=UNKNOWN)
    store.put("a/k", "1")
    store.put("a/k", "2")
    visit(page, console, view, path=path)
    page.get_by_role("button", name=opens).click()
    lose(page, request_name, "request")
    click(dialog, confirms)
    expect(dialog).to_contain_text(UNKNOWN)

    held: list[Route] = []
    page.route(re.compile(rf"/api/{request_name}\?"), lambda route: held.append(route), times=1)
    click(dialog, confirms)
    click(dialog, "Cancel")
    expect(page.get_by_text("The write may still happen.")).to_be_visible()
    held[0].fulfill(status=503, body="No member responds.")
    expect(page.get_by_text("The attempt that you cancelled has failed.")).to_be_visible()
    expect(notice).to_be_visible()
    page.reload()
    expect(notice).to_be_visible()

    page.get_by_role("button", name=opens).click()
    expect(dialog.get_by_role("button", name=confirms, exact=True)).to_be_visible()
    if confirms.startswith("Delete"):
        store.delete("a/k")
    else:
        store.put("a/k", "1")
    click(dialog, confirms)
    expect(dialog).to_contain_text("An earlier attempt may have been written.")
    expect(dialog.locator(".loading")).to_have_count(0)
    expect(dialog).not_to_contain_text("went through")
    expect(notice).to_be_visible()
    screenshot(page, f"colleague-{view}-{request_name}")


def test_a_doubt_ends_only_with_its_own_operation(
    page: Page, console: Console, store: Client
) -> None:
    dialog = page.get_by_role("dialog")
    notice = page.locator("body > .alert", has_text=UNKNOWN)
    first, second = store.put("a/1").revision, store.put("a/2").revision

    def open_revert(revision: int) -> None:
        visit(page, console, "folder-history", path="a/", to=revision)
        expect(page.get_by_role("button", name=f"Export {revision}")).to_be_visible()
        click(page, "Revert only this change")

    open_revert(first)
    lose(page, "revert", "request")
    click(dialog, "Revert")
    expect(dialog).to_contain_text(UNKNOWN)
    click(dialog, "Cancel")
    for revision, doubts in ((second, 1), (first, 0)):
        open_revert(revision)
        click(dialog, "Revert")
        expect(dialog).to_have_count(0)
        expect(notice).to_have_count(doubts)


def test_cancel_keeps_the_message(page: Page, console: Console, store: Client) -> None:
    store.put("k", "old")
    review(page, console, "mine", "A long reason")
    store.put("k", "theirs")
    click(page, "Save")
    expect(page.get_by_role("button", name="Replace with mine")).to_be_visible()
    click(page.get_by_role("dialog"), "Cancel")
    click(page, "Review and save")
    expect(page.get_by_label("Message")).to_have_value("A long reason")


def test_an_error_below_a_long_diff(page: Page, console: Console, store: Client) -> None:
    dialog = page.get_by_role("dialog")
    store.put("k", "old")
    review(page, console, "line\n" * 200 + "the end")
    dialog.locator(".diff").hover()
    page.mouse.wheel(0, 100_000)
    expect(dialog.get_by_text("the end")).to_be_in_viewport()
    lose(page, "save", "request")
    click(dialog, "Save")
    expect(dialog.get_by_role("alert")).to_be_in_viewport(ratio=1)
    screenshot(page, "error-in-long-diff")


@pytest.mark.parametrize("separator", [" ", "\n"], ids=["one line", "many lines"])
def test_a_review_opens_at_the_first_change(
    page: Page, console: Console, store: Client, separator: str
) -> None:
    dialog = page.get_by_role("dialog")
    same = ("word " * 20 + separator) * 150
    store.put("k", f"{same}old{separator}{same}")
    review(page, console, f"{same}NEW{separator}{same}")
    changed = dialog.locator(".cm-changedText")
    expect(changed.get_by_text("old")).to_be_in_viewport()
    expect(changed.get_by_text("NEW")).to_be_in_viewport()
    store.put("k", f"{same}theirs{separator}{same}")
    click(dialog, "Save")
    expect(dialog.get_by_text("Nothing was written")).to_be_in_viewport(ratio=1)
    expect(changed.get_by_text("NEW")).to_be_in_viewport()


@pytest.mark.parametrize("message", ["", "Why"])
def test_a_value_that_is_too_large(
    page: Page, console: Console, store: Client, message: str
) -> None:
    dialog = page.get_by_role("dialog")
    store.put("k", "x" * (REQUEST_BYTES_DEFAULT - KIB))
    visit(page, console, "edit", path="k")
    page.locator(".editing .cm-content").press("Control+Home")
    page.keyboard.insert_text("y" * 2 * KIB)
    click(page, "Review and save")
    dialog.get_by_label("Message").fill(message)
    click(dialog, "Save")
    expect(dialog.get_by_role("alert")).to_contain_text(
        re.compile("1,573,888 bytes.*--max-request-bytes.*1,572,864 bytes")
    )
