"""Runs the nodes and the commands of this checkout, or of the previous version."""

import os
import shlex
import subprocess
import tomllib
from dataclasses import dataclass
from pathlib import Path

import pytest

from bench.harness.other_build import PYTHON, checkout
from kvnode import __version__
from tests.support.clients.commands import Done
from tests.support.paths import ROOT
from tests.support.plugins.skips import need_programs
from tests.support.servers.node import CLI
from tests.support.servers.process import Server

PREVIOUS_VERSION = "0.9.0"
"""The only version from which a rolling upgrade is supported."""
PREVIOUS_COMMIT = "7ffe361b"


@dataclass
class Build:
    """A built checkout. `cli` is its own launcher, which reads the variables KVNODE_TEST_*."""

    version: str
    folder: Path
    cli: list[str]

    @classmethod
    def of(cls, folder: Path) -> Build:
        version = tomllib.loads((folder / "pyproject.toml").read_text())["project"]["version"]
        return cls(version, folder, [str(folder / PYTHON), *CLI[1:]])

    @property
    def env(self) -> dict[str, str]:
        return {"PYTHONPATH": str(self.folder), "PYTHONSAFEPATH": "1"}

    def adopt[SomeServer: Server](self, server: SomeServer) -> SomeServer:
        """Makes a stopped node or command run this build from its next start on."""
        server.argv[: len(CLI)] = self.cli
        server.env |= self.env
        return server

    def run(self, script: str) -> Done:
        """Runs a shell script in which `kvnode` is this build. It ends at the first failure."""
        done = subprocess.run(
            ["sh", "-ec", f'kvnode() {{ {shlex.join(self.cli)} "$@"; }}\n{script}'],
            env=os.environ | self.env,
            capture_output=True,
        )
        return Done(done.returncode, done.stdout, done.stderr.decode())

    def output(self, script: str) -> str:
        """Like `run`, for a script that must succeed. Returns both of its outputs."""
        done = self.run(script)
        assert done.status == 0, f"{self.version}: {script}\n{done.out.decode()}{done.err}"
        return done.out.decode() + done.err


NEW = Build(__version__, ROOT, CLI)


def build_release(version: str, commit: str) -> Build:
    """Builds a release, which takes minutes at first. Without its commit, it skips the test."""
    need_programs("git")
    if subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT).returncode:
        pytest.skip("needs Git's whole history")
    build = Build.of(checkout(commit))
    assert build.version == version
    return build


def build_previous() -> Build:
    return build_release(PREVIOUS_VERSION, PREVIOUS_COMMIT)
