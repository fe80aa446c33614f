"""Runs `kvnode upgrade` in this process, and checks how an old version is refused."""

import contextlib
import io
import json
from pathlib import Path
from typing import Any

from kvnode.base.versions import FORMAT
from kvnode.cli.fault import EXIT_UNKNOWN
from kvnode.cli.main import run
from tests.support.clients.commands import Done, ok
from tests.support.servers.node import Node

TOO_NEW = f"has format {FORMAT + 1}, this kvnode reads formats up to {FORMAT}"


def kvnode(*words: object) -> Done:
    """Runs a command line."""
    out, err = io.TextIOWrapper(io.BytesIO(), write_through=True), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        status = run(list(map(str, words)))
    return Done(status, out.buffer.getvalue(), err.getvalue())  # type: ignore[attr-defined]


def ask(node: Node, *words: object, grpc: bool = False) -> Done:
    """Runs a client command against one node."""
    url = node.address if grpc else node.endpoint
    return kvnode(f"--endpoints={url}", "--command-timeout=60s", *words)


def status(node: Node) -> dict[str, Any]:
    """Returns the output of `upgrade status`."""
    return dict(json.loads(ok(ask(node, "upgrade", "status", "-w", "json"))))


def finish(node: Node, grpc: bool = False) -> Done:
    """Runs `upgrade finish`, and again while an election leaves the outcome unknown."""
    for _ in range(10):
        if (done := ask(node, "upgrade", "finish", grpc=grpc)).status != EXIT_UNKNOWN:
            break
    return done


def files(folder: Path) -> dict[Path, tuple[int, bytes]]:
    """Returns the time of change and the content of each file."""
    return {
        path: (path.stat().st_mtime_ns, path.read_bytes())
        for path in folder.rglob("*")
        if path.is_file()
    }


def refused(node: Node, message: str = TOO_NEW) -> None:
    """Starts a node, which must exit and name both formats."""
    node.begin()
    assert node.wait_end() != 0
    said = "\n".join(node.tail)
    assert message in said and "Traceback" not in said, said


def refused_untouched(node: Node, message: str = TOO_NEW) -> None:
    """Like `refused`. The node must not change a file."""
    before = files(node.data_dir)
    refused(node, message)
    assert files(node.data_dir) == before
