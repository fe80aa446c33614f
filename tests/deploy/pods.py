"""Runs the pods of a release as local processes, in place of a kubelet and the controllers.

The specs and Secrets come from the API server. Like a container, each pod has its own network, runs
as process 1 and as the spec's user, and sees its volumes on a read-only root. Instead of the image
it has this checkout. The caller must be inside `netns.inside`.
"""

import base64
import os
import re
import shutil
import signal
import sys
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tests.deploy.kubernetes import SECONDS_MAX, Namespace, run
from tests.support.faults.netns import Net
from tests.support.paths import ROOT
from tests.support.servers.process import Server, descendants
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

SERVICE_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
SYSTEM = (
    "/usr",
    "/bin",
    "/lib",
    "/lib64",
    "/etc/ld.so.cache",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    sys.base_prefix,
    sys.prefix,
    str(ROOT),
)


def _bind(source: Path, target: str, writable: bool = False) -> list[str]:
    """Returns bwrap's flags for a mount. Without --dir, only root could enter its parents."""
    kind = "--bind" if writable else "--ro-bind"
    return ["--dir", os.path.dirname(target), kind, str(source), target]


class Pod(Server):
    """A member's pod."""

    name = "pod"

    def __init__(self, argv: Sequence[str], container: Any, address: str) -> None:
        super().__init__(argv, lambda line: True)
        self.container, self.address = container, address

    def get(self, port: str, path: str, seconds: float) -> str:
        """Returns a page from the container's port with this name. Errors: OSError."""
        ports = {row["name"]: row["containerPort"] for row in self.container["ports"]}
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{self.address}:{ports[port]}{path}", timeout=seconds) as page:
            return page.read().decode()

    def passes(self, probe: str) -> bool:
        """Runs one of the container's probes."""
        spec = self.container[probe]
        try:
            self.get(spec["httpGet"]["port"], spec["httpGet"]["path"], spec["timeoutSeconds"])
        except OSError:
            assert self.running(), "\n".join(self.tail)
            return False
        return True

    def wait_ready(self) -> None:
        for probe in ("startupProbe", "readinessProbe"):
            wait_until(lambda p=probe: self.passes(p), f"{probe} of {self.address}", SECONDS_MAX)

    def delete(self) -> None:
        """Sends SIGTERM to the container's first process, which must then exit cleanly."""
        os.kill(descendants(self.pid)[0], signal.SIGTERM)
        assert self.wait_end() == 0


class Pods:
    """The pods of the release in `namespace`, with their volumes under `folder`."""

    def __init__(self, net: Net, namespace: Namespace, folder: Path) -> None:
        self.net, self.namespace, self.folder = net, namespace, folder
        self.members: dict[int, Pod] = {}
        domain = f"{namespace.name}.svc.cluster.local"
        self.hosts = [f"kvnode-{number}.kvnode-members.{domain}" for number in range(net.count)]
        self.service = f"kvnode.{domain}"
        lines = [f"{net.address(number)} {host}\n" for number, host in enumerate(self.hosts)]
        lines += [f"{net.address(0)} {self.service}\n", "127.0.0.1 localhost\n"]
        (folder / "hosts").write_text("".join(lines))
        run("mount", "--bind", folder / "hosts", "/etc/hosts")

    # --- members ----------------------------------------------------------------------------------

    def start(self, *numbers: int) -> None:
        """Creates these pods of the StatefulSet, without waiting for them."""
        wanted = self.namespace.get("statefulset/kvnode")["spec"]
        spec = wanted["template"]["spec"]
        for number in numbers:
            assert number < wanted["replicas"]
            name = f"kvnode-{number}"
            claims = [{"name": "data", "persistentVolumeClaim": {"claimName": f"data-{name}"}}]
            argv = self._command(name, spec | {"volumes": spec["volumes"] + claims})
            address, prefix = self.net.hosts[number]
            self.members[number] = Pod([*prefix, *argv], spec["containers"][0], address)
        for number in numbers:
            self.members[number].begin()

    def wait_ready(self) -> None:
        for pod in self.members.values():
            pod.wait_ready()

    def delete(self, *numbers: int) -> None:
        for number in numbers:
            self.members.pop(number).delete()

    def roll(self) -> None:
        """Replaces the pods one at a time, as a rolling update does."""
        for number in sorted(self.members, reverse=True):
            self.delete(number)
            self.start(number)
            self.members[number].wait_ready()

    def lose(self, *numbers: int) -> None:
        """Kills these pods if they run, and deletes their volumes."""
        for number in self.members.keys() & numbers:
            self.members.pop(number).kill()
        for number in numbers:
            shutil.rmtree(self.folder / f"data-kvnode-{number}")

    # --- other pods -------------------------------------------------------------------------------

    def run_backup(self) -> str:
        """Runs a job of the CronJob, and returns its output."""
        job = self.namespace.get("cronjob/kvnode-backup")["spec"]["jobTemplate"]["spec"]
        return run(*self._command("backup", job["template"]["spec"]))

    def start_archiver(self) -> Pod:
        """Creates the Deployment's pod in the last network, without waiting for it."""
        spec = self.namespace.get("deployment/kvnode-archiver")["spec"]["template"]["spec"]
        address, prefix = self.net.hosts[-1]
        pod = Pod([*prefix, *self._command("archiver", spec)], spec["containers"][0], address)
        pod.begin()
        return pod

    def exec(self, name: str, *command: str) -> str:
        """Runs a command with the variables and volumes of a pod, and returns its output."""
        return run(*self._command(name, self.namespace.get(f"pod/{name}")["spec"], command))

    # --- containers -------------------------------------------------------------------------------

    def _command(self, name: str, spec: Any, command: Sequence[str] = ()) -> list[str]:
        """Prepares a pod's volumes. Returns the command line that runs its container."""
        (container,), user = spec["containers"], spec["securityContext"]
        own = self.folder / name
        shutil.rmtree(own, ignore_errors=True)
        own.mkdir()
        env = {"PATH": f"{Path(sys.executable).parent}:/usr/bin", "HOME": "/var/lib/kvnode"}
        mounts = []
        for mount in container["volumeMounts"]:
            (volume,) = [volume for volume in spec["volumes"] if volume["name"] == mount["name"]]
            source = self._volume(volume, own / volume["name"], user["fsGroup"])
            mounts += _bind(source, mount["mountPath"], writable=not mount.get("readOnly"))
        if spec.get("automountServiceAccountToken", True):
            env |= self.namespace.write_service_account(spec["serviceAccountName"], own / "account")
            mounts += _bind(own / "account", SERVICE_ACCOUNT)
        for path in filter(os.path.exists, SYSTEM):
            mounts += _bind(Path(path), path)

        def expand(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)

        for variable in container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            value = name if field == "metadata.name" else expand(variable.get("value", ""))
            env[variable["name"]] = value
        return [
            str(program("bwrap")),
            "--unshare-pid",
            "--as-pid-1",
            "--die-with-parent",
            *mounts,
            "--proc",
            "/proc",
            "--dev",
            "/dev",
            "--remount-ro",
            "/",
            "--chdir",
            "/",
            "env",
            "--ignore-environment",
            *(f"{key}={value}" for key, value in env.items()),
            "setpriv",
            f"--reuid={user['runAsUser']}",
            f"--regid={user['runAsGroup']}",
            f"--groups={user['fsGroup']}",
            "--no-new-privs",
            *(command or map(expand, container["command"] + container.get("args", []))),
        ]

    def _volume(self, volume: Any, folder: Path, group: int) -> Path:
        """Returns the folder of a volume. As with fsGroup, it belongs to root and to `group`."""
        if claim := volume.get("persistentVolumeClaim"):
            folder = self.folder / claim["claimName"]
        folder.mkdir(exist_ok=True)
        os.chown(folder, 0, group)
        folder.chmod(0o2775)
        if secret := volume.get("secret"):
            for key, value in self.namespace.get(f"secret/{secret['secretName']}")["data"].items():
                (folder / key).write_bytes(base64.b64decode(value))
                (folder / key).chmod(secret["defaultMode"])
        return folder
