"""Checks the GitHub workflows with actionlint."""

import subprocess

import pytest

from tests.support.paths import ROOT
from tests.support.servers.programs import program

WORKFLOWS = [*(ROOT / ".github/workflows").iterdir(), ROOT / "examples/github_actions.yml"]


@pytest.mark.deploy
def test_actionlint_accepts_the_workflows() -> None:
    subprocess.run([program("actionlint"), *WORKFLOWS], check=True)
