"""Tests the chart's PodMonitor and PrometheusRule with a real API server and a real Prometheus.

The API server has the Prometheus Operator's schemas. The operator itself does not run, so
`scrape_job` takes its place.
"""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.deploy.kubernetes import CHART, ApiServer, Namespace, api_server, of_kind, render
from tests.deploy.prometheus import scraping
from tests.support.files.archives import ArchiverProcess
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster
from tests.support.servers.etcd import module_folder
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.deploy

OPERATOR = "github.com/prometheus-operator/prometheus-operator@v0.96.0"
MONITORING = {"podMonitor": True, "prometheusRule": True, "labels": {"release": "prometheus"}}
VALUES = {
    "monitoring": MONITORING,
    "tls": {"serverSecret": "server", "clientSecret": "client"},
    "backup": {"archive": "s3://bucket", "follow": True},
}
LONGEST_RELEASE = "a" * 53
"""The names of its objects are cut before "kvnode"."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    schemas = module_folder(OPERATOR) / "example/prometheus-operator-crd"
    with api_server(tmp_path_factory.mktemp("kubernetes")) as made:
        default = Namespace(made, "default")
        for kind in ("podmonitors", "prometheusrules"):
            default.kubectl("create", f"--filename={schemas}/monitoring.coreos.com_{kind}.yaml")
        default.kubectl("wait", "--for=condition=Established", "--timeout=120s", "crd", "--all")
        yield made


def scrape_job(monitor: Any, server: ApiServer) -> object:
    """Returns the job that the operator makes of a PodMonitor."""
    namespace, selector = monitor["metadata"]["namespace"], monitor["spec"]["selector"]
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint.keys() == {"port", "relabelings"}, "this function knows no other fields"
    wanted = selector["matchLabels"] | {
        row["key"]: "|".join(row["values"]) for row in selector["matchExpressions"]
    }
    kept = {f"label_{re.sub(r'[./]', '_', key)}": value for key, value in wanted.items()}
    kept["container_port_name"] = endpoint["port"]
    copied = {"namespace": "namespace", "container": "pod_container_name", "pod": "pod_name"}
    spellings = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
    return {
        "job_name": f"podMonitor/{namespace}/{monitor['metadata']['name']}/0",
        "kubernetes_sd_configs": [
            {
                "role": "pod",
                "kubeconfig_file": str(server.kubeconfig),
                "namespaces": {"names": [namespace]},
            }
        ],
        "relabel_configs": [
            *(
                {
                    "action": "keep",
                    "source_labels": [f"__meta_kubernetes_pod_{key}"],
                    "regex": value,
                }
                for key, value in kept.items()
            ),
            *(
                {"source_labels": [f"__meta_kubernetes_{source}"], "target_label": label}
                for label, source in copied.items()
            ),
            *(
                {spellings.get(key, key): value for key, value in step.items()}
                for step in endpoint["relabelings"]
            ),
        ],
    }


def create_pod(namespace: Namespace, controller: Any, name: str, port: int | None) -> None:
    """Creates a controller's pod, whose metrics are at a local port. Without one it is Pending."""
    template = json.loads(json.dumps(controller["spec"]["template"]))
    template["metadata"]["name"] = name
    template["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
    for declared in template["spec"]["containers"][0]["ports"]:
        if port and declared["containerPort"] == 2381:
            declared["containerPort"] = port
    namespace.create({"apiVersion": "v1", "kind": "Pod", **template})
    if port:
        status = json.dumps({"status": {"phase": "Running", "podIP": "127.0.0.1"}})
        namespace.kubectl("patch", "pod", name, "--subresource=status", f"--patch={status}")


@pytest.mark.parametrize(
    "monitoring, kinds",
    [
        ({}, []),
        (None, []),  # as after --reuse-values from a chart that had no such settings
        ({"podMonitor": True}, ["PodMonitor"]),
        ({"prometheusRule": True, "labels": None}, ["PrometheusRule"]),
    ],
)
def test_each_object_is_optional(monitoring: object, kinds: list[str]) -> None:
    objects = render({"monitoring": monitoring})
    assert [found["kind"] for found in objects if "coreos" in found["apiVersion"]] == kinds


@pytest.mark.parametrize("release", ["kvnode", "true", LONGEST_RELEASE])
def test_the_schemas_of_the_operator_accept_the_objects(server: ApiServer, release: str) -> None:
    namespace = server.new_namespace(f"schema-{release}")
    objects = render(VALUES, f"--namespace={namespace.name}", release=release)
    namespace.create({"apiVersion": "v1", "kind": "List", "items": objects}, "--validate=strict")
    (monitor,), (rules,) = (
        namespace.get(kind)["items"] for kind in ("podmonitors", "prometheusrules")
    )
    assert rules["spec"] == yaml.safe_load((CHART / "alerts.yml").read_text())
    for found in (monitor, rules):
        assert found["metadata"]["labels"]["release"] == "prometheus"


def test_prometheus_scrapes_the_pods_and_notices_when_they_are_gone(
    server: ApiServer, tmp_path: Path
) -> None:
    namespace = server.new_namespace("shop")
    objects = render(VALUES, "--namespace=shop", release=LONGEST_RELEASE)
    namespace.create({"apiVersion": "v1", "kind": "List", "items": objects})
    (members,), (deployment,) = (of_kind(objects, kind) for kind in ("StatefulSet", "Deployment"))
    (monitor,), (rules,) = (of_kind(objects, kind) for kind in ("PodMonitor", "PrometheusRule"))
    (tmp_path / "rules.yml").write_text(json.dumps(rules["spec"]))
    name = members["metadata"]["name"]

    cluster = Cluster(tmp_path, 3)
    cluster.use_mutual_tls(Authority(tmp_path))
    ports = {f"{name}-{number}": port for number, port in enumerate(free_ports(3))}
    for node, port in zip(cluster.nodes, ports.values(), strict=True):
        node.argv.append(f"--listen-metrics-urls=http://127.0.0.1:{port}")
    login = cluster.credentials
    archiver = ArchiverProcess(
        tmp_path / "archive",
        f"https://{cluster.nodes[0].address}",
        *(f"--cacert={login.cacert}", f"--cert={login.cert}", f"--key={login.key}"),
    )
    archiver_port = int(archiver.address.partition(":")[2])

    with ExitStack() as stack:
        for process in (cluster, archiver):
            stack.callback(process.kill)
            process.start()
        for pod, port in ports.items():
            create_pod(namespace, members, pod, port)
        create_pod(namespace, deployment, "archiver-x7k2p", archiver_port)
        other_release = render(VALUES, "--namespace=shop", release="other")
        create_pod(namespace, *of_kind(other_release, "Deployment"), "other", archiver_port)
        prometheus = stack.enter_context(
            scraping(tmp_path, [scrape_job(monitor, server)], tmp_path / "rules.yml")
        )

        def targets() -> dict[str, float]:
            rows = prometheus.query(f'up{{job="kvnode/shop/{LONGEST_RELEASE}", pod=""}}')
            return {labels["instance"]: value for labels, value in rows}

        wait_until(lambda: targets() == dict.fromkeys([*ports, f"{name}-archiver"], 1), pause=0.5)
        assert len(prometheus.get("targets", state="active")["activeTargets"]) == 4
        wait_until(lambda: prometheus.has_data("sum(etcd_server_has_leader) == 3"), pause=0.5)
        assert not prometheus.alerts("KvnodeClusterDown")

        for pod in ports:
            namespace.kubectl("delete", "pod", pod)
            create_pod(namespace, members, pod, port=None)
        (alert,) = wait_until(lambda: prometheus.alerts("KvnodeClusterDown"), pause=0.5)
        assert alert["labels"]["namespace"] == "shop"
        assert list(targets()) == [f"{name}-archiver"]

        namespace.kubectl("delete", "pod", f"{name}-0")
        create_pod(namespace, members, f"{name}-0", ports[f"{name}-0"])
        wait_until(lambda: not prometheus.alerts("KvnodeClusterDown"), pause=0.5)
