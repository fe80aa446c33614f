"""Runs each test in in_networks in its own network, mount and PID namespaces."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tests.support.netns import inside, missing

FILE = Path(__file__).with_name("in_networks.py")
NAMES = [
    node.name for node in ast.parse(FILE.read_text()).body
    if isinstance(node, ast.FunctionDef) and node.name.startswith("test_")
]


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize("name", NAMES)
def test_under_network_faults(name: str) -> None:
    if reason := missing():
        print(f"skipped: {reason}")
        pytest.skip(reason)
    print(inside(FILE, name))
