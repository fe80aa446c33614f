"""Chromium never shows "none" for what the console can't see, nor offers what it can't do."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import Page, expect

from kvnode import Client
from kvnode.base.limits import CONSOLE_LEASES_MAX, MIB
from tests.integration.console.browsing import MARKS, badge, click, screenshot, value, visit
from tests.support.servers.console import WAIT_SECONDS, Console

pytestmark = MARKS
INCOMPLETE = "Nothing was found, but this list is incomplete"


@pytest.fixture(scope="module")
def users(url: str) -> Iterator[Client]:
    """Turns authentication on, and yields root's client. alice may write only /own/."""
    with Client(url, WAIT_SECONDS) as client:
        for name in ("root", "alice"):
            client.user_add(name, "pw")
            client.role_add(name)
            client.user_grant_role(name, name)
        for folder in ("/big/", "/locks/"):
            client.role_grant_permission("alice", "READ", folder, prefix=True)
        client.role_grant_permission("alice", "READWRITE", "/own/", prefix=True)
        client.user_add("paul", "pw")
        client.role_add("pay")
        client.user_grant_role("paul", "pay")
        for prefix in ("/svc/pay-", "/web/pay-"):
            client.role_grant_permission("pay", "READWRITE", prefix, prefix=True)
        client.role_grant_permission("pay", "READ", "/web/", prefix=True)
        client.auth_enable()
    with Client(url, WAIT_SECONDS, user="root", password="pw") as root:
        yield root


@pytest.fixture
def root(users: Client) -> Iterator[Client]:
    yield users
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(users.revoke, [lease.id for lease in users.leases().leases]))
    users.delete("", prefix=True)


@pytest.fixture(scope="module")
def alice(url: str, users: Client) -> Iterator[Console]:
    with Console(url, "--user=alice:pw") as console:
        yield console


@pytest.fixture(scope="module")
def console(url: str, users: Client) -> Iterator[Console]:
    with Console(url, "--user=root:pw") as console:
        yield console


def test_a_lease_with_a_key_that_she_may_not_read(page: Page, alice: Console, root: Client) -> None:
    main, lease = page.get_by_role("main"), root.grant(3 * 3600 - 61).id
    root.put(f"/locks/job/{lease:x}", "alice", lease=lease)
    root.put("/secret", lease=lease)
    visit(page, alice, "locks")
    expect(page.get_by_role("row", name="Holder")).to_contain_text("alice")
    click(page, f"{lease:016x}", "link")
    expect(main).to_contain_text(re.compile(r"2 h 5\d min of 2 h 58 min"))
    click(page, "All leases", "link")
    expect(main).to_contain_text(re.compile("/locks/job/.*Keys that you may not read"))
    expect(main).not_to_contain_text("/secret")
    screenshot(page, "unreadable-lease")

    for number in range(18):
        root.put(f"/big/{number}", bytes(MIB))
    for view in ("leases", "locks"):
        visit(page, alice, view)
        expect(main.get_by_role("alert")).to_contain_text("only the first 17 (17 MiB)")
        expect(main).not_to_contain_text(re.compile("No lock is held|No leases"))
    expect(main).to_contain_text(INCOMPLETE)
    screenshot(page, "incomplete-locks")
    root.revoke(lease)
    visit(page, alice, "leases", id=f"{lease:x}")
    expect(main).to_contain_text("This lease has ended")
    root.compact(root.delete("/big/", prefix=True).revision)


def test_a_lock_that_she_may_not_see(page: Page, alice: Console, root: Client) -> None:
    main, lease = page.get_by_role("main"), root.grant(600).id
    visit(page, alice, "locks")
    expect(main).to_contain_text(INCOMPLETE)
    root.put(f"/elsewhere/job/{lease:x}", lease=lease)
    for view in ("leases", "locks"):
        visit(page, alice, view)
        expect(main.get_by_role("alert")).to_contain_text("Keys that alice may not read")
        expect(main).not_to_contain_text(re.compile("No lock is held|No leases"))


def test_more_leases_than_are_searched(page: Page, console: Console, root: Client) -> None:
    main, last = page.get_by_role("main"), CONSOLE_LEASES_MAX
    visit(page, console, "locks")
    expect(main).to_contain_text("No lock is held")
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda id: root.grant(600, id), range(2, last + 2)))
    root.put(f"/locks/job/{last + 1:x}", "alice", lease=last + 1)
    expect(page.get_by_role("row", name="Holder")).to_be_visible()
    expect(main.get_by_role("alert")).to_have_count(0)
    root.grant(600, 1)
    expect(main.get_by_role("alert")).to_contain_text("Only 1,000 of the 1,001 leases")
    expect(main).to_contain_text(INCOMPLETE)


def test_a_search_for_backslashes(page: Page, console: Console, root: Client) -> None:
    root.put("json", r'{"path": "C:\\data"}')
    root.put("ini", r"path=share\x64")
    for text, key in ((r"C:\\data", "json"), (r"share\x64", "ini")):
        visit(page, console, "search", text=text, values="true")
        expect(page.get_by_role("table").get_by_role("link")).to_have_text([key])


def test_keys_that_she_may_not_read(page: Page, alice: Console, root: Client) -> None:
    root.put("/secret")
    for view, text in (("folder", "0 keys in all"), ("search", INCOMPLETE)):
        visit(page, alice, view)
        expect(page.get_by_text(text)).to_be_visible()
        expect(page.get_by_role("alert")).to_contain_text("Keys that alice may not read")
    expect(page.get_by_role("treeitem")).to_have_text(["/0", "big/0", "locks/0", "own/0"])
    visit(page, alice, path="/own/")
    expect(page.get_by_text("This folder is empty")).to_be_visible()


def test_a_refusal_names_the_permission(
    page: Page, alice: Console, root: Client, on_etcd: bool
) -> None:
    main = page.get_by_role("main")
    visit(page, alice, "folder-size")
    expect(main).to_contain_text(re.compile("needs read permission.*/big/, /locks/, /own/"))
    screenshot(page, "size-refused")
    visit(page, alice, "clients")
    expect(main).to_contain_text("That needs kvnode" if on_etcd else "needs the role root")


def test_she_is_offered_only_what_she_may_do(page: Page, alice: Console, root: Client) -> None:
    actions = page.locator(".btn", has_text=re.compile("Edit|Delete|Revert|Roll back|New key"))
    for folder, offered in (("/own/", 2), ("/locks/", 0)):
        root.put(f"{folder}k", "1")
        root.put(f"{folder}k", "2")
        for view, name, text in (
            ("folder", "", "1 key in all"),
            ("key", "k", "Created at revision"),
            ("folder-history", "", "Compare"),
            ("key-history", "k", "Compare"),
        ):
            visit(page, alice, view, path=folder + name)
            expect(page.get_by_role("link", name="Value" if name else "Contents")).to_be_visible()
            expect(page.get_by_text(text)).to_be_visible()
            expect(actions).to_have_count(offered)
    visit(page, alice, "edit", path="/locks/k")
    expect(page.get_by_text("alice has no write permission")).to_be_visible()


def test_she_is_promised_only_a_revert_that_she_may_make(
    page: Page, alice: Console, root: Client
) -> None:
    dialog = page.get_by_role("dialog")
    visit(page, alice, path="/own/")
    for other in ("/own/other", "/locks/readable", "/secret"):
        lease = root.grant(600).id
        for key in ("/own/k", other):
            root.put(key, lease=lease)
        click(page, "Delete folder")
        is_hers = other.startswith("/own/")
        expect(dialog).to_contain_text("you can revert" if is_hers else "/own/k shares its lease")
        click(dialog, "Cancel")


def test_the_console_is_labelled_among_the_clients(
    page: Page, console: Console, root: Client, on_etcd: bool
) -> None:
    if on_etcd:
        pytest.skip("etcd does not count by client")
    rows = page.get_by_role("region", name="Load").locator("tbody tr")
    root.put("k", "v")
    visit(page, console, "clients")
    labelled = rows.filter(has=page.get_by_text("Console", exact=True))
    expect(labelled.filter(has_text="user root")).to_have_count(1)
    expect(rows.filter(has_not=page.get_by_text("Console", exact=True))).not_to_have_count(0)
    for text in rows.all_inner_texts():
        assert "Console" in text or "python" in text, text
    screenshot(page, "console-among-clients")


def test_a_changed_password(page: Page, alice: Console, root: Client) -> None:
    root.put("/own/k", "v")
    visit(page, alice, "key", path="/own/k")
    expect(value(page)).to_have_text("v")
    root.user_change_password("alice", "new")
    try:
        expect(badge(page)).to_have_text("Login refused")
        expect(page.get_by_role("alert")).to_contain_text("run it again with a valid user")
        screenshot(page, "login-refused")
    finally:
        root.user_change_password("alice", "pw")
    expect(badge(page)).to_have_text("Live")


def test_a_changed_password_of_a_user_without_keys(page: Page, url: str, root: Client) -> None:
    root.user_add("nobody", "pw")
    with Console(url, "--user=nobody:pw") as console:
        visit(page, console, "cluster")
        expect(badge(page)).to_have_text("Live")
        root.user_change_password("nobody", "new")
        expect(badge(page)).to_have_text("Login refused")


def test_she_finds_the_history_of_a_deleted_folder(
    page: Page, alice: Console, root: Client
) -> None:
    root.put("/own/k", "v")
    visit(page, alice, path="/own/")
    click(page, "Delete folder")
    click(page, "Delete 1 key")
    expect(page.get_by_role("row", name="own/")).to_contain_text("0 keys")
    screenshot(page, "empty-grants")
    page.get_by_role("tree").get_by_title("/own/", exact=True).click()
    expect(page.get_by_text("This folder is empty")).to_be_visible()
    click(page, "History", "link")
    click(page, "Revert only this change")
    click(page, "Revert")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert root.get("/own/k").value == b"v"


@pytest.mark.parametrize("parent", ["/svc/", "/web/"], ids=["unreadable", "readable"])
def test_a_grant_is_the_start_of_a_name(page: Page, url: str, root: Client, parent: str) -> None:
    root.compact(root.put("other").revision)
    for name in ("pay-api/k", "pay-key", "pay-kept/k", "shop/k"):
        root.put(parent + name, "v")
    root.delete(f"{parent}pay-key")
    root.delete(f"{parent}shop/k")
    with Console(url, "--user=paul:pw") as console:
        visit(page, console, path=f"{parent}pay-api/")
        click(page, "Delete folder")
        click(page, "Delete 1 key")
        expect(page.get_by_role("table").get_by_role("link")).to_have_text(["pay-kept/"])
        click(page, "History", "link")
        deletions = page.get_by_role("navigation", name="Deletions").locator(".name")
        expect(deletions).to_have_text(["pay-api/", "pay-key"])
        screenshot(page, f"deletions-{parent.strip('/')}")
        deletions.first.click()
        click(page, "Revert only this change")
        click(page, "Revert")
        expect(page.get_by_role("alert")).to_contain_text("The revert is done.")
    assert root.get(f"{parent}pay-api/k").value == b"v"
