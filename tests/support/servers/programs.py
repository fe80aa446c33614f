"""Finds or installs the programs that tests need.

A program on PATH is used as it is. Otherwise it comes from conda-forge or Debian.
"""

import fcntl
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

CACHE = Path.home() / ".cache" / "kvnode-deploy"
INSTALL_SECONDS_MAX = 600

CONDA = {
    "bwrap": "bubblewrap",
    "coredns": "coredns",
    "docker-compose": "docker-compose",
    "helm": "kubernetes-helm",
    "kube-apiserver": "kubernetes-server",
    "kube-controller-manager": "kubernetes-server",
    "kube-scheduler": "kubernetes-server",
    "kubectl": "kubernetes-client",
    "kubeadm": "kubernetes-server",
    "kubelet": "kubernetes-node",
    "kube-proxy": "kubernetes-node",
    "minio": "minio-server",
    "postgres": "postgresql",
    "prometheus": "prometheus",
    "traefik": "traefik",
    "actionlint": "actionlint",
}
"""The conda-forge package of each program. It is installed into CACHE."""

DEBIAN_UNPACKED = {
    "containerd": "containerd",
    "docker-registry": "docker-registry",
    "promtool": "prometheus",
}
"""These Debian packages are only unpacked into CACHE, because installing them starts services."""

DEBIAN = {
    "aardvark-dns": "aardvark-dns",
    "buildah": "buildah",
    "conntrack": "conntrack",
    "debootstrap": "debootstrap",
    "ip": "iproute2",
    "iptables": "iptables",
    "jsonnet": "jsonnet",
    "mkfs.ext4": "e2fsprogs",
    "netavark": "netavark",
    "podman": "podman",
    "ptp": "containernetworking-plugins",
    "qemu-system-x86_64": "qemu-system-x86",
    "rsync": "rsync",
    "runc": "runc",
    "ssh": "openssh-client",
}
"""These Debian packages are installed on the system, which needs root."""


def program(name: str) -> Path:
    """Returns the path of a program, and installs it first if necessary.

    If that fails, the test is skipped with a message that says how to install it.
    """
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another test run may be installing it.
        if not _find(name):
            try:
                _install(name)
            except (OSError, subprocess.SubprocessError) as error:
                output = getattr(error, "stderr", "") or ""
                pytest.skip(f"{name} is missing: {_advice(name)} ({error} {output[-300:]})")
    found = _find(name)
    assert found, f"the package that was installed does not contain {name}"
    return Path(found)


def install_from_conda(package: str, folder: Path) -> None:
    """Creates an environment with a package such as "python=3.15". Raises SubprocessError."""
    create = "micromamba", "create", "--yes", "--override-channels", "--channel=conda-forge"
    _run(*create, "--prefix", folder, package)


def _find(name: str) -> str | None:
    folders = [
        *os.get_exec_path(),
        "/usr/sbin",
        "/usr/lib/podman",
        "/usr/lib/cni",
        f"{CACHE}/{name}/bin",
        f"{CACHE}/{name}/usr/bin",
    ]
    return shutil.which(name, path=os.pathsep.join(folders))


def _advice(name: str) -> str:
    if name in CONDA:
        return f"put it on PATH, or install micromamba to get conda-forge's {CONDA[name]}"
    return f"put it on PATH, or run `apt-get install {(DEBIAN | DEBIAN_UNPACKED)[name]}` as root"


def _install(name: str) -> None:
    if name in CONDA:
        install_from_conda(CONDA[name], CACHE / name)
        return
    if os.getuid() == 0:
        _run("apt-get", "update")
    if name in DEBIAN:
        _run("apt-get", "install", "--yes", "--no-install-recommends", DEBIAN[name])
        return
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        _run("apt-get", "download", DEBIAN_UNPACKED[name], folder=folder)
        _run("dpkg-deb", "--extract", *Path(folder).glob("*.deb"), "files", folder=folder)
        Path(folder, "files").rename(CACHE / name)


def _run(*words: str | Path, folder: str | None = None) -> None:
    subprocess.run(
        words,
        cwd=folder,
        check=True,
        capture_output=True,
        text=True,
        timeout=INSTALL_SECONDS_MAX,
        env=os.environ | {"DEBIAN_FRONTEND": "noninteractive"},
    )
