"""Checks the Helm chart's values, and its objects against a real kube-apiserver."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvnode import __version__
from kvnode.base.errors import UnavailableError
from kvnode.cli.commands.backup import backup
from kvnode.config.loader import load_config
from kvnode.server.bootstrap import bootstrap_record
from tests.deploy.kubernetes import CHART, ApiServer, Namespace, api_server, of_kind, render, run
from tests.support.servers.programs import program

pytestmark = pytest.mark.deploy

EVERYTHING = {
    "members": 5,
    "image": {"repository": "registry.example/kvnode", "tag": "1", "pullSecrets": ["pull"]},
    "storage": {"size": "20Gi", "className": "fast"},
    "tls": {"serverSecret": "server", "clientSecret": "client", "peerSecret": "peer"},
    "nativeSecret": "native",
    "networkPolicy": True,
    "flags": {
        "quota-backend-bytes": 4 << 30,
        "auto-compaction-retention": "1GiB",
        "pre-vote": False,
    },
    "backup": {"archive": "/backups/kvnode", "claim": "backups", "envSecret": "login"},
    "antiAffinity": "preferred",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "storage", "operator": "Exists"}],
    "priorityClassName": "system-cluster-critical",
    "podAnnotations": {"prometheus.io/scrape": "true"},
}
ARCHIVER = {
    "archive": "s3://bucket/kvnode",
    "follow": True,
    "envSecret": "s3",
    "identitySecret": "age",
    "encryptTo": ["age1first", "ssh-ed25519 second"],
}
VALUES = {
    "defaults": {},
    "everything": EVERYTHING,
    "maintenance": EVERYTHING | {"maintenance": [0, 4]},
    "archiver": EVERYTHING | {"backup": ARCHIVER},
    "passwords": {
        "tls": {"serverSecret": "a", "clientSecret": "b", "requireClientCertificates": False},
        "backup": {"archive": "s3://bucket/kvnode", "serviceAccountName": "default"},
    },
}


def pods_of(objects: list[Any]) -> list[Any]:
    """Returns the pods among the objects, and one pod of each controller."""
    pods = of_kind(objects, "Pod")
    for job in of_kind(objects, "CronJob"):
        pods.append(job["spec"]["jobTemplate"]["spec"]["template"])
    pods += [found["spec"]["template"] for found in of_kind(objects, "Deployment")]
    pods += [found["spec"]["template"] for found in of_kind(objects, "Job")]
    (members,) = of_kind(objects, "StatefulSet")
    member = members["spec"]["template"]
    member["spec"]["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "a"}})
    return [*pods, member]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with api_server(tmp_path_factory.mktemp("kubernetes")) as made:
        yield made


@pytest.fixture
def namespace(server: ApiServer, tmp_path: Path) -> Namespace:
    return server.new_namespace(re.sub("[^a-z0-9]", "", tmp_path.name))


# --- rendering ------------------------------------------------------------------------------------


def test_lint() -> None:
    run(program("helm"), "lint", "--strict", CHART)
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == __version__


def test_the_network_policy_closes_only_the_peer_port() -> None:
    """Evaluates the rules. No network plugin enforces them here."""
    assert not of_kind(render({}), "NetworkPolicy")
    objects = render(EVERYTHING)
    [policy] = (found["spec"] for found in of_kind(objects, "NetworkPolicy"))
    *others, member = pods_of(objects)
    others += pods_of(render(VALUES["maintenance"]))[:-1] + pods_of(render({}, release="other"))

    def selects(peer: Any, pod: Any) -> bool:
        return peer["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()

    def closed_ports(source: Any) -> set[int]:
        closed = set(range(1, 65536))
        for rule in policy["ingress"]:
            if "from" not in rule or any(selects(peer, source) for peer in rule["from"]):
                for span in rule["ports"]:
                    closed -= set(range(span["port"], span.get("endPort", span["port"]) + 1))
        return closed

    assert policy["policyTypes"] == ["Ingress"]
    assert selects(policy, member) and not closed_ports(member)
    for pod in others:
        assert not selects(policy, pod) and closed_ports(pod) == {2380}


@pytest.mark.parametrize(
    "values, wrong",
    [
        ({"members": 4}, "members"),
        ({"replicas": 3}, "replicas"),
        ({"tls": {"serverSecret": "server"}}, "clientSecret"),
        ({"tls": {"clientSecret": "client"}}, "clientSecret"),
        ({"backup": {"archive": "/backups"}}, "archive"),  # It would end with its pod.
        ({"backup": {"archive": "/tmp", "claim": "backups"}}, "archive"),
        ({"backup": {"follow": True}}, "archive"),
        ({"backup": ARCHIVER | {"keep": 30}}, "keep"),
        ({"backup": ARCHIVER | {"encryptTo": ["AGE-SECRET-KEY-1"]}}, "encryptTo"),
        ({"flags": {"force-new-cluster": True}}, "force-new-cluster"),
        ({"flags": {"initial-cluster-state": "new"}}, "initial-cluster-state"),
        ({"flags": {"-name": "a"}}, "-name"),
        ({"maintenance": [5]}, "maintenance"),
        ({"monitoring": {"serviceMonitor": True}}, "serviceMonitor"),
    ],
)
def test_the_schema_refuses(values: object, wrong: str) -> None:
    with pytest.raises(AssertionError, match=rf"(?s)schema.*{wrong}\b"):
        render(values)


def test_an_install_and_an_upgrade_render_the_same() -> None:
    """Argo CD renders every sync as an install, and without access to the cluster."""
    assert render(EVERYTHING) == render(EVERYTHING, "--is-upgrade")
    assert not any("lookup" in path.read_text() for path in (CHART / "templates").iterdir())


@pytest.mark.parametrize("name", VALUES)
def test_kvnode_accepts_the_flags(name: str) -> None:
    (container,) = pods_of(render(VALUES[name]))[-1]["spec"]["containers"]
    flags = [flag.replace("$(POD_NAME)", "kvnode-2") for flag in container["args"]]
    loaded = load_config(flags, {variable["name"]: "x" for variable in container["env"]})
    assert loaded.warnings == []
    assert loaded.origin["gateways"] == "flag --gateways"
    urls = loaded.config.cluster_members()
    assert urls["kvnode-2"] == list(loaded.config.initial_advertise_peer_urls)
    assert len(urls) == VALUES[name].get("members", 3)


@pytest.mark.parametrize(
    "flags, retention",
    [
        ({}, "256MiB"),
        ({"pre-vote": False}, "256MiB"),
        ({"auto-compaction-retention": "0"}, "0"),
    ],
)
def test_history_is_compacted_unless_that_is_turned_off(flags: object, retention: str) -> None:
    (container,) = pods_of(render({"flags": flags}))[-1]["spec"]["containers"]
    assert f"--auto-compaction-retention={retention}" in container["args"]


@pytest.mark.parametrize("account", ["", "cloud"])
def test_only_a_maintenance_pod_among_the_tools_may_write_the_record(account: str) -> None:
    values = {"backup": {"archive": "s3://bucket", "serviceAccountName": account}}
    objects = render(values | {"maintenance": [0]})
    maintenance, job, _ = (pod["spec"] for pod in pods_of(objects))
    (binding,) = of_kind(objects, "RoleBinding")
    assert maintenance["serviceAccountName"] in [row["name"] for row in binding["subjects"]]
    assert maintenance["serviceAccountName"] == (account or "kvnode")
    assert maintenance["automountServiceAccountToken"]
    assert not job["automountServiceAccountToken"]
    assert job.get("serviceAccountName", "") == account
    assert len(of_kind(render(values), "RoleBinding")[0]["subjects"]) == 1


@pytest.mark.parametrize("follow", [False, True])
def test_a_job_or_the_archiver_encrypts_without_the_private_key(follow: bool) -> None:
    objects = render({"backup": ARCHIVER | {"follow": follow}, "maintenance": [0]})
    maintenance, storing, member = pods_of(objects)
    (container,) = storing["spec"]["containers"]
    args = backup[""].parse("backup", container["command"][2:])
    assert (args.follow, args.encrypt_to) == (follow, "age1first,ssh-ed25519 second")
    assert container["envFrom"] == [{"secretRef": {"name": "s3"}}]
    assert ['"age"' in json.dumps(pod) for pod in (maintenance, storing, member)] == [
        True,
        False,
        False,
    ]
    assert [found["spec"]["replicas"] for found in of_kind(objects, "Deployment")] == [0] * follow


def test_a_client_certificate_does_not_make_a_member() -> None:
    """cert-manager's users often have one issuer for all certificates."""

    def allowed(values: object) -> list[str]:
        (container,) = pods_of(render(values))[-1]["spec"]["containers"]
        return [flag for flag in container["args"] if flag.startswith("--peer-cert-allowed")]

    assert allowed(EVERYTHING) == [
        "--peer-cert-allowed-hostname=kvnode-0.kvnode-members.default.svc.cluster.local"
    ]
    own = {"flags": {"peer-cert-allowed-cn": "member"}}
    assert allowed(EVERYTHING | own) == ["--peer-cert-allowed-cn=member"]


def test_selectors_match_only_members() -> None:
    objects = render(VALUES["maintenance"])
    selectors = [
        manifest["spec"]["selector"]
        for manifest in objects
        if "selector" in manifest.get("spec", ())
    ]
    labels = [pod["metadata"]["labels"].items() for pod in pods_of(objects)]
    assert len(selectors) == 4
    for selector in selectors:
        wanted = selector.get("matchLabels", selector).items()
        assert [wanted <= found for found in labels] == [False, False, False, True]


# --- the API server -------------------------------------------------------------------------------


@pytest.mark.parametrize("name", VALUES)
def test_the_api_server_accepts_the_objects_and_their_pods(namespace: Namespace, name: str) -> None:
    objects = render(VALUES[name], f"--namespace={namespace.name}", release="a" * 53)
    namespace.create({"apiVersion": "v1", "kind": "List", "items": objects}, "--validate=strict")
    for pod in pods_of(objects):
        pod |= {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pod"}}
        namespace.create(pod, "--dry-run=server")


def test_an_upgrade_cannot_change_the_peer_urls(namespace: Namespace) -> None:
    namespace.release({})
    namespace.release({"members": 5, "image": {"tag": "2"}})
    for values in ({"tls": {"peerSecret": "peer"}}, {"clusterDomain": "other.local"}):
        with pytest.raises(AssertionError, match="Forbidden: updates to statefulset spec"):
            namespace.release(values)


def test_the_bootstrap_record(
    namespace: Namespace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def acquire(value: str, key: str = "key", force: bool = False) -> str | None:
        return bootstrap_record.acquire("kvnode-founding", key, value, force)

    namespace.release({})
    monkeypatch.setattr(bootstrap_record, "SERVICE_ACCOUNT", tmp_path)
    monkeypatch.setattr(bootstrap_record, "TIMEOUT_SECONDS", 60)
    for name, value in namespace.write_service_account("kvnode", tmp_path).items():
        monkeypatch.setenv(name, value)

    with ThreadPoolExecutor(8) as pool:
        results = dict(zip("abcdefgh", pool.map(acquire, "abcdefgh"), strict=True))
    ((winner, uid),) = [(value, uid) for value, uid in results.items() if uid]
    assert acquire(winner) == acquire("other", key="second") == uid

    namespace.release({"members": 5})
    namespace.helm("rollback", "kvnode")
    namespace.helm("uninstall", "kvnode")
    with pytest.raises(UnavailableError, match=r"Unauthorized|forbidden"):
        acquire("late")
    namespace.release({})
    namespace.write_service_account("kvnode", tmp_path)
    assert acquire("late") is None
    assert acquire("late", force=True) == uid and acquire(winner) is None
    assert namespace.get("configmap/kvnode-founding")["data"] == {"key": "late", "second": "other"}

    with pytest.raises(UnavailableError, match="forbidden"):
        bootstrap_record.acquire("another", "key", "value")
    namespace.kubectl("delete", "configmap/kvnode-founding")
    assert acquire("new") not in (None, uid)
