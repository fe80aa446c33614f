"""Runs the Go, Java, Node and Python clients against servers that require client certificates."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, cast

import pytest

from tests.ecosystem import programs
from tests.ecosystem.suite import need, run
from tests.support.servers.authority import Authority
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node


class Secure(NamedTuple):
    """A server with TLS, and the environment variables that point to the client's certificates."""

    name: str
    port: int
    env: dict[str, str]


@pytest.fixture(scope="module", params=["etcd", "kvnode"])
def secure(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Secure]:
    if find("etcd") is None:
        pytest.skip(why_missing())
    folder = tmp_path_factory.mktemp(request.param)
    ca = Authority(folder)
    own, client = ca.server(), ca.issue("client")
    make = Etcd if request.param == "etcd" else Node
    server = make(folder / "data", f"--cert-file={own.cert}", f"--key-file={own.key}",
                  f"--trusted-ca-file={ca.root.cert}")  # fmt: skip
    server.argv = [
        word.replace("http:", "https:") if word.endswith(f":{server.port}") else word
        for word in server.argv
    ]
    files = {"CACERT": ca.root.cert, "CERT": client.cert, "KEY": client.key}
    with server:
        env = {f"ETCDCTL_{name}": str(path) for name, path in files.items()}
        yield Secure(f"{request.param} with TLS", server.port, env)


def test_clientv3(secure: Secure) -> None:
    program = need(programs.go, "go", "suite")
    run("go clientv3 3.7.1", secure.name, [program, f"127.0.0.1:{secure.port}"], cases_min=92,
        env=secure.env)  # fmt: skip


def test_node(secure: Secure) -> None:
    folder = Path(str(need(programs.node)))
    argv = ["node", programs.HERE / "node" / "suite.mjs", f"https://localhost:{secure.port}"]
    run("node etcd3 1.1.2", secure.name, argv, cases_min=19, cwd=folder, env=secure.env)


def test_python(secure: Secure) -> None:
    interpreter = need(programs.python, "etcd3")
    script = programs.HERE / "python" / "etcd3_suite.py"
    run("python etcd3 0.12.0", secure.name, [interpreter, script, "127.0.0.1", secure.port],
        cases_min=14, env={"PYTHONPATH": str(script.parent), **secure.env})  # fmt: skip


def test_jetcd(secure: Secure) -> None:
    command = cast(Sequence[str], need(programs.java))
    run("java jetcd 0.8.6", secure.name, [*command, f"https://127.0.0.1:{secure.port}"],
        cases_min=15, env=secure.env)  # fmt: skip
