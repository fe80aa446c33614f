"""Gives the same files and commands to the previous release's importer, and to this one.

The statuses and the stored keys must be equal, except where a rule has changed on purpose. For the
cases of tests/integration/pipeline/testdata, differences.yml lists those. For generated
repositories, REFUSALS does. Empty both lists when RELEASE changes.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import pytest
import yaml

import kvnode
from kvnode import pipeline
from kvnode.client.recipes.key_types import key_type
from tests.cluster.versions.builds import build_release
from tests.integration.pipeline.generated import versions
from tests.integration.pipeline.scripts import CASES, COMMAND, Script
from tests.integration.pipeline.store import StoreUnderTest
from tests.support.files.pipeline_sources import DATA, write_files
from tests.support.servers.node import Node

pytestmark = pytest.mark.slow(seconds=280)  # the first test builds the previous version

RELEASE = "0.10.0", "a9f1046e"
DIFFERENCES = yaml.safe_load((DATA / "differences.yml").read_text())
REFUSALS = {
    "a mistyped pattern": "selects nothing",
    "a pattern in another case": "only by case",
    "a bare name": "this name has no value",
    "a named file": "its keys would not meet",
    "a changed reference": "would keep this file's value",
    "a local .env": "a developer's own values",
}
"""The new error for each pitfall that the previous release accepts."""


class OldScript(Script):
    """Plays in the same way, but lets another process run each command."""

    def __init__(self, store: StoreUnderTest, process: subprocess.Popen[str]) -> None:
        super().__init__(store)
        self._process = process

    def kvnode(self, words: list[str], given: str) -> list[str]:
        assert self._process.stdin and self._process.stdout
        print(json.dumps([os.getcwd(), words, given]), file=self._process.stdin, flush=True)
        self.status = int(self._process.stdout.readline())
        return []


class Both:
    """Each importer has its own store, and its own copy of the files."""

    def __init__(self, new: Script, old: Script, folder: Path) -> None:
        self.new, self.old = new, old
        self.last_status = 0
        self._folders = {new: folder / "new", old: folder / "old"}
        for each in self._folders.values():
            each.mkdir()

    def write(self, folder: str, files: dict[str, str]) -> None:
        for each in self._folders.values():
            write_files(each / folder, files)

    def differ_at(self, line: str, quoted: str = "") -> bool:
        """After a difference, the old store gets the new one's keys, so that the rest counts."""
        for script, folder in self._folders.items():
            with chdir(folder):
                script.play(line, quoted)
        self.old.printed = self.new.printed
        if has_other_keys := stored(self.new) != stored(self.old):
            new, old = self.new.store.client, self.old.store.client
            old.delete("", prefix=True)
            pipeline.plan(old, pipeline.Store(new)).apply()
        has_other_status = self.new.status != self.old.status
        self.last_status, self.new.status, self.old.status = self.new.status, 0, 0
        return has_other_keys or has_other_status


def stored(script: Script) -> dict[bytes, tuple[bytes, str]]:
    kvs = script.store.client.range("", prefix=True, metadata=True).kvs
    return {kv.key: (kv.value, key_type(kv.metadata).levels) for kv in kvs}


@pytest.fixture(scope="module")
def urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    with Node(tmp_path_factory.mktemp("new")) as new, Node(tmp_path_factory.mktemp("old")) as old:
        yield f"http://{new.address}", f"http://{old.address}"


@pytest.fixture(scope="module")
def old_process(urls: tuple[str, str]) -> Iterator[subprocess.Popen[str]]:
    old = build_release(*RELEASE)
    with subprocess.Popen(
        [old.cli[0], Path(__file__).with_name("run_commands.py")],
        env=os.environ | old.env | {"KVNODE_ENDPOINTS": urls[1]},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    ) as process:
        yield process


@pytest.fixture
def both(
    urls: tuple[str, str],
    old_process: subprocess.Popen[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> Iterator[Both]:
    monkeypatch.setenv("KVNODE_ENDPOINTS", urls[0])
    with kvnode.connect(urls[0]) as new, kvnode.connect(urls[1]) as old:
        for client in new, old:
            client.delete("", prefix=True)
        new_store = StoreUnderTest(urls[0], new, capfd, is_etcd=False)
        old_store = StoreUnderTest(urls[1], old, capfd, is_etcd=False)
        yield Both(Script(new_store), OldScript(old_store, old_process), tmp_path)


@pytest.mark.parametrize(("path", "case"), CASES)
def test_a_case(both: Both, path: Path, case: str) -> None:
    title = case.partition("\n")[0].removeprefix("=== ")
    listed = [line for cases in DIFFERENCES.values() for line in cases.get(title, ())]
    found = [line for line, quoted in COMMAND.findall(case) if both.differ_at(line, quoted)]
    assert sorted(found) == sorted(listed)


@pytest.mark.parametrize("seed", range(40))
def test_a_generated_repository(both: Both, seed: int) -> None:
    for version in versions(seed):
        both.write(version.folder, version.files)
        had_long_list = any(key.endswith(b"/14") for key in stored(both.new))
        if not both.differ_at(version.command):
            continue
        if both.last_status == 0:
            assert version.pitfall == "profiles", version
            continue
        errors = ["the source spells it"]  # of this version's pitfall, or of an earlier one's
        if version.pitfall in REFUSALS:
            errors.append(REFUSALS[version.pitfall])
        if version.max_deletes is not None or had_long_list or version.pitfall == "profiles":
            errors.append("keys would be deleted")
        assert any(error in both.new.printed for error in errors), (version, both.new.printed)
