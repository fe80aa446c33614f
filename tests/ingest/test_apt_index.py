"""Imports the local Debian package index with the example script and reads it back."""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.ingest.test_import_node import client, node, read_all, run
from tests.support.node import ROOT, Node

__all__ = ["client", "node"]
SCRIPT = ROOT / "examples" / "apt_index.py"


def check(node: Node, client: Client, path: Path) -> None:
    """Imports the file and checks that the store matches it."""
    status, out_text, err = run(node, str(path))
    assert status == 0, err
    print(out_text.strip())
    wanted: dict[bytes, bytes] = {}
    for line in path.read_text(encoding="utf-8").split("\n")[:-1]:
        row = json.loads(line)
        wanted[row["key"].encode()] = row["value"].encode()
    found = read_all(client, b"/debian/package/")
    assert len(wanted) > 1000
    assert {key: value for key, (value, _) in found.items()} == wanted
    assert {version for _, version in found.values()} == {1}


def test_import_of_the_first_packages(node: Node, client: Client, tmp_path: Path) -> None:
    path = tmp_path / "apt.jsonl"
    with subprocess.Popen([sys.executable, str(SCRIPT)], stdout=subprocess.PIPE,
                          stderr=subprocess.DEVNULL) as script:  # fmt: skip
        assert script.stdout is not None
        path.write_bytes(b"".join(islice(script.stdout, 3000)))
        script.kill()
    check(node, client, path)


@pytest.mark.slow(seconds=30)
def test_import_of_the_whole_index(node: Node, client: Client, tmp_path: Path) -> None:
    path = tmp_path / "apt.jsonl"
    with path.open("wb") as out:
        done = subprocess.run([sys.executable, str(SCRIPT)], stdout=out, stderr=subprocess.PIPE,
                              text=True)  # fmt: skip
    assert done.returncode == 0, done.stderr
    print(done.stderr.strip())
    check(node, client, path)


def test_missing_package_lists_are_an_error(tmp_path: Path) -> None:
    """If apt-get fails, the script must report it and exit with status 1."""
    (tmp_path / "apt-get").write_text("#!/bin/sh\nexit 100\n")
    (tmp_path / "apt-get").chmod(0o755)
    done = subprocess.run([sys.executable, str(SCRIPT), "--lists", str(tmp_path)], text=True,
                          capture_output=True, env={"PATH": str(tmp_path)})  # fmt: skip
    assert done.returncode == 1 and not done.stdout
    assert "running apt-get update" in done.stderr and "exited with 100" in done.stderr
