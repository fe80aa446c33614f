"""Tests the commands watch, lock, elect, make-mirror, snapshot and check.

kvnode and etcdctl run side by side, against both servers, and must print the same output.
"""

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.cli.etcdctl import check
from kvnode.cli.main import run
from kvnode.client.client import Client
from tests.support.servers.etcd import Etcd, etcdctl_or_kvnode, require
from tests.support.servers.node import Node
from tests.support.servers.process import Server

KVNODE = [sys.executable, "-m", "kvnode"]


@pytest.fixture(scope="module", params=["etcd", "kvnode"])
def server(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Server]:
    """A running server of each kind."""
    if request.param == "etcd":
        require("etcd")
    folder = tmp_path_factory.mktemp(request.param)
    made = (
        Etcd(folder / "data", "--unsafe-no-fsync")
        if request.param == "etcd"
        else Node(folder / "data")
    )
    with made:
        yield made
    if isinstance(made, Node):
        made.fsck()


@pytest.fixture
def client(server: Server) -> Iterator[Client]:
    with Client(f"http://127.0.0.1:{server.port}", timeout=30) as client:
        yield client


@pytest.fixture
def both(server: Server) -> list[list[str]]:
    """The command prefixes for etcdctl and kvnode. Without etcdctl, kvnode plays both parts."""
    endpoint = f"--endpoints=127.0.0.1:{server.port}"
    return [[*etcdctl_or_kvnode(), endpoint], [*KVNODE, endpoint]]


@contextlib.contextmanager
def running(*words: str) -> Iterator[subprocess.Popen[str]]:
    """Starts a command, and kills it when the block ends."""
    process = subprocess.Popen(
        words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout, process.stderr):
            assert pipe is not None
            pipe.close()


def lines(process: subprocess.Popen[str], count: int) -> list[str]:
    """Reads the next `count` lines of output."""
    assert process.stdout is not None
    return [process.stdout.readline().rstrip("\n") for _ in range(count)]


def interrupt(process: subprocess.Popen[str]) -> int:
    """Sends SIGINT and returns the exit status."""
    process.send_signal(signal.SIGINT)
    return process.wait(60)


def test_watch(client: Client, both: list[list[str]]) -> None:
    revision = client.put("w/a", "1").revision
    script = 'echo "$ETCD_WATCH_REVISION $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_KEY $ETCD_WATCH_VALUE"'
    words = ["watch", "w/", "--prefix", "--prev-kv", f"--rev={revision}", "--", "sh", "-c", script]
    with running(*both[0], *words) as theirs, running(*both[1], *words) as ours:
        assert (
            lines(ours, 4) == lines(theirs, 4) == ["PUT", "w/a", "1", f'{revision} "PUT" "w/a" "1"']
        )
        client.put("w/a", "2")
        assert lines(ours, 6) == lines(theirs, 6)
        client.delete("w/a")
        assert lines(ours, 6) == lines(theirs, 6)


def test_interactive_watch(client: Client, both: list[list[str]]) -> None:
    revision = client.put("i", "1").revision
    output = []
    for command in both:
        with running(*command, "watch", "-i") as process:
            assert process.stdin is not None
            process.stdin.write(f"watch i --rev {revision}\n")
            process.stdin.flush()
            output.append(lines(process, 3))
            process.stdin.write("progress\n")
            process.stdin.flush()
            output[-1] += lines(process, 1)
            process.stdin.close()
            assert process.wait(60) == 3
    assert output[0] == output[1] == ["PUT", "i", "1", f"progress notify: {revision}"]


def test_lock(client: Client, both: list[list[str]]) -> None:
    """Both programs compete for one lock and acquire it in the order of their requests."""
    script = "echo $ETCD_LOCK_KEY; exit 7"
    with (
        client.watch("L/", prefix=True, deletes=False) as requests,
        running(*both[1], "lock", "L") as ours,
    ):
        assert lines(ours, 1) == [next(requests).kv.key.decode()]
        with running(*both[0], "lock", "L") as theirs:
            second = next(requests).kv.key.decode()
            with running(*both[1], "lock", "L", "--", "sh", "-c", script) as last:
                third = next(requests).kv.key.decode()
                assert interrupt(ours) == 0
                assert lines(theirs, 1) == [second]
                assert interrupt(theirs) == 0
                assert lines(last, 1) == [third]
                assert last.wait(60) == 7


@pytest.mark.slow(seconds=30)
def test_elect(both: list[list[str]]) -> None:
    with running(*both[1], "elect", "E", "one") as ours:
        key, value = lines(ours, 2)
        assert key.startswith("E/") and value == "one"
        with (
            running(*both[0], "elect", "E", "-l") as theirs,
            running(*both[1], "elect", "E", "-l") as observer,
            running(*both[0], "elect", "E", "two") as next_one,
        ):
            assert lines(theirs, 2) == lines(observer, 2) == [key, "one"]
            assert interrupt(ours) == 0
            leader = lines(next_one, 2)
            assert lines(theirs, 2) == lines(observer, 2) == leader
            assert interrupt(observer) == 0


@pytest.mark.slow(seconds=30)
def test_make_mirror(server: Server, client: Client, both: list[list[str]]) -> None:
    client.put("m/a", "1")
    words = "make-mirror", "--prefix=m/", "--dest-prefix=copy/", f"127.0.0.1:{server.port}"
    with running(*both[1], *words), client.watch("copy/", prefix=True) as copied:
        assert next(copied).kv.value == b"1"
        client.put("m/b", "2")
        assert next(copied).kv.key == b"copy/b"
        client.delete("m/a")
        assert (next(copied).type, next(iter(client.range("copy/", prefix=True).kvs)).key) == (
            "DELETE",
            b"copy/b",
        )


@pytest.mark.slow(seconds=30)
def test_snapshot(server: Server, both: list[list[str]], tmp_path: Path) -> None:
    output = []
    for command in both:
        path = tmp_path / "saved"
        done = subprocess.run([*command, "snapshot", "save", str(path)], capture_output=True)
        # The file is a database followed by its SHA-256.
        output.append((done.returncode, done.stdout, path.stat().st_size % 512))
        path.unlink()
    assert output[0] == output[1] and output[0][2] == 32
    assert not list(tmp_path.iterdir())


@pytest.mark.slow(seconds=30)
def test_check(
    server: Server,
    client: Client,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(check, "PERF_SECONDS", 1)
    monkeypatch.setitem(check.DATASCALE, "s", check.DatascaleLoad(1000, 50))
    endpoint = f"--endpoints=127.0.0.1:{server.port}"
    status = run([endpoint, "check", "perf", "--auto-compact", "--auto-defrag"])
    output = capsys.readouterr().out.splitlines()
    assert output[-1] == ("FAIL" if status else "PASS")
    assert any("Throughput" in line for line in output)
    assert run([endpoint, "check", "datascale"]) == 0
    assert "PASS: Approximate system memory used" in capsys.readouterr().out
    assert not client.range("/etcdctl-check", prefix=True).kvs
    client.put("/etcdctl-check-perf/x", "1")
    assert run([endpoint, "check", "perf"]) == 3


def test_import_logs_in(tmp_path: Path) -> None:
    records = tmp_path / "records.jsonl"
    records.write_text('{"key": "k", "value": "v"}\n')
    with Node(tmp_path / "data") as node:
        endpoint = f"--endpoints={node.endpoint}"
        assert run(["user", "add", "root:secret", endpoint]) == 0
        assert run(["auth", "enable", endpoint]) == 0
        assert run(["import", str(records), "--user=root:secret", endpoint]) == 0
