"""An etcd cluster as the guide expects it: with units, mutual TLS and users.

A machine is a folder, with its own etc, var and run, and its own ports on loopback.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from tests.support.migration.guide import MEMBERS, STAND_INS, THIS_KVNODE, Machine, Operator
from tests.support.servers import etcd
from tests.support.servers.authority import Authority
from tests.support.servers.manifests import as_variables
from tests.support.servers.process import free_ports

RELEASES = {"3.5": "etcd@3.5", "3.6": "etcd@3.6", "3.7": "etcd"}
"""The name in tests/peers of each release."""
USER = "app:secret"
UNIT = "[Service]\nEnvironmentFile={root}/etc/default/etcd\nExecStart={etcd} $DAEMON_ARGS\n"
ADD_USERS = f"""
etcdctl user add root:PASSWORD
etcdctl user grant-role root root
etcdctl role add app
etcdctl role grant-permission app readwrite "" --prefix
etcdctl user add {USER}
etcdctl user grant-role app app
etcdctl auth enable
"""


class Installation:
    """The addresses, certificates and settings of the members n1, n2, ..."""

    def __init__(self, folder: Path, release: str, count: int) -> None:
        self.release = release
        self.names = [f"n{number + 1}" for number in range(count)]
        self.urls = {name: f"https://127.0.0.1:{free_ports(1)[0]}" for name in self.names}
        self.endpoints = ",".join(self.urls.values())
        self._peer_urls = {name: f"https://127.0.0.1:{free_ports(1)[0]}" for name in self.names}
        self._members = ",".join(f"{name}={url}" for name, url in self._peer_urls.items())
        self.authority = authority = Authority(folder)
        self._member, app = authority.member(), authority.issue("app")
        self.credentials = Credentials(authority.root.cert, app.cert, app.key)
        self.client_flags = [
            f"--endpoints={self.endpoints}",
            f"--cacert={authority.root.cert}",
            f"--cert={app.cert}",
            f"--key={app.key}",
        ]

    def client(self, name: str) -> Client:
        """Returns a client of one member, whose certificate names the user `app`."""
        return Client(self.urls[name], timeout=120, credentials=self.credentials)

    def settings(self, name: str) -> dict[str, str]:
        """Returns a member's flags, except for its directory."""
        tls = {
            "cert-file": str(self._member.cert),
            "key-file": str(self._member.key),
            "trusted-ca-file": str(self.credentials.cacert),
            "client-cert-auth": "true",
        }
        return {
            "name": name,
            "listen-client-urls": self.urls[name],
            "advertise-client-urls": self.urls[name],
            "listen-peer-urls": self._peer_urls[name],
            "initial-advertise-peer-urls": self._peer_urls[name],
            "initial-cluster": self._members,
            **tls,
            **{f"peer-{flag}": value for flag, value in tls.items()},
        }

    def own(self, name: str) -> dict[str, str]:
        """Returns what replaces the examples of the guides on a member's machine."""
        return {
            MEMBERS: self._members,
            "https://10.0.0.1:2379": self.urls[name],
            "https://10.0.0.1:2380": self._peer_urls[name],
            "--name n1": f"--name {name}",
            "--target-version 3.7": f"--target-version {self.release}",
            "/etc/etcd/ca.crt": str(self.credentials.cacert),
            "/etc/etcd/client.crt": str(self.credentials.cert),
            "/etc/etcd/client.key": str(self.credentials.key),
            "etcdutl": str(etcd.require("etcdutl")),
            # A flag, because `etcdctl put` sets its deadline before it reads the environment.
            "etcdctl": " ".join(
                [str(etcd.require("etcdctl")), "--command-timeout=30s", *self.client_flags]
            ),
        }


def start_etcd(machines: list[Machine]) -> None:
    """Starts a new cluster, and turns authentication on."""
    for machine in machines:
        machine.run("systemctl start etcd")
    machines[0].wait_for("etcdctl endpoint health", "")
    machines[0].run(ADD_USERS)


def _machine(
    root: Path, site: Installation, settings: Mapping[str, str], kvnode: Mapping[str, str]
) -> Machine:
    for folder in ("etc/default", "etc/systemd/system", "run"):
        (root / folder).mkdir(parents=True)
    flags = {**site.settings(root.name), "data-dir": f"{root}/var/lib/etcd", **settings}
    (root / "etc/default/etcd").write_text(as_variables(flags))
    unit = UNIT.format(root=root, etcd=etcd.require(RELEASES[site.release]))
    (root / "etc/systemd/system/etcd.service").write_text(unit)
    folders = {folder: f"{root}{folder}" for folder in ("/etc/", "/var/", "/run/")}
    return Machine(
        ["env", f"MACHINE={root}", f"PATH={STAND_INS}:{os.defpath}"],
        site.own(root.name) | dict(kvnode) | folders,
    )


@contextmanager
def running_etcd(
    folder: Path,
    release: str = "3.7",
    count: int = 3,
    settings: Mapping[str, str] | None = None,
    kvnode: Mapping[str, str] = THIS_KVNODE,
) -> Iterator[tuple[Installation, Operator]]:
    """Runs etcd with these extra flags. After a failure, it prints the end of each unit's log.

    `kvnode` says which folder replaces KVNODE_BIN in the guides.
    """
    site = Installation(folder, release, count)
    machines = [_machine(folder / name, site, settings or {}, kvnode) for name in site.names]
    try:
        start_etcd(machines)
        yield site, Operator(machines)
    except BaseException:
        for machine in machines:
            print(machine.run("tail -n 25 /run/*.log | cut -c-300"))
        raise
    finally:
        for unit in ("kvnode-migrator", "kvnode", "etcd"):
            for machine in machines:
                machine.run(f"systemctl kill --signal=KILL {unit}; systemctl stop {unit}")
