"""Tests the output of `make wheel` outside the repository.

The wheel must run a node and a client in a clean environment, and the sdist must build.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.process import Server, free_ports

CLIENT = """
import sys
import kvnode
for endpoint in sys.argv[1:]:
    with kvnode.connect(endpoint) as client:
        client.put("from", "python")
"""


class Installed:
    """A clean virtual environment outside the repository."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        subprocess.run([sys.executable, "-m", "venv", folder / "env"], check=True)
        self.env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    def run(self, command: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a program that is installed in the environment."""
        return subprocess.run([self.folder / "env" / "bin" / command, *words], cwd=self.folder,
                              env=self.env, capture_output=True, text=True)

    def install(self, what: str) -> None:
        """Installs a package with pip, using only binary wheels."""
        done = self.run("pip", "install", "-q", "--only-binary=:all:", what)
        assert done.returncode == 0, done.stderr


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the output of `make wheel`."""
    folder = tmp_path_factory.mktemp("dist")
    subprocess.run(["make", "--assume-old=setup", "wheel", f"VENV={sys.prefix}", f"DIST={folder}"],
                   cwd=ROOT, check=True)
    return folder


@pytest.mark.slow(seconds=180)
def test_wheel_provides_server_and_client(dist: Path, tmp_path: Path) -> None:
    (made,) = dist.glob("kvnode-*-manylinux*.whl")
    with zipfile.ZipFile(made) as archive:
        assert [name for name in archive.namelist() if not name.startswith("kvnode")] == []
    installed = Installed(tmp_path)
    installed.install(str(made))
    alone = installed.run("pip", "list", "--format=freeze").stdout.split()
    names = {line.partition("=")[0] for line in alone}
    assert names <= {"kvnode", "dnspython", "pyzmq", "pip", "setuptools"}
    said = installed.run("kvnode", "serve")
    assert said.returncode == 1
    assert "pip install 'kvnode[server]'" in said.stderr

    installed.install(f"{made}[server]")
    port, zmq_port, peer_port = free_ports(3)
    node = Server(
        [
            str(tmp_path / "env/bin/kvnode"), "serve", "--data-dir", str(tmp_path / "data"),
            "--listen-client-urls", f"http://127.0.0.1:{port}",
            "--listen-zmq-urls", f"tcp://127.0.0.1:{zmq_port}",
            "--listen-peer-urls", f"http://127.0.0.1:{peer_port}",
        ],
        lambda line: '"msg":"ready"' in line, {"PYTHONPATH": ""},
    )
    with node:
        endpoint = f"tcp://127.0.0.1:{zmq_port}"
        done = installed.run("python", "-c", CLIENT, endpoint, f"http://127.0.0.1:{port}")
        assert done.returncode == 0, done.stderr
        got = installed.run("kvnode", "--endpoints", endpoint, "get", "from")
        assert got.stdout == "from\npython\n", got.stderr


@pytest.mark.slow(seconds=180)
def test_source_distribution_builds(dist: Path, tmp_path: Path) -> None:
    """Builds two representative extensions: one in C, and one in C++ that uses a library."""
    (packed,) = dist.glob("kvnode-*.tar.gz")
    with tarfile.open(packed) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    for pattern in ("*.pyx", "*.pxd", "*.h", "*.proto", "*.pyi", "*.py"):
        here = {str(path.relative_to(ROOT)) for path in (ROOT / "kvnode").rglob(pattern)}
        assert here <= names, sorted(here - names)
    subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation",
         "-w", tmp_path, packed],
        check=True, env={**os.environ, "KVNODE_EXT": "crc32c,web_calls"},
    )
    assert list(tmp_path.glob("*.whl"))
