"""Records what a real Kubernetes control plane asks of etcd, and prints a summary.

    .venv/bin/python -m bench.record_kubernetes > bench/kubernetes_recording.txt

kvnode/loadgen/workloads/kubernetes.yaml is derived from that summary. The API server, the
controller manager and the scheduler are real. The kubelets and the users are played here. A run
takes 12 minutes, because the API server compacts for the first time after ten.
"""

from __future__ import annotations

import http.client
import itertools
import json
import statistics
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from kvnode.proto import rpc_pb2
from tests.deploy.kubernetes import SECONDS_MAX, ApiServer, run
from tests.support.servers.authority import client_context
from tests.support.servers.etcd import Etcd
from tests.support.servers.process import Server
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

NODES, DEPLOYMENTS, REPLICAS = 20, 10, 10
SETTLE_SECONDS, RECORD_SECONDS = 90, 600
LEASE_SECONDS, STATUS_SECONDS = 10, 300  # the kubelet's defaults
ROLLOUT_SECONDS = 120
"""Per node, that replaces as many pods as 20 a second do in the largest cluster, of 5,000 nodes."""
LIST_SECONDS, PAGE = 20, 25
PODS = "/api/v1/namespaces/default/pods"
APPS = "/apis/apps/v1/namespaces/default/deployments"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"


class Message(NamedTuple):
    """A request, or a response of a watch. `size` is that of the value written or the response."""

    at: float
    shape: str
    resource: str
    size: int


def resource_of(key: bytes) -> str:
    parts = key.decode().removeprefix("/registry/").split("/")
    return "/".join(parts[:2] if parts[0] in ("leases", "services") else parts[:1]).rstrip("/")


def options_of(request: Any, *names: str) -> str:
    return "".join(f" {name}" for name in names if getattr(request, name))


class Proxy(grpc.GenericRpcHandler):
    """Passes calls on to etcd, and notes each message."""

    def __init__(self, address: str) -> None:
        self.messages: list[Message] = []
        self.watches: dict[tuple[int, int], str] = {}  # the open ones, by stream and id
        self.peers: set[str] = set()
        self._streams = itertools.count()
        self._channel = grpc.insecure_channel(address)
        self.server = grpc.server(
            ThreadPoolExecutor(400), [self], options=[("grpc.http2.max_ping_strikes", 0)]
        )
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"

    def note(self, shape: str, key: bytes = b"", size: int = 0) -> None:
        self.messages.append(Message(time.monotonic(), shape, resource_of(key), size))

    def service(self, details: Any) -> Any:
        name = details.method.rpartition("/")[2]
        if name == "Watch":
            return grpc.stream_stream_rpc_method_handler(self._watch)

        def call(request: bytes, context: Any) -> bytes:
            self.peers.add(context.peer())
            try:
                response = self._channel.unary_unary(details.method)(request)
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())
            self._note_call(name, request, response)
            return response

        return grpc.unary_unary_rpc_method_handler(call)

    def _note_call(self, name: str, request: bytes, response: bytes) -> None:
        if name == "Range":
            read = rpc_pb2.RangeRequest.FromString(request)
            shape = "Range" + options_of(
                read, "range_end", "revision", "serializable", "keys_only", "count_only"
            )
            if read.range_end and read.limit:
                shape += f" limit={read.limit}"
            elif not read.range_end and not rpc_pb2.RangeResponse.FromString(response).count:
                shape += ", no such key"  # mostly to learn the current revision
            self.note(shape, read.key, len(response))
        elif name == "Txn":
            txn = rpc_pb2.TxnRequest.FromString(request)
            put = txn.success[0].request_put
            shape = "update" if txn.compare[0].mod_revision else "create"
            if not rpc_pb2.TxnResponse.FromString(response).succeeded:
                shape = "conflict"
            elif not put.key:
                shape = "delete"
            self.note(f"Txn {shape}{options_of(put, 'lease')}", txn.compare[0].key, len(put.value))
        elif name == "Compact":
            self.note(f"Compact physical={rpc_pb2.CompactionRequest.FromString(request).physical}")
        else:
            self.note(name)

    def _watch(self, requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        stream, creates, keys = next(self._streams), [], {}

        def forward() -> Iterator[bytes]:
            for data in requests:
                request = rpc_pb2.WatchRequest.FromString(data)
                if request.HasField("create_request"):
                    creates.append(request.create_request)
                self.note(f"Watch {request.WhichOneof('request_union')}")
                yield data

        call = self._channel.stream_stream("/etcdserverpb.Watch/Watch")(forward())
        context.add_callback(call.cancel)
        try:
            for data in call:
                response = rpc_pb2.WatchResponse.FromString(data)
                if response.created:
                    create = creates[len(keys)]
                    keys[response.watch_id] = create.key
                    self.watches[stream, response.watch_id] = "watch" + options_of(
                        create, "range_end", "prev_kv", "progress_notify", "fragment"
                    )
                elif response.canceled:
                    self.watches.pop((stream, response.watch_id), None)
                elif response.events:
                    self.note("<- events", keys[response.watch_id], len(data))
                else:
                    self.note("<- progress, " + ("asked" if response.watch_id < 0 else "unasked"))
                yield data
        except grpc.RpcError:
            return  # the API server has closed the stream
        finally:
            for watch_id in keys:
                self.watches.pop((stream, watch_id), None)


def now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def conditions(**statuses: bool) -> list[dict[str, str]]:
    return [
        {"type": name, "status": str(status), "lastTransitionTime": now()}
        for name, status in statuses.items()
    ]


def node_status() -> dict[str, Any]:
    """A kubelet reports at most 50 images, which are most of a node's bytes."""
    resources = {"cpu": "16", "memory": "64Gi", "pods": "110"}
    images = [f"registry.example.com/team/service-{number}" for number in range(50)]
    healthy = conditions(Ready=True, MemoryPressure=False, DiskPressure=False, PIDPressure=False)
    return {
        "capacity": resources,
        "allocatable": resources,
        "conditions": [condition | {"lastHeartbeatTime": now()} for condition in healthy],
        "images": [
            {"names": [f"{image}@sha256:{'0' * 64}", f"{image}:1.0.0"], "sizeBytes": 10**8}
            for image in images
        ],
    }


def deployment(name: str) -> dict[str, Any]:
    probe = {"httpGet": {"path": "/healthz", "port": 8080}}
    container = {
        "name": "app",
        "image": "registry.example.com/team/service-1:1.0.0",
        "ports": [{"containerPort": 8080}],
        "livenessProbe": probe,
        "readinessProbe": probe,
        "env": [{"name": f"SETTING_{number}", "value": "x" * 30} for number in range(20)],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
    }
    return {
        "metadata": {"name": name},
        "spec": {
            "replicas": REPLICAS,
            "selector": {"matchLabels": {"app": name}},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"containers": [container]},
            },
        },
    }


class Actors:
    """The kubelets, a user who rolls out deployments, and one who lists pods in pages."""

    def __init__(self, server: ApiServer) -> None:
        self._http = http.client.HTTPSConnection(
            server.host,
            server.port,
            timeout=SECONDS_MAX,
            context=client_context(server.ca.root.cert),
        )
        self._leases, self._started, self._numbers = [], set(), itertools.count(1)
        for number in range(NODES):
            named = {"metadata": {"name": f"node-{number}"}}
            self._send("POST", "/api/v1/nodes", named | {"status": node_status()})
            self._leases.append(
                self._send(
                    "POST",
                    LEASES,
                    named
                    | {"spec": {"holderIdentity": f"node-{number}", "leaseDurationSeconds": 40}},
                )
            )
        for number in range(DEPLOYMENTS):
            self._send("POST", APPS, deployment(f"app-{number}"))
            self._send(
                "POST",
                "/api/v1/namespaces/default/services",
                {
                    "metadata": {"name": f"app-{number}"},
                    "spec": {"selector": {"app": f"app-{number}"}, "ports": [{"port": 8080}]},
                },
            )

    def _send(self, method: str, path: str, body: object = None) -> Any:
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        self._http.request(
            method,
            path,
            body and json.dumps(body),
            {"Authorization": "Bearer admin-token", "Content-Type": f"application/{kind}"},
        )
        response = self._http.getresponse()
        document = json.load(response)
        assert response.status < 300 or response.status == 404, document  # a pod may be gone
        return document

    def act(self, second: int) -> None:
        """Does what is due in this second."""
        for number in range(second % LEASE_SECONDS, NODES, LEASE_SECONDS):
            self._leases[number]["spec"]["renewTime"] = now()
            self._leases[number] = self._send(
                "PUT", f"{LEASES}/node-{number}", self._leases[number]
            )
        for number in range(second % STATUS_SECONDS, NODES, STATUS_SECONDS):
            self._send("PATCH", f"/api/v1/nodes/node-{number}/status", {"status": node_status()})
        if second % ROLLOUT_SECONDS == 0:
            self._send(
                "PATCH",
                f"{APPS}/app-{second // ROLLOUT_SECONDS % DEPLOYMENTS}",
                {"spec": {"template": {"metadata": {"annotations": {"restartedAt": now()}}}}},
            )
        if second % LIST_SECONDS == 0:
            page = self._send("GET", f"{PODS}?limit={PAGE}")
            while token := page["metadata"].get("continue"):
                page = self._send("GET", f"{PODS}?limit={PAGE}&continue={token}")
        if second % 2 == 0:  # from the cache, so etcd sees as little of it as of a watch
            for pod in self._send("GET", f"{PODS}?resourceVersion=0")["items"]:
                self._follow(pod)

    def _follow(self, pod: dict[str, Any]) -> None:
        name = pod["metadata"]["name"]
        if "deletionTimestamp" in pod["metadata"]:
            self._event(pod, "Killing")
            self._report(name, "Succeeded", False, {"terminated": {"exitCode": 0}})
            self._send("DELETE", f"{PODS}/{name}", {"gracePeriodSeconds": 0})
        elif "nodeName" in pod["spec"] and name not in self._started:
            self._started.add(name)
            self._report(name, "Pending", False, {"waiting": {"reason": "ContainerCreating"}})
            for reason in ("Pulled", "Created", "Started"):
                self._event(pod, reason)
            for ready in (False, True):
                self._report(name, "Running", ready, {"running": {"startedAt": now()}})

    def _report(self, name: str, phase: str, ready: bool, state: object) -> None:
        """A kubelet reads a pod before each change of its status."""
        self._send("GET", f"{PODS}/{name}")
        address = "10.244.{}.{}".format(*divmod(hash(name) % 65536, 256))
        self._send(
            "PATCH",
            f"{PODS}/{name}/status",
            {
                "status": {
                    "phase": phase,
                    "podIP": address,
                    "hostIP": "10.0.0.1",
                    "startTime": now(),
                    "conditions": conditions(
                        Initialized=True,
                        PodReadyToStartContainers=True,
                        ContainersReady=ready,
                        Ready=ready,
                    ),
                    "containerStatuses": [
                        {
                            "name": "app",
                            "ready": ready,
                            "state": state,
                            "image": "service-1:1.0.0",
                            "imageID": f"sha256:{'0' * 64}",
                            "containerID": f"containerd://{'0' * 64}",
                        }
                    ],
                }
            },
        )

    def _event(self, pod: dict[str, Any], reason: str) -> None:
        about = {field: pod["metadata"][field] for field in ("name", "namespace", "uid")}
        self._send(
            "POST",
            "/api/v1/namespaces/default/events",
            {
                "metadata": {"name": f"{about['name']}.{next(self._numbers):016x}"},
                "involvedObject": about | {"kind": "Pod", "apiVersion": "v1"},
                "type": "Normal",
                "reason": reason,
                "message": f"{reason} container app",
                "count": 1,
                "source": {"component": "kubelet", "host": pod["spec"]["nodeName"]},
                "firstTimestamp": now(),
                "lastTimestamp": now(),
            },
        )


def summary(proxy: Proxy, since: float) -> Iterator[str]:
    """Yields lines. "(others)" stands for the unwritten resources, and for all leases at once."""
    yield (
        f"{run(program('kube-apiserver'), '--version').strip()}, {RECORD_SECONDS} s, "
        f"{NODES} nodes, {DEPLOYMENTS * REPLICAS} pods, {len(proxy.peers)} connections"
    )
    yield f"{len({stream for stream, _ in proxy.watches})} watch streams, with:"
    for shape, count in Counter(proxy.watches.values()).most_common():
        yield f"{count:7}  {shape}"
    messages = [message for message in proxy.messages if message.at >= since]
    changed = {message.resource for message in messages if message.shape.startswith("Txn")}
    rows = defaultdict(list)
    for _, shape, resource, size in messages:
        rows[shape, resource if resource in changed or not resource else "(others)"].append(size)
    yield f"\n{'count':>7}  {'message':38}{'resource':24}bytes: least, median, most"
    for (shape, resource), sizes in sorted(rows.items()):
        spread = f"{min(sizes)}, {statistics.median_low(sizes)}, {max(sizes)}" * any(sizes)
        yield f"{len(sizes):7}  {shape:38}{resource:24}{spread}".rstrip()


def main() -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        etcd = Etcd(folder / "etcd")
        stack.enter_context(etcd)
        proxy = Proxy(etcd.address)
        proxy.server.start()
        stack.callback(proxy.server.stop, 0)
        api = ApiServer(folder, [f"--etcd-servers=http://{proxy.address}"], "127.0.0.1")
        # As in a real cluster, it registers its own address, which may not be on loopback.
        api.argv += ["--endpoint-reconciler-type=lease", "--advertise-address=192.0.2.1"]
        stack.callback(api.kill)
        api.start(SECONDS_MAX)
        wait_until(api.is_ready, "the API server is ready", SECONDS_MAX)
        for name in ("kube-controller-manager", "kube-scheduler"):
            server = Server(
                [str(program(name)), f"--kubeconfig={api.kubeconfig}", "--secure-port=0"],
                lambda line: "acquired lease" in line,
            )
            stack.callback(server.kill)
            server.start(SECONDS_MAX)
        actors, start = Actors(api), time.monotonic()
        for second in range(1, SETTLE_SECONDS + RECORD_SECONDS + 1):
            time.sleep(max(start + second - time.monotonic(), 0))
            actors.act(second)
        print(*summary(proxy, start + SETTLE_SECONDS), sep="\n")


if __name__ == "__main__":
    main()
