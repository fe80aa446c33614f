"""`kvnode upgrade finish` on the data directories of earlier releases."""

import json
from pathlib import Path

import pytest

from kvnode.base.trees import TREE_META
from kvnode.base.versions import FORMAT
from kvnode.cli.main import run
from tests.releases.stored import PASSWORD, node_on
from tests.support.files.live_database import read_database
from tests.support.files.other_lmdb import unpack_release
from tests.support.paths import DATA
from tests.support.servers.node import Node


def login(node: Node) -> tuple[str, str]:
    return f"--endpoints=http://{node.address}", f"--user=root:{PASSWORD}"


@pytest.mark.parametrize(("release", "before"), [("0.1", 2), ("0.8", 3)])
def test_one_upgrade_leads_from_any_format_to_the_newest(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], release: str, before: int
) -> None:
    def format_in_force() -> int:
        capsys.readouterr()
        assert run(["upgrade", "status", "-w", "json", *login(node)]) == 0
        return json.loads(capsys.readouterr().out)["format_in_force"]

    unpack_release(DATA / release, tmp_path)
    with node_on(tmp_path / "data") as node:
        assert format_in_force() == before
        assert run(["upgrade", "finish", *login(node)]) == 0
        assert format_in_force() == FORMAT
    node.fsck()
    # So small an index gets all its checksums at once.
    assert read_database(node, lambda txn: txn.get(TREE_META, b"unchecked")) == b""
