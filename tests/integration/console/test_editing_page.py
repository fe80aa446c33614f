"""An edit in Chromium changes only the bytes that were typed, and says what it did."""

import pytest
from playwright.sync_api import Page, expect

from kvnode import Client
from tests.integration.console.browsing import (
    MARKS,
    click,
    save,
    screenshot,
    sides,
    type_value,
    value,
    visit,
)
from tests.support.servers.console import Console

pytestmark = MARKS
on_kvnode = pytest.mark.parametrize("url", ["grpc"], indirect=True)
BOM = "\ufeff"
UNEVEN = '{"hosts": ["a","b"], "port": 80, "mode": "Q"}'
KEYSTROKES = [
    (UNEVEN, "End ArrowLeft ArrowLeft Backspace Z", UNEVEN.replace("Q", "Z")),
    ("port=80\r\nhost=a\r\n", "End Backspace 1", "port=81\r\nhost=a\r\n"),
    ("port=80\r\nhost=a\r\n", "End 0", "port=800\r\nhost=a\r\n"),
    ("port=80\rhost=a\r", "End Backspace 1", "port=81\rhost=a\r"),
    ("a\nb\r\nc\rd", "End 1 ArrowDown End 2 ArrowDown End 3 Control+End 4", "a1\nb2\r\nc3\rd4"),
    ("a\nb\r\nc\n", "ArrowDown End Enter x", "a\nb\r\nx\r\nc\n"),
    ("a\r\nb", "Control+End Enter x", "a\r\nb\r\nx"),
    ("a\r\nb\nc\r\n", "End Delete ArrowDown Home Backspace", "abc\r\n"),
    ("a\r\nb\nc\rd", "Control+a Delete Control+z Control+Home x", "xa\r\nb\nc\rd"),
    ("a\r\r\n\n\r", "x Control+End y", "xa\r\r\n\n\ry"),
    ("  a: b", "End ArrowLeft ArrowLeft Enter", "  a:\n b"),
    ("    a", "End ArrowLeft Backspace", "   a"),
    (f"{BOM}a\r\n", "x Control+End Control+Home y", f"{BOM}yxa\r\n"),
    (f"{BOM}a", "Backspace", "a"),
    ("\u00a0😀\u2028e\u0301\t\x7f ", "End x", "\u00a0😀\u2028e\u0301\t\x7f x"),
]


def edit(page: Page, console: Console, path: str) -> None:
    visit(page, console, "edit", path=path)
    expect(page.locator(".editing .cm-content")).to_be_focused()


@on_kvnode
def test_only_the_typed_bytes_change(page: Page, console: Console, store: Client) -> None:
    for stored, keys, expected in KEYSTROKES:
        store.put("k", stored)
        edit(page, console, "k")
        for key in keys.split():
            page.keyboard.press(key)
        for format in ("Hex", "Text") if stored == UNEVEN else ():
            click(page, format)
        save(page)
        assert store.get("k").value.decode() == expected, keys


@on_kvnode
def test_json_is_formatted_only_on_request(page: Page, console: Console, store: Client) -> None:
    store.put("k", '{"a":1}')
    edit(page, console, "k")
    type_value(page, '{"a": 2}')
    save(page)
    assert store.get("k").value == b'{"a": 2}'

    store.put("k", f'{BOM}{{"id":12345678901234567890}}\r\n')
    edit(page, console, "k")
    click(page, "Indent")
    screenshot(page, "indent")
    save(page)
    assert store.get("k").value.decode() == f'{BOM}{{\r\n  "id": 12345678901234567890\r\n}}\r\n'
    edit(page, console, "k")
    type_value(page, "{")
    click(page, "Indent")
    expect(page.get_by_role("alert")).to_have_text("Only valid JSON can be indented.")


@on_kvnode
def test_a_value_that_is_not_utf8_is_edited_as_hex(
    page: Page, console: Console, store: Client
) -> None:
    store.put("k", b"caf\xe9\r\n")
    edit(page, console, "k")
    page.keyboard.type("23 ")
    click(page, "Text")
    expect(page.get_by_role("alert")).to_contain_text("not UTF-8")
    save(page)
    assert store.get("k").value == b"#caf\xe9\r\n"


@on_kvnode
def test_an_edit_keeps_the_type_and_a_rollback_restores_it(
    page: Page, console: Console, store: Client
) -> None:
    def stored() -> tuple[bytes, bytes]:
        (found,) = store.range("k", metadata=True).kvs
        return found.value, found.metadata

    first = store.publish({"k": "no"}, metadata={"k": b"t1b"}).last_revision
    for text, message in (("yes", ""), ("off", "Why")):
        edit(page, console, "k")
        type_value(page, text)
        click(page, "Review and save")
        page.get_by_label("Message").fill(message)
        click(page, "Save")
        expect(page.get_by_role("link", name="Edit", exact=True)).to_be_visible()
        assert stored() == (text.encode(), b"t1b")
    store.delete("k")
    visit(page, console, "key-history", path="k", to=first)
    click(page, f"Roll back all after {first}")
    click(page, "Save")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert stored() == (b"no", b"t1b")


def test_a_lease_ends_during_an_edit(page: Page, console: Console, store: Client) -> None:
    dialog, lease = page.get_by_role("dialog"), store.grant(600).id
    store.put("k", "theirs", lease=lease)
    edit(page, console, "k")
    type_value(page, "mine")
    click(page, "Review and save")
    expect(dialog).to_contain_text(f"keeps its lease {lease:016x}")
    store.revoke(lease)
    click(dialog, "Save")
    expect(dialog).to_contain_text("Saving makes the key permanent")
    screenshot(page, "lease-ended")
    assert store.get("k") is None
    click(dialog, "Replace with mine")
    expect(value(page)).to_have_text("mine")


def test_another_client_has_stored_the_same(page: Page, console: Console, store: Client) -> None:
    dialog = page.get_by_role("dialog")
    store.put("k", "old")
    edit(page, console, "k")
    type_value(page, "same")
    click(page, "Review and save")
    dialog.get_by_label("Message").fill("Why")
    theirs = store.put("k", "same").revision
    click(dialog, "Save")
    expect(dialog.get_by_role("heading")).to_have_text("Nothing was changed")
    expect(dialog).to_contain_text("Your message was not stored")
    screenshot(page, "same-value")
    assert store.get("k").mod_revision == theirs


def test_a_new_key_with_the_name_of_a_folder(page: Page, console: Console, store: Client) -> None:
    dialog, name = page.get_by_role("dialog"), page.get_by_label("Key", exact=True)
    store.put("/shop/db/host", "h")
    visit(page, console, "new", path="/shop/")
    for folder in ("/shop/", "/shop/new/", r"/shop/new\x2f"):
        name.fill(folder)
        name.press("Enter")
        spelled = folder.replace(r"\x2f", "/")
        expect(page.get_by_role("alert")).to_contain_text(f"{spelled} is the name of a folder")
    screenshot(page, "folder-name")
    for key, clash in (("/shop/db", "/shop/db"), ("/shop/db/host/ip", "/shop/db/host")):
        name.fill(key)
        name.press("Enter")
        expect(dialog).to_contain_text(f"{clash} would be both a key and a folder")
        click(dialog, "Cancel")
    name.fill("/shop/db/hostname")
    name.press("Enter")
    expect(dialog.get_by_label("Message")).to_be_visible()
    expect(dialog.get_by_role("alert")).to_have_count(0)
    dialog.get_by_label("Message").press("Enter")
    expect(dialog).to_have_count(0)
    assert store.range("/shop/", prefix=True).count == 2


def test_a_key_with_the_name_of_a_folder_can_be_edited(
    page: Page, console: Console, store: Client
) -> None:
    store.put("/shop/", "old")
    edit(page, console, "/shop/")
    type_value(page, "new")
    save(page)
    assert store.get("/shop/").value == b"new"


def test_a_new_key_with_an_existing_name(page: Page, console: Console, store: Client) -> None:
    dialog = page.get_by_role("dialog")
    store.put("k", "theirs")
    visit(page, console, "new", path="k")
    type_value(page, "mine")
    click(page, "Review and save")
    expect(dialog.get_by_role("heading")).to_have_text("This key already exists")
    expect(sides(dialog)).to_have_text(["theirs", "mine"])
    click(dialog, "Replace with mine")
    expect(dialog).to_have_count(0)
    assert store.get("k").value == b"mine"


@on_kvnode
def test_nothing_that_is_typed_as_hex_is_ignored(
    page: Page, console: Console, store: Client
) -> None:
    stored = bytes(range(40))
    store.put("k", stored)
    edit(page, console, "k")
    for key in ("ArrowDown", "Home", "Backspace", "Control+End", "0", "a"):
        page.keyboard.press(key)
    save(page)
    assert store.get("k").value == stored + b"\n"
    edit(page, console, "k")
    for text in ("00 | 01", "0 1"):
        type_value(page, text)
        click(page, "Review and save")
        expect(page.get_by_role("alert")).to_contain_text("Hex needs two digits")
        type_value(page, "00")
        click(page, "Review and save")
        click(page.get_by_role("dialog"), "Cancel")


def test_the_review_compares_with_the_current_value(
    page: Page, console: Console, store: Client
) -> None:
    dialog = page.get_by_role("dialog")
    store.put("k", "mine")
    edit(page, console, "k")
    store.put("k", "theirs")
    click(page, "Review and save")
    expect(dialog.get_by_role("heading")).to_have_text("This key has changed meanwhile")
    expect(sides(dialog)).to_have_text(["theirs", "mine"])
    click(dialog, "Replace with mine")
    expect(dialog).to_have_count(0)
    assert store.get("k").value == b"mine"
