"""A real Kubernetes with kubelets, which kubelets.sh builds on this machine."""

import os
import platform
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.deploy.containers import IMAGE, run
from tests.support.servers.programs import program

SCRIPT = Path(__file__).with_suffix(".sh")
REPOSITORY = "registry.example/kvnode"
SECONDS_MAX = 900
CONTROLLERS = (
    "cpu",
    "cpuacct",
    "cpuset",
    "memory",
    "devices",
    "freezer",
    "blkio",
    "pids",
    "systemd",
)
PROGRAMS = (
    "kubeadm",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "kubectl",
    "coredns",
    "containerd",
    "runc",
    "ptp",
    "conntrack",
    "iptables",
    "ip",
)


def why_not() -> str:
    """Returns why the script can't run on this machine, or "" if it can."""
    if os.geteuid() != 0 or platform.machine() != "x86_64" or not shutil.which("cc"):
        return "real kubelets need root, x86-64 and a C compiler"
    folders = [f"/sys/fs/cgroup/{name}" for name in CONTROLLERS]
    if not all(os.path.ismount(folder) and os.access(folder, os.W_OK) for folder in folders):
        return "real kubelets need cgroups of version 1, with a writable mount for each controller"
    return ""


class Kubelets:
    """The cluster. Its nodes see this machine's files, but for /var/lib, /var/log and /run."""

    runs_pods = True

    def __init__(self, folder: Path, nodes: int) -> None:
        self.folder = folder
        self.kubeconfig = folder / "admin.conf"
        path = [*os.get_exec_path(), *(str(program(name).parent) for name in PROGRAMS)]
        self.script = (
            "env",
            f"PATH={os.pathsep.join(path)}",
            f"FOLDER={folder}",
            f"NAME=kvnode-kubelets-{os.getpid()}",
            f"CONTROLLERS={' '.join(CONTROLLERS)}",
            f"NODE_COUNT={nodes}",
            SCRIPT,
        )
        self.enter = (*self.script, "lan")

    def run(self, *words: str | Path) -> str:
        """Runs a command of the script, and returns its output."""
        return run(*self.script, *words, seconds=SECONDS_MAX)

    def save(self, image: str) -> Path:
        """Writes one of Podman's images to a file, and returns its path."""
        file = self.folder / f"{Path(image).name}.tar"
        run("podman", "save", f"--output={file}", image, seconds=SECONDS_MAX)
        return file


@contextmanager
def kubelets(folder: Path, nodes: int = 3, etcd: Path | None = None) -> Iterator[Kubelets]:
    """Runs a cluster whose nodes have IMAGE as REPOSITORY:first. Creates and removes `folder`.

    Its store is kvnode, or else the program `etcd`.
    """
    cluster = Kubelets(folder, nodes)
    folder.mkdir()
    try:
        print(cluster.run("up", cluster.save(IMAGE), etcd or ""))
        yield cluster
    finally:
        print(cluster.run("down"))
