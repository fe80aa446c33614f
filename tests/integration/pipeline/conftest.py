"""Servers for the pipeline tests. A test with `store` runs on both ports of kvnode, and on etcd."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvnode
from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.integration.pipeline.store import StoreUnderTest
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node") / "data", "--bcrypt-cost=4") as node:
        yield node
    node.fsck()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    if find("etcd") is None:
        pytest.skip(why_missing())
    with Etcd(tmp_path_factory.mktemp("etcd") / "data", "--bcrypt-cost=4") as etcd:
        yield etcd


@pytest.fixture(params=["grpc", "native", "etcd"])
def store(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> Iterator[StoreUnderTest]:
    """An empty store, which commands use by default. The current folder is empty too."""
    server = request.getfixturevalue("etcd" if request.param == "etcd" else "node")
    url = server.endpoint if request.param == "native" else f"http://{server.address}"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVNODE_ENDPOINTS", url)
    with kvnode.connect(url, timeout=60) as client:
        client.delete("", prefix=True)
        yield StoreUnderTest(url, client, capfd, request.param == "etcd")


@pytest.fixture
def with_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """Child processes find the converters of tables. It downloads, so mark the test `clients`."""
    programs_folder = need(programs.python, "frames").parent
    [packages] = programs_folder.parent.glob("lib/*/site-packages")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{programs_folder}")
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=":")


@pytest.fixture
def with_users(store: StoreUnderTest) -> Iterator[None]:
    """`writer` and `reader` may use /a/, /c/ and the key /d, but not the key /b/x between them."""
    client = store.client
    client.put("/b/x", "1")
    for name, permission in {"root": "READ", "writer": "READWRITE", "reader": "READ"}.items():
        client.user_add(name, "secret")
        client.role_add(name)
        client.user_grant_role(name, name)
        for key in ("/a/", "/c/", "/d"):
            client.role_grant_permission(name, permission, key, prefix=key.endswith("/"))
    client.auth_enable()
    yield
    with kvnode.connect(store.url, user="root", password="secret") as root:
        root.auth_disable()
    for name in ("root", "writer", "reader"):
        client.user_delete(name)
        client.role_delete(name)
