"""`kvnode lease purge` and the owners of leases, on a real node."""

import json
import subprocess
from pathlib import Path

import pytest

import kvnode
from kvnode.base.codes import Kind
from kvnode.base.errors import RequestError
from kvnode.base.limits import OWNED_LEASES_PAGE_MAX
from kvnode.base.wire import protos
from kvnode.client.credentials import Credentials
from kvnode.client.load import fetch_load
from tests.support.clients.http_requests import ask
from tests.support.servers.authority import Authority
from tests.support.servers.node import CLI, Node
from tests.support.servers.process import free_ports

pytestmark = pytest.mark.slow

HOST = "127.0.0.1"
MANY = OWNED_LEASES_PAGE_MAX + 1


def command(*words: str | Path) -> str:
    return subprocess.check_output([*CLI, *words], text=True, timeout=60)


def purge(url: str, *words: str) -> str:
    return command("lease", "purge", *words, f"--endpoints={url}", "--user=root:p")


def owners(node: Node) -> dict[str, int]:
    with kvnode.Client(node.endpoint, 20, user="root", password="p") as root:
        rows = [row for row in fetch_load(root).clients if row.leases]
    assert all(row.address == HOST for row in rows)
    return {row.user: row.leases for row in rows}


def grant_as_ann(url: str, count: int) -> None:
    """The last lease gets a key."""
    with kvnode.Client(url, 20, user="ann", password="p") as ann:
        *_, last = [ann.grant(600).id for _ in range(count)]
        for kind in (Kind.LEASE_PURGE, Kind.OWNED_LEASES):
            with pytest.raises(RequestError, match="permission denied"):
                ann.call(kind, protos.LeasePurgeRequest.encode(ID=last, user="ann"))
    with kvnode.Client(url, 20, user="root", password="p") as root:
        root.put(url, "v", lease=last)


def test_owners_survive_and_are_purged(tmp_path: Path) -> None:
    ca, (port,) = Authority(tmp_path), free_ports(1)
    own, web = ca.server(), ca.issue("web")
    tls = f"--cert-file={own.cert}", f"--key-file={own.key}", f"--trusted-ca-file={ca.root.cert}"
    node = Node(tmp_path / "data", "--bcrypt-cost=4", "--client-cert-auth", *tls)
    node.argv += ["--listen-client-urls", f"http://{node.address},https://{HOST}:{port}"]
    files = Credentials(cacert=str(ca.root.cert), cert=str(web.cert), key=str(web.key))
    expected = {"": 2, "web": 1, "ann": MANY + 2}
    with node:
        assert ask(node.port, "POST", "/v3/lease/grant", b'{"TTL": 600}')[0] == 200
        with kvnode.Client(node.endpoint, 20) as client:
            client.grant(600, id=-1)
        with kvnode.Client(f"https://localhost:{port}", 20, credentials=files) as client:
            client.grant(600)
            for name in ("root", "ann"):
                client.user_add(name, "p")
            client.user_grant_role("root", "root")
            client.auth_enable()
        grant_as_ann(node.endpoint, MANY)
        grant_as_ann(f"http://{node.address}", 2)
        assert owners(node) == expected
        node.kill()
        node.start()
        login = f"--endpoints={node.address}", "--user=root:p"
        command("user", "delete", "ann", *login)
        command("snapshot", "save", tmp_path / "saved.db", *login)
    node.fsck()
    command("snapshot", "restore", tmp_path / "saved.db", "--data-dir", tmp_path / "restored")
    with Node(tmp_path / "restored") as node:
        counts = f"revoked: {MANY}\nKept, because they have keys: 2\n"
        assert purge(node.address, "user", "ann", "--dry-run") == f"Leases that would be {counts}"
        assert purge(node.address, "address", "::1") == "Leases revoked: 0\n"
        assert owners(node) == expected
        assert purge(node.address, "user", "ann") == f"Leases {counts}"
        assert owners(node) == expected | {"ann": 2}
        rest = json.loads(
            purge(node.endpoint, "address", f"::ffff:{HOST}", "--with-keys", "-wjson")
        )
        assert (rest["revoked"], rest["had_keys"]) == (5, 2)
        assert owners(node) == {}
        node.wait_line("purged leases")
    node.fsck()
