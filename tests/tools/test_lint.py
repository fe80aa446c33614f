"""Runs the quick structure and style checks of `make lint`.

mypy and cython-lint are left out because they take a sixth as long as the whole test suite.
`.ci/run` runs them before the tests, through `make lint`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tools import checks
from tools.checks import CHECKS


@pytest.mark.parametrize("name", sorted(CHECKS.keys() - {"mypy", "cython-lint"}))
def test_check_passes(name: str) -> None:
    found = CHECKS[name]()
    assert not found, "\n".join(found)


@pytest.fixture
def core(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty folder of _core, in a tree that the checks read instead of the project."""
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    folder = tmp_path / "kvnode/_core/raft"
    folder.mkdir(parents=True)
    return folder


@pytest.mark.parametrize("suffix", [".pyx", ".pxd", ".pyi", ".py"])
@pytest.mark.parametrize(("text", "name"), [
    ("from kvnode.raft.node import Node", "kvnode.raft.node.Node"),
    ("from kvnode.net.link cimport (\n    Peer as P,  # a, b\n)", "kvnode.net.link.Peer"),
    ("from kvnode import base, \\\n    server", "kvnode.server"),
    ("from ...net import frames", "kvnode.net.frames"),
    ("def f():\n    import os, kvnode.proto as proto", "kvnode.proto"),
    ("cimport kvnode.basement", "kvnode.basement"),
    ("import kvnode", "kvnode"),
])
def test_core_must_not_import_upward(core: Path, suffix: str, text: str, name: str) -> None:
    allowed = "from kvnode.base import ids\nfrom kvnode._core.log cimport x\nfrom . import types\n"
    (core / f"log{suffix}").write_text(allowed + text)
    assert checks.check_core() == [f"kvnode/_core/raft/log{suffix}: _core must not import {name}"]


def test_a_cycle_through_a_stub_is_found(core: Path) -> None:
    (core / "a.pxd").write_text("from kvnode._core.raft.b cimport B")
    assert not checks.check_cycles()
    (core / "b.pyi").write_text("from kvnode._core.raft import a")
    assert checks.check_cycles()
