"""Chromium shows a key's type, and every change of it."""

import pytest
from playwright.sync_api import Page, expect

from kvnode import Client, pipeline
from tests.integration.console.browsing import (
    HOSTILE,
    MARKS,
    click,
    screenshot,
    tile,
    type_value,
    visit,
)
from tests.support.servers.console import Console

pytestmark = [*MARKS, pytest.mark.parametrize("url", ["grpc"], indirect=True)]


def publish(store: Client, **data: object) -> int:
    """Imports data into /app/. Returns the revision."""
    return pipeline.plan(store, data, prefix="/app/").apply().revision


def review_edit(page: Page, console: Console, text: str) -> None:
    visit(page, console, "edit", path="/app/port")
    type_value(page, text)
    click(page, "Review and save")


def test_keys_and_tables(page: Page, console: Console, store: Client) -> None:
    publish(store, pin="8080", port=8080, tls=True, hosts=["a"], name="web", note="")
    store.publish({"/app/proxy": ""}, metadata={"/app/proxy": b"t1z"})
    shown = {
        "hosts": ['["a"]', "list"],
        "name": ["web", ""],
        "note": ["empty", ""],
        "pin": ["8080", "text"],
        "port": ["8080", "number"],
        "proxy": ["null", "null"],
        "tls": ["true", "boolean"],
    }
    for view, fields in ("search", {"values": "true"}), ("folder", {"path": "/app/"}):
        visit(page, console, view, **fields)
        for name, texts in shown.items():
            row = page.get_by_role("row", name=name).last
            expect(row.locator(".preview, .type")).to_have_text(texts)
    screenshot(page, "types")
    for name in ("pin", "port", "proxy"):
        visit(page, console, "key", path=f"/app/{name}")
        expect(tile(page, "Type")).to_have_text(shown[name][1])


def test_history_and_previews(page: Page, console: Console, store: Client) -> None:
    dialog = page.get_by_role("dialog")
    first = publish(store, a=1, b=1, c=1, port="8080")
    publish(store, a=2, b=2, c=2, port=8080)
    visit(page, console, "key-history", path="/app/port")
    expect(page.get_by_text("The type changes from text to number.")).to_be_visible()
    screenshot(page, "type-in-history")
    for action in (f"Roll back all after {first}", "Revert only this change"):
        click(page, action)
        expect(dialog.get_by_text("The type changes from number to text.")).to_be_visible()
        click(dialog, "Cancel")

    visit(page, console, "folder-history", path="/app/")
    expect(page.locator("summary", has_text="port")).to_contain_text("text → number")
    click(page, f"Roll back all after {first}")
    expect(dialog.locator("summary", has_text="port")).to_contain_text("number → text")
    screenshot(page, "type-in-rollback")


def test_only_the_metadata_changes(page: Page, console: Console, store: Client) -> None:
    store.put("/app/0", "a")
    store.publish({"/app/0": "a"}, metadata={"/app/0": b"t1-i"})
    visit(page, console, "key-history", path="/app/0")
    expect(page.get_by_text("Only the metadata changes, from none to t1-i.")).to_be_visible()


def test_a_value_that_does_not_fit_the_type(page: Page, console: Console, store: Client) -> None:
    dialog = page.get_by_role("dialog")
    publish(store, port=8080)
    review_edit(page, console, "80")
    expect(dialog.locator(".diff-titles .badge")).to_have_text(["number", "number"])
    expect(dialog).not_to_contain_text("The type changes")
    click(dialog, "Cancel")
    type_value(page, "80 ")
    click(page, "Review and save")
    expect(dialog).to_contain_text("The type changes from number to text.")


@pytest.mark.parametrize("deleted", ["before the review", "during the review"])
def test_a_deleted_key_has_lost_its_type(
    page: Page, console: Console, store: Client, deleted: str
) -> None:
    dialog = page.get_by_role("dialog")
    publish(store, port="8080", replicas=3)
    review_edit(page, console, "80")
    expect(dialog.locator(".diff-titles .badge")).to_have_text(["text", "text"])
    expect(dialog.get_by_role("alert")).to_have_count(0)
    store.delete("/app/port")
    if deleted == "before the review":
        click(dialog, "Cancel")
        click(page, "Review and save")
    else:
        click(dialog, "Save")
    expect(dialog).to_contain_text("The key has lost its type, text,")
    expect(dialog.locator(".diff-titles .badge")).to_have_text(["number"])
    screenshot(page, "type-lost")


def test_null_and_empty_text(page: Page, console: Console, store: Client) -> None:
    store.publish({"/app/k": ""}, metadata={"/app/k": b"t1z"})
    store.publish({"/app/k": ""}, metadata={"/app/k": b""})
    visit(page, console, "folder-history", path="/app/")
    expect(page.locator("summary")).to_contain_text("null → text")
    page.get_by_role("button", name="Roll back all").click()
    expect(page.get_by_role("dialog")).to_contain_text("The type changes from text to null.")
    click(page, "Roll back")
    visit(page, console, "key", path="/app/k")
    expect(tile(page, "Type")).to_have_text("null")


def test_the_types_of_long_and_hostile_keys(page: Page, console: Console, store: Client) -> None:
    keys = [f"/app/{number:02}{HOSTILE}&#%\n\u2028{'設定' * 150}" for number in range(60)]
    for metadata in (b"t1t", b"t1n"):
        store.publish(
            dict.fromkeys(keys, "8080"), metadata=dict.fromkeys(keys, metadata), message=HOSTILE
        )
    visit(page, console, "folder-history", path="/app/")
    expect(page.locator("summary", has_text="text → number")).to_have_count(len(keys))
    screenshot(page, "long-keys")
