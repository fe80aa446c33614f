"""Runs the client at the start of docs/reference/protocol.md, as the page says to."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from kvnode.base.wire.protocol import Limit
from tests.support.paths import ROOT
from tests.support.servers.node import Node

HARDER = """
assert "/OUT/" in rpc_pb2.__file__
value = bytes(range(256)) * 4096
call(PUT, rpc_pb2.PutRequest(key=b"long", value=value))
found = rpc_pb2.RangeResponse.FromString(call(RANGE, rpc_pb2.RangeRequest(key=b"long")))
assert found.kvs[0].value == value
call(PUT, rpc_pb2.PutRequest(key=b"a", lease=1))
"""


@pytest.mark.slow(seconds=5)
def test_the_client_on_the_page(node: Node, tmp_path: Path) -> None:
    page = (ROOT / "docs/reference/protocol.md").read_text()
    commands, client, printed = re.findall(r"(?ms)^```\w+\n(.*?)^```", page)[:3]
    assert len(list(filter(None, client.splitlines()))) <= 36
    assert f"idle for {Limit.SILENT_MS // 1000} seconds" in page
    [ping] = re.findall(r"`(socket\.send.*)`", page)
    folder = tmp_path / "OUT"
    commands = commands.replace("OUT", shlex.quote(str(folder))).replace(
        "protoc ", f"{shlex.quote(sys.executable)} -m grpc_tools.protoc -I. "
    )
    subprocess.run(["sh", "-ec", commands], cwd=ROOT, check=True)
    (folder / "kvnode/__init__.py").touch()  # hides the installed package
    script = folder / "client.py"
    script.write_text(client.replace("tcp://127.0.0.1:2382", node.endpoint) + ping + HARDER)
    done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=100)
    assert done.stdout == printed, done.stderr
    assert done.stderr.endswith("error code 11: look it up in protocol.md#codes. \n")
