"""Runs the workflows' own steps for the chart and the image, against a registry on loopback.

The registry has TLS and a password. Shell functions stand in for GitHub and for Docker, whose
images have one small layer.
"""

import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import bcrypt
import pytest
import yaml

from kvnode import __version__
from tests.support.paths import ROOT
from tests.support.servers.authority import Authority
from tests.support.servers.process import Server, free_ports
from tests.support.servers.programs import program

pytestmark = [
    pytest.mark.deploy,
    pytest.mark.skipif(os.geteuid() != 0, reason="buildah needs root, or user namespaces"),
]

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
USER, TOKEN = "maintainer", "secret"
STAND_INS = """
uname() { echo "$PROCESSOR"; }
docker() { [ "$1" != save ] || cp "$SAVED_IMAGE" "$3"; }
gh() {
  case $2 in
    create) for file in "${@:4}"; do [ ! -f "$file" ] || cp "$file" "$RELEASE"; done ;;
    download) cp "$RELEASE"/* . ;;
  esac
}
"""


def steps_of(workflow: str, job: str) -> list[dict[str, Any]]:
    """Returns the job's steps that run a script."""
    jobs = yaml.safe_load((ROOT / f".github/workflows/{workflow}.yml").read_text())["jobs"]
    return [step for step in jobs[job]["steps"] if "run" in step]


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def tar_of(files: Mapping[str, bytes]) -> bytes:
    with io.BytesIO() as output:
        with tarfile.open(fileobj=output, mode="w") as archive:
            for name, data in files.items():
                member = tarfile.TarInfo(name)
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))
        return output.getvalue()


def save_image(file: Path, architecture: str) -> str:
    """Writes an image as `docker save` does. Returns its ID, which covers all of its content."""
    layer = tar_of({"program": architecture.encode()})
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{sha256(layer)}"]}
    config = json.dumps({"architecture": architecture, "os": "linux", "rootfs": rootfs}).encode()
    config_name, layer_name = (f"blobs/sha256/{sha256(blob)}" for blob in (config, layer))
    entry = {"Config": config_name, "Layers": [layer_name], "RepoTags": [f"kvnode:{__version__}"]}
    manifest = json.dumps([entry]).encode()
    file.write_bytes(tar_of({config_name: config, layer_name: layer, "manifest.json": manifest}))
    return sha256(config)


class Project:
    """The repository Example/KVnode, with its release's files and its container registry."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.release = folder / "release"
        self.release.mkdir()
        self.image_ids: dict[str, str] = {}
        address = f"127.0.0.1:{free_ports(1)[0]}"
        self.image = f"{address}/example/kvnode"
        authority = Authority(folder)
        self.registry = self._registry(address, authority)
        self._env = {
            "PATH": ":".join(
                [*(str(program(name).parent) for name in ("helm", "buildah")), os.defpath]
            ),
            "SSL_CERT_FILE": str(authority.root.cert),
            "RELEASE": str(self.release),
            "REGISTRY": address,
            "GITHUB_REPOSITORY": "Example/KVnode",
            "GITHUB_ACTOR": USER,
            "GITHUB_REF_TYPE": "tag",
            "GITHUB_REF_NAME": f"v{__version__}",
            "GITHUB_OUTPUT": os.devnull,
            "GH_TOKEN": TOKEN,
            "TAG": f"v{__version__}",
            "VERSION": __version__,
        }

    def _registry(self, address: str, authority: Authority) -> Server:
        certificate = authority.member()
        users, settings = self.folder / "users", self.folder / "registry.yml"
        users.write_text(f"{USER}:{bcrypt.hashpw(TOKEN.encode(), bcrypt.gensalt(4)).decode()}\n")
        tls = {"certificate": str(certificate.cert), "key": str(certificate.key)}
        content = {
            "version": 0.1,
            "http": {"addr": address, "tls": tls},
            "auth": {"htpasswd": {"realm": "test", "path": str(users)}},
            "storage": {"filesystem": {"rootdirectory": str(self.folder / "registry")}},
        }
        settings.write_text(yaml.safe_dump(content))
        words = [str(program("docker-registry")), "serve", str(settings)]
        return Server(words, lambda line: "listening on" in line)

    def run(self, machine: str, script: str, **env: str) -> str:
        """Runs a script as GitHub does. Each machine has its own folder, images and logins."""
        home = self.folder / machine
        (home / "work").mkdir(parents=True, exist_ok=True)
        storage = home / "storage.conf"
        storage.write_text(
            f'[storage]\ndriver = "vfs"\ngraphroot = "{home}/images"\nrunroot = "{home}/run"\n'
        )
        own = {
            "HOME": str(home),
            "CONTAINERS_STORAGE_CONF": str(storage),
            "REGISTRY_AUTH_FILE": str(home / "logins.json"),
        }
        done = subprocess.run(
            ["bash", "-ec", STAND_INS + script],
            cwd=home / "work",
            env=self._env | own | env,
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def check_out(self) -> Path:
        """Gives the machine `source` the files that the chart's job reads."""
        work = self.folder / "source/work"
        shutil.copytree(ROOT / "deploy", work / "deploy", symlinks=True)
        self.run(
            "source",
            f"cp -t . '{ROOT}/pyproject.toml'; install -Dt kvnode '{ROOT}/kvnode/__init__.py'",
        )
        return work

    def draft(self) -> None:
        """Runs the release workflow on the checkout, for the chart and the images."""
        for step in steps_of("release", "chart-and-source"):
            if step.get("id") in ("version", "chart"):
                self.run("source", step["run"])
        [build], [draft] = steps_of("release", "image"), steps_of("release", "draft")
        for processor, architecture in ARCHITECTURES.items():
            saved = self.folder / f"{processor}.tar"
            self.image_ids[architecture] = save_image(saved, architecture)
            self.run(processor, build["run"], PROCESSOR=processor, SAVED_IMAGE=str(saved))
        self.run("draft", f"cp ../../*/work/dist/* .\n{draft['run']}")

    def publish(self, machine: str = "publisher") -> None:
        for step in steps_of("publish", "registry"):
            self.run(machine, step["run"])

    def is_registry_empty(self) -> bool:
        return not any(self.folder.glob("registry/**/tags/*"))


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    made = Project(tmp_path)
    with made.registry:
        yield made


def test_users_pull_the_reviewed_chart_and_the_image_that_it_names(project: Project) -> None:
    project.check_out()
    project.draft()
    assert project.is_registry_empty()
    chart = f"kvnode-{__version__}.tgz"
    source = f"oci://{project.image}/charts/kvnode --version {__version__}"
    for attempt in "first", "again":
        project.publish(attempt)
        user = f"user-{attempt}"
        for tool in "helm registry", "buildah":
            project.run(user, f'{tool} login -u {USER} -p {TOKEN} "$REGISTRY"')
        project.run(user, f'helm pull {source} && cmp {chart} "$RELEASE/{chart}"')
        lines = project.run(user, f"helm template kvnode {source}").splitlines()
        [image] = {yaml.safe_load(line)["image"] for line in lines if " image: " in line}
        assert image == f"{project.image}:{__version__}"
        for architecture, image_id in project.image_ids.items():
            pulled = project.run(user, f"buildah pull --arch {architecture} {image}")
            assert pulled.strip() == image_id
    assert not project.is_registry_empty()


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ("echo >> kvnode-*.tgz", "did NOT match"),
        ("rm *aarch64*; sed -i /aarch64/d SHA256SUMS", "aarch64.tar.gz: No such file"),
    ],
)
def test_nothing_is_pushed_if_a_file_is_changed_or_missing(
    project: Project, change: str, complaint: str
) -> None:
    project.check_out()
    project.draft()
    project.run("intruder", f'cd "$RELEASE"; {change}')
    with pytest.raises(AssertionError, match=complaint):
        project.publish()
    assert project.is_registry_empty()


def test_a_chart_with_the_previous_version_is_not_packaged(project: Project) -> None:
    """It would replace the previous release's chart in the registry."""
    work = project.check_out()
    project.run("source", "sed -i 's/^version: .*/version: 0.0.1/' deploy/chart/Chart.yaml")
    with pytest.raises(AssertionError, match="helm show chart"):
        project.draft()
    assert not (work / "dist").exists()
