"""Runs Patroni against kvnode and etcd, with TLS and authentication.

Patroni manages two real PostgreSQL servers: a primary and a standby.
"""

import contextlib
import json
import os
import signal
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from kvnode.cli.main import run as ctl
from tests.ecosystem import programs
from tests.ecosystem.suite import Result, add_result, need
from tests.ecosystem.targets import TARGETS, serve
from tests.support.clients.users import FLAGS
from tests.support.faults.certificate_chains import key_usage
from tests.support.servers.authority import CLIENT, SERVER, Authority
from tests.support.servers.process import Server, free_ports
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

SECONDS_MAX = 60.0
VERSION = "5.0.0"
USERS = (
    "user add root:secret",
    "user grant-role root root",
    "role add patroni",
    "role grant-permission patroni readwrite /service/ --prefix",
    "user add patroni:pw",
    "user grant-role patroni patroni",
    "auth enable",
)


@pytest.fixture(params=TARGETS)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[str, dict[str, str]]]:
    """Yields the server's name and the etcd3 section of Patroni's configuration."""
    # Patroni keeps Python's strict checks, which need key identifiers and the CA's key usage.
    key_id = x509.SubjectKeyIdentifier(b"ca")
    root = Authority(tmp_path).issue(
        "root", uses=(), is_authority=True, own=True, more=[key_id, key_usage("key_cert_sign")]
    )
    ca = Authority(tmp_path, root=root)
    issuer_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(key_id)
    own = ca.issue("server", uses=(SERVER, CLIENT), hosts=["127.0.0.1"], more=[issuer_id])
    # With authentication on, the JSON API rejects certificates that have a common name.
    client = ca.issue("client", cn="")
    flags = f"--cert-file={own.cert}", f"--key-file={own.key}", f"--trusted-ca-file={ca.root.cert}"
    with serve(
        request.param, tmp_path, *flags, "--client-cert-auth", *FLAGS, scheme="https"
    ) as server:
        tls = [f"--cacert={ca.root.cert}", f"--cert={client.cert}", f"--key={client.key}"]
        for line in USERS:
            assert (
                ctl([*line.split(), f"--endpoints={server.urls}", "--command-timeout=60s", *tls])
                == 0
            )
        yield (
            request.param,
            {
                "hosts": server.endpoints,
                "protocol": "https",
                "cacert": str(ca.root.cert),
                "cert": str(client.cert),
                "key": str(client.key),
                "username": "patroni",
                "password": "pw",
            },
        )


class Patroni(Server):
    """A Patroni node and the PostgreSQL server that it runs."""

    name = "patroni"

    def __init__(self, interpreter: Path, folder: Path, store: dict[str, str], name: str) -> None:
        self.rest, database = free_ports(2)
        self.data = folder / name
        settings = {
            "scope": "demo",
            "name": name,
            "etcd3": store,
            "restapi": {
                "listen": f"127.0.0.1:{self.rest}",
                "connect_address": f"127.0.0.1:{self.rest}",
            },
            "bootstrap": {
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 5},
                "initdb": ["no-sync", {"encoding": "UTF8"}],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{database}",
                "connect_address": f"127.0.0.1:{database}",
                "data_dir": str(self.data),
                "bin_dir": str(program("postgres").resolve().parent),
                "authentication": {
                    "superuser": {"username": "postgres", "password": "a"},
                    "replication": {"username": "standby", "password": "b"},
                },
                "parameters": {"unix_socket_directories": str(folder), "fsync": "off"},
            },
        }
        self.file = folder / f"{name}.yml"
        self.file.write_text(yaml.safe_dump(settings))
        # PostgreSQL refuses to run as root, so map root to another user in a namespace.
        mapped = ["unshare", "--user", "--map-user=65534", "--map-group=65534"]
        super().__init__(
            [
                *(mapped if os.geteuid() == 0 else ()),
                str(interpreter),
                "-m",
                "patroni",
                str(self.file),
            ],
            lambda line: "no action. I am" in line,
        )

    def end(self) -> None:
        """Kills Patroni and also PostgreSQL, which is not its child and would keep running."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            os.kill(int((self.data / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)
        self.kill()

    def roles(self) -> dict[str, str]:
        """Returns the roles of the running members by name, as this node sees them."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.rest}/cluster", timeout=5) as answer:
            members = json.load(answer)["members"]
        return {
            member["name"]: member["role"]
            for member in members
            if member["state"] in ("running", "streaming")
        }


@pytest.mark.clients(seconds=120)
def test_postgresql_cluster_starts(store: tuple[str, dict[str, str]]) -> None:
    program("postgres")  # installs it, or skips the test
    interpreter = Path(str(need(programs.python, "patroni")))
    server, section = store
    begun = time.monotonic()
    # Sockets need a short path. PostgreSQL processes may still write there during cleanup.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        nodes = [Patroni(interpreter, Path(name), section, f"p{at}") for at in range(2)]
        try:
            for node in nodes:
                node.start(SECONDS_MAX)
            wait_until(
                lambda: nodes[1].roles() == {"p0": "leader", "p1": "replica"},
                "a standby",
                SECONDS_MAX,
            )
        finally:
            for node in nodes:
                node.end()
    add_result(Result(f"patroni {VERSION}", server, ok=1, seconds=time.monotonic() - begun))
