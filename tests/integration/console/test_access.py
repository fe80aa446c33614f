"""A user who may read only some keys sees exactly those."""

from collections.abc import Iterator
from pathlib import Path

import jwt
import pytest

from kvnode import Client, Credentials
from kvnode.client.browsing.readable_keys import KeySpan, merge, user_name
from kvnode.console.access import Access
from kvnode.console.leases import LeaseRoutes
from tests.support.servers.authority import Authority
from tests.support.servers.console import WAIT_SECONDS, Console
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

KEYS = (
    "/db/password",
    "/shared",
    "/shared2",
    "/team/a/1",
    "/team/a/2",
    "/team/b/1",
    "/team/c/1",
    "zoo/1",
)


def add_ann(client: Client) -> None:
    for key in KEYS:
        client.put(key, "v")
    client.user_add("root", "pw")
    client.user_grant_role("root", "root")
    client.user_add("ann", "pw")
    client.role_add("web")
    client.user_grant_role("ann", "web")
    client.role_grant_permission("web", "READWRITE", "/team/a/", prefix=True)
    client.role_grant_permission("web", "READ", "/team/a/2", "/team/a/5")
    client.role_grant_permission("web", "READ", "/team/c/", prefix=True)
    client.role_grant_permission("web", "READ", "/shared")
    client.role_grant_permission("web", "READ", "z", "\0")
    client.role_grant_permission("web", "WRITE", "/db/", prefix=True)
    client.auth_enable()


@pytest.fixture
def root(url: str, store: Client) -> Iterator[Client]:
    add_ann(store)
    with Client(url, WAIT_SECONDS, user="root", password="pw") as client:
        yield client
        client.auth_disable()  # the next test uses the same server
        for user in ("root", "ann"):
            client.user_delete(user)
        client.role_delete("web")


def entries(console: Console, path: str) -> dict[str, int | None]:
    found = console.get("folder", path=path, values=True)["entries"]
    return {entry["path"]: entry.get("count") for entry in found}


@pytest.mark.slow(seconds=20)
def test_a_user_sees_what_their_roles_may_read(
    url: str, root: Client, request: pytest.FixtureRequest
) -> None:
    with Console(url, "--user=ann:pw") as console:
        assert entries(console, "") == {"/": 4, "zoo/": 1}
        assert entries(console, "/") == {"/shared": None, "/team/": 3}
        assert entries(console, "/team/") == {"/team/a/": 2, "/team/c/": 1}
        assert not console.get("folder", path="/db/")["readable"]
        found = console.get("search", prefix="", text="1", values=True)["matches"]
        assert [match["path"] for match in found] == ["/team/a/1", "/team/c/1", "zoo/1"]
        since = root.put("/db/password", "new").revision - 1
        assert console.get("folder", path="", since=since)["unchanged"]
        assert len(console.get("revisions", path="/team/a/", folder=True)["revisions"]) == 2
        if request.node.callspec.params["url"] == "etcd@3.6":  # it tells only root its status
            assert b"needs the role root" in console.try_get("cluster").body
        else:
            assert console.get("cluster")["members"][0]["leader"]
        assert console.get("revisions", path="/team/", folder=True) == {"partial": True}
        folders = [console.get("folder", path=path) for path in ("/team/", "/team/a/", "/team/c/")]
        assert [bool(folder["incomplete"]) for folder in folders] == [True, False, False]
        assert [folder["writable"] for folder in folders] == ["some", "all", "none"]
        assert console.get("folder", path="/db/")["writable"] == "none"  # ann can't read it
        foreign, own = (root.grant(600).id for _ in range(2))
        root.put("/db/leased", "v", lease=foreign)
        root.put(f"zoo/lock/{own:x}", lease=own)
        assert [lock["name"] for lock in console.get("locks")["locks"]] == ["zoo/lock"]
        # Older versions of etcd list all leases to everyone.
        leases = console.get("leases")["leases"]
        assert [lease["id"] for lease in leases if lease["keys"]] == [f"{own:016x}"]
        assert console.post("save", path="/team/a/3", value="", seen=0)["done"]
        for reply in (
            console.try_get("key", path="/db/password"),
            console.try_post("save", path="/team/c/2", value="", seen=0),
        ):
            assert reply.status == 403 and reply.body.startswith(b"ann has no permission for this.")

        assert entries(console, "/team/") == {"/team/a/": 3, "/team/c/": 1}
        root.role_revoke_permission("web", "/team/c/", prefix=True)
        assert console.try_get("folder", path="/team/").status == 403
        assert entries(console, "/team/") == {"/team/a/": 3}

    with pytest.raises(RuntimeError, match="authentication failed"):
        Console(url, "--user=ann:wrong").start()


def test_the_search_for_leases_stops_after_large_values(
    url: str, root: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.console.leases.CONSOLE_SCAN_BYTES", 1000)
    foreign, early, late = (root.grant(600).id for _ in range(3))
    root.put("/db/leased", lease=foreign)
    root.put("/team/a/large", "v" * 2000, lease=early)
    root.put("zoo/late", lease=late)
    with Client(url, WAIT_SECONDS, user="ann", password="pw") as ann:
        found = LeaseRoutes(ann, Access(ann, "ann")).leases()
    assert f"{early:016x}" in [lease["id"] for lease in found["leases"]]
    assert "only the first 4 (2 KiB) were searched" in found["incomplete"][-1]


@pytest.mark.slow(seconds=15)
def test_a_certificate_names_the_user(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server, ann, ca = authority.server(), authority.issue("ann"), str(authority.root.cert)
    node = Node(
        tmp_path / "data",
        "--bcrypt-cost=4",
        f"--cert-file={server.cert}",
        f"--key-file={server.key}",
        f"--trusted-ca-file={ca}",
        "--client-cert-auth",
    )
    url = node.argv[node.argv.index("--listen-client-urls") + 1] = f"https://{node.address}"
    with node:
        credentials = Credentials(ca, str(ann.cert), str(ann.key))
        with Client(url, WAIT_SECONDS, credentials=credentials) as client:
            add_ann(client)
        with Console(url, f"--cacert={ca}", f"--cert={ann.cert}", f"--key={ann.key}") as console:
            assert console.get("session")["user"] == "ann"
            assert entries(console, "") == {"/": 4, "zoo/": 1}
            wait_until(lambda: console.get("cluster")["charts"])
    node.fsck()


def test_only_a_jwt_names_its_user() -> None:
    assert user_name(jwt.encode({"username": "ann"}, jwt.Key.from_secret("k" * 32)), "") == "ann"
    assert user_name("simple.12", "") == user_name("", "") == ""


def test_spans_merge_when_they_touch() -> None:
    spans = [
        KeySpan(b"x", b"\0"),
        KeySpan(b"y", b"z"),
        KeySpan(b"b", b"c"),
        KeySpan(b"a", b"b"),
        KeySpan(b"d", b"g"),
        KeySpan(b"e", b"f"),
    ]
    assert merge(spans) == [(b"a", b"c"), (b"d", b"g"), (b"x", b"\0")]
