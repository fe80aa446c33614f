"""Runs the Go, Java, Node and Python clients against servers that require client certificates."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import cast

import pytest

from tests.ecosystem import programs
from tests.ecosystem.suite import need, run
from tests.ecosystem.targets import TARGETS, Target, serve
from tests.support.servers.authority import Authority


@pytest.fixture(scope="module", params=TARGETS)
def secure(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Target]:
    """A server with TLS. Meanwhile, the environment names the client's certificates."""
    folder = tmp_path_factory.mktemp(request.param)
    ca = Authority(folder)
    own, client = ca.server(), ca.issue("client")
    flags = f"--cert-file={own.cert}", f"--key-file={own.key}", f"--trusted-ca-file={ca.root.cert}"
    with (
        serve(request.param, folder, *flags, scheme="https") as target,
        pytest.MonkeyPatch.context() as patch,
    ):
        for name, path in {"CACERT": ca.root.cert, "CERT": client.cert, "KEY": client.key}.items():
            patch.setenv(f"ETCDCTL_{name}", str(path))
        yield target


def test_clientv3(secure: Target) -> None:
    program = need(programs.go, "go", "suite")
    run("go clientv3 3.7.5", secure.name, [program, secure.endpoints], cases_min=94)


def test_node(secure: Target) -> None:
    folder = Path(str(need(programs.node)))
    argv = [
        "node",
        programs.HERE / "node" / "suite.mjs",
        secure.urls.replace("127.0.0.1", "localhost"),
    ]
    run("node etcd3 1.1.2", secure.name, argv, cases_min=21, cwd=folder)


def test_python(secure: Target) -> None:
    interpreter = need(programs.python, "etcd3")
    script = programs.HERE / "python" / "etcd3_suite.py"
    run(
        "python etcd3 0.12.0",
        secure.name,
        [interpreter, script, "127.0.0.1", secure.port, len(secure.members)],
        cases_min=16,
        env={"PYTHONPATH": str(script.parent)},
    )


def test_jetcd(secure: Target) -> None:
    command = cast(Sequence[str], need(programs.java, "java", "Suite"))
    run("java jetcd 0.8.7", secure.name, [*command, secure.urls], cases_min=17)
