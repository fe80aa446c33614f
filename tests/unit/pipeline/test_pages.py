"""Runs the examples of docs/guides/publish-files.md and the README, and checks their output."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.node import ROOT, Node
from tests.support.pages import CONSOLE, PYTHON, check_console


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("page", ["docs/guides/publish-files.md", "README.md"])
def test_examples_print_the_documented_output(page: str, tmp_path: Path) -> None:
    text = (ROOT / page).read_text()
    blocks = CONSOLE.findall(text)
    last = max(number for number, block in enumerate(blocks) if "kvnode import" in block)
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    with Node(tmp_path / "data") as node:
        variables = {"KVNODE_ENDPOINTS": node.address,
                     "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

        def run(*words: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run(words, cwd=tmp_path, env=os.environ | variables, text=True,
                                  stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=120)

        check_console(blocks[: last + 1], run)
        for code, printed in PYTHON.findall(text):
            code = code.replace("127.0.0.1:2379", node.address)
            assert run(sys.executable, "-c", code).stdout == printed
