"""kvnode's own Python client inside uWSGI, gunicorn, gevent and Jupyter."""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection

import pytest

from kvnode import Client
from tests.ecosystem import programs
from tests.support.servers.node import ROOT, Node

PROGRAMS = programs.HERE / "python"
UWSGI = "uwsgi --http-socket fd://{fd} --module hosted_site --processes 2 --need-app"
GUNICORN = "gunicorn --bind fd://{fd} --workers 2 --preload --no-control-socket hosted_site"
SERVERS = {
    "uwsgi": UWSGI,
    "uwsgi-master": f"{UWSGI} --master --threads 2",
    "uwsgi-hooks": f"{UWSGI} --master --py-call-uwsgi-fork-hooks",
    "gunicorn": GUNICORN,
    "gunicorn-gevent": f"{GUNICORN} --worker-class gevent",
}


@pytest.fixture(scope="module", params=["http", "tcp"])
def url(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Node(tmp_path_factory.mktemp("node")) as node:
        yield node.endpoint if request.param == "tcp" else f"http://{node.address}"


def ask(port: int, key: str) -> list[str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", f"/{key}")
        return [key, *connection.getresponse().read().decode().split()]


def wait_for_both_workers(port: int, suffix: str) -> None:
    """Each read must return its own key's value, and both mirrors must come to show it."""
    current = set()
    with ThreadPoolExecutor(4) as pool:
        while len(current) < 2:
            for key, pid, value, mirrored in pool.map(partial(ask, port), "ab" * 50):
                assert value == key + suffix
                if mirrored == value:
                    current.add(pid)


@pytest.mark.parametrize("name", SERVERS)
def test_forked_workers(name: str, url: str) -> None:
    def write(suffix: str) -> None:
        for key in "ab":
            client.put(f"site/{key}", key + suffix)

    with Client(url, timeout=60) as client, socket.create_server(("127.0.0.1", 0)) as listener:
        write("1")
        program, *words = SERVERS[name].format(fd=listener.fileno()).split()
        with subprocess.Popen(
            [programs.python("hosts").with_name(program), *words],
            cwd=PROGRAMS,
            env=os.environ | {"PYTHONPATH": str(ROOT), "STORE": url},
            stdin=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        ) as server:
            try:
                wait_for_both_workers(listener.getsockname()[1], "1")
                write("2")
                wait_for_both_workers(listener.getsockname()[1], "2")
            finally:
                os.killpg(server.pid, signal.SIGKILL)


@pytest.mark.parametrize("host", ["gevent", "jupyter"])
def test_program(host: str, url: str) -> None:
    done = subprocess.run(
        [programs.python("hosts"), PROGRAMS / f"hosted_{host}.py", url],
        text=True,
        timeout=300,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
    )
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
