"""Lets Kubernetes' own controllers and scheduler act on the chart.

The nodes exist only as objects, and the test reports the pods' status in place of a kubelet.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.kubernetes import SECONDS_MAX, Namespace, api_server
from tests.support.servers.process import Server
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.deploy

CONTROLLERS = {
    "kube-controller-manager": ["--controllers=statefulset,disruption,persistentvolume-binder"],
    "kube-scheduler": [],
}


@pytest.fixture
def namespace(tmp_path: Path) -> Iterator[Namespace]:
    with api_server(tmp_path) as server, ExitStack() as stack:
        for name, flags in CONTROLLERS.items():
            controller = Server(
                [
                    str(program(name)),
                    f"--kubeconfig={server.kubeconfig}",
                    "--leader-elect=false",
                    "--secure-port=0",
                    *flags,
                ],
                bool,
            )
            controller.begin()
            stack.callback(controller.kill)
        yield server.new_namespace("shop")


def add_node(namespace: Namespace, name: str) -> None:
    namespace.create(
        {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {"allocatable": {"cpu": "8", "memory": "32Gi", "pods": "100"}},
        }
    )
    namespace.kubectl("taint", "node", name, "node.kubernetes.io/not-ready-")


def add_volume(namespace: Namespace, name: str) -> None:
    namespace.create(
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name},
            "spec": {
                "capacity": {"storage": "8Gi"},
                "accessModes": ["ReadWriteOnce"],
                "hostPath": {"path": f"/{name}"},
            },
        }
    )


def pods(namespace: Namespace) -> list[Any]:
    return namespace.get("pods")["items"]


def set_ready(namespace: Namespace, number: int, ready: bool) -> None:
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
    namespace.kubectl(
        "patch",
        f"pod/kvnode-{number}",
        "--subresource=status",
        f"--patch={json.dumps({'status': status})}",
    )


def wait_healthy(namespace: Namespace, count: int) -> None:
    wait_until(
        lambda: namespace.get("pdb/kvnode")["status"]["currentHealthy"] == count,
        f"the budget counts {count} pods",
        SECONDS_MAX,
    )


def evict(namespace: Namespace, number: int) -> None:
    """Asks for an eviction, as `kubectl drain` does, but as a dry run."""
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": f"kvnode-{number}"},
    }
    path = f"/api/v1/namespaces/{namespace.name}/pods/kvnode-{number}/eviction?dryRun=All"
    namespace.kubectl("create", f"--raw={path}", "--filename=-", stdin=json.dumps(eviction))


def test_scheduling_evictions_and_updates(namespace: Namespace) -> None:
    def nodes() -> list[str]:
        return sorted(pod["spec"].get("nodeName", "") for pod in pods(namespace))

    def deleted() -> list[str]:
        metadata = [pod["metadata"] for pod in pods(namespace)]
        return [pod["name"] for pod in metadata if "deletionTimestamp" in pod]

    for name in "abc":
        add_volume(namespace, name)
    for name in "ab":
        add_node(namespace, name)
    namespace.release({})
    # All pods are created before any is ready, and no two share a node.
    wait_until(
        lambda: nodes() == ["", "a", "b"] and "anti-affinity" in json.dumps(pods(namespace)),
        "a pod has no node",
        SECONDS_MAX,
    )
    add_node(namespace, "c")
    wait_until(lambda: nodes() == ["a", "b", "c"], "all pods have a node", SECONDS_MAX)

    for number in range(3):
        set_ready(namespace, number, number != 0)
    wait_healthy(namespace, 2)
    with pytest.raises(AssertionError, match="disruption budget"):
        evict(namespace, 1)
    set_ready(namespace, 0, True)
    wait_healthy(namespace, 3)
    evict(namespace, 1)

    namespace.release({"image": {"tag": "next"}})
    wait_until(deleted, "the update starts", SECONDS_MAX)
    wait_healthy(namespace, 2)
    assert deleted() == ["kvnode-2"]

    # The update is stuck, as in an outage. Maintenance must still stop all members.
    namespace.release({"maintenance": [2]})
    wait_until(lambda: len(deleted()) == 3, "all members stop", SECONDS_MAX)
