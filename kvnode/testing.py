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
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from errno import EADDRINUSE
from os import getpid, strerror
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import kvnode
from kvnode.base.text.phrases import READY

START_SECONDS = 60.0
STOP_SECONDS = 20.0
STARTS_MAX = 3
"""Another program may take a free port before the node binds it."""


class Node:
    """The node of a test. Stop it and start it again to test an outage, from any thread."""

    def __init__(self, url: str, native_url: str, process: _Process | None = None) -> None:
        self.url = url
        """The endpoint that serves etcd's API."""
        self.native_url = native_url
        """The tcp:// endpoint."""
        self._process = process

    def __repr__(self) -> str:
        return f"<kvnode.testing.Node {self.url} {self.native_url}>"

    def stop(self) -> None:
        """Stops the node, and waits until it has exited. Its data stays. Idempotent.

        Errors: RuntimeError for the node of --kvnode-url.
        """
        self._own_process().stop()

    def start(self) -> None:
        """Starts the node with its data and endpoints, and waits until it is ready. Idempotent.

        Errors: RuntimeError for the node of --kvnode-url, or with the log if it does not start.
        """
        self._own_process().start()

    def restart(self) -> None:
        """Calls `stop`, and then `start`. Errors: RuntimeError, as for those."""
        self.stop()
        self.start()

    def _own_process(self) -> _Process:
        if self._process is None:
            raise RuntimeError(
                "a test can't stop or start the node of --kvnode-url: run it without that option"
            )
        return self._process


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
    if kvnode_node._process is None:  # a temporary node may be stopped, and is removed anyway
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

    The node ignores KVNODE_* and ETCD_* variables, and never outlives this process.

    flags: more flags of `kvnode serve`.

    Errors: RuntimeError, with the node's log, if it does not start.
    """
    if sys.platform != "linux":
        raise RuntimeError(
            "a node runs only on Linux: start one in a container, and run pytest --kvnode-url URL"
        )
    for starts_left in reversed(range(STARTS_MAX)):
        client, native, peer = _free_addresses(3)
        url, native_url = f"http://{client}", f"tcp://{native}"
        with TemporaryDirectory(prefix="kvnode-") as folder:
            own_flags = (
                *("--data-dir", f"{folder}/data"),
                *("--wal-segment-bytes", "4MiB"),
                *("--gateways", "1"),
                *("--listen-client-urls", url),
                *("--advertise-client-urls", url),
                *("--listen-zmq-urls", native_url),
                *("--listen-peer-urls", f"http://{peer}"),
                *("--initial-advertise-peer-urls", f"http://{peer}"),
            )
            process = _Process(Path(folder, "log"), *own_flags, *flags, "--log-level", "info")
            with closing(process):
                try:
                    process.start()
                except RuntimeError as error:
                    if starts_left and strerror(EADDRINUSE) in str(error):
                        continue
                    raise
                yield Node(url, native_url, process)
                return


def _free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        held = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in held]


class _Process:
    """The process of a node, which can be stopped and started until it is closed."""

    def __init__(self, log: Path, *flags: str) -> None:
        self._log = log
        self._command = [sys.executable, "-P", "-m", "kvnode.server.dev", str(getpid()), *flags]
        self._running: subprocess.Popen[bytes] | None = None
        # The kernel kills a node when the thread that started it ends. The caller's may be a timer,
        # so one thread of our own does all starts and stops. That also keeps them in order.
        self._thread = ThreadPoolExecutor(1, "kvnode-testing")

    def start(self) -> None:
        self._thread.submit(self._start).result()

    def stop(self) -> None:
        self._thread.submit(self._stop).result()

    def close(self) -> None:
        with self._thread:
            self.stop()

    def _start(self) -> None:
        if self._running is not None and self._running.poll() is None:
            return
        with self._log.open("wb") as output:
            self._running = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        if not _wait_ready(self._running, self._log):
            self._stop()
            text = self._log.read_text(errors="replace")
            raise RuntimeError(f"the kvnode node did not start:\n{text}")

    def _stop(self) -> None:
        if self._running is not None:
            self._running.terminate()
            try:
                self._running.wait(STOP_SECONDS)
            finally:
                self._running.kill()


def _wait_ready(process: subprocess.Popen[bytes], log: Path) -> bool:
    """Reads the server log, because a response could come from another program on that port."""
    deadline = time.monotonic() + START_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        if READY.encode() in log.read_bytes():
            return True
        time.sleep(0.01)
    return False
