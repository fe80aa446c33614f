"""Cython and the lint together refuse code that mixes the types of results."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tools import checks

PREAMBLE = """\
from kvnode._core.shared.codes cimport *
from kvnode._core.storage.store cimport *
cdef Status mix(Status rc, Code code, ItemStatus item, int number, StoreTxn txn) noexcept:
    rc = rc or STATUS_PAUSED
"""
REFUSED_BY_CYTHON = (
    "rc = code",
    "code = item",
    "code = STATUS_PAUSED",
    "rc = number",
    "rc = 1",
    "rc = TREE_KEYS",
    "rc = rc or code",
    "rc = rc if number else code",
    "number = rc == CODE_OK",
    "number = item in (STATUS_OK, STATUS_PAUSED)",
    "mix(code, code, item, number, txn)",
    "mix(rc, code, item, number, txn.handle)",
    "return code",
)
DECLARATIONS = """\
cdef enum Status:
    STATUS_OK = 0
cdef Status read(int tree) noexcept
ctypedef struct kv_store:
    Status (*commit)(void *txn) noexcept
"""


def test_cython_keeps_the_types_apart(tmp_path: Path) -> None:
    text = PREAMBLE + "".join(f"    {statement}\n" for statement in REFUSED_BY_CYTHON)
    (tmp_path / "mix.pyx").write_text(text)
    command = [sys.executable, "-m", "cython", "-I", ROOT, "mix.pyx"]
    errors = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stderr
    numbers = re.findall(r"mix.pyx:(\d+):\d+: (?:Cannot assign|Invalid types)", errors)
    refused = {text.splitlines()[int(number) - 1].strip() for number in numbers}
    assert refused == set(REFUSED_BY_CYTHON)


@pytest.mark.parametrize(
    ("body", "name"),
    [
        ("cdef int result = read(1)", "result"),
        ("cdef int i, result\n    result = ops.commit(txn)", "result"),
        ("number = (\n        other()\n        or read(f(1))\n    )", "number"),
        ("number = rc if flag else 1", "number"),
        ("if flag and number != STATUS_OK:\n        pass", "number"),
        ("if number in (STATUS_OK, 1):\n        pass", "number"),
        ("if rc < 0:\n        pass", "0"),
        ("while read(2) == 1:\n        pass", "1"),
        ("return rc", "example"),
        ("return other() or read(1)", "example"),
        ("cdef Status result = read(1)  # number = rc", None),
        ("number = <int>rc", None),
        ("return 1 if rc == STATUS_OK else must(read(1))", None),
    ],
)
def test_the_lint_finds_results_in_integers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, name: str | None
) -> None:
    monkeypatch.setattr(checks, "ROOT", tmp_path)
    (tmp_path / "kvnode").mkdir()
    (tmp_path / "kvnode/store.pxd").write_text(DECLARATIONS)
    (tmp_path / "kvnode/a.pyx").write_text(
        f"cdef int example(\n    int number, Status rc\n) noexcept:\n    {body}\n"
    )
    expected = [f"kvnode/a.pyx:1: `{name}` must have the type Status"] if name else []
    assert checks.check_results() == expected
