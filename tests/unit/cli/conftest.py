"""A node for the tests of commands, and a function that runs them."""

from __future__ import annotations

import io
from collections.abc import Iterator

import pytest

from kvnode.cli.main import run
from tests.support.clients.commands import Done, Run
from tests.support.servers.node import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def bare(capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Run:
    def call(*arguments: str, stdin: bytes = b"") -> Done:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        status = run(arguments)
        out, err = capsysbinary.readouterr()
        return Done(status, out, err.decode())

    return call
