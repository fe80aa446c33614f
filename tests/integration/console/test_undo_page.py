"""What the History shows in Chromium, and that an undo does what its preview says."""

import re

import pytest
from playwright.sync_api import Locator, Page, expect

from kvnode import Client, delete, put
from kvnode.base.limits import CONSOLE_PAGE_ENTRIES, MIB, TXN_OPS_DEFAULT
from tests.integration.console.browsing import MARKS, click, screenshot, sides, visit
from tests.support.servers.console import Console

pytestmark = MARKS


def revisions(page: Page) -> Locator:
    return page.get_by_role("navigation", name="Revisions").get_by_role("link")


def count(store: Client) -> int:
    return store.range("a/", prefix=True, count_only=True).count


def test_many_keys_come_back(page: Page, console: Console, store: Client, on_etcd: bool) -> None:
    dialog = page.get_by_role("dialog")
    for keys in (TXN_OPS_DEFAULT, TXN_OPS_DEFAULT + 1, 200):
        for numbers in (range(100), range(100, keys)):
            store.txn(then=[put(f"a/{number:03}", "v") for number in numbers])
        deleted = store.delete("a/", prefix=True).revision
        visit(page, console, "folder-history", path="a/", to=deleted)
        expect(revisions(page).first).to_contain_text(f"Revision {deleted}")
        click(page, "Revert only this change")
        expect(dialog.locator("summary")).to_have_count(100)
        click(dialog, "Show more")
        expect(dialog.locator("summary")).to_have_count(keys)
        is_split = on_etcd and keys > TXN_OPS_DEFAULT
        click(dialog, "Revert in several revisions" if is_split else "Revert")
        expect(dialog).to_have_count(0)
        assert count(store) == keys
        assert (store.range("a/").revision > deleted + 1) == is_split


def test_large_values_come_back(page: Page, console: Console, store: Client, on_etcd: bool) -> None:
    dialog, keys = page.get_by_role("dialog"), 3 if on_etcd else 34
    for number in range(keys):
        full = store.put(f"a/{number:02}", b"a line of text.\n" * (MIB // 16)).revision
    store.delete("a/", prefix=True)
    visit(page, console, "folder-history", path="a/", to=full + 1)
    click(page, "Revert only this change")
    if on_etcd:  # only the attempt tells its limit
        click(dialog, "Revert")
        expect(dialog).to_contain_text("nothing was written")
    expect(dialog).to_contain_text("other clients see only some of the changes")
    screenshot(page, "several-revisions")
    assert count(store) == 0
    click(dialog, "Revert in several revisions")
    expect(dialog).to_have_count(0)
    assert count(store) == keys
    store.compact(store.delete("a/", prefix=True).revision)  # or each later history would read them


def test_a_preview_names_the_leased_keys(page: Page, console: Console, store: Client) -> None:
    dialog, lease = page.get_by_role("dialog"), store.grant(600).id
    first = store.txn(
        then=[put("a/plain", "1"), *(put(f"a/{name}", lease=lease) for name in ("gone", "over"))]
    ).revision
    store.delete("a/", prefix=True)
    store.put("a/over", "2")
    store.put("a/new", lease=lease)
    visit(page, console, "folder-history", path="a/", to=first)
    click(page, f"Roll back all after {first}")
    expect(dialog.get_by_role("alert")).to_have_text(
        [
            re.compile("a/new: .*not deleted"),
            re.compile("a/over: .*left as it is"),
            re.compile("a/gone: .*not restored"),
        ]
    )
    screenshot(page, "leased-keys")
    click(dialog, "Roll back")
    expect(dialog).to_have_count(0)
    left = {kv.key: kv.value for kv in store.range("a/", prefix=True).kvs}
    assert left == {b"a/new": b"", b"a/over": b"2", b"a/plain": b"1"}

    visit(page, console, "key-history", path="a/over", to=first)
    click(page, f"Roll back all after {first}")
    expect(dialog).to_contain_text("a rollback leaves it as it is")
    expect(dialog.get_by_role("button")).to_have_text(["Cancel"])
    store.revoke(lease)


def test_a_revert_in_a_keys_history(page: Page, console: Console, store: Client) -> None:
    dialog, keys = page.get_by_role("dialog"), ("a/k", "a/k/below", "a/k2")
    for text in ("old", "new"):
        store.txn(then=[put(key, text) for key in keys])
    visit(page, console, "key-history", path="a/k")
    click(page, "Revert only this change")
    expect(sides(dialog)).to_have_text(["new", "old"])
    click(dialog, "Revert")
    expect(dialog).to_have_count(0)
    assert [store.get(key).value for key in keys] == [b"old", b"new", b"new"]


@pytest.mark.parametrize("view", ["folder-history", "key-history"])
@pytest.mark.parametrize(("opens", "noun"), [("Roll back all", "rollback"), ("Revert", "revert")])
def test_an_undo_is_confirmed(
    page: Page, console: Console, store: Client, view: str, opens: str, noun: str
) -> None:
    dialog, is_folder = page.get_by_role("dialog"), view == "folder-history"
    store.put("a/k", "1")
    store.put("a/k", "2")
    visit(page, console, view, path="a/" if is_folder else "a/k")
    page.get_by_role("button", name=opens).click()
    expect(sides(dialog)).to_have_text(["2", "1"])
    expect(dialog.get_by_text(f"kvnode {noun} --env NAME")).to_have_count(int(is_folder))
    screenshot(page, f"{noun}-preview-{view}")
    dialog.get_by_label("Message").press("Enter")
    expect(page.get_by_role("alert")).to_contain_text(f"The {noun} is done.")
    screenshot(page, f"{noun}-done")
    assert store.get("a/k").value == b"1"


def test_the_selection_stays_until_a_compaction(
    page: Page, console: Console, store: Client
) -> None:
    selected = revisions(page).and_(page.locator("[aria-current=true]"))
    for view, path in (("folder-history", "s/"), ("key-history", "s/k")):
        store.put("s/k", "1")
        first = store.put("s/k", "2").revision
        visit(page, console, view, path=path)
        expect(sides(page)).to_have_text(["1", "2"])
        store.put("s/k", "3")
        last = store.put("s/k", "4").revision
        expect(revisions(page).first).to_contain_text(f"Revision {last}")
        expect(selected).to_contain_text(f"Revision {first}")
        expect(sides(page)).to_have_text(["1", "2"])

        store.compact(last - 1)
        expect(revisions(page)).to_have_count(2)
        expect(sides(page)).to_have_text(["3", "4"])
        click(page, "Compare")
        store.compact(last)
        expect(page.get_by_text(f"Revision {last - 1} has been compacted")).to_be_visible()
        revisions(page).first.click()
        expect(page.get_by_text("The previous values have been compacted")).to_be_visible()
        expect(page.get_by_role("button", name="Revert")).to_have_count(0)
        screenshot(page, "compacted")
        store.compact(store.put("other").revision)
        expect(page.get_by_text("No changes are left")).to_be_visible()


def test_a_lease_ends_after_the_preview(page: Page, console: Console, store: Client) -> None:
    dialog, lease = page.get_by_role("dialog"), store.grant(600).id
    store.put("a/k", "leased", lease=lease)
    visit(page, console, "folder-history", path="a/", to=store.put("a/k", "precious").revision)
    click(page, "Revert only this change")
    expect(dialog).to_contain_text("1 changed")
    store.revoke(lease)
    click(dialog, "Revert")
    expect(dialog).to_contain_text(re.compile("This preview is new.*1 deleted", re.DOTALL))
    assert store.get("a/k").value == b"precious"


def test_a_keys_rollback_spares_a_lock(page: Page, console: Console, store: Client) -> None:
    dialog, before = page.get_by_role("dialog"), store.put("other").revision
    store.put("lock", ttl=600)
    visit(page, console, "key-history", path="lock", to=before)
    click(page, f"Roll back all after {before}")
    expect(dialog).to_contain_text("a rollback leaves it as it is")
    expect(dialog.get_by_role("button")).to_have_text(["Cancel"])
    visit(page, console, "key", path="lock")
    click(page, "Delete")
    expect(dialog).to_contain_text("a running program may need it")


def test_a_full_store_promises_no_revert(page: Page, console: Console, store: Client) -> None:
    dialog, member = page.get_by_role("dialog"), store.status().header.member_id
    store.put("a/k")
    store.alarms("ACTIVATE", "NOSPACE", member)
    try:
        visit(page, console, path="a/")
        click(page, "Delete folder")
        expect(dialog).to_contain_text("You may not be able to undo this")
        expect(dialog).not_to_contain_text("you can revert")
        click(dialog, "Delete 1 key")
        expect(dialog).to_have_count(0)
        visit(page, console, "folder-history", path="a/")
        click(page, "Revert only this change")
        click(dialog, "Revert")
        expect(dialog).to_contain_text("The store is full")
    finally:
        store.alarms("DEACTIVATE", "NOSPACE", member)


def test_a_revision_that_the_store_lacks(page: Page, console: Console, store: Client) -> None:
    main, undo = page.get_by_role("main"), page.get_by_role("button", name="Roll back")
    for view, path in (("folder-history", "s/"), ("key-history", "s/k")):
        old, kept, last = (store.put("s/k", text).revision for text in "123")
        store.compact(kept)
        for fields, text in (
            ({"to": old}, f"Revision {old} has been compacted"),
            ({"from": last + 2, "to": last}, f"There is no revision {last + 2}"),
            ({"from": old, "to": last}, f"Revision {old} has been compacted"),
            ({"from": kept, "to": last + 1}, f"There is no revision {last + 1}"),
        ):
            visit(page, console, view, path=path, **fields)
            expect(main).to_contain_text(text)
            expect(undo).to_have_count(0)
        store.put("other")
        expect(sides(page)).to_have_text(["2", "3"])


@pytest.mark.parametrize("compared", ["one revision", "several revisions"])
def test_all_changed_keys_can_be_reached(
    page: Page, console: Console, store: Client, compared: str
) -> None:
    names = [f"{number:03}" for number in range(CONSOLE_PAGE_ENTRIES + 1)]
    first = store.put("many/gone").revision
    store.put("other")
    last = store.txn(then=[*(put(f"many/{name}") for name in names), delete("many/gone")]).revision
    store.put("many/later")
    older = last - 1 if compared == "one revision" else first
    visit(page, console, "folder-history", path="many/", to=last, **{"from": older})
    expect(page.get_by_text("And 2 more.")).to_be_visible()
    click(page, "Show more")
    expect(page.locator("summary .name")).to_have_text(["gone", *names])
    expect(page.get_by_text("And 2 more.")).to_have_count(0)
    screenshot(page, "all-changes")
    page.get_by_role("link", name=f"Revision {last + 1}").click()
    expect(page.locator("summary .name")).to_have_text(["later"])
