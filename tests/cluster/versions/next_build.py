"""Builds the next version of kvnode: a copy of this one, with next_format.patch.

This process can't open the files or memtables of that version. `python -m
tests.cluster.versions.next_build DATA-DIR`, in the environment of its node, prints what `look`
returns.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from kvnode import __version__
from kvnode._core.storage.lmdb_store import TREE_NAMES
from kvnode._core.storage.store_txn import ReadTxn
from tests.support.files import live_database
from tests.support.paths import ROOT
from tests.support.plugins.skips import need_programs
from tests.support.servers.node import Node

PATCH = ROOT / "tests/cluster/versions/next_format.patch"
NEXT_VERSION = f"{__version__}+next"
# All modules cimport store.pxd, but only these use what the patch changes.
EXTENSIONS = "envelope,machine,store_txn,lmdb_store,memtable,layered_store"


def apply_patch(tree: Path, *flags: str) -> None:
    """Applies the patch, or raises AssertionError."""
    need_programs("git")
    done = subprocess.run(
        ["git", "apply", *flags, PATCH],
        cwd=tree,
        capture_output=True,
        text=True,
        env=os.environ | {"GIT_CEILING_DIRECTORIES": str(tree.parent)},
    )
    assert done.returncode == 0, f"{PATCH} has to follow your change:\n{done.stderr}"


def build(tree: Path) -> dict[str, str]:
    """Builds the next version in an empty folder. Returns the environment that selects it."""
    for folder in ("kvnode", "tools"):
        shutil.copytree(ROOT / folder, tree / folder, ignore=shutil.ignore_patterns("node_modules"))
    shutil.copy(ROOT / "setup.py", tree)
    apply_patch(tree)
    init = tree / "kvnode/__init__.py"
    init.write_text(init.read_text().replace(f'"{__version__}"', f'"{NEXT_VERSION}"'))
    done = subprocess.run(
        [sys.executable, "setup.py", "-q", "build_ext", "--inplace"],
        cwd=tree,
        text=True,
        env=os.environ | {"KVNODE_EXT": EXTENSIONS, "CFLAGS": "-O0 -g0"},
        capture_output=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return {"PYTHONPATH": f"{tree}:{ROOT}", "PYTHONSAFEPATH": "1"}


def look(node: Node) -> dict[str, Any]:
    """Returns a running node's `applied` index and hash, and its tree of `merges`, in hex."""
    command = [sys.executable, "-m", __name__, node.data_dir]
    return dict(json.loads(subprocess.check_output(command, env=node.env)))


def _merges(txn: ReadTxn) -> dict[str, str]:
    rows = txn.items(TREE_NAMES.index(b"merges")) if b"merges" in TREE_NAMES else ()
    return {key.hex(): value.hex() for key, value in rows}


if __name__ == "__main__":
    running: Any = SimpleNamespace(data_dir=Path(sys.argv[1]), running=lambda: True)
    print(
        json.dumps(
            {
                "applied": live_database.applied(running),
                "merges": live_database.read_database(running, _merges),
            }
        )
    )
