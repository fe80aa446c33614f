"""Builds the image, and runs it alone, in kubeadm's static pod, with Compose and under systemd."""

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.deploy import containers
from tests.deploy.containers import IMAGE, ROOT, Host
from tests.support.servers.programs import program

pytestmark = [
    pytest.mark.deploy,
    pytest.mark.skipif(os.geteuid() != 0, reason="building and running containers needs root"),
    pytest.mark.timeout(containers.BUILD_SECONDS_MAX),
]

KVNODE = Path(sys.executable).with_name("kvnode")
READ_ONLY = ("--read-only", "--read-only-tmpfs=false")
NO_PRIVILEGES = ("--cap-drop=ALL", "--security-opt=no-new-privileges")
GET = "import sys, urllib.request; urllib.request.urlopen(sys.argv[1])"


@pytest.fixture(scope="module")
def image() -> None:
    containers.build_image()


@pytest.fixture
def host(image: None) -> Iterator[Host]:
    with containers.new_host() as made:
        yield made


def test_the_image_has_etcds_commands_and_no_build_tools(host: Host) -> None:
    def inside(*words: str) -> str:
        return host.podman("run", "--rm", "--network=none", IMAGE, *words)

    assert inside("id", "-u") == "65532\n"
    assert inside("etcd", "--version").startswith("etcd Version: 3.")
    for name in ("etcdctl", "etcdutl"):
        assert inside(name, "version").startswith(f"{name} version: 3.")
    tools = "cc|c\\+\\+|gcc|g\\+\\+|cc1|as|ld|cython|pip|uv|Python\\.h"
    assert (
        inside(
            "find",
            "/usr",
            "/opt",
            "-regextype",
            "egrep",
            "!",
            "-type",
            "d",
            "-regex",
            f".*/({tools})",
        )
        == ""
    )


def test_a_node_with_a_read_only_root_serves_backs_up_and_restarts(host: Host) -> None:
    host.podman(
        "run", "--detach", "--name=node", "--network=none", *READ_ONLY, *NO_PRIVILEGES, IMAGE
    )
    inside = ("podman", "exec", "node")
    host.eventually(*inside, "etcdctl", "put", "a", "1")
    host.run(*inside, "etcdctl", "defrag")
    host.run(*inside, "etcdctl", "snapshot", "save", "saved.db")
    host.run(*inside, "etcdutl", "snapshot", "restore", "saved.db", "--data-dir=restored")
    host.run(*inside, "kvnode", "backup", "--archive=backups")
    host.run(*inside, "kvnode", "backup", "verify", "--archive=backups")
    # The first process of a container ignores SIGTERM, unless it has a handler.
    host.podman("stop", "--time=60", "node")
    assert host.podman("inspect", "--format={{.State.ExitCode}}", "node") == "0\n"
    host.podman("start", "node")
    assert host.eventually(*inside, "etcdctl", "get", "a") == "a\n1\n"


def test_sigquit_logs_stacks_with_the_names_of_functions(host: Host) -> None:
    host.podman(
        "run",
        "--detach",
        "--name=node",
        "--network=none",
        *READ_ONLY,
        *NO_PRIVILEGES,
        IMAGE,
        "kvnode",
        "serve",
        "--log-outputs=stdout",
    )
    host.eventually("podman", "exec", "node", "etcdctl", "put", "a", "1")
    host.podman("kill", "--signal=QUIT", "node")
    assert host.podman("wait", "node") == "131\n"
    log = host.podman("logs", "node")
    assert '"signal":"SIGQUIT"' in log and "in _run_child" in log
    assert "_10event_loop_" in log  # a static function of an extension


def test_the_image_runs_in_kubeadms_static_pod(host: Host, tmp_path: Path) -> None:
    """kubeadm writes the certificates and the manifest. The test stands in for the kubelet."""
    address, pki = "10.99.0.1", tmp_path / "pki"
    host.run("ip", "address", "add", address, "dev", "lo")
    api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    (tmp_path / "kubeadm.yaml").write_text(
        yaml.safe_dump_all(
            [
                api
                | {
                    "kind": "InitConfiguration",
                    "localAPIEndpoint": {"advertiseAddress": address},
                    "nodeRegistration": {"name": "first", "criSocket": "unix:///none"},
                    "patches": {"directory": str(ROOT / "deploy/kubeadm")},
                },
                api
                | {
                    "kind": "ClusterConfiguration",
                    "certificatesDir": str(pki),
                    "etcd": {
                        "local": {
                            "dataDir": str(tmp_path / "data"),
                            "imageRepository": "localhost",
                            "imageTag": "3.7.0-kvnode",
                        }
                    },
                },
            ]
        )
    )
    host.podman("tag", IMAGE, "localhost/etcd:3.7.0-kvnode")
    kubeadm = (
        "env",
        f"KUBEADM_INIT_DRYRUN_DIR={tmp_path}/dry",
        program("kubeadm"),
        "init",
        "phase",
    )
    config = f"--config={tmp_path}/kubeadm.yaml"
    for name in ("ca", "server", "peer", "healthcheck-client"):
        host.run(*kubeadm, "certs", f"etcd-{name}", config)
    host.run(*kubeadm, "etcd", "local", config, "--dry-run")  # or it would write to /etc
    (manifest,) = (tmp_path / "dry").rglob("etcd.yaml")
    pod = yaml.safe_load(manifest.read_text())["spec"]
    (etcd,) = pod["containers"]
    paths = {volume["name"]: volume["hostPath"]["path"] for volume in pod["volumes"]}
    (tmp_path / "data").mkdir(mode=0o700, exist_ok=True)
    security = etcd["securityContext"]
    assert security["readOnlyRootFilesystem"]
    assert security["capabilities"] == {"drop": ["ALL"], "add": ["DAC_OVERRIDE"]}
    start = (
        "run",
        "--replace",
        "--detach",
        "--name=etcd",
        "--network=host",
        *READ_ONLY,
        *NO_PRIVILEGES,
        "--cap-add=DAC_OVERRIDE",
        f"--user={security['runAsUser']}:{security['runAsGroup']}",
        *(
            f"--volume={paths[mount['name']]}:{mount['mountPath']}"
            for mount in etcd["volumeMounts"]
        ),
        etcd["image"],
        *etcd["command"],
    )
    host.podman(*start)

    ports = {port["name"]: port["containerPort"] for port in etcd.get("ports", [])}
    for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
        get = etcd[probe]["httpGet"]
        url = f"http://{get['host']}:{ports.get(get['port'], get['port'])}{get['path']}"
        host.eventually(sys.executable, "-c", GET, url)
    etcdctl = (
        "podman",
        "exec",
        "etcd",
        "etcdctl",
        f"--endpoints=https://{address}:2379",
        f"--cacert={pki}/etcd/ca.crt",
        f"--cert={pki}/etcd/healthcheck-client.crt",
        f"--key={pki}/etcd/healthcheck-client.key",
    )
    assert host.run(*etcdctl, "put", "a", "1") == "OK\n"

    # Kubernetes' own steps for a restore give no name and no peer URL.
    host.run(*etcdctl, "snapshot", "save", tmp_path / "data/saved.db")
    host.podman("stop", "etcd")
    old = (tmp_path / "data").rename(tmp_path / "old")
    host.run(KVNODE, "--data-dir", tmp_path / "data", "snapshot", "restore", old / "saved.db")
    host.podman(*start)
    assert host.eventually(*etcdctl, "get", "a") == "a\n1\n"


def test_compose_runs_three_members_that_keep_their_data(host: Host, tmp_path: Path) -> None:
    socket = tmp_path / "docker.sock"
    compose = (
        "env",
        f"DOCKER_HOST=unix://{socket}",
        program("docker-compose"),
        "--file=deploy/compose.yaml",
    )
    names = [f"kvnode-{number}" for number in (1, 2, 3)]
    for name in names:
        host.podman("tag", IMAGE, f"docker.io/library/kvnode-{name}")  # what --build would make
    with host.docker_api(socket):
        host.run(*compose, "up", "--detach", "--no-build")
        host.eventually(KVNODE, "put", "a", "1")
        members = json.loads(host.run(KVNODE, "member", "list", "-w", "json"))["members"]
        assert len(members) == 3
        for name in names:
            host.eventually("podman", "healthcheck", "run", f"kvnode-{name}-1")

        # A new container has another address.
        host.run(*compose, "up", "--detach", "--no-build", "--force-recreate", names[0])
        host.run(*compose, "stop", names[1])
        host.eventually(KVNODE, "put", "b", "2")

        host.run(*compose, "down")
        host.run(*compose, "up", "--detach", "--no-build")
        for port in (2379, 2389, 2399):
            for url in (f"http://127.0.0.1:{port}", f"tcp://127.0.0.1:{port + 3}"):
                got = host.eventually(KVNODE, f"--endpoints={url}", "get", "--prefix", "")
                assert got == "a\n1\nb\n2\n"


UNIT_SETTINGS = """
ETCD_NAME=first
ETCD_AUTO_TLS=true
ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1:2379,https://127.0.0.1:2443
ETCD_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379
ETCD_PEER_AUTO_TLS=true
ETCD_LISTEN_PEER_URLS=https://127.0.0.1:2380
ETCD_INITIAL_ADVERTISE_PEER_URLS=https://127.0.0.1:2380
KVNODE_LISTEN_ZMQ_URLS=tcp://127.0.0.1:7000
"""
WITHOUT_QUORUM = """
ETCD_DATA_DIR=/var/lib/kvnode/another
ETCD_INITIAL_CLUSTER=first=https://127.0.0.1:2380,second=https://127.0.0.1:2390
"""


def test_the_unit_runs_a_node_under_systemd(host: Host, tmp_path: Path) -> None:
    """The image has /opt/kvnode and the user kvnode, as a machine that was set up for the unit."""
    (tmp_path / "settings").write_text(UNIT_SETTINGS)
    host.boot_machine(
        "--network=none",
        f"--volume={ROOT}/deploy/kvnode.service:/etc/systemd/system/kvnode.service:ro",
        f"--volume={tmp_path}/settings:/etc/default/kvnode:ro",
    )

    def inside(*words: str) -> str:
        return host.podman("exec", "machine", *words)

    def state(name: str) -> str:
        return inside("systemctl", "show", "--value", f"--property={name}", "kvnode").strip()

    assert inside("sh", "-c", "systemd-analyze verify kvnode.service 2>&1") == ""
    inside("systemd-analyze", "security", "--threshold=20", "kvnode")  # 2.0 of 10
    try:
        inside("systemctl", "start", "kvnode")  # returns when the node is ready
        assert "first" in inside("kvnode", "member", "list")
        inside("kvnode", "--endpoints=tcp://127.0.0.1:7000", "put", "a", "1")
        inside(
            "kvnode", "--endpoints=https://127.0.0.1:2443", "--insecure-skip-tls-verify", "defrag"
        )
        inside("kvnode", "snapshot", "save", "/tmp/saved.db")
        inside("python3", "-c", GET, "http://127.0.0.1:2379/metrics")
        pid = state("MainPID")
        assert "Seccomp:\t2" in inside("cat", f"/proc/{pid}/status")
        assert inside("findmnt", "-no", "VFS-OPTIONS", "--task", pid, "/").startswith("ro,")

        inside("systemctl", "kill", "--signal=KILL", "kvnode")
        assert host.eventually("podman", "exec", "machine", "kvnode", "get", "a") == "a\n1\n"
        assert state("NRestarts") == "1"
        inside("systemctl", "stop", "kvnode")
        assert (state("Result"), state("ExecMainStatus")) == ("success", "0")
        assert "Operation not permitted" not in inside("journalctl", "--unit=kvnode")

        (tmp_path / "settings").write_text(UNIT_SETTINGS + WITHOUT_QUORUM)
        inside("systemctl", "start", "kvnode")  # The boot waits for the same job.
        assert (state("ActiveState"), state("StatusText")) == ("active", "waiting for a quorum")
    finally:
        print(inside("journalctl", "--unit=kvnode", "--lines=60"))
