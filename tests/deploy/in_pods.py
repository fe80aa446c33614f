"""Runs the chart's commands through restarts, the loss of volumes, and the recovery in the docs.

pytest does not collect this file. test_chart_pods runs each test in its own network namespace.
"""

import json
import re
import shlex
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest
import zmq
from pyrage import x25519

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.base.errors import UnavailableError, UncertainError
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from tests.deploy.kubernetes import CHART, SECONDS_MAX, api_server, run
from tests.deploy.pods import Pods
from tests.support.clients.commands import KVNODE
from tests.support.faults.netns import HUB, Net
from tests.support.files.archives import wait_archived
from tests.support.paths import ROOT
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

VALUES = {
    "tls": {
        "serverSecret": "kvnode-server",
        "clientSecret": "kvnode-root",
        "peerSecret": "kvnode-peer",
    },
    "nativeSecret": "native",
    "backup": {"archive": "/backups", "claim": "backups"},
}
BOOTSTRAPPED = "the cluster was bootstrapped before (see the ConfigMap kvnode-founding)"
RECOVER = (
    "kvnode",
    "recover",
    "--yes",
    "/var/lib/kvnode/data",
    "--founding-configmap",
    "kvnode-founding",
)


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    """The pods end with the namespace that the test runs in."""
    net = Net(5)
    with api_server(tmp_path, HUB) as server:
        yield Pods(net, server.new_namespace("shop"), tmp_path)


def create_secrets_as_in_the_guide(pods: Pods, folder: Path) -> None:
    page = (ROOT / "docs/guides/deploy-with-helm.md").read_text()
    (block,) = re.findall(r"^kvnode cert create[^`]*", page, re.M)
    kubectl = shlex.join([str(program("kubectl")), *pods.namespace.flags, "--cache-dir=cache"])
    script = block.replace("kubectl", kubectl).replace("kvnode", shlex.join(KVNODE), 1)
    run("env", f"--chdir={folder}", f"PYTHONPATH={ROOT}", "bash", "-ec", script)


@pytest.fixture
def client(pods: Pods, tmp_path: Path) -> Iterator[Client]:
    """Installs three members with TLS and authentication. Yields a client of the user root."""
    create_secrets_as_in_the_guide(pods, tmp_path)
    (node_public, node_secret), (own_public, own_secret) = zmq.curve_keypair(), zmq.curve_keypair()
    pods.namespace.kubectl(
        "create",
        "secret",
        "generic",
        "native",
        f"--from-literal=secret-key={node_secret.decode()}",
        f"--from-literal=allowed-keys={own_public.decode()}",
    )
    pods.namespace.release(VALUES)
    pods.start(0, 1, 2)
    pods.wait_ready()

    (tmp_path / "own.curve").write_bytes(own_secret)
    keys = Credentials(curve_key=tmp_path / "own.curve", curve_server_key=node_public.decode())
    with Client(f"tcp://{pods.service}:2382", timeout=60, credentials=keys) as native:
        native.put("first", "1")
    endpoints = [f"https://{host}:2379" for host in pods.hosts[:3]]
    root = tmp_path / "certs/users/root"
    credentials = Credentials(root / "ca.crt", root / "client.crt", root / "client.key")
    with Client(endpoints, timeout=60, credentials=credentials) as made:
        made.user_add("root", "secret")
        made.user_grant_role("root", "root")
        made.auth_enable()
        yield made


def voters(client: Client) -> dict[str, int]:
    members = client.member_list().members
    assert not any(member.is_learner for member in members)
    return {member.name: member.id for member in members}


@contextmanager
def writing(client: Client) -> Iterator[None]:
    """Writes keys during the block. Afterwards, every acknowledged one must be there."""
    done, acknowledged = threading.Event(), set()

    def write() -> None:
        for number in count():
            with suppress(UnavailableError, UncertainError):
                client.put(key := b"load/%d" % number, b"")
                acknowledged.add(key)
            if done.wait(0.02):
                return

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert acknowledged
    assert acknowledged <= {row.key for row in client.range("load/", prefix=True).kvs}


def check_waiting(pods: Pods, numbers: list[int], why: str) -> None:
    for number in numbers:
        pods.members[number].wait_line(f"{BOOTSTRAPPED}; joining needs a quorum, but {why}")
        assert not pods.members[number].passes("readinessProbe")


@contextmanager
def stopped(pods: Pods, number: int) -> Iterator[str]:
    """Stops the cluster. Yields the pod that has this member's volume. Starts no pod afterwards."""
    upgrade = "upgrade", "kvnode", CHART, "--reuse-values"
    pods.namespace.helm(*upgrade, "--set", f"maintenance={{{number}}}")
    assert pods.namespace.get("statefulset/kvnode")["spec"]["replicas"] == 0
    pods.delete(0, 1, 2)
    yield f"kvnode-maintenance-{number}"
    pods.namespace.helm(*upgrade, "--set-json", "maintenance=[]")


@contextmanager
def maintenance(pods: Pods, number: int) -> Iterator[str]:
    """Like `stopped`, but then deletes the other volumes and starts the cluster."""
    with stopped(pods, number) as pod:
        yield pod
    pods.lose(*{0, 1, 2} - {number})
    pods.start(0, 1, 2)
    pods.wait_ready()


def restore(pods: Pods, pod: str, backup: str) -> None:
    pods.exec(
        pod,
        "sh",
        "-c",
        "mv /var/lib/kvnode/data /var/lib/kvnode/before && "
        f"kvnode backup restore {backup} --archive $BACKUPS $MEMBER_FLAGS "
        "--initial-cluster-token $(date +%s)",
    )


def test_rolling_restart_and_one_lost_volume(pods: Pods, client: Client) -> None:
    initial_members = voters(client)
    with writing(client):
        pods.namespace.release(VALUES | {"flags": {"auto-compaction-retention": "1GiB"}})
        pods.roll()
        assert voters(client) == initial_members
        pods.namespace.helm("rollback", "kvnode")
        pods.lose(0)
        pods.start(0)
        pods.wait_ready()
        pods.members[0].wait_line("as the learner")
    now = voters(client)
    assert now.pop("kvnode-0") != initial_members.pop("kvnode-0") and now == initial_members


def test_two_lost_volumes(pods: Pods, client: Client) -> None:
    pods.delete(0)  # The write then needs member 2.
    client.put("last", "1")
    pods.lose(0, 1)
    pods.start(0, 1)
    check_waiting(pods, [0, 1], f"https://{pods.hosts[2]}:2380 has no leader")
    assert pods.members[2].passes("livenessProbe")
    with maintenance(pods, 2) as pod:
        pods.exec(pod, *RECOVER)
    assert len(voters(client)) == 3
    assert client.get("last") and client.auth_status().enabled


def test_three_lost_volumes(pods: Pods, client: Client) -> None:
    (backup,) = re.findall(r"backup (\S+) is verified", pods.run_backup())
    pods.lose(0, 1, 2)
    pods.namespace.helm("uninstall", "kvnode")
    pods.namespace.release(VALUES)
    pods.start(0, 1, 2)
    check_waiting(pods, [0, 1, 2], "no other member responds")
    with maintenance(pods, 0) as pod:
        restore(pods, pod, backup)
    assert len(voters(client)) == 3
    assert client.get("first") and client.auth_status().enabled


def test_the_archiver(pods: Pods, client: Client) -> None:
    identity = x25519.Identity.generate()
    pods.namespace.kubectl(
        "create", "secret", "generic", "age", f"--from-literal=identity={identity}"
    )
    own = {"follow": True, "encryptTo": [str(identity.to_public())], "identitySecret": "age"}
    pods.namespace.release(VALUES | {"backup": VALUES["backup"] | own})
    archiver, archive = pods.start_archiver(), Archive(Folder(str(pods.folder / "backups")))
    wait_archived(archive, client)
    client.put("first", "after the snapshot")
    wait_archived(archive, client)
    assert "\nkvnode_archive_lag_seconds " in archiver.get("metrics", "/metrics", 60)
    archiver.delete()
    assert {path.suffix for path in (pods.folder / "backups").rglob("*.zst*")} == {".age"}
    with maintenance(pods, 0) as pod:
        restore(pods, pod, "")
    assert client.get("first").value == b"after the snapshot"


def test_a_restore_with_forgotten_claims(pods: Pods, client: Client) -> None:
    (backup,) = re.findall(r"backup (\S+) is verified", pods.run_backup())
    client.put("first", "after the backup")
    with stopped(pods, 0) as pod:
        restore(pods, pod, backup)
    pods.start(1, 2)  # They are a quorum of the old cluster, and start first.
    for number in (1, 2):
        pods.members[number].wait_line("the ConfigMap kvnode-founding names another cluster")
        assert not pods.members[number].passes("readinessProbe")
    pods.start(0)
    pods.members[0].wait_ready()
    assert client.get("first").value == b"1"
    counted = re.compile(r"^kvnode_cluster_id_mismatches_total [1-9]", re.MULTILINE)
    wait_until(
        lambda: counted.search(pods.members[0].get("metrics", "/metrics", 60)),
        "a mismatch",
        SECONDS_MAX,
    )
    pods.delete(1, 2)
    pods.lose(1, 2)
    pods.start(1, 2)
    pods.wait_ready()
    assert len(voters(client)) == 3


def test_a_recovery_with_forgotten_claims_is_undone(pods: Pods, client: Client) -> None:
    with stopped(pods, 0) as pod:
        pods.exec(pod, *RECOVER)
    pods.start(1, 2)
    data = {}
    for number in (1, 2):
        pods.members[number].wait_line("the cluster was recovered without this member")
        assert not pods.members[number].passes("readinessProbe")
        log = "".join(pods.members[number].tail)
        member, cluster = re.findall(r"member (\w+) of cluster (\w+) does not serve", log)[0]
        data |= {"cluster": cluster, f"member.{member}": member}
    pods.delete(1, 2)
    pods.lose(0)
    pods.namespace.kubectl(
        "patch", "configmap", "kvnode-founding", "--patch", json.dumps({"data": data})
    )
    pods.start(0, 1, 2)
    pods.wait_ready()
    assert len(voters(client)) == 3 and client.get("first")


def test_resizing_and_bootstrapping_again(pods: Pods) -> None:
    """This release has the default values."""
    pods.namespace.release({})
    pods.start(0, 1, 2)
    pods.wait_ready()
    with Client(f"http://{pods.service}:2379", timeout=60) as client:
        old = client.put("first", "1").header.cluster_id
        pods.namespace.release({"members": 5})
        pods.start(3, 4)
        pods.wait_ready()
        ids = voters(client)
        for number in (3, 4):
            client.member_remove(ids.pop(f"kvnode-{number}"))
            assert pods.members.pop(number).wait_end() == 0
        pods.namespace.release({})
        pods.roll()
        assert voters(client) == ids

        pods.lose(0, 1, 2)
        pods.start(0, 1, 2)
        check_waiting(pods, [0, 1, 2], "no other member responds")
        pods.namespace.kubectl("delete", "configmap/kvnode-founding")
        pods.wait_ready()
        assert client.get("first") is None and client.status().header.cluster_id != old
