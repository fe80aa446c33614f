"""Today's code must open the data of every release, and answer its clients.

If one of these tests fails, repair the code. The files in tests/data/VERSION never change.
"""

from __future__ import annotations

import json
import shutil
import tarfile
import tomllib
from pathlib import Path

import pytest
import yaml

from kvnode import __version__
from kvnode.cli.main import run
from kvnode.storage import layout, quarantine
from kvnode.storage.snapshot.file_format import TAIL_BYTES, FileName, decode_tail
from kvnode.storage.snapshot.receive import IncomingFolder
from tests.releases.stored import node_on, numbers, play, replay
from tests.support.paths import DATA, ROOT


class Release:
    """One folder of tests/data. Its files are unpacked in `files`."""

    def __init__(self, folder: Path, files: Path) -> None:
        self.files = files
        self.lines = (folder / "numbers.txt").read_text().splitlines()
        self.expected = json.loads((folder / "expected.json").read_text())
        with tarfile.open(folder / "files.tar.xz") as packed:
            packed.extraction_filter = getattr(tarfile, "data_filter", None)    # since 3.11.4
            packed.extractall(files)

    def check(self, data_dir: Path, *conversations: str) -> None:
        """Starts a node, which must answer as that release did."""
        with node_on(data_dir) as node:
            for name in conversations:
                steps = self.expected[name]
                for now, then in zip(play(node, steps, self.lines), steps, strict=True):
                    assert now["replies"] == then["replies"], f"{name}: {then['what']}"
        node.fsck()


@pytest.fixture(params=sorted(path.name for path in DATA.glob("[0-9]*")))
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Release:
    return Release(DATA / request.param, tmp_path)


def test_this_version_has_its_data_and_is_the_same_everywhere() -> None:
    assert (DATA / __version__.rpartition(".")[0]).is_dir(), "run python -m tests.releases.record"
    chart = yaml.safe_load((ROOT / "deploy/chart/Chart.yaml").read_text())
    assert {
        tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"],
        json.loads((ROOT / "bindings/javascript/package.json").read_text())["version"],
        chart["version"], chart["appVersion"],
    } == {__version__}


def test_no_number_has_changed(release: Release) -> None:
    assert set(release.lines) - set(numbers()) == set()


def test_the_log_leads_to_the_same_state_hash(release: Release) -> None:
    found = replay(release.files / "data")
    assert found == release.expected["replay"]
    assert 1 < found["flushed_revision"] < found["revision"], "both must hold a part of the data"


def test_the_data_directory_is_served(release: Release) -> None:
    """The contents would show it if a resent write were executed again."""
    release.check(release.files / "data",
                  "resent", "contents", "upgrade", "contents", "protocol", "version")


def test_the_member_snapshot_is_installed(release: Release) -> None:
    state = release.files / "data/member/state"
    shutil.rmtree(layout.folder_of(state, layout.current_generation(state) or 0))
    data = (release.files / "member-snapshot").read_bytes()
    tail = decode_tail(data[-TAIL_BYTES:])
    name = FileName(tail.index, tail.term, tail.file, len(data))
    incoming = IncomingFolder(state, tail.cluster, name)
    incoming.open()
    incoming.write(0, data)
    incoming.finish()
    quarantine.repair(state, tail.index, tail.term)
    release.check(release.files / "data", "resent", "contents")


@pytest.mark.parametrize("place", ["backup", "archive"])
def test_the_backups_are_restored(release: Release, place: str) -> None:
    flags = f"--archive={release.files / place}", f"--identity={release.files / 'archive.key'}"
    data_dir = release.files / "restored"
    assert run(["backup", "verify", *flags]) == 0
    assert run(["backup", "restore", *flags, f"--data-dir={data_dir}", "--bump-revision=0"]) == 0
    release.check(data_dir, "contents")
