"""Runs the client at the start of docs/reference/protocol.md, as the page says to."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.servers.node import Node

HARDER = """
assert "generated" in rpc_pb2.__file__
value = bytes(range(256)) * 4096
call(PUT, rpc_pb2.PutRequest(key=b"long", value=value))
found = rpc_pb2.RangeResponse.FromString(call(RANGE, rpc_pb2.RangeRequest(key=b"long")))
assert found.kvs[0].value == value
call(PUT, rpc_pb2.PutRequest(key=b""))
"""


@pytest.mark.slow(seconds=5)
def test_the_client_on_the_page(node: Node, tmp_path: Path) -> None:
    page = (ROOT / "docs/reference/protocol.md").read_text()
    protoc, client, printed = re.findall(r"(?ms)^```\w+\n(.*?)^```", page)[:3]
    assert len(list(filter(None, client.splitlines()))) <= 35
    folder = tmp_path / "generated"
    folder.mkdir()
    arguments = [word.replace("OUT", str(folder)) for word in protoc.split()[1:]]
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", "-I.", *arguments], cwd=ROOT, check=True
    )
    (folder / "kvnode/__init__.py").touch()  # hides the installed package
    script = folder / "client.py"
    script.write_text(client.replace("tcp://127.0.0.1:2382", node.endpoint) + HARDER)
    done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=100)
    assert done.stdout == printed, done.stderr
    assert "RuntimeError: code 1:" in done.stderr
