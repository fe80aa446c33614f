"""Runs the chart and the real image under real kubelets, with the commands of the documents.

kvnode is also the store of that Kubernetes. A pod writes through the Service until the restore.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.lineages import list_recovery_windows
from kvnode.base.versions import FORMAT
from tests.deploy import containers
from tests.deploy.containers import IMAGE
from tests.deploy.kubelets import REPOSITORY, SECONDS_MAX, kubelets, why_not
from tests.deploy.kubernetes import CHART, Namespace
from tests.support.servers.authority import CLIENT, SERVER, Authority
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.deploy,
    pytest.mark.skipif(bool(why_not()), reason=why_not()),
    pytest.mark.timeout(2 * containers.BUILD_SECONDS_MAX),
]

VALUES = {
    "image": {"repository": REPOSITORY, "tag": "first"},
    "antiAffinity": "preferred",  # Five members share three nodes.
    "resources": {"requests": {"cpu": "100m"}},
    "tls": {"peerSecret": "peer"},
    "backup": {"archive": "/backups", "claim": "backups", "follow": True},
}
NEXT_IMAGE = f"""
ARG BASE
FROM $BASE
USER root
RUN sed -i 's/^FORMAT = .*/FORMAT = {FORMAT + 1}/' /opt/kvnode/lib/*/*/kvnode/base/versions.py
USER 65532:65532
"""
"""Only the format's number is new."""

WRITER = """
import contextlib, itertools, time
from kvnode import Client
from kvnode.base.errors import UnavailableError, UncertainError

with Client("http://kvnode:2379") as client:
    for number in itertools.count():
        with contextlib.suppress(UnavailableError, UncertainError):
            client.put(f"load/{number}", "")
            print(f"load/{number}", flush=True)
        time.sleep(0.2)
"""


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Namespace]:
    """A namespace in a cluster that has both images."""
    containers.build_image()
    (tmp_path / "Containerfile").write_text(NEXT_IMAGE)
    containers.build(tmp_path / "Containerfile", f"{IMAGE}-next", IMAGE)
    with kubelets(tmp_path / "cluster") as cluster:
        cluster.run("load", cluster.save(f"{IMAGE}-next"), f"{REPOSITORY}:next")
        namespace = Namespace(cluster, "shop")
        namespace.kubectl("create", "namespace", "shop")
        yield namespace


def test_the_life_of_a_release(shop: Namespace, tmp_path: Path) -> None:
    install(shop, tmp_path)
    shop.kubectl(
        "run",
        "writer",
        f"--image={REPOSITORY}:first",
        "--restart=Never",
        "--",
        "/opt/kvnode/bin/python",
        "-c",
        WRITER,
    )
    check_writes(shop)
    grow_and_roll_back(shop)
    upgrade_and_finish(shop)
    restore(shop, Archive(Folder(str(tmp_path / "backups"))))


# --- the steps ------------------------------------------------------------------------------------


def install(shop: Namespace, folder: Path) -> None:
    ca = Authority(folder)
    hosts = [f"kvnode-{number}.kvnode-members.shop.svc.cluster.local" for number in range(5)]
    peer = ca.issue("peer", uses=(SERVER, CLIENT), hosts=hosts)
    shop.kubectl(
        "create",
        "secret",
        "generic",
        "peer",
        f"--from-file=tls.crt={peer.cert}",
        f"--from-file=tls.key={peer.key}",
        f"--from-file=ca.crt={ca.root.cert}",
    )
    (folder / "backups").mkdir()
    (folder / "backups").chmod(0o777)
    shared, size = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}, {"storage": "1Gi"}
    for kind, spec in {
        "PersistentVolume": {"capacity": size, "hostPath": {"path": str(folder / "backups")}},
        "PersistentVolumeClaim": {"resources": {"requests": size}},
    }.items():
        shop.create(
            {
                "apiVersion": "v1",
                "kind": kind,
                "metadata": {"name": "backups"},
                "spec": shared | spec,
            }
        )
    shop.release(VALUES)
    wait_for_pods(shop, 3)


def grow_and_roll_back(shop: Namespace) -> None:
    initial_members = voters(shop)
    change(shop, "--set=members=5")
    wait_for_pods(shop, 5)
    five = voters(shop)
    assert len(five) == 5

    before = shop.get("statefulset/kvnode")["spec"]
    with pytest.raises(AssertionError, match="kvnode-size-check"):
        change(shop, "--set=members=3")
    with pytest.raises(AssertionError, match="kvnode-size-check"):
        shop.helm("rollback", "kvnode", "1")
    assert "kvnode member remove" in shop.kubectl("logs", "job/kvnode-size-check")
    shop.helm("rollback", "kvnode", "2")  # An operator who stays at five can upgrade again.
    change(shop)
    assert shop.get("statefulset/kvnode")["spec"] == before
    check_writes(shop)

    for name in ("kvnode-3", "kvnode-4"):
        kvnode(shop, "member", "remove", f"{five[name]:x}")
    shop.helm("rollback", "kvnode", "1")
    wait_for_pods(shop, 3)
    shop.kubectl("delete", "pvc", "data-kvnode-3", "data-kvnode-4")
    assert voters(shop) == initial_members
    check_writes(shop)


def upgrade_and_finish(shop: Namespace) -> None:
    shop.helm("upgrade", "kvnode", CHART, "--reset-then-reuse-values", "--set=image.tag=next")
    wait_for_pods(shop, 3)
    wait_for_format(shop, FORMAT)
    kvnode(shop, "upgrade", "finish")
    wait_for_format(shop, FORMAT + 1)


def restore(shop: Namespace, archive: Archive) -> None:
    acknowledged, former = check_writes(shop), voters(shop)
    shop.kubectl("delete", "pod/writer", "--now")
    revision = json.loads(kvnode(shop, "put", "last", "1", "-w", "json"))["header"]["revision"]
    wait_until(
        lambda: any(period.last >= revision for period in list_recovery_windows(archive)),
        "the archive has the last write",
        SECONDS_MAX,
        pause=1,
    )

    change(shop, "--set=maintenance={2}")
    wait_for_pods(shop, 0)
    shop.kubectl("wait", "--for=condition=Ready", "pod/kvnode-maintenance-2", "--timeout=-1s")
    shop.kubectl(
        "exec",
        "kvnode-maintenance-2",
        "--",
        "sh",
        "-c",
        "mv /var/lib/kvnode/data /var/lib/kvnode/before && kvnode backup restore "
        "--archive $BACKUPS $MEMBER_FLAGS --initial-cluster-token $(date +%s)",
    )
    shop.kubectl("delete", "pvc", "data-kvnode-0", "data-kvnode-1")
    change(shop, "--set-json=maintenance=[]")
    wait_for_pods(shop, 3)
    assert len(set(voters(shop).values()) - set(former.values())) == 3
    assert acknowledged | {"last"} <= keys(shop)
    wait_for_format(shop, FORMAT + 1)


# --- helpers --------------------------------------------------------------------------------------


def change(shop: Namespace, *flags: str) -> None:
    shop.helm("upgrade", "kvnode", CHART, "--reuse-values", *flags)


def kvnode(shop: Namespace, *words: str) -> str:
    return shop.kubectl("exec", "kvnode-0", "--", "kvnode", "--command-timeout=60s", *words)


def keys(shop: Namespace) -> set[str]:
    return set(kvnode(shop, "get", "--prefix", "", "--keys-only").split())


def voters(shop: Namespace) -> dict[str, int]:
    members = json.loads(kvnode(shop, "member", "list", "-w", "json"))["members"]
    return {member["name"]: member["ID"] for member in members if not member.get("isLearner")}


def wait_for_pods(shop: Namespace, count: int) -> None:
    """Waits until exactly `count` members' pods exist, and all are up to date and ready."""

    def is_done() -> bool:
        found = shop.get("statefulset/kvnode")
        status = found["status"]
        counts = {status.get(name, 0) for name in ("replicas", "readyReplicas", "updatedReplicas")}
        is_current = status.get("observedGeneration") == found["metadata"]["generation"]
        return is_current and counts == {count}

    wait_until(is_done, f"{count} pods are ready", SECONDS_MAX, pause=2)


def wait_for_format(shop: Namespace, in_force: int) -> None:
    """Waits until three members can write the next format, and this one is in force."""
    row_end = f", {FORMAT + 1}, {in_force}\n"
    wait_until(
        lambda: kvnode(shop, "upgrade", "status", "-w", "simple").count(row_end) == 3,
        f"format {in_force} is in force",
        pause=2,
    )


def check_writes(shop: Namespace) -> set[str]:
    """Checks that the writer still writes, and has lost no acknowledged key. Returns those."""

    def acknowledged() -> set[str]:
        lines = shop.kubectl("logs", "writer").splitlines()
        return {line for line in lines if line.startswith("load/")}

    earlier = wait_until(acknowledged, "the writer has started", pause=1, retry_on=AssertionError)
    later = wait_until(lambda: acknowledged() - earlier, "another write", pause=1)
    assert earlier | later <= keys(shop)
    return earlier | later
