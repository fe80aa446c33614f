"""An empty store for each test. The slow tests repeat a test on the native port and on etcd."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode import Client
from tests.integration.pipeline.store import StoreUnderTest
from tests.support.clients.styles import Target


@pytest.fixture(
    scope="module",
    params=[
        "kvnode",
        *(pytest.param(kind, marks=pytest.mark.slow(seconds=2)) for kind in ("native", "etcd")),
    ],
)
def target(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Target]:
    started = Target(request.param, tmp_path_factory.mktemp("store"), "--bcrypt-cost=4")
    yield started
    started.server.stop()


@pytest.fixture
def store(
    target: Target,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> Iterator[StoreUnderTest]:
    """Commands use it by default, and also know a member that is down. The folder is empty."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVNODE_ENDPOINTS", f"{target.url},{target.scheme}://127.0.0.1:1")
    monkeypatch.setenv("KVNODE_COMMAND_TIMEOUT", "60s")
    with Client(target.url, timeout=60) as client:
        client.delete("", prefix=True)
        yield StoreUnderTest(target.url, client, capfd, target.server.name == "etcd")


@pytest.fixture
def become(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Gets the command and the variables that `exec` would start."""
    monkeypatch.setattr("kvnode.cli.commands.sidecar._become", mock := Mock())
    return mock
