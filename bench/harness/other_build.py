"""Builds another version of kvnode, so that a benchmark can run it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from bench.harness.rows import ROOT
from tests.support.servers.node import CLI, Node

PYTHON = ".venv/bin/python"


def is_archive(folder: Path) -> bool:
    return (folder / "bin/kvnode").exists()


def python_of(folder: Path) -> Path:
    return folder / ("bin/python3" if is_archive(folder) else PYTHON)


def clone(revision: str, parent: Path) -> Path:
    """Checks out a commit in a folder below `parent`, and returns that folder."""
    commit = _git(ROOT, "rev-parse", "--short=8", "--verify", f"{revision}^{{commit}}")
    folder = parent / commit
    if not folder.exists():
        _git(ROOT, "clone", "--quiet", "--shared", "--no-checkout", ".", str(folder))
    _git(folder, "checkout", "--quiet", "--detach", commit)
    return folder


def checkout(source: str) -> Path:
    """Returns the built folder of `source`: a checkout, an unpacked release tarball or a commit.

    A commit is built once, below build/bench, with this Python and its own packages.
    Errors: CalledProcessError.
    """
    folder = Path(source).resolve()
    if is_archive(folder):
        return folder
    if not (folder / "tools/setup.sh").exists():
        folder = clone(source, ROOT / "build" / "bench")
    env = os.environ | {"PYTHON": os.path.realpath(sys.executable)}
    subprocess.run(["sh", "tools/setup.sh", "run"], cwd=folder, env=env, check=True)
    return folder


def describe(folder: Path) -> str:
    """Names the commit of a checkout, and says if its files were changed."""
    if is_archive(folder):
        return f"the tarball {folder.name}"
    try:
        return _git(folder, "describe", "--always", "--dirty")
    except FileNotFoundError, subprocess.CalledProcessError:  # no Git, or no checkout
        return "unknown"


def switch_to(folder: Path, node: Node) -> None:
    """Makes a node run the code in `folder`, and never that in the current directory."""
    # The tests' own launcher may have another path in that version.
    start = node.argv.index(CLI[0])
    node.argv[start : start + len(CLI)] = [str(python_of(folder)), "-m", "kvnode"]
    node.env |= {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}


def _git(folder: Path, *words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=folder, text=True).strip()
