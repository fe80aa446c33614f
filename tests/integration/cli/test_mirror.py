"""Tests how make-mirror starts. tests/node/clients/test_commands.py lets it follow changes."""

import threading
from pathlib import Path
from typing import Any

import pytest

from kvnode import Client
from kvnode.cli.etcdctl import make_mirror
from kvnode.cli.fault import EXIT_ARGS, EXIT_INTERRUPTED
from tests.support.clients.commands import Run
from tests.support.servers.node import Node
from tests.support.waiting import wait_until


@pytest.fixture(autouse=True)
def interrupt_after_the_initial_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(Client, "watch", interrupt)


@pytest.mark.parametrize("flags", ["", "--prefix=m/", "--prefix=m/ --dest-prefix=m/copy/"])
def test_it_refuses_to_copy_its_own_copies(bare: Run, node: Node, flags: str) -> None:
    done = bare("make-mirror", f"--endpoints={node.address}", node.endpoint, *flags.split())
    assert done.status == EXIT_ARGS and "the same cluster" in done.err
    with Client(node.endpoint, timeout=60) as client:
        assert not client.leases().leases


@pytest.mark.smoke
def test_its_reports_end_with_it(bare: Run, node: Node) -> None:
    done = bare(
        "make-mirror",
        f"--endpoints={node.endpoint}",
        node.endpoint,
        "--prefix=r/",
        "--dest-prefix=s/",
    )
    assert done.status == EXIT_INTERRUPTED
    wait_until(lambda: all(thread.name != "report" for thread in threading.enumerate()))


@pytest.mark.slow(seconds=5)
def test_another_cluster_may_have_the_same_id(bare: Run, node: Node, tmp_path: Path) -> None:
    with (
        Node(tmp_path) as twin,
        Client(node.endpoint, timeout=60) as source,
        Client(twin.endpoint, timeout=60) as target,
    ):
        assert source.put("t").header.cluster_id == target.put("other").header.cluster_id
        done = bare("make-mirror", f"--endpoints={node.endpoint}", twin.endpoint, "--prefix=t")
        assert done.status == EXIT_INTERRUPTED and target.get("t") and not target.leases().leases


def test_the_initial_copy_takes_linear_time(
    bare: Run, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    def counted(sized: Any) -> int:
        lengths.append(len(sized))
        return lengths[-1]

    lengths: list[int] = []
    monkeypatch.setattr(make_mirror, "len", counted, raising=False)
    with Client(node.endpoint, timeout=60) as client:
        large = {f"a/large/{number}": bytes(400_000) for number in range(5)}
        client.publish({f"a/{number}": b"" for number in range(1000)} | large)
        bare(
            "make-mirror",
            f"--endpoints={node.endpoint}",
            node.endpoint,
            "--prefix=a/",
            "--dest-prefix=b/",
        )
        assert client.range("b/", prefix=True, count_only=True).count == 1005
    assert len(lengths) < 5000
