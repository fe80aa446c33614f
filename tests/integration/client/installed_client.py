"""Tests an installed client and its tools against a node that already runs.

The GitHub workflow runs a copy of this file on a Mac, and test_package.py runs one on Linux:

    pytest installed_client.py --kvnode-url http://localhost:2379
"""

import json
import subprocess
import sys
from pathlib import Path

import kvnode
from kvnode.testing import Node


def test_the_client(kvnode_client: kvnode.Client, kvnode_prefix: str) -> None:
    key = kvnode_prefix + "greeting"
    with kvnode_client.watch(key) as events, kvnode_client.lock(kvnode_prefix + "lock"):
        kvnode_client.put(key, "hello")
        assert next(iter(events)).kv.value == b"hello"
    assert kvnode_client.get(key).value == b"hello"


def test_the_tools(kvnode_node: Node, kvnode_prefix: str, tmp_path: Path) -> None:
    def run(*words: str) -> str:
        command = [sys.executable, "-m", "kvnode", "--endpoints", kvnode_node.url, *words]
        return subprocess.check_output(command, cwd=tmp_path, text=True)

    (tmp_path / "app.yaml").write_text("db:\n  host: primary\n")
    run("import", "app.yaml", "--prefix", kvnode_prefix)
    assert run("get", kvnode_prefix + "db/host", "--print-value-only") == "primary\n"
    exported = run("export", "--prefix", kvnode_prefix, "--format", "json")
    assert json.loads(exported) == {"db": {"host": "primary"}}
