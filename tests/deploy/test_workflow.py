"""Checks the GitHub workflows with actionlint."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.support.programs import program

WORKFLOWS = Path(__file__).resolve().parents[2] / ".github/workflows"


@pytest.mark.deploy
def test_actionlint_accepts_the_workflows() -> None:
    subprocess.run([program("actionlint"), *WORKFLOWS.iterdir()], check=True)
