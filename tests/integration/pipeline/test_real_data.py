"""Real manifests and Debian's package index go through all the pipeline commands."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from itertools import islice
from pathlib import Path

import pytest

from tests.integration.pipeline.store import StoreUnderTest
from tests.support.paths import DATA, ROOT

APT_INDEX = [sys.executable, str(ROOT / "examples" / "apt_index.py")]
KUBE_PROMETHEUS = DATA / "kube-prometheus.tar.xz"
"""95 manifests of github.com/prometheus-operator/kube-prometheus at commit 4d719f1d.

Their licence, Apache-2.0, is in the archive too.
"""


def run_all_commands(
    store: StoreUnderTest, source: str, prefix: str, edit: Callable[[], object]
) -> dict[str, str]:
    """`edit` changes one record and removes another. Returns what the first import stored."""
    target = f"--prefix {prefix} --prune"
    store.run(f"import {source} {target} --no-atomic")
    imported, revision = store.contents(), store.revision
    store.run(f"export --prefix {prefix} -o export.jsonl")
    edit()
    printed = store.run(f"diff {source} {target} --save plan", 1)
    assert "0 to add, 1 to change, 1 to delete" in printed
    store.run("import --plan plan")
    assert "1 to add, 1 to change, 0 to delete" in store.run(f"diff export.jsonl {target}", 1)
    store.run(f"rollback --prefix {prefix} --at {revision}")
    store.run(f"diff export.jsonl {target}")
    assert store.contents() == imported and store.revision == revision + 2
    return imported


@pytest.mark.slow(seconds=30)
def test_kube_prometheus(store: StoreUnderTest) -> None:
    shutil.unpack_archive(KUBE_PROMETHEUS, Path.cwd())
    folder = Path("kube-prometheus").rename("manifests")
    big = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "big"},
        "data": {f"part-{i}": "0123456789abcde\n" * 4096 for i in range(22)},
    }
    (folder / "big.json").write_text(json.dumps(big))
    expected = {
        f"/files/{path.relative_to(folder)}": path.read_text()
        for path in folder.rglob("*")
        if path.is_file()
    }

    def edit() -> None:
        (folder / "big.json").unlink()
        [service] = folder.rglob("grafana-service.yaml")
        service.write_text(service.read_text().replace("3000", "3001"))

    assert run_all_commands(store, "manifests --format files", "/files/", edit) == expected


@pytest.fixture(scope="module", params=[2000, pytest.param(None, marks=pytest.mark.slow)])
def packages(request: pytest.FixtureRequest) -> list[bytes]:
    """The first lines of the package index, or all of them."""
    with subprocess.Popen(APT_INDEX, stdout=subprocess.PIPE) as script:
        lines = list(islice(script.stdout, request.param))
        assert request.param or script.wait() == 0
        script.kill()
    assert len(lines) > 1000
    return lines


@pytest.mark.slow(seconds=10)
def test_debian_package_index(store: StoreUnderTest, packages: list[bytes]) -> None:
    path = Path("apt.jsonl")
    path.write_bytes(b"".join(packages))
    edited = b"".join(packages[1:]).replace(b"Priority", b"Urgency", 1)
    stored = run_all_commands(store, path.name, "/debian/", lambda: path.write_bytes(edited))
    assert stored == {row["key"]: row["value"] for row in map(json.loads, packages)}


def test_missing_package_lists_are_an_error(tmp_path: Path) -> None:
    """If apt-get fails, the script must report it and exit with status 1."""
    (tmp_path / "apt-get").write_text("#!/bin/sh\nexit 100\n")
    (tmp_path / "apt-get").chmod(0o755)
    done = subprocess.run(
        [*APT_INDEX, "--lists", str(tmp_path)],
        text=True,
        capture_output=True,
        env={"PATH": str(tmp_path)},
    )
    assert done.returncode == 1 and not done.stdout
    assert "running apt-get update" in done.stderr and "exited with 100" in done.stderr
