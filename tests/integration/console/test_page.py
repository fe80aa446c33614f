"""Drives each flow of the page in Chromium, against three real members.

With KVNODE_SCREENSHOTS=FOLDER, `test_every_view` saves each view there, in light and dark and
at a phone's width.
"""

import json
import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Locator, Page, Route, expect

from kvnode import Client, put
from kvnode.base.limits import MIB
from tests.integration.console.browsing import (
    HOSTILE,
    MARKS,
    badge,
    click,
    save,
    screenshot,
    sides,
    tile,
    type_value,
    value,
    visit,
)
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.console import (
    DEPLOYMENT,
    WAIT_SECONDS,
    Console,
    busy,
    fill,
    kubernetes_values,
)

pytestmark = MARKS


def urls(cluster: Cluster) -> str:
    return ",".join(f"http://{node.address}" for node in cluster.nodes)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # A long election timeout keeps the leader on a busy machine. A killed one is replaced at once.
    flags = "--bcrypt-cost=4", "--election-timeout=5000"
    with serving(Cluster(tmp_path_factory.mktemp("cluster"), 3, *flags)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def url(cluster: Cluster) -> str:
    return urls(cluster)


def item(page: Page, path: str) -> Locator:
    return page.get_by_role("tree").get_by_title(path, exact=True)


def add_shop(store: Client) -> int:
    """Writes a small configuration with some history. Returns its first revision."""
    web = {
        "replicas": 3,
        "image": "shop/web:1.4.2",
        "port": 8080,
        "tls": True,
        "limits": {"cpu": "500m", "memory": "256Mi"},
    }
    database = "# The primary\nhost: db-1.internal\nport: 5432\npool:\n  min: 4\n  max: %d\n"
    first = store.txn(
        then=[
            put("/shop/web.json", json.dumps(web, indent=2)),
            put("/shop/database.yml", database % 20),
            put("/shop/greeting", "Welcome!"),
            put("/shop/flags/checkout", "off"),
            put("/shop/flags/search", "on"),
            put("/shop/logo.png", b"\x89PNG\r\n\x1a\n" + bytes(range(99))),
            *(put(f"/billing/rates/{name}", "1.0") for name in ("CHF", "EUR", "GBP", "USD")),
        ]
    ).revision
    store.put("/shop/flags/checkout", "on")
    store.put("/shop/greeting", "Welcome back!")
    web |= {"replicas": 5, "image": "shop/web:1.5.0"}
    message = "Release 1.5, with a larger pool\r\n\r\nThe checkout ran out of connections."
    store.publish(
        {"/shop/web.json": json.dumps(web, indent=2), "/shop/database.yml": database % 50},
        message=message,
    )
    return first


def test_browsing_is_live_and_has_urls(page: Page, console: Console, store: Client) -> None:
    visit(page, console)
    expect(page.get_by_text("No keys yet")).to_be_visible()
    add_shop(store)
    expect(item(page, "/shop/")).to_have_text("shop/6")
    expect(item(page, "/shop/flags/")).to_have_count(0)
    item(page, "/shop/").click()
    item(page, "/shop/web.json").click()
    expect(page.get_by_role("button", name="JSON", pressed=True)).to_be_visible()
    name = value(page).locator("span", has_text='"replicas"')
    expect(name).to_have_css("color", "rgb(5, 80, 174)")
    store.put("/shop/web.json", '{"id":12345678901234567890}')
    store.delete("/shop/greeting")
    expect(value(page).locator(".cm-line")).to_have_text(["{", '"id": 12345678901234567890', "}"])
    expect(item(page, "/shop/")).to_have_text("shop/5")
    click(page, "Hex")
    page.reload()
    expect(value(page)).to_contain_text("7b 22 69 64")
    expect(item(page, "/shop/web.json")).to_have_attribute("aria-selected", "true")
    page.go_back()
    expect(value(page)).to_contain_text('"id": ')
    item(page, "/shop/database.yml").click()
    expect(page.get_by_role("button", name="YAML", pressed=True)).to_be_visible()


def test_the_keyboard_is_enough(page: Page, console: Console, store: Client) -> None:
    add_shop(store)
    visit(page, console)
    expect(item(page, "/shop/")).to_be_visible()
    for key, path in (
        ("/", ""),
        ("Tab", "/"),
        ("End", "/shop/"),
        ("ArrowUp", "/billing/"),
        ("ArrowLeft", "/"),
        ("End", "/shop/"),
        ("ArrowRight", "/shop/"),
    ):
        page.keyboard.press(key)
        expect(item(page, path) if path else page.get_by_role("searchbox")).to_be_focused()
    expect(item(page, "/shop/database.yml")).to_be_visible()
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    page.get_by_role("link", name="Edit", exact=True).press("Enter")
    expect(page.locator(".editing .cm-content")).to_be_focused()
    page.keyboard.type("#/")
    page.keyboard.press("Control+Enter")
    expect(page.get_by_role("button", name="Cancel")).to_be_focused()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    page.keyboard.press("Control+Enter")
    expect(page.get_by_role("button", name="Cancel")).to_be_focused()
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.get_by_role("link", name="Edit", exact=True)).to_be_visible()
    assert store.get("/shop/database.yml").value.startswith(b"#/# The primary")


def test_create_edit_conflict_and_delete(page: Page, console: Console, store: Client) -> None:
    dialog = page.get_by_role("dialog")
    visit(page, console)
    click(page, "New key", "link")
    page.get_by_label("Key", exact=True).fill("app/color")
    type_value(page, "red")
    click(page, "Cluster", "link")  # the test declines to discard the value
    save(page)
    assert store.get("app/color").value == b"red"

    click(page, "Edit", "link")
    type_value(page, "mine")
    click(page, "Review and save")
    expect(sides(dialog)).to_have_text(["red", "mine"])
    store.put("app/color", "theirs")
    click(dialog, "Save")
    expect(sides(dialog)).to_have_text(["theirs", "mine"])
    expect(dialog.get_by_role("button", name="Cancel")).to_be_focused()
    assert store.get("app/color").value == b"theirs"
    click(dialog, "Replace with mine")
    click(page, "Delete")
    expect(sides(dialog)).to_have_text(["mine", ""])
    click(dialog, "Delete")
    expect(page.get_by_text("This folder is empty")).to_be_visible()

    fill(store, "app/", 1234, subfolders=3)
    click(page, "Delete folder")
    expect(dialog).to_contain_text("This deletes 1,234 keys in app/")
    store.put("app/late", "x")
    click(dialog, "Delete 1,234 keys")
    click(dialog, "Delete 1,235 keys")
    expect(page.get_by_text("No keys yet")).to_be_visible()


def test_odd_keys_and_values(page: Page, console: Console, store: Client) -> None:
    store.put(f"{HOSTILE}/{HOSTILE}", f"{HOSTILE}<script>alert(2)</script>")
    store.put(b"caf\xe9 #?%&+\\", b"\xff\x00")
    store.put("windows", b"\xef\xbb\xbfa\r\nb\r\n")
    visit(page, console)
    item(page, f"{HOSTILE}/").click()
    expect(page.get_by_role("table")).to_contain_text("<script>")
    item(page, f"{HOSTILE}/{HOSTILE}").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(HOSTILE)
    expect(value(page)).to_contain_text(HOSTILE)
    click(page, "History", "link")
    expect(sides(page).last).to_contain_text(HOSTILE)
    expect(page.locator("img")).to_have_count(1)  # our logo

    item(page, "caf\\xe9 #?%&+\\\\").click()
    expect(value(page)).to_contain_text("ff 00")
    click(page, "Edit", "link")
    type_value(page, "fe 0")
    click(page, "Review and save")
    expect(page.get_by_role("alert")).to_contain_text("two digits")
    type_value(page, "fe 01")
    save(page)
    assert store.get(b"caf\xe9 #?%&+\\").value == b"\xfe\x01"

    visit(page, console, "edit", path="windows")
    page.locator(".editing .cm-content").press("Control+End")
    page.keyboard.type("c")
    click(page, "Hex")
    click(page, "Text")
    save(page)
    assert store.get("windows").value == b"\xef\xbb\xbfa\r\nb\r\nc"


def test_faults_get_a_warning(page: Page, console: Console, store: Client) -> None:
    dialog = page.get_by_role("dialog")
    visit(page, console, "new", path="new ")
    for text, format in (('{"a": 1,}', "JSON"), ("a: 1\n b: 2", "YAML")):
        type_value(page, text)
        click(page, "Review and save")
        expect(dialog.get_by_role("alert")).to_contain_text(f"not valid {format}")
        click(dialog, "Cancel")
    save(page)
    expect(page.get_by_role("heading", level=1)).to_have_text("new\\x20")


@pytest.mark.parametrize("line", [b"x" * 16, b"a line of text.\n"], ids=["one line", "many lines"])
def test_a_value_of_one_mib(page: Page, console: Console, store: Client, line: bytes) -> None:
    big = line * (MIB // len(line))
    store.put("big", big)
    visit(page, console, "key", path="big")
    expect(page.get_by_text("1 MiB")).to_be_visible()
    with page.expect_download() as download:
        click(page, "Download")
    assert download.value.path().read_bytes() == big
    click(page, "Hex")
    expect(value(page)).to_contain_text(line.hex(" "))
    click(page, "Edit", "link")
    page.locator(".editing .cm-content").press("Control+Home")
    page.keyboard.type("new")
    save(page)
    assert store.get("big").value == b"new" + big


def test_search_and_long_folders(page: Page, console: Console, store: Client) -> None:
    fill(store, "/many/", 50_000)
    visit(page, console, path="/many/")
    click(page, "Show more", "treeitem")
    expect(item(page, "/many/0000199")).to_be_attached()
    click(page, "Next page", "link")
    expect(page.get_by_role("row").nth(1)).to_contain_text("0000100")
    search, status = page.get_by_role("searchbox"), page.get_by_role("main").get_by_role("status")
    search.fill("/many/000123")
    search.press("Enter")
    expect(status).to_have_text("Found 10 keys. Scanned 10 of 10.")

    held: list[Route] = []
    page.route(re.compile("/api/search.*start=[^&]"), lambda route: held.append(route))
    search.fill("49999")
    search.press("Enter")
    expect(status).to_have_text("Found 0 keys. Scanned 20,000 of 50,000.")
    expect(page.get_by_role("progressbar")).to_have_attribute("aria-valuenow", "40")
    click(page, "Cancel")
    expect(page.get_by_role("button", name="Continue")).to_be_visible()
    page.unroute_all()
    click(page, "Continue")
    expect(status).to_have_text("Found 1 key. Scanned 50,000 of 50,000.")
    click(page, "/many/0049999", "link")
    expect(value(page)).to_have_text("value 49999")


def test_history_rollback_and_export(page: Page, console: Console, store: Client) -> None:
    first, dialog = add_shop(store), page.get_by_role("dialog")
    visit(page, console, "folder-history", path="/shop/")
    expect(page.locator("summary")).to_have_text(["web.jsonchanged", "database.ymlchanged"])
    page.get_by_label("From").fill(str(first))
    page.get_by_label("to", exact=True).fill(str(first + 2))
    click(page, "Compare")
    expect(sides(page)).to_have_text(["off", "on", "Welcome!", "Welcome back!"])
    page.get_by_role("link", name=re.compile(rf"Revision {first}\b")).click()
    click(page, f"Export {first}")
    dialog.get_by_label("YAML").check()
    click(dialog, "Download")
    expect(dialog.get_by_role("alert")).to_contain_text("logo.png")  # it is not UTF-8
    dialog.get_by_label("JSON Lines").check()
    with page.expect_download() as download:
        click(dialog, "Download")
    assert download.value.suggested_filename == "shop.jsonl"
    assert '"Welcome!"' in download.value.path().read_text()

    click(page, f"Roll back all after {first}")
    expect(dialog.locator("summary")).to_have_count(4)
    store.put("/shop/late", "x")
    click(dialog, "Roll back")
    expect(dialog.locator("summary")).to_have_count(5)
    assert store.get("/shop/late")
    click(dialog, "Roll back")
    expect(dialog).to_have_count(0)
    now, then = (store.range("/shop/", prefix=True, revision=at).kvs for at in (0, first))
    assert [(kv.key, kv.value) for kv in now] == [(kv.key, kv.value) for kv in then]

    visit(page, console, "key-history", path="/shop/greeting", to=first + 2)
    expect(sides(page)).to_have_text(["Welcome!", "Welcome back!"])
    click(page, f"Roll back all after {first + 2}")
    click(dialog, "Save")
    expect(dialog).to_have_count(0)
    assert store.get("/shop/greeting").value == b"Welcome back!"


def test_messages_and_revert(page: Page, console: Console, store: Client) -> None:
    first, dialog, main = add_shop(store), page.get_by_role("dialog"), page.get_by_role("main")
    visit(page, console, "edit", path="/shop/greeting")
    type_value(page, "Hello")
    click(page, "Review and save")
    dialog.get_by_label("Message").fill(HOSTILE)
    store.put("/shop/greeting", "Hi")
    click(dialog, "Save")
    click(dialog, "Replace with mine")  # the message is still there
    expect(main.locator("dl")).to_contain_text(
        re.compile(rf"\d UTC.*127.0.0.1 \(unverified\).*{re.escape(HOSTILE)}")
    )

    visit(page, console, "folder-history", path="/shop/", to=first + 2)
    click(page, "Revert only this change")
    expect(dialog.get_by_role("alert")).to_contain_text("/shop/greeting: changed at revision")
    expect(dialog.get_by_role("button", name="Revert")).to_have_count(0)
    click(dialog, "Cancel")
    visit(page, console, "key-history", path="/shop/flags/checkout")
    expect(sides(page)).to_have_text(["off", "on"])
    click(page, "Revert only this change")
    expect(sides(dialog)).to_have_text(["on", "off"])
    dialog.get_by_label("Message").fill("Too early")
    click(dialog, "Revert")
    expect(main.get_by_role("navigation", name="Revisions")).to_contain_text("Too early")
    assert store.get("/shop/flags/checkout").value == b"off"
    assert store.get("/shop/greeting").value == b"Hello"

    as_etcd = {"done": True, "message_lost": True}
    page.route(re.compile("/api/save"), lambda route: route.fulfill(json=as_etcd))
    visit(page, console, "new", path="k")
    click(page, "Review and save")
    click(page, "Save")
    expect(page.get_by_role("alert")).to_contain_text("The message was not stored")


def test_it_works_under_5000_puts_per_second(
    page: Page, console: Console, store: Client, cluster: Cluster
) -> None:
    fill(store, "busy/", 1000)
    requests: list[float] = []
    page.on(
        "requestfinished",
        lambda request: (
            "path=busy%2F0000001" in request.url and requests.append(request.timing["startTime"])
        ),
    )
    with busy(cluster.endpoints, "busy/"):
        visit(page, console, path="busy/")
        item(page, "busy/0000001").click()
        for _ in range(3):
            expect(value(page)).not_to_have_text(value(page).inner_text())
        polls = list(requests)
        visit(page, console, "new", path="calm")
        type_value(page, "saved")
        save(page)
        visit(page, console, "folder-history", path="busy/")
        expect(page.get_by_role("button", name="Show older revisions")).to_be_attached()
    assert store.get("calm").value == b"saved"
    # However many writes there are, the page asks at most once a second.
    assert polls[-1] - polls[0] >= 900 * (len(polls) - 1)


def test_a_killed_leader_and_a_lost_quorum(page: Page, store: Client, cluster: Cluster) -> None:
    store.put("k", "before")
    leader, follower = cluster.leader(), cluster.followers()[0]
    name, banner = f"n{cluster.nodes.index(leader)}", page.get_by_text("may be out of date")
    with Console(f"http://{leader.address},{urls(cluster)}", "--command-timeout=5s") as console:
        visit(page, console, "cluster")
        expect(tile(page, "Members")).to_have_text("3 of 3 up")
        expect(page.get_by_role("region", name="Latency")).to_contain_text(re.compile(r"p99\d"))
        try:
            leader.kill()
            expect(page.get_by_role("row", name=name)).to_contain_text("Unreachable")
            expect(tile(page, "Leader")).to_have_text(re.compile(rf"^(?!{name})n\d"))
            visit(page, console, "key", path="k")
            expect(value(page)).to_have_text("before")
            with Client(cluster.endpoints, WAIT_SECONDS) as client:
                client.put("k", "after")
            expect(value(page)).to_have_text("after")

            follower.kill()
            expect(banner).to_be_visible()
            expect(value(page)).to_have_text("after")
            page.reload()
            expect(value(page)).to_have_text("after")
            expect(page.get_by_text("one member's own data")).to_be_visible()
            screenshot(page, "stale")
            for view in ("leases", "locks", "folder-history", "folder-size"):
                visit(page, console, view)
                expect(page.get_by_text("This view needs a quorum")).to_be_visible()
            screenshot(page, "needs-quorum")
            click(page, "Cluster", "link")
            expect(tile(page, "Members")).to_have_text("1 of 3 up")
            expect(tile(page, "Alarms")).to_have_text("None known")
            screenshot(page, "no-quorum")
            visit(page, console, "folder-size")
            expect(page.get_by_text("This view needs a quorum")).to_be_visible()
        finally:
            cluster.start([node for node in cluster.nodes if not node.running()])
        expect(tile(page, "Keys")).to_have_text("1")
        expect(badge(page)).to_have_text("Live")
        click(page, "Cluster", "link")
        expect(tile(page, "Members")).to_have_text("3 of 3 up")
        expect(banner).to_have_count(0)
    expect(page.get_by_role("alert").get_by_text("does not respond")).to_be_visible()


def test_a_restricted_user_and_read_only(page: Page, url: str, store: Client) -> None:
    add_shop(store)
    for user in ("root", "ann"):
        store.user_add(user, "pw")
        store.role_add(user)
        store.user_grant_role(user, user)
    store.role_grant_permission("ann", "READ", "/shop/flags/", prefix=True)
    store.auth_enable()
    try:
        with Console(url, "--user=ann:pw", "--read-only") as console:
            visit(page, console)
            item(page, "/shop/").click()
            item(page, "/shop/flags/").click()
            item(page, "/shop/flags/search").click()
            expect(value(page)).to_have_text("on")
            expect(page.get_by_role("treeitem")).to_have_count(5)
            expect(page.get_by_text("Read-only")).to_be_visible()
            expect(page.get_by_role("link", name="Edit")).to_have_count(0)
            visit(page, console, "key", path="/shop/greeting")
            expect(page.get_by_text("ann has no permission")).to_be_visible()
            screenshot(page, "refused")
    finally:
        with Client(url, WAIT_SECONDS, user="root", password="pw") as root:
            root.auth_disable()


@pytest.mark.slow(seconds=120)
def test_every_view(page: Page, console: Console, store: Client) -> None:
    def show(name: str, text: str, view: str = "", /, **fields: object) -> None:
        if view:
            visit(page, console, view, **fields)
        expect(page.get_by_role("main").get_by_text(text).first).to_be_visible()
        screenshot(page, name)

    show("empty", "No keys yet", "folder")
    fill(store, "/devices/", 25_000, subfolders=5)
    first = add_shop(store)
    leases = [store.grant(3600).id for _ in range(3)]
    for number, lease in enumerate(leases):
        store.put(f"/locks/nightly-report/{lease:x}", f"worker-{number}", lease=lease)
        store.put(f"/services/web/10.0.0.{number}", "up", lease=lease)
    show("folder", "6 keys in all", "folder", path="/shop/")
    click(page, "Delete folder")
    show("delete", "This deletes")
    show("json", "replicas", "key", path="/shop/web.json")
    show("hex", "89 50 4e 47", "key", path="/shop/logo.png")
    for version in kubernetes_values()[DEPLOYMENT]:
        store.put(DEPLOYMENT, version)
    show("kubernetes", "kind: Deployment", "key", path=DEPLOYMENT)
    show("kubernetes-history", "exporter:v0.99.0", "key-history", path=DEPLOYMENT)
    show("new", "A slash separates", "new", path="/shop/")
    show("search", "Found 3 keys", "search", text="on", prefix="/shop/", values="true")
    show("key-history", "shop/web:1.4.2", "key-history", path="/shop/web.json")
    show("history", "shop/web:1.4.2", "folder-history", path="/shop/")
    expect(page.get_by_text("Release 1.5, with a larger pool", exact=True).first).to_be_visible()
    expect(page.get_by_text("The checkout ran out of connections.", exact=True)).to_be_visible()
    click(page, "Revert only this change")
    show("revert", "After the revert")
    show("size", "Largest folders", "folder-size")
    click(page.get_by_role("region", name="Largest folders"), "/shop/", "link")
    expect(page.get_by_role("region", name="Most often written keys")).to_contain_text("web.json")
    visit(page, console, "folder-history", path="/shop/", to=first)
    click(page, f"Roll back all after {first}")
    show("rollback", "After the rollback")
    show("leases", "/services/web/10.0.0.2", "leases")
    show("locks", "2 waiting", "locks")
    expect(page.get_by_role("row", name="Holder")).to_contain_text("worker-0")
    visit(page, console, "cluster")
    for _ in range(4):
        with page.expect_response(re.compile("/api/cluster")):
            store.put("/services/heartbeat", "x")
    show("cluster", "3 of 3 up")
    show("edit", "db-1.internal", "edit", path="/shop/database.yml")
    page.keyboard.type("timeout: 5s\n")
    click(page, "Review and save")
    show("review", "Review the change")
    store.put("/shop/database.yml", store.get("/shop/database.yml").value + b"ssl: true\n")
    click(page, "Save")
    show("conflict", "Nothing was written")
    for lease in leases:
        store.revoke(lease)
