"""Describes what a row was measured with: the day, the commit, its Python and the machine."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from pathlib import Path

from bench.harness import other_build
from bench.harness.rows import ROOT
from kvnode.loadgen.results import describe_machine


def describe_run(other: Path | None = None, own: Path | None = None) -> str:
    """Returns one line. `other` is the baseline's checkout, and `own` one that replaces this."""
    python = other_build.python_of(own) if own else Path(sys.executable)
    builds = _describe_build(own or ROOT, python)
    if other:
        builds += f" against {_describe_build(other, other_build.python_of(other))}"
    machine = describe_machine()
    if processor := re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text()):
        machine += f" of {processor[1]}"
    return f"{time.strftime('%Y-%m-%d')}, commit {builds}, {machine}"


def _describe_build(folder: Path, python: Path) -> str:
    version = subprocess.check_output([python, "--version"], text=True).strip()
    return f"{other_build.describe(folder)} on {version}"
