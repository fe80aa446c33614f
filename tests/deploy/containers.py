"""Builds deploy/Containerfile and runs it with Podman, without a registry or a Docker engine.

debootstrap and the release tarball's Python make the base image. Images stay in a store of their
own in the cache, so a second run repeats only the steps whose inputs have changed. Containers run
in a private network namespace, which also holds the bridges and the published ports.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

from tests.support.servers.process import Server
from tests.support.servers.programs import CACHE, program
from tests.support.waiting import wait_until
from tools.release import runtime

ROOT = Path(__file__).resolve().parents[2]
STORE = CACHE / "containers"
SUITE = "trixie"
ARCHIVED_SUITES = ("bullseye",)
ARCHIVE = "https://archive.debian.org/debian"
BASE = f"localhost/python:{runtime.PYTHON_VERSION}-{SUITE}"
BASE_PYTHON = Path("/opt/python")
IMAGE = "localhost/kvnode"
SECONDS_MAX = 120
BUILD_SECONDS_MAX = 3600

SETTINGS = {
    "CONTAINERS_CONF": """
        [containers]
        default_ulimits = []
        log_driver = "k8s-file"
        [engine]
        runtime = "runc"    # crun refuses a machine that has cgroups of both versions
        cgroup_manager = "cgroupfs"
        events_logger = "file"
        tmp_dir = "/run/kvnode-containers/engine"
        [network]
        network_backend = "netavark"
        network_config_dir = "/run/kvnode-containers/networks"
    """,
    "CONTAINERS_STORAGE_CONF": f"""
        [storage]
        driver = "overlay"
        graphroot = "{STORE}/images"
        runroot = "/run/kvnode-containers/storage"
    """,
}
"""Podman's configuration files, by the variables that name them."""

WITH_SYSTEMD = """
ARG BASE
FROM $BASE
USER root
RUN apt-get update && apt-get install -y --no-install-recommends systemd etcd-server
"""
BOOT = "mount -t cgroup2 none /sys/fs/cgroup && exec /lib/systemd/systemd --unit=basic.target"

HOST_FILES = ("/etc/pip.conf", "/usr/local/share/ca-certificates")
"""The base image gets these, so that it reaches the same package mirrors as this machine."""


def run(*words: str | Path, seconds: int = SECONDS_MAX) -> str:
    """Runs a command with Podman's settings. Returns its output or raises AssertionError."""
    done = subprocess.run(
        words,
        cwd=ROOT,
        env=os.environ | _variables(),
        capture_output=True,
        text=True,
        timeout=seconds,
    )
    assert done.returncode == 0, f"{words}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}"
    return done.stdout


def _variables() -> dict[str, str]:
    return {name: str(STORE / name) for name in SETTINGS}


def build_image() -> None:
    """Builds IMAGE from the working tree. Needs root, and several minutes unless it is cached."""
    for name in ("runc", "podman", "netavark", "aardvark-dns", "iptables"):
        program(name)
    STORE.mkdir(exist_ok=True)
    for name, text in SETTINGS.items():
        (STORE / name).write_text(text)
    if not run("podman", "images", "--quiet", BASE):
        _make_base()
    build("deploy/Containerfile", IMAGE, BASE)


def build(file: str | Path, tag: str, base: str) -> None:
    """Builds a Containerfile that has the argument BASE."""
    run(
        "podman",
        "build",
        "--isolation=chroot",
        "--pull-never",
        "--layers",
        f"--file={file}",
        f"--build-arg=BASE={base}",
        f"--tag={tag}",
        ".",
        seconds=BUILD_SECONDS_MAX,
    )


def bare_system(suite: str = SUITE) -> Path:
    """Returns the cached root folder of a minimal Debian. Don't change its files."""
    cached = CACHE / suite
    if not cached.exists():
        debootstrap = program("debootstrap")
        with tempfile.TemporaryDirectory(dir=CACHE) as folder:
            root = Path(folder, "root")
            words = debootstrap, "--variant=minbase", suite, root, *_mirror_of(suite)
            run(*words, seconds=BUILD_SECONDS_MAX)
            shutil.rmtree(root / "var/cache/apt")
            run("cp", "--parents", "-rt", root, "/etc/hosts", *filter(os.path.exists, HOST_FILES))
            root.rename(cached)
    return cached


def _mirror_of(suite: str) -> list[str]:
    """Returns debootstrap's argument for the mirror of a release, or none for its default.

    The ordinary mirrors drop a release some time after its support has ended. So such a release
    comes from the archive, unless this machine can't reach that.
    """
    if suite in ARCHIVED_SUITES:
        with suppress(OSError), urlopen(f"{ARCHIVE}/dists/{suite}/Release", timeout=SECONDS_MAX):
            return [ARCHIVE]
    return []


def _make_base() -> None:
    with tempfile.TemporaryDirectory(dir=STORE) as folder:
        archive = Path(folder, "root.tar")
        python = BASE_PYTHON.relative_to("/")
        runtime.install(folder / python, BASE_PYTHON)
        shutil.rmtree(folder / python / "share")  # it has a link named ld, unlike the real image
        (folder / python / "ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")
        run("tar", "-cf", archive, "-C", bare_system(), ".", "-C", folder, python)
        path = f"/usr/local/bin:{BASE_PYTHON}/bin:/usr/sbin:/usr/bin"
        run("podman", "import", f"--change=ENV PATH={path}", archive, BASE)


class Host:
    """A machine with its own network, on which containers run."""

    def __init__(self, namespace: str) -> None:
        self.enter = ("nsenter", f"--net=/run/netns/{namespace}")

    def run(self, *words: str | Path) -> str:
        """Runs a command on this machine, and returns its output."""
        return run(*self.enter, *words)

    def podman(self, *words: str | Path) -> str:
        return self.run("podman", *words)

    def eventually(self, *words: str | Path) -> str:
        """Repeats a command until it succeeds, and returns its output."""
        # The list is true even if the output is empty.
        [output] = wait_until(lambda: [self.run(*words)], pause=0.5, retry_on=AssertionError)
        return output

    def boot_machine(self, *flags: str) -> None:
        """Starts the container `machine`: IMAGE with systemd, and with Debian's etcd stopped."""
        (STORE / "with-systemd").write_text(WITH_SYSTEMD)
        build(STORE / "with-systemd", f"{IMAGE}-systemd", IMAGE)
        self.podman(
            "run",
            "--detach",
            "--name=machine",
            "--cgroupns=private",
            "--tmpfs=/run",
            "--cap-add=SYS_ADMIN",
            "--security-opt=seccomp=unconfined",
            "--env=container=podman",
            *flags,
            f"{IMAGE}-systemd",
            "sh",
            "-c",
            BOOT,
        )
        self.eventually("podman", "exec", "machine", "systemctl", "is-active", "basic.target")

    def enter_machine(self) -> list[str]:
        """Returns the words before a command that has to run in that container."""
        settings = map("=".join, _variables().items())
        return ["env", *settings, *self.enter, "podman", "exec", "--interactive", "machine"]

    @contextmanager
    def docker_api(self, socket: Path) -> Iterator[None]:
        """Serves Docker's API on a Unix socket."""
        words = [*self.enter, "podman", "--log-level=info", "system", "service", "--time=0"]
        with Server([*words, f"unix://{socket}"], lambda line: "listening" in line, _variables()):
            yield


@contextmanager
def new_host() -> Iterator[Host]:
    """Yields a Host. Afterwards, prints the logs of its containers and removes them."""
    namespace = f"kvnode-containers-{os.getpid()}"
    run(program("ip"), "netns", "add", namespace)
    host = Host(namespace)
    try:
        host.run("ip", "link", "set", "lo", "up")
        yield host
    finally:
        for name in host.podman("ps", "--all", "--format={{.Names}}").split():
            print(name, host.run("sh", "-c", f"podman logs --tail=40 {name} 2>&1"))
        host.podman("rm", "--all", "--force", "--time=0")
        host.podman("volume", "rm", "--all")
        host.podman("network", "prune", "--force")
        run("ip", "netns", "delete", namespace)
