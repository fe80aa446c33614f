"""Today's commands must open, whole, the files that each release's commands have saved."""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from kvnode import __version__, connect
from kvnode.base.versions import FORMAT
from kvnode.cli.main import run
from kvnode.loadgen.api import compare
from tests.cluster.versions.builds import NEW
from tests.releases.saved import (
    LEASED,
    LOGIN,
    PREFIX,
    SAVED,
    URL,
    contents,
    members,
    peer_url,
    reserved_addresses,
)
from tests.releases.stored import checksum_of
from tests.support.files.other_lmdb import convert_databases

FROZEN = {
    "0.8": "d2101e5d80f06a7454dce8f83896c9e569d3e968b2d75fc75ecf164b756b5ade",
    "0.9": "7222e99a489e3e808d034a9cbe0165b599113e569224e9f51128d3a6d2cb8b0f",
    "0.10": "3664c5fa4555d84922caee72f385298d554008ec16f76c50e8246891e3e01a7d",
}
"""The checksum of each release's folder. A line is added at the release, and never changes."""
RESTORE_FLAGS = (
    "--data-dir=n1",
    "--name=n1",
    "--bump-revision=0",
    f"--initial-advertise-peer-urls={peer_url('n1')}",
)

Unpack = Callable[[str], dict[str, Any]]


@pytest.fixture(params=FROZEN)
def saved(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Unpack]:
    """A function that unpacks one kind into the working directory, and returns its contents."""

    def unpack_kind(kind: str) -> dict[str, Any]:
        shutil.unpack_archive(SAVED / request.param / f"{kind}.tar.xz", tmp_path)
        convert_databases(tmp_path)
        return json.loads((tmp_path / "contents.json").read_text())

    monkeypatch.chdir(tmp_path)
    with reserved_addresses():
        yield unpack_kind


def test_each_release_has_its_files_and_none_has_changed() -> None:
    assert __version__.rpartition(".")[0] in FROZEN, "run python -m tests.releases.record"
    assert {folder.name: checksum_of(folder) for folder in SAVED.iterdir()} == FROZEN


@pytest.mark.parametrize("saved", ["0.9", "0.10"], indirect=True)
def test_the_types_come_back(saved: Unpack) -> None:
    saved("snapshot")
    assert run(["snapshot", "restore", "snapshot.db", *RESTORE_FLAGS]) == 0
    with members(Path.cwd(), 1):
        assert run(["export", f"--prefix={PREFIX}", "--output=shop.json", *LOGIN.split()]) == 0
    exported = json.loads(Path("shop.json").read_text())
    assert (exported["port"], exported["pin"], exported["version"]) == (8080, "80", 1.1)


def test_the_snapshot_is_restored(saved: Unpack) -> None:
    expected = saved("snapshot")
    assert run(["snapshot", "restore", "snapshot.db", *RESTORE_FLAGS]) == 0
    with members(Path.cwd(), 1):
        assert contents() == expected


def test_the_archive_is_restored(saved: Unpack) -> None:
    expected = saved("archive")
    assert run(["backup", "verify", "--archive=archive"]) == 0
    assert run(["backup", "restore", "--archive=archive", *RESTORE_FLAGS]) == 0
    with members(Path.cwd(), 1):
        assert contents() == expected


def test_the_members_form_their_cluster_again(
    saved: Unpack, capsys: pytest.CaptureFixture[str]
) -> None:
    expected = saved("cluster")
    with members(Path.cwd(), 3) as nodes:
        assert [contents(node.endpoint) for node in nodes] == [expected] * 3
        assert run(["upgrade", "finish", *LOGIN.split()]) == 0
        capsys.readouterr()
        assert run(["upgrade", "status", "-w", "json", *LOGIN.split()]) == 0
        assert json.loads(capsys.readouterr().out)["format_in_force"] == FORMAT
    for node in nodes:
        node.fsck()


def test_the_default_context_connects_and_logs_in(
    saved: Unpack, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    saved("contexts")
    saved("snapshot")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(Path("config").resolve()))
    assert run(["snapshot", "restore", "snapshot.db", *RESTORE_FLAGS]) == 0
    with members(Path.cwd(), 1):
        capsys.readouterr()
        assert run(["get", f"{PREFIX}port", "--print-value-only"]) == 0
        assert capsys.readouterr().out == "8080\n"


def test_exec_starts_from_the_cache_while_the_store_is_down(saved: Unpack) -> None:
    keys = saved("exec-cache")["keys"]
    flags = f"--prefix={PREFIX} --cache=shop.cache --command-timeout=200ms {LOGIN}"
    done = NEW.run(f"kvnode exec {flags} -- env -0")
    assert done.status == 0 and "stale" in done.err, done.err
    variables = dict(line.split(b"=", 1) for line in done.out.split(b"\0") if line)
    for key, kv in keys.items():
        if key.startswith(PREFIX):
            name = key.removeprefix(PREFIX).replace("/", "_").upper()
            assert variables[name.encode()].hex() == kv["value"]


def test_the_export_is_imported(saved: Unpack) -> None:
    keys = saved("export")["keys"]
    del keys[LEASED.decode()]  # an export leaves it out
    with members(Path.cwd(), 1), connect(URL) as client:
        assert run(["import", "shop.jsonl", f"--endpoints={URL}"]) == 0
        kvs = client.range("", prefix=True, metadata=True).kvs
    assert {kv.key.decode(): (kv.value.hex(), kv.metadata.hex()) for kv in kvs} == {
        key: (kv["value"], kv["metadata"]) for key, kv in keys.items()
    }


def with_fields_of(then: Any, now: Any) -> Any:
    """Returns `now` without the fields that were added after `then` was written."""
    if isinstance(then, dict):
        return {name: with_fields_of(then[name], now[name]) for name in then}
    if isinstance(then, list):
        return [with_fields_of(*pair) for pair in zip(then, now, strict=True)]
    return now


def test_the_load_test_is_read_and_reported(saved: Unpack) -> None:
    saved("load-test")
    then = json.loads(Path("run.json").read_text())
    assert with_fields_of(then, json.loads(compare("run.json").json())) == then
    assert run(["bench", "compare", "run.json", "--report=run.html"]) == 0
    assert Path("run.html").exists()
