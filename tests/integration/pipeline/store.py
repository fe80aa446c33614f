"""What the `store` fixture gives to a test."""

import io
import re
import shlex
from dataclasses import dataclass
from unittest.mock import patch

import pytest

from kvnode import Client
from kvnode.cli.main import run
from kvnode.cli.message_flag import MESSAGE_LOST
from kvnode.client.messages import as_bytes

on_kvnode = pytest.mark.parametrize("store", ["grpc", "native"], indirect=True)
on_etcd = pytest.mark.parametrize("store", ["etcd"], indirect=True)
on_one_store = pytest.mark.parametrize("store", ["grpc"], indirect=True)


def without_overwritten(printed: str) -> str:
    """Drops the lines that name the overwritten revisions, because they have times."""
    return re.sub(r"(?m)^! overwrites .*\n", "", printed)


@dataclass
class StoreUnderTest:
    url: str
    client: Client
    capture: pytest.CaptureFixture[str]
    is_etcd: bool

    @property
    def revision(self) -> int:
        return self.client.range("none").revision

    def put(self, pairs: dict) -> None:
        for key, value in pairs.items():
            self.client.put(key, value)

    def raw(self) -> dict[bytes, bytes]:
        return {kv.key: kv.value for kv in self.client.range("", prefix=True).kvs}

    def contents(self) -> dict[str, str]:
        return {key.decode(): value.decode() for key, value in self.raw().items()}

    def run(self, command: str, status: int = 0, stdin: str | bytes = "") -> str:
        """Runs `kvnode COMMAND` and checks its status. Returns its messages, then its output."""
        with patch("sys.stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(as_bytes(stdin))))):
            actual = run(shlex.split(command))
        out, err = self.capture.readouterr()
        assert actual == status, err + out
        if command.startswith("import ") and status == 0:  # it may warn only of lost metadata
            warnings = re.findall("(?m)^Warning: .*", err.replace(MESSAGE_LOST, ""))
            assert all("this store keeps no types" in warning for warning in warnings), err
        return err + out

    def refused(self, command: str, status: int = 1, stdin: str | bytes = "") -> str:
        """Like `run`, and checks that nothing was written."""
        before = self.revision
        printed = self.run(command, status, stdin)
        assert self.revision == before
        return printed

    def undo(self, printed: str, status: int = 0) -> str:
        """Runs the undo command in the output of an import."""
        return self.run(printed.split("To undo: kvnode ")[1], status)
