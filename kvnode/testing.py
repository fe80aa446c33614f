"""A pytest plugin that gives an application's tests a node of their own.

    def test_greeting(kvnode_client):
        kvnode_client.put("greeting", "hello")

pytest loads it when kvnode is installed. Starting a node needs Linux and `kvnode[server]`.
With `pytest --kvnode-url URL`, the tests use a node that already runs. Each of them must then keep
its keys below `kvnode_prefix`.
"""

import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from errno import EADDRINUSE
from os import getpid, strerror
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

import kvnode
from kvnode.base.text.phrases import READY

START_SECONDS = 60.0
STOP_SECONDS = 20.0
STARTS_MAX = 3
"""Another program may take a free port before the node binds it."""


class Node(NamedTuple):
    """The endpoints of a running node: `url` serves etcd's API, and `native_url` is tcp://."""

    url: str
    native_url: str


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the options that name a running node. No variable does, as it may name production."""
    group = parser.getgroup("kvnode")
    group.addoption("--kvnode-url", metavar="URL", help="use this running node, and start none")
    group.addoption(
        "--kvnode-native-url", metavar="URL", help="its tcp:// endpoint (default: --kvnode-url)"
    )


@pytest.fixture
def kvnode_node(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """An empty node for one test, or the node of --kvnode-url. It has `url` and `native_url`.

    It never follows KVNODE_ENDPOINTS. It sets that variable to `url`, for the code under test.
    """
    with _chosen_node(request) as node:
        monkeypatch.setenv("KVNODE_ENDPOINTS", node.url)
        yield node


def _chosen_node(request: pytest.FixtureRequest) -> AbstractContextManager[Node]:
    url = request.config.getoption("--kvnode-url")
    native_url = request.config.getoption("--kvnode-native-url")
    if not url and not native_url:
        return temporary_node()
    if "kvnode_prefix" not in request.fixturenames:
        pytest.fail(
            "this test expects an empty node, and could change the keys of the running one: "
            "give it the fixture kvnode_prefix, and keep its keys below that prefix",
            pytrace=False,
        )
    return nullcontext(Node(url or native_url, native_url or url))


@pytest.fixture
def kvnode_prefix(kvnode_node: Node) -> Iterator[str]:
    """A prefix for one test: "/kvnode-tests/RANDOM/". The keys below it are deleted afterwards."""
    prefix = f"/kvnode-tests/{uuid.uuid4().hex}/"
    yield prefix
    with kvnode.connect(kvnode_node.native_url) as client:
        client.delete(prefix, prefix=True)


@pytest.fixture
def kvnode_client(kvnode_node: Node) -> Iterator[kvnode.Client]:
    """A `kvnode.Client` that is connected to the `native_url` of `kvnode_node`."""
    with kvnode.connect(kvnode_node.native_url) as client:
        client.status()
        yield client


@contextmanager
def temporary_node(*flags: str) -> Iterator[Node]:
    """Runs a node on free loopback ports, and removes it with its data at the end of the block.

    The node ignores KVNODE_* and ETCD_* variables, and never outlives the calling thread.

    flags: more flags of `kvnode serve`.

    Errors: RuntimeError, with the node's log, if it does not start.
    """
    if sys.platform != "linux":
        raise RuntimeError(
            "a node runs only on Linux: start one in a container, and run pytest --kvnode-url URL"
        )
    for _ in range(STARTS_MAX):
        with TemporaryDirectory(prefix="kvnode-") as folder:
            log = Path(folder, "log")
            client, native, peer = _free_addresses(3)
            node = Node(f"http://{client}", f"tcp://{native}")
            own_flags = (
                *("--data-dir", f"{folder}/data"),
                *("--wal-segment-bytes", "4MiB"),
                *("--gateways", "1"),
                *("--listen-client-urls", node.url),
                *("--advertise-client-urls", node.url),
                *("--listen-zmq-urls", node.native_url),
                *("--listen-peer-urls", f"http://{peer}"),
                *("--initial-advertise-peer-urls", f"http://{peer}"),
            )
            with _process(log, *own_flags, *flags, "--log-level", "info") as process:
                if _wait_ready(process, log):
                    yield node
                    return
            text = log.read_text(errors="replace")
        if strerror(EADDRINUSE) not in text:
            break
    raise RuntimeError(f"the kvnode node did not start:\n{text}")


def _free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in held]


@contextmanager
def _process(log: Path, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as output:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "kvnode.server.dev", str(getpid()), *flags],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(STOP_SECONDS)
        finally:
            process.kill()


def _wait_ready(process: subprocess.Popen[bytes], log: Path) -> bool:
    """Reads the server log, because a response could come from another program on that port."""
    deadline = time.monotonic() + START_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        if READY.encode() in log.read_bytes():
            return True
        time.sleep(0.01)
    return False
