"""Finds or builds real etcd and runs it on loopback, for tests and benchmarks.

Binaries are looked up in $KVNODE_PEERS, ~/.cache/kvnode-peers and tests/peers/bin, in that order. A
missing binary is built from the Go module tests/peers into tests/peers/bin, which takes about a
minute the first time. A name such as `etcd@3.5` means the release that tests/peers/older pins.
"""

import fcntl
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.servers.node import Node
from tests.support.servers.process import Server, free_ports

PEERS = Path(__file__).resolve().parents[2] / "peers"
VERSION = "3.7.5"
BUILD_SECONDS_MAX = 900
QUOTA_BYTES = 16 << 30

enabled = True  # `make test` turns all these programs off
_build_errors: dict[str, str] = {}


def find(name: str, build: bool = True) -> Path | None:
    """Returns the path of a program in tests/peers, or None if it cannot be found or built.

    With KVNODE_REQUIRE_ETCD=1, a program that cannot be built raises RuntimeError.
    """
    if not enabled:
        return None
    found = _existing(name)
    if found or not build:
        return found
    go = _find_go()
    if go and name not in _build_errors:
        (PEERS / "bin").mkdir(exist_ok=True)
        with open(PEERS / "bin" / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # another worker may be building it
            found = _existing(name) or _build(name, go)
    if found is None and os.environ.get("KVNODE_REQUIRE_ETCD") == "1":
        raise RuntimeError(f"KVNODE_REQUIRE_ETCD is set, and {name} is missing: {why_missing()}")
    return found


def require(name: str) -> Path:
    """Returns the path of a program in tests/peers, or skips the test."""
    return find(name) or pytest.skip(why_missing())


def build_all() -> None:
    """Builds the programs that are missing, so that no test has to wait for Go."""
    for source in sorted(PEERS.glob("*/main.go")):
        find(source.parent.name)


def etcdctl_or_kvnode() -> list[str]:
    """Returns the command line of etcdctl, or else of kvnode, which has the same commands."""
    program = find("etcdctl")
    return [str(program)] if program else [sys.executable, "-m", "kvnode"]


def server_kinds() -> list[type[Node | Etcd]]:
    """Returns Node, followed by Etcd if this machine has it."""
    return [Node, Etcd] if find("etcd") else [Node]


def _run_go(go: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Uses the installed toolchain, because a test must never download another Go."""
    return subprocess.run(
        [go, *arguments],
        cwd=PEERS,
        text=True,
        capture_output=True,
        timeout=BUILD_SECONDS_MAX,
        env=os.environ | {"GOTOOLCHAIN": "local"},
    )


def module_folder(module: str) -> Path:
    """Returns the files of a Go module, or skips the test. Without @VERSION, go.mod decides."""
    if not (go := _find_go()):
        pytest.skip(why_missing())
    done = _run_go(go, "mod", "download", "-json", module)
    if done.returncode != 0:
        pytest.skip(f"Go could not download {module}: {done.stdout}{done.stderr}")
    return Path(json.loads(done.stdout)["Dir"])


def _find_go() -> str | None:
    return shutil.which("go") or shutil.which("go", path="/usr/local/go/bin")


def _sources(name: str) -> tuple[Path, Path]:
    """Returns a program's folder, and the file that pins its modules."""
    program, _, release = name.partition("@")
    return PEERS / program, PEERS / (f"older/{release}.mod" if release else "go.mod")


def _existing(name: str) -> Path | None:
    """Returns the path of an existing binary, ignoring stale builds in tests/peers/bin."""
    cache = Path.home() / ".cache" / "kvnode-peers"
    package, pins = _sources(name)
    for location in filter(None, (os.environ.get("KVNODE_PEERS"), cache, PEERS / "bin")):
        path = Path(location) / name
        newest = max(p.stat().st_mtime for p in [pins, *package.glob("*.go")])
        own = Path(location) == PEERS / "bin"
        if os.access(path, os.X_OK) and not (own and path.stat().st_mtime < newest):
            return path
    return None


def _build(name: str, go: str) -> Path | None:
    """Builds the program and moves it into place atomically. Go may be too old, or offline."""
    path, half = PEERS / "bin" / name, PEERS / "bin" / f"{name}.half"
    package, pins = _sources(name)
    done = _run_go(go, "build", "-buildvcs=false", f"-modfile={pins}", "-o", str(half), package)
    if done.returncode != 0:
        _build_errors[name] = done.stderr.strip().rpartition("\n")[2]
        return None
    return half.replace(path)


def why_missing() -> str:
    """Returns the message to show when `find` returns None."""
    if not enabled:
        return "needs etcd or a Go program, so it should have the mark `full`"
    advice = f"needs etcd {VERSION} or a Go program: install Go 1.27, and the tests build them"
    return "; ".join([advice, *sorted(set(_build_errors.values()))])


def _is_ready(line: str) -> bool:
    if "ready to serve client requests" not in line:
        return False
    try:
        return json.loads(line)["msg"] == "ready to serve client requests"
    except ValueError, KeyError:
        return False


class Etcd(Server):
    """A restartable etcd with its default fsync setting and a raised quota.

    `cluster` is its --initial-cluster. If that is empty, it runs as a single member.
    `host` and `prefix` are as for `Node`. `release` is a name for `find`, such as etcd@3.5.
    """

    name = "etcd"

    def __init__(
        self,
        data_dir: Path,
        *flags: str,
        member: str = "peer",
        peer_url: str = "",
        cluster: str = "",
        host: str = "127.0.0.1",
        prefix: Sequence[str] = (),
        release: str = "etcd",
    ) -> None:
        program = find(release)
        if program is None:
            raise RuntimeError(why_missing())
        self.data_dir = data_dir
        self.port, peer = free_ports(2)
        self.endpoint = self.address = f"{host}:{self.port}"
        client_url = f"http://{self.endpoint}"
        self.peer_url = peer_url = peer_url or f"http://{host}:{peer}"
        super().__init__(
            [
                *prefix,
                str(program),
                "--name",
                member,
                "--data-dir",
                str(data_dir),
                "--listen-client-urls",
                client_url,
                "--advertise-client-urls",
                client_url,
                "--listen-peer-urls",
                peer_url,
                "--initial-advertise-peer-urls",
                peer_url,
                "--initial-cluster",
                cluster or f"{member}={peer_url}",
                "--quota-backend-bytes",
                str(QUOTA_BYTES),
                "--log-level",
                "info",
                *flags,
            ],
            _is_ready,
        )

    def ctl(self, *words: str) -> str:
        """Runs etcdctl against this server and returns its standard output."""
        program = find("etcdctl")
        assert program is not None
        return subprocess.run(
            [str(program), "--endpoints", self.endpoint, "--command-timeout", "600s", *words],
            check=True,
            capture_output=True,
            text=True,
        ).stdout


class EtcdMember(Server):
    """An initial member of an etcd cluster."""

    name = "etcd"

    def __init__(self, data_dir: Path, name: str, port: int, peer_url: str, members: str) -> None:
        program = find("etcd")
        if program is None:
            raise RuntimeError(why_missing())
        self.port, self.peer_url = port, peer_url
        host = peer_url.partition("://")[2].rpartition(":")[0]
        self.client_url = client_url = f"http://{host}:{port}"
        self.host = host
        super().__init__(
            [
                str(program),
                "--name",
                name,
                "--data-dir",
                str(data_dir),
                "--listen-client-urls",
                client_url,
                "--advertise-client-urls",
                client_url,
                "--listen-peer-urls",
                peer_url,
                "--initial-advertise-peer-urls",
                peer_url,
                "--initial-cluster",
                members,
                "--log-level",
                "info",
                "--unsafe-no-fsync",
            ],
            _is_ready,
        )


def etcd_cluster(folder: Path, count: int, host: str = "127.0.0.1") -> list[EtcdMember]:
    """Returns the initial members n0, n1, ... of an etcd cluster without starting them."""
    ports = free_ports(2 * count)
    urls = [f"http://{host}:{port}" for port in ports[count:]]
    members = ",".join(f"n{i}={url}" for i, url in enumerate(urls))
    return [EtcdMember(folder / f"n{i}", f"n{i}", ports[i], urls[i], members) for i in range(count)]
