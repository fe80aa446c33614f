"""Runs the commands in docs/guides/add-users.md in order and checks their output."""

import os
import re
import shlex
from pathlib import Path

import pytest

from kvnode.cli.main import run
from tests.support.paths import ROOT
from tests.support.servers.node import Node

PAGE = ROOT / "docs/guides/add-users.md"


def steps() -> list[tuple[str, str]]:
    """Returns (command, expected output) for each command on the page."""
    blocks = re.findall(r"^```console\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    found = []
    for block in blocks:
        for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            command, _, printed = part.partition("\n")
            found.append((command, printed))
    return found


@pytest.mark.smoke
def test_commands_print_the_documented_output(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with Node(tmp_path / "demo", "--bcrypt-cost=4") as node:
        monkeypatch.setenv("KVNODE_ENDPOINTS", node.endpoint)
        for command, printed in steps():
            words = shlex.split(command)
            if words[0] == "export":
                for word in words[1:]:
                    monkeypatch.setenv(*word.split("=", 1))
                continue
            assert words[0] == "kvnode"
            run(words[1:])
            assert "".join(capfd.readouterr()) == printed, command
    assert len(steps()) > 15 and os.environ["ETCDCTL_USER"] == "root"
