"""`kvnode ui` as a real process, Chromium to look at it, and stores that are large or busy."""

import json
import lzma
import shutil
import sys
import time
from base64 import b64decode
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPMessage
from itertools import count
from threading import Event
from typing import TYPE_CHECKING, Any, NamedTuple, Self
from urllib.parse import urlencode, urlsplit

from kvnode import Client
from tests.support.paths import ROOT
from tests.support.servers.process import Server

if TYPE_CHECKING:
    from playwright.sync_api import Browser

WAIT_SECONDS = 120
DEPLOYMENT = "/registry/deployments/monitoring/blackbox-exporter"
_READY = "The console is at "


class Reply(NamedTuple):
    status: int
    body: bytes
    headers: HTTPMessage


class Console(Server):
    """The command, and a client of its API."""

    name = "kvnode ui"

    def __init__(self, endpoints: str, *flags: str, env: Mapping[str, str] | None = None) -> None:
        defaults = "--no-browser", f"--command-timeout={WAIT_SECONDS}s"
        by_name = {flag.partition("=")[0]: flag for flag in (*defaults, *flags)}
        super().__init__(
            [sys.executable, "-m", "kvnode", "ui", f"--endpoints={endpoints}", *by_name.values()],
            lambda line: line.startswith(_READY),
            {"PYTHONPATH": str(ROOT), **(env or {})},
        )

    def __enter__(self) -> Self:
        self.start()
        self.url = next(line for line in self.tail if line.startswith(_READY)).removeprefix(_READY)
        self.host, self.token = urlsplit(self.url).netloc, self.url.partition("token=")[2]
        return self

    def send(self, verb: str, target: str, body: str | None = None, **headers: str) -> Reply:
        """Sends a request exactly as given."""
        with closing(HTTPConnection(self.host, timeout=WAIT_SECONDS)) as connection:
            connection.request(verb, target, body, headers)
            response = connection.getresponse()
            return Reply(response.status, response.read(), response.headers)

    def try_get(self, name: str, **fields: object) -> Reply:
        return self.send("GET", f"/api/{name}?{urlencode({'token': self.token, **fields})}")

    def try_post(self, name: str, **fields: object) -> Reply:
        return self.send("POST", f"/api/{name}?token={self.token}", json.dumps(fields))

    def get(self, name: str, **fields: object) -> Any:
        return _decoded(self.try_get(name, **fields))

    def post(self, name: str, **fields: object) -> Any:
        return _decoded(self.try_post(name, **fields))


def _decoded(reply: Reply) -> Any:
    assert reply.status == 200, reply.body
    return json.loads(reply.body)


@contextmanager
def chromium() -> Iterator[Browser]:
    """Runs the system's Chromium. It can resolve no name, so a page that needs a network fails."""
    from playwright.sync_api import sync_playwright

    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(
            executable_path=shutil.which("chromium"),
            timeout=1000 * WAIT_SECONDS,
            args=["--disable-gpu", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"],
        ) as browser,
    ):
        yield browser


def kubernetes_values() -> dict[str, list[bytes]]:
    """Returns the versions of some keys that a real API server wrote. DEPLOYMENT got a new image.

    The objects are from kube-prometheus (Apache-2.0).
    """
    keys = json.loads(lzma.decompress((ROOT / "tests/data/kubernetes_values.json.xz").read_bytes()))
    return {key: [*map(b64decode, values)] for key, values in keys.items()}


def fill(client: Client, folder: str, keys: int, subfolders: int = 0) -> None:
    """Writes keys into a folder, or spreads them over its subfolders. It needs kvnode."""
    for start in range(0, keys, 20_000):
        client.publish(
            {
                f"{folder}{n * subfolders // keys:03}/{n:07}"
                if subfolders
                else f"{folder}{n:07}": f"value {n}"
                for n in range(start, min(start + 20_000, keys))
            }
        )


@contextmanager
def busy(native_url: str, folder: str, rate: int = 5000) -> Iterator[None]:
    """Puts 1,000 keys in turn, each at its own revision."""

    def write() -> None:
        numbers, begun, sent = count(), time.monotonic(), 0
        with Client(native_url, WAIT_SECONDS) as client:
            while not stop.wait(0.01):
                due = min(int((time.monotonic() - begun) * rate) - sent, rate)
                sent += client.put_batch(
                    [
                        (f"{folder}{n % 1000:07}", f"{n:<256}")
                        for _, n in zip(range(due), numbers, strict=False)
                    ]
                ).applied

    stop = Event()
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writing.result()
