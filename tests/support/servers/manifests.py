"""Describes how common deployment tools start etcd, so that tests can start kvnode the same way.

The functions produce one member's files, flags and environment as kubeadm, k3s, Bitnami's chart and
the systemd units of etcd and Debian would. Callers: tests/cluster/in_manifests, test_drop_in.

Each `Machine` has its own network, so it uses etcd's default ports. Its paths are under a test
folder instead of /.
"""

import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.support.servers.authority import CLIENT, SERVER, Authority

CHART_DOMAIN = "etcd-headless.default.svc.cluster.local"


class Machine(NamedTuple):
    """A host name, an address, and the folder that serves as the machine's root directory."""

    name: str
    address: str
    root: Path

    @property
    def peer(self) -> str:
        """The machine's NAME=URL entry in --initial-cluster."""
        return f"{self.name}=https://{self.address}:2380"

    def file(self, path: str, text: str) -> Path:
        """Writes a file that only its owner can access."""
        made = self.root / path
        made.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        made.write_text(text)
        made.chmod(0o600)
        return made


def certify(
    ca: Authority,
    machine: Machine,
    folder: str,
    authorities: Sequence[str],
    *names: str,
    cert: str = "{}.crt",
    key: str = "{}.key",
) -> None:
    """Installs certificates on a machine.

    The CA certificate is copied to each name in `authorities`. Each of `names` gets a new
    certificate that is valid as both server and client.
    """
    pki = machine.root / folder
    pki.mkdir(parents=True)
    for name in authorities:
        (pki / name).write_bytes(ca.root.cert.read_bytes())
    for name in names:
        made = ca.issue(
            f"{machine.name}-{name}",
            uses=(SERVER, CLIENT),
            hosts=("localhost", "127.0.0.1", machine.address, f"{machine.name}.{CHART_DOMAIN}"),
        )
        made.cert.rename(pki / cert.format(name))
        made.key.rename(pki / key.format(name))


class Start(NamedTuple):
    """The arguments and environment variables of an `etcd` command."""

    flags: Sequence[str] = ()
    env: Mapping[str, str] = {}


# --- kubeadm: the static pod of a control-plane node ----------------------------------------------

KUBEADM_PKI = "etc/kubernetes/pki/etcd"
KUBEADM_PROBES = ("http://127.0.0.1:2381/livez", "http://127.0.0.1:2381/readyz")


def kubeadm(machine: Machine, members: Iterable[str]) -> Start:
    """`members` lists NAME=URL of all members, including this one. A sole member bootstraps."""
    pki, client = machine.root / KUBEADM_PKI, f"https://{machine.address}:2379"
    peer = f"https://{machine.address}:2380"
    cluster = ",".join(members)
    flags = {
        "advertise-client-urls": client,
        "cert-file": pki / "server.crt",
        "client-cert-auth": "true",
        "data-dir": machine.root / "var/lib/etcd",
        "feature-gates": "InitialCorruptCheck=true",
        "initial-advertise-peer-urls": peer,
        "initial-cluster": cluster,
        **({"initial-cluster-state": "existing"} if "," in cluster else {}),
        "key-file": pki / "server.key",
        "listen-client-urls": f"https://127.0.0.1:2379,{client}",
        "listen-metrics-urls": "http://127.0.0.1:2381",
        "listen-peer-urls": peer,
        "name": machine.name,
        "peer-cert-file": pki / "peer.crt",
        "peer-client-cert-auth": "true",
        "peer-key-file": pki / "peer.key",
        "peer-trusted-ca-file": pki / "ca.crt",
        "snapshot-count": "10000",
        "trusted-ca-file": pki / "ca.crt",
        "watch-progress-notify-interval": "5s",
    }
    return Start([f"--{name}={value}" for name, value in flags.items()])


# --- k3s: the configuration file of its embedded etcd ---------------------------------------------

K3S_PKI = "var/lib/rancher/k3s/server/tls/etcd"


def k3s(machine: Machine, members: Iterable[str]) -> Start:
    """`members` is as for kubeadm. k3s keeps the files `config` and `name` in the data
    directory."""
    pki, data = machine.root / K3S_PKI, "var/lib/rancher/k3s/server/db/etcd"
    cluster, ip = ",".join(members), machine.address
    state = "existing" if "," in cluster else "new"
    machine.file(f"{data}/name", machine.name)
    file = machine.file(
        f"{data}/config",
        f"""\
advertise-client-urls: https://{ip}:2379
client-transport-security:
  cert-file: {pki}/server-client.crt
  client-cert-auth: true
  key-file: {pki}/server-client.key
  trusted-ca-file: {pki}/server-ca.crt
data-dir: {machine.root / data}
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
heartbeat-interval: 500
initial-advertise-peer-urls: https://{ip}:2380
initial-cluster: {cluster}
initial-cluster-state: {state}
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379,https://{ip}:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://{ip}:2380
log-outputs:
- stderr
logger: zap
name: {machine.name}
peer-transport-security:
  cert-file: {pki}/peer-server-client.crt
  client-cert-auth: true
  key-file: {pki}/peer-server-client.key
  trusted-ca-file: {pki}/peer-ca.crt
snapshot-count: 10000
socket-options:
  reuse-address: true
  reuse-port: true
""",
    )
    return Start(["--config-file", str(file)])


# --- Bitnami's chart: a stateful set of pods ------------------------------------------------------

CHART_PASSWORD = "Ax9kQ2mZ"


def chart(machine: Machine, members: Sequence[Machine]) -> Start:
    """Configures client TLS, self-signed peer certificates and the root user."""
    certs, host = machine.root / "opt/bitnami/etcd/certs", f"{machine.name}.{CHART_DOMAIN}"
    variables = {
        "ADVERTISE_CLIENT_URLS": f"https://{host}:2379,https://etcd.default.svc.cluster.local:2379",
        "AUTH_TOKEN": f"jwt,priv-key={certs}/token/jwt-token.pem,sign-method=RS256,ttl=10m",
        "CERT_FILE": f"{certs}/client/cert.pem",
        "CLUSTER_DOMAIN": CHART_DOMAIN,
        "DATA_DIR": str(machine.root / "bitnami/etcd/data"),
        "DISASTER_RECOVERY": "no",
        "INITIAL_ADVERTISE_PEER_URLS": f"https://{host}:2380",
        "INITIAL_CLUSTER": ",".join(
            f"{member.name}=https://{member.name}.{CHART_DOMAIN}:2380" for member in members
        ),
        "INITIAL_CLUSTER_STATE": "new",
        "INITIAL_CLUSTER_TOKEN": "etcd-cluster-k8s",
        "KEY_FILE": f"{certs}/client/key.pem",
        "LISTEN_CLIENT_URLS": "https://0.0.0.0:2379",
        "LISTEN_PEER_URLS": "https://0.0.0.0:2380",
        "LOG_LEVEL": "info",
        "NAME": machine.name,
        "ON_K8S": "yes",
        "PEER_AUTO_TLS": "true",
        "ROOT_PASSWORD": CHART_PASSWORD,
        "START_FROM_SNAPSHOT": "no",
        "TRUSTED_CA_FILE": f"{certs}/client/ca.crt",
    }
    return Start(env={f"ETCD_{name}": value for name, value in variables.items()})


# --- systemd: a unit, and the operator's settings -------------------------------------------------

ETCD_UNIT = {
    "Environment": "ETCD_DATA_DIR=/var/lib/etcd ETCD_NAME=%m",
    "ExecStart": "/usr/bin/etcd",
}
"""The unit that etcd ships. %m is the machine id."""

DEBIAN_UNIT = {
    "Environment": "DAEMON_ARGS= ETCD_NAME=%H ETCD_DATA_DIR=/var/lib/etcd/default",
    "EnvironmentFile": "/etc/default/etcd",
    "ExecStart": "/usr/bin/etcd $DAEMON_ARGS",
}
"""The unit that Debian ships. %H is the host name."""

OWN_PKI = "etc/etcd/pki"


def owned(machine: Machine, members: Iterable[str]) -> dict[str, str]:
    """Returns the flags that an operator sets when following etcd's documentation."""
    pki, ip = machine.root / OWN_PKI, machine.address
    return {
        "initial-advertise-peer-urls": f"https://{ip}:2380",
        "listen-peer-urls": f"https://{ip}:2380",
        "listen-client-urls": f"https://{ip}:2379,https://127.0.0.1:2379",
        "advertise-client-urls": f"https://{ip}:2379",
        "initial-cluster-token": "etcd-cluster-1",
        "initial-cluster": ",".join(members),
        "initial-cluster-state": "new",
        "client-cert-auth": "true",
        "trusted-ca-file": f"{pki}/ca.pem",
        "cert-file": f"{pki}/server.pem",
        "key-file": f"{pki}/server-key.pem",
        "peer-client-cert-auth": "true",
        "peer-trusted-ca-file": f"{pki}/ca.pem",
        "peer-cert-file": f"{pki}/peer.pem",
        "peer-key-file": f"{pki}/peer-key.pem",
    }


def as_variables(settings: Mapping[str, str]) -> str:
    """Formats the settings as an environment file."""
    return "".join(
        f'ETCD_{name.upper().replace("-", "_")}="{value}"\n' for name, value in settings.items()
    )


def as_file(settings: Mapping[str, str]) -> str:
    """Formats the settings as an etcd configuration file."""
    sections = {"": "", "client-transport-security": "", "peer-transport-security": ""}
    for name, value in settings.items():
        of_peers = name.startswith("peer-")
        secret = name.endswith(("-file", "cert-auth"))
        section = f"{'peer' if of_peers else 'client'}-transport-security" if secret else ""
        key = name.removeprefix("peer-") if secret else name
        sections[section] += f"{'  ' if secret else ''}{key}: {value}\n"
    return "".join(f"{section}:\n{text}" if section else text for section, text in sections.items())


def unit(made: Mapping[str, str], machine: Machine, more: str = "") -> Start:
    """Expands a unit like systemd. `more` is the environment file or a drop-in's Environment=."""
    env = dict(
        word.split("=", 1)
        for word in [*made["Environment"].split(), *shlex.split(more, comments=True)]
    )
    env = {name: re.sub("%[Hm]", machine.name, value) for name, value in env.items()}
    env["ETCD_DATA_DIR"] = f"{machine.root}{env['ETCD_DATA_DIR']}"
    words = made["ExecStart"].split()[1:]
    return Start([part for word in words for part in env[word[1:]].split()], env)
