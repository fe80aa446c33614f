"""Follows the migration and rollback guides, under the real systemd and under a real kubelet.

Each has one member. `pytest -s` shows the pauses, as the reports' `gap_seconds`.
"""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.deploy import containers
from tests.deploy.kubelets import kubelets, why_not
from tests.support.migration.guide import MEMBERS, SHELL, STAND_INS, THIS_KVNODE, Machine, Operator
from tests.support.migration.installation import USER, Installation, start_etcd
from tests.support.migration.witness import PATIENT, Witness
from tests.support.paths import ROOT
from tests.support.servers.etcd import require
from tests.support.servers.manifests import as_variables

pytestmark = [
    pytest.mark.deploy,
    pytest.mark.skipif(os.geteuid() != 0, reason="building and running containers needs root"),
    pytest.mark.timeout(2 * containers.BUILD_SECONDS_MAX),
]

PKI = "/etc/kubernetes/pki/etcd"
NODE = "10.77.0.11"
CONTROL_PLANE_STARTS = "ls /var/log/pods/*/kube-{apiserver,scheduler}/*.log"


def migrate_and_roll_back(
    operator: Operator, new_witness: Callable[[], Witness], check_moved: Callable[[], None]
) -> None:
    with new_witness() as witness:
        operator.finish()
        migration = witness.report()
    print(f"the way in: {migration}")
    with new_witness() as witness:
        operator.clean_up()
        cleaning = witness.report()
    print(f"cleaning up: {cleaning}")
    check_moved()
    with new_witness() as witness:
        operator.restore_etcd()
        operator.lift_fence()
        rollback = witness.report()
    print(f"rollback: {rollback}")
    assert migration.faults == cleaning.faults == rollback.faults == {}


def test_debians_etcd_migrates_under_systemd() -> None:
    containers.build_image()
    with TemporaryDirectory() as name, containers.new_host() as host:
        folder = Path(name)
        folder.chmod(0o755)  # for the user etcd, unlike tmp_path
        site = Installation(folder, "3.5", 1)
        (folder / "settings").write_text(as_variables(site.settings("n1")))
        shared = folder, require("etcdctl"), require("etcdutl")
        host.boot_machine(
            "--network=host",
            "--workdir=/",
            "--tmpfs=/tmp",  # or else systemd mounts one over the shared files
            "--image-volume=ignore",
            f"--volume={folder}/settings:/etc/default/etcd:ro",
            *(f"--volume={path}:{path}:ro" for path in shared),
        )
        own = site.own("n1") | {"/var/lib/etcd": "/var/lib/etcd/default"}
        machine = Machine(host.enter_machine(), own)

        def reboot() -> None:
            host.podman("restart", "--time=0", "machine")
            machine.wait_for("systemctl start multi-user.target", "")

        def check_moved() -> None:
            reboot()
            machine.wait_for("etcdctl put after reboot", "OK")
            assert machine.run("systemctl start etcd; ! systemctl is-active etcd") == "inactive\n"
            assert machine.run("find /var/lib/kvnode ! -user etcd") == ""

        flags = *site.client_flags, f"--user={USER}", PATIENT
        try:
            machine.run("rmdir /var/lib/kvnode")  # the image's
            start_etcd([machine])
            new_witness = partial(Witness, *flags, enter=host.enter)
            operator = Operator([machine])
            operator.run_shadow_phase()
            reboot()
            operator.wait_for_nodes()
            migrate_and_roll_back(operator, new_witness, check_moved)
            reboot()
            machine.wait_for(SHELL + "kvnode endpoint status", " 3.5.")
        finally:
            for unit in ("kvnode-migrator", "kvnode", "etcd"):
                print(machine.run(f"journalctl -n 20 -u {unit}"))


@pytest.mark.skipif(bool(why_not()), reason=why_not())
def test_kubeadms_etcd_migrates_under_a_kubelet(tmp_path: Path) -> None:
    containers.build_image()
    with kubelets(tmp_path / "cluster", nodes=1, etcd=require("etcd")) as cluster:
        own = {
            MEMBERS: f"n1=https://{NODE}:2380",
            "10.0.0.1": NODE,
            "/etc/etcd/client": f"{PKI}/healthcheck-client",
            "/etc/etcd": PKI,
            "ETCDCTL_USER='root:PASSWORD'": "",
            "/path/to/kvnode": str(ROOT),
            "systemctl": f"{STAND_INS}/systemctl",  # for the migrator's unit
            "etcdutl": str(require("etcdutl")),
        }
        machine = Machine([*cluster.script, "on", "1"], own | THIS_KVNODE)
        flags = (
            f"--endpoints=https://{NODE}:2379",
            f"--cacert={PKI}/ca.crt",
            f"--cert={PKI}/healthcheck-client.crt",
            f"--key={PKI}/healthcheck-client.key",
            PATIENT,
        )

        def check_moved() -> None:
            machine.wait_for("kubectl -n kube-system get pod etcd-n1 -o yaml", "3.7.0-kvnode")
            machine.wait_for("kubectl create configmap moved", "created")
            assert machine.run(CONTROL_PLANE_STARTS) == starts

        new_witness = partial(Witness, *flags, enter=machine.enter)
        operator = Operator([machine], "kubeadm")
        operator.run_shadow_phase()
        starts = machine.run(CONTROL_PLANE_STARTS)
        migrate_and_roll_back(operator, new_witness, check_moved)
        machine.wait_for("kubectl delete configmap moved", "deleted")
