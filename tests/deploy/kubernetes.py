"""A real kube-apiserver that stores its objects in kvnode, and helm and kubectl to talk to it.

There is no kubelet. tests/deploy/pods.py runs the pods instead.
"""

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import yaml

from kvnode.client.credentials import Credentials
from tests.deploy.kubelets import Kubelets
from tests.support.paths import ROOT
from tests.support.servers.authority import SERVER, Authority, client_context
from tests.support.servers.node import Node
from tests.support.servers.process import Server, free_ports
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

CHART = ROOT / "deploy" / "chart"
SECONDS_MAX = 180


def run(*words: str | Path, stdin: str = "") -> str:
    """Returns a command's output. Raises AssertionError with its errors if it fails."""
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=SECONDS_MAX)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}"
    return done.stdout


def render(values: object, *flags: str, release: str = "kvnode") -> list[Any]:
    text = run(
        program("helm"), "template", release, CHART, "--values=-", *flags, stdin=json.dumps(values)
    )
    return [found for found in yaml.safe_load_all(text) if found]


def of_kind(objects: list[Any], kind: str) -> list[Any]:
    return [found for found in objects if found["kind"] == kind]


def tls_storage_flags(endpoints: str, login: Credentials) -> list[str]:
    """Returns the flags with which an API server logs in to its store with a certificate."""
    return [
        f"--etcd-servers={endpoints}",
        f"--etcd-cafile={login.cacert}",
        f"--etcd-certfile={login.cert}",
        f"--etcd-keyfile={login.key}",
    ]


class ApiServer(Server):
    """The API server at `host`. It enforces RBAC and pod security."""

    name = "kube-apiserver"
    runs_pods = False
    enter = ()  # the words before a command that has to reach it

    def __init__(self, folder: Path, storage_flags: Sequence[str], host: str) -> None:
        self.host, (self.port,) = host, free_ports(1)
        self.ca = Authority(folder, "kubernetes-ca")
        serving = self.ca.issue("apiserver", uses=(SERVER,), hosts=(host,))
        (folder / "tokens.csv").write_text("admin-token,admin,admin,system:masters\n")
        super().__init__(
            [
                str(program("kube-apiserver")),
                *storage_flags,
                f"--bind-address={host}",
                f"--secure-port={self.port}",
                f"--advertise-address={host}",
                "--endpoint-reconciler-type=none",
                "--service-cluster-ip-range=10.96.0.0/16",
                f"--tls-cert-file={serving.cert}",
                f"--tls-private-key-file={serving.key}",
                f"--token-auth-file={folder}/tokens.csv",
                "--authorization-mode=RBAC",
                "--service-account-issuer=https://kubernetes.default.svc",
                f"--service-account-key-file={serving.cert}",
                f"--service-account-signing-key-file={serving.key}",
            ],
            lambda line: "Serving securely" in line,
        )
        self.kubeconfig = folder / "kubeconfig"
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(
            json.dumps(
                {
                    "apiVersion": "v1",
                    "kind": "Config",
                    "current-context": "test",
                    "clusters": [
                        {
                            "name": "test",
                            "cluster": {
                                "server": f"https://{host}:{self.port}",
                                "certificate-authority": str(self.ca.root.cert),
                            },
                        }
                    ],
                    "users": [{"name": "test", "user": {"token": "admin-token"}}],
                    "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                }
            )
        )

    def connect(self) -> HTTPSConnection:
        return HTTPSConnection(self.host, self.port, context=client_context(self.ca.root.cert))

    def is_ready(self) -> bool:
        try:
            return Namespace(self, "default").kubectl("get", "--raw=/readyz") == "ok"
        except AssertionError:
            assert self.running(), "\n".join(self.tail)
            return False

    def new_namespace(self, name: str) -> Namespace:
        """Creates a namespace that admits only pods of the standard "restricted"."""
        made = Namespace(self, name)
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        made.create(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        )
        made.kubectl("create", "serviceaccount", "default")
        return made


class Namespace:
    """A namespace with at most one release of the chart, named kvnode."""

    def __init__(self, server: ApiServer | Kubelets, name: str) -> None:
        self.server, self.name = server, name
        self.flags = f"--kubeconfig={server.kubeconfig}", f"--namespace={name}"

    def kubectl(self, *words: str, stdin: str = "") -> str:
        cache = f"--cache-dir={self.server.kubeconfig.parent}/cache"
        return run(*self.server.enter, program("kubectl"), *self.flags, cache, *words, stdin=stdin)

    def get(self, resource: str) -> Any:
        return json.loads(self.kubectl("get", resource, "--output=json"))

    def create(self, manifest: object, *flags: str) -> None:
        self.kubectl("create", "--filename=-", *flags, stdin=json.dumps(manifest))

    def helm(self, *words: str | Path, stdin: str = "") -> str:
        if not self.server.runs_pods:
            words += ("--no-hooks",)  # Helm would wait for their pods.
        return run(*self.server.enter, program("helm"), *self.flags, *words, stdin=stdin)

    def release(self, values: object) -> None:
        """Installs or upgrades the release."""
        self.helm("upgrade", "--install", "kvnode", CHART, "--values=-", stdin=json.dumps(values))

    def write_service_account(self, name: str, folder: Path) -> dict[str, str]:
        """Writes a service account's files as a kubelet does. Returns the pod's variables."""
        folder.mkdir(exist_ok=True)
        (folder / "token").write_text(self.kubectl("create", "token", name))
        (folder / "namespace").write_text(self.name)
        (folder / "ca.crt").write_bytes(self.server.ca.root.cert.read_bytes())
        return {
            "KUBERNETES_SERVICE_HOST": self.server.host,
            "KUBERNETES_SERVICE_PORT": str(self.server.port),
        }


@contextmanager
def api_server(folder: Path, host: str = "127.0.0.1") -> Iterator[ApiServer]:
    """Runs an API server with its files in `folder`."""
    storage = Node(folder / "storage")
    server = ApiServer(folder, [f"--etcd-servers=http://{storage.address}"], host)
    with storage:
        try:
            server.start(SECONDS_MAX)
            wait_until(server.is_ready, "the API server is ready", SECONDS_MAX)
            yield server
        finally:
            server.kill()
