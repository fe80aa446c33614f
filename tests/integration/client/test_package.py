"""What an application gets from the package: the pytest plugin, types, and a client-only build."""

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from kvnode import UnavailableError, connect, pipeline, testing
from tests.support.clients.http_requests import ask
from tests.support.servers.node import ROOT, Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

EXAMPLE = ROOT / "examples" / "typed_service.py"
APPLICATION_TESTS = """
import kvnode, pytest

@pytest.mark.parametrize("again", [1, 2])
def test_starts_empty(kvnode_client, kvnode_node, again):
    assert kvnode_client.endpoint and kvnode_client.get("a") is None
    kvnode_client.put("a", "1")
    with kvnode.connect() as other:
        assert other.get("a").value == b"1"
"""
OTHER_SYSTEM = """
import os, select, sys
for name in ("eventfd", "fdatasync", "memfd_create", "pidfd_open", "pipe2", "posix_fadvise",
             "posix_fallocate", "sched_getaffinity", "O_DIRECT", "O_TMPFILE"):
    vars(os).pop(name, None)
del select.epoll
from kvnode.cli.main import main
main()
"""


def output(folder: Path, *command: str | Path, status: int = 0, **variables: str) -> str:
    done = subprocess.run(
        command,
        cwd=folder,
        env=os.environ | {"PYTHONPATH": ""} | variables,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert done.returncode == status, done.stdout
    return done.stdout


def run_application_tests(folder: Path, *arguments: str, status: int = 0) -> str:
    (folder / "test_application.py").write_text(APPLICATION_TESTS)
    return output(
        folder,
        *(sys.executable, "-bb", "-m", "pytest", "-Werror", "-p", "kvnode.testing", *arguments),
        status=status,
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
        TMPDIR=str(folder),
        ETCD_INITIAL_CLUSTER="nonsense",
        KVNODE_ENDPOINTS="nonsense",
    )


@pytest.mark.slow(seconds=20)
def test_a_running_node_keeps_its_other_keys(node: Node, url: str, tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("installed_client.py"), tmp_path / "test_installed.py")
    with connect(node.endpoint) as client:
        client.put_batch([("a", "mine"), ("/kvnode-tests/another/run", "theirs")])
        before = client.range("", prefix=True).kvs
        said = run_application_tests(tmp_path, f"--kvnode-url={url}", status=1)
        assert client.range("", prefix=True).kvs == before
    assert "2 passed, 2 errors" in said and "expects an empty node" in said, said


@pytest.mark.smoke
def test_each_test_of_an_application_gets_an_empty_node(tmp_path: Path) -> None:
    said = run_application_tests(tmp_path)
    assert "2 passed" in said
    assert not list(tmp_path.glob("kvnode-*"))


@pytest.mark.slow(seconds=10)
def test_an_application_can_test_an_outage() -> None:
    with testing.temporary_node() as node, connect(node.native_url, 60) as client:
        client.put("a", "1")
        mirror = client.mirror()
        node.stop()
        node.stop()
        with pytest.raises(UnavailableError):
            client.get("a", timeout=0.05)
        starter = threading.Thread(target=node.start)  # the node must outlive this thread
        starter.start()
        starter.join()
        node.start()
        mirror.wait_for_revision(client.put("b", "2").revision)
        assert mirror == {"a": "1", "b": "2"}
        node.restart()
        assert client.get("b").value == b"2"
    with connect(node.url, 0.05) as client, pytest.raises(UnavailableError):
        client.get("a")


def test_a_node_that_already_ran_is_not_stopped() -> None:
    with pytest.raises(RuntimeError, match="--kvnode-url"):
        testing.Node("http://127.0.0.1:1", "tcp://127.0.0.1:1").stop()


@pytest.mark.slow(seconds=10)
def test_a_node_that_does_not_start_says_why() -> None:
    with pytest.raises(RuntimeError, match="no-such"), testing.temporary_node("--no-such-flag"):
        pass


@pytest.mark.slow(seconds=10)
def test_a_port_that_was_taken_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        free = testing._free_addresses(3)
        offers = iter([[f"127.0.0.1:{other.getsockname()[1]}", *free[1:]], free])
        monkeypatch.setattr(testing, "_free_addresses", lambda count: next(offers))
        with testing.temporary_node() as node:
            assert node.url == f"http://{free[0]}"


@pytest.mark.slow(seconds=10)
def test_the_example_runs(node: Node, tmp_path: Path) -> None:
    assert output(tmp_path, sys.executable, EXAMPLE, node.endpoint) == (
        "instances: 1\nrun 1\nPUT /service/result = hello\n"
    )


@pytest.mark.slow(seconds=10)
def test_the_fastapi_example_follows_valid_settings(node: Node) -> None:
    def settings() -> dict[str, object]:
        return json.loads(ask(port, "GET", "/")[1])

    (port,) = free_ports(1)
    with connect(node.address, timeout=60) as client:
        pipeline.plan(client, ROOT / "examples/shop", prefix="/shop/").apply()
        with subprocess.Popen(
            [
                sys.executable,
                "-m",
                "uvicorn",
                "--app-dir=examples",
                f"--port={port}",
                "fastapi_service:app",
            ],
            cwd=ROOT,
            env=os.environ | {"KVNODE_ENDPOINTS": node.address},
            stderr=subprocess.PIPE,
            text=True,
        ) as service:
            try:
                first = wait_until(settings, retry_on=OSError)
                assert first == {"port": 8080, "languages": ["en", "de"]}
                client.publish({"/shop/web/port": "eighty", "/shop/web/other": "1"})
                assert any("keeping the last valid" in line for line in service.stderr)
                assert settings() == first
                client.put("/shop/web/port", "9090")
                wait_until(lambda: settings()["port"] == 9090)
            finally:
                service.kill()
            assert "keeping the last valid" not in service.stderr.read()  # once for each revision


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of a clean environment, with the package as other systems build it."""
    folder = tmp_path_factory.mktemp("installed")
    shutil.copytree(
        ROOT,
        folder / "source",
        ignore=shutil.ignore_patterns(
            ".*", "*.so", "__pycache__", "build", "dist", "tests", "*.kvnode"
        ),
    )
    output(
        folder,
        sys.executable,
        "-m",
        "pip",
        "wheel",
        "--no-deps",
        "--no-build-isolation",
        "./source",
        KVNODE_CLIENT_ONLY="1",
    )
    output(folder, sys.executable, "-m", "venv", "env")
    output(folder, folder / "env/bin/pip", "install", "pytest", *folder.glob("*.whl"))
    return folder / "env/bin/python"


@pytest.mark.slow(seconds=180)
def test_the_client_needs_nothing_of_linux(installed: Path, url: str, tmp_path: Path) -> None:
    kvnode = tmp_path, installed, "-c", OTHER_SYSTEM
    for words in (
        "put a 1",
        "get a -w json",
        "lock a true",
        "member list",
        "endpoint status",
        "snapshot save saved.db",
    ):
        output(*kvnode, "--endpoints", url, *words.split())
    for words in ("serve", "dev", "snapshot status saved.db", "verify ."):
        assert "only on Linux" in output(*kvnode, *words.split(), status=1)


@pytest.mark.slow(seconds=180)
def test_pytest_finds_the_plugin(installed: Path, tmp_path: Path) -> None:
    assert "kvnode_client" in output(tmp_path, installed, "-m", "pytest", "--fixtures")


@pytest.mark.slow(seconds=180)
def test_the_example_passes_strict_type_checks(installed: Path, tmp_path: Path) -> None:
    mypy = tmp_path, sys.executable, "-m", "mypy", "--strict", "--python-executable", installed
    output(*mypy, shutil.copy(EXAMPLE, tmp_path))
    wrong = "import kvnode\nkvnode.connect('').put('port', 8080)\nkvnode.conect"
    assert "Found 2 errors" in output(*mypy, "-c", wrong, status=1)
