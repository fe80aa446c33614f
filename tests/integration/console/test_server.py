"""The safety rules of the console's server, and the command that starts it."""

import re
import socket
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from kvnode import Client
from tests.support.paths import ROOT
from tests.support.servers.console import WAIT_SECONDS, Console
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.parametrize("url", ["grpc"], indirect=True)
SAVE = '{"path": "k", "value": "", "seen": 0}'


@pytest.mark.smoke
def test_only_static_files_need_no_token(console: Console, store: Client) -> None:
    for query in (
        "",
        "?token=",
        "?token=wrong",
        "?token=%ff%c3%a9",
        f"?token={console.token[:-1]}",
    ):
        for path in ("/", "/api/session", "/api/folder", "/nothing", "//static/../api/session"):
            assert console.send("GET", path + query).status == 401
        assert console.send("POST", f"/api/save{query}", SAVE).status == 401
    assert store.get("k") is None
    assert console.send("GET", f"/?token={console.token}").status == 200
    assert console.send("GET", "/static/app.js").status == 200
    for path in ("../api/session", "../server.py", "%2e%2e/server.py", "/etc/passwd", "%00"):
        assert console.send("GET", f"/static/{path}").status == 404


def test_other_hosts_and_origins_are_refused(console: Console, store: Client) -> None:
    port, save = urlsplit(console.url).port, f"/api/save?token={console.token}"
    for host in (
        "",
        "evil.example",
        f"evil.example:{port}",
        f"127.0.0.1.evil.example:{port}",
        f"localhost:{port}@evil.example",
    ):
        assert console.send("POST", save, SAVE, Host=host).status == 403
        assert console.send("GET", "/static/app.js", Host=host).status == 403
    for origin in (
        "null",
        "",
        "http://evil.example",
        "http://127.0.0.1:1",
        f"https://{console.host}",
    ):
        assert console.send("POST", save, SAVE, Origin=origin).status == 403
    assert console.send("GET", f"{save}&path=k&value=&seen=0").status == 405
    assert store.get("k") is None
    forwarded = console.send("POST", save, SAVE, Host="localhost:9", Origin="http://localhost:9")
    assert forwarded.status == 200 and store.get("k")


def test_every_response_has_the_strict_policy(console: Console) -> None:
    for reply in (
        console.send("GET", "/"),
        console.send("GET", f"/?token={console.token}"),
        console.send("GET", "/static/icon.svg"),
        console.try_get("key", path="<b>"),
        console.try_get("key"),
        console.try_get("export", path="", format="json"),
    ):
        policy = reply.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy and "trusted-types 'none'" in policy
        assert not re.search(r"unsafe|\*|http", policy)
        assert reply.headers["X-Content-Type-Options"] == "nosniff"
        assert reply.headers["Cache-Control"] == "no-store" and "Set-Cookie" not in reply.headers


def test_it_listens_only_on_one_loopback_address(console: Console) -> None:
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.2", urlsplit(console.url).port))


def test_a_bad_request_gets_a_clear_error(console: Console) -> None:
    replies = [
        console.try_get("key"),
        console.try_get("key", path=""),
        console.try_get("key", path="k", revision="x"),
        console.try_get("leases", id="x"),
        console.try_get("key", path="k", revision=1 << 70),
        console.try_get("leases", id="f" * 16),
        console.try_get("revisions", path="", folder=True, limit=-5),
        console.try_get("revisions", path="", folder=False),
        console.try_get("export", path="", format="files"),
        console.try_post("save", path="k", seen=0),
        console.try_post("save", path=1, value="", seen=0),
        console.try_post("save", path="\ud800", value="", seen=0),
        console.try_post("save", path="k", value="not base64", seen=0),
        console.try_post("delete_folder", path="", counted_at=1 << 40),
        console.try_post("rollback", path="", to=1, previewed=""),
        console.send("POST", f"/api/save?token={console.token}", "["),
    ]
    assert [reply.status for reply in replies] == [400] * len(replies)
    assert not any("Traceback" in line for line in console.tail)


def test_read_only_is_enforced_by_the_server(url: str, store: Client, console: Console) -> None:
    revision = store.put("a/k", "v").revision
    with Console(url, "--read-only") as read_only:
        assert read_only.token != console.token and len(read_only.token) >= 32
        assert read_only.get("session")["read_only"]
        assert read_only.get("folder", path="a/")["count"] == 1
        assert read_only.get("rollback_preview", path="a/", to=revision - 1)["deleted"] == 1
        for reply in (
            read_only.try_post("save", path="a/k", value=None, seen=revision),
            read_only.try_post("delete_folder", path="a/", counted_at=revision),
            read_only.try_post("rollback", path="a/", to=revision - 1, previewed=""),
            read_only.try_post("revert", path="a/", revision=revision, previewed=""),
        ):
            assert (reply.status, reply.body) == (403, b"This console is read-only.")
    assert store.range("a/k").revision == revision


def test_the_browser_gets_no_token_on_its_command_line(url: str, tmp_path: Path) -> None:
    browser, opened = tmp_path / "browser", tmp_path / "opened"
    browser.write_text(f'#!/bin/sh\necho "$1" > {opened}.new && mv {opened}.new {opened}\n')
    browser.chmod(0o700)
    (port,) = free_ports(1)
    with Console(url, "--no-browser=false", f"--port={port}", env={"BROWSER": str(browser)}) as ui:
        wait_until(opened.exists)
        page = Path(urlsplit(opened.read_text().strip()).path)
        assert ui.host == f"127.0.0.1:{port}" and ui.token not in opened.read_text()
        assert ui.url in page.read_text() and page.parent.stat().st_mode & 0o077 == 0
        ui.get("session")  # Python prints a warning if the stop interrupts the event loop's start.
    assert not page.exists() and len(ui.tail) == 1


def test_a_port_in_use_is_explained(url: str, console: Console) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "kvnode", "ui", f"--port={urlsplit(console.url).port}"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=WAIT_SECONDS,
    )
    assert done.returncode == 1 and "already in use; choose another --port" in done.stderr
