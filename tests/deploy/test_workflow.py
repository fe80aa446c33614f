"""Checks the GitHub workflow with actionlint."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.deploy.programs import program

WORKFLOW = Path(__file__).resolve().parents[2] / ".github/workflows/ci.yml"


@pytest.mark.deploy
def test_actionlint_accepts_the_workflow() -> None:
    subprocess.run([program("actionlint"), WORKFLOW], check=True)
