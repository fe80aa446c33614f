"""Today's code must open the data of every release, answer its clients, and write its formats.

If one of these tests fails, repair the code. The files in tests/data/VERSION never change.
"""

import json
import re
import shutil
import tomllib
from pathlib import Path

import pytest
import yaml

from kvnode import __version__, connect, pipeline
from kvnode.base.codes import Kind
from kvnode.base.errors import RequestError
from kvnode.base.versions import FORMAT_METADATA
from kvnode.base.wire import protos
from kvnode.cli.fault import EXIT_FEATURE
from kvnode.cli.main import run
from kvnode.storage import layout, quarantine
from tests.releases.stored import (
    AFTER_PLAN,
    PASSWORD,
    PLAN_PREFIX,
    Step,
    checksum_of,
    export,
    node_on,
    numbers,
    play,
    receive_member_snapshot,
    replay,
)
from tests.releases.written import samples
from tests.support.files.other_lmdb import OWN, RELEASED, unpack_release
from tests.support.paths import DATA, ROOT

FROZEN = {
    "0.1": "28ce23940ff44ee951a9d08c34f1fb459dbed5e2f9524c7a20cb5200b9906a6c",
    "0.2": "ccf9fd73454710a655ff33c953a9c3c6aa8c3f1cf109a3267d1bb262fece5205",
    "0.3": "9046b0421f4de328c5dc8c731a3de62ebcbd0d3167e1a8e9c2857ad95f876e5b",
    "0.4": "0ecee8827cb794c1975f753344778416f4a7c343d912540e34effe1db43f6546",
    "0.5": "ec3b5b601bb777b62b1380180495e68edf0b30baf30388cb9b03fc6128bd9454",
    "0.6": "b1b109b3a486076d17a344437fbfd8f99c749f51f5060cb547abc9b875f4773c",
    "0.7": "81d3183b202c8ac12e0a9e0d1cc6a0403b344684c4e1b61d31bb9a3d28c26ff9",
    "0.8": "fbc13b72d727845c2400270bb9e8917a72ced55d72254dde8ff34f2d5224eb66",
    "0.9": "35e30d1c5b23fda8b34c75862e60c3e38db213274b884fa5343c783db05a1c6b",
    "0.10": "db8551065bdb2ea9cc32abe526449203265ac9d44fa95ded3c2cac0ee7525c18",
}
"""The checksum of each release's folder. A line is added at the release, and never changes."""
RESERVED = re.compile(r"PeerFrame\.\w+ = (38|39)|raft\.CONTEXT_\w+ = 3")
"""Matches the recorded numbers that are no longer used, and must not get a new meaning."""
RECIPE = "Released formats are frozen: follow docs/internals/common-changes.md#changing-a-format."
RENAMED = {
    "SURVEY": "LOAD_QUERY",
    "SURVEY_ANSWER": "LOAD_ANSWER",
    "Survey": "LoadQuery",
    "SurveyAnswer": "LoadAnswer",
    "VERDICT": "HASH_MISMATCH",
    "Verdict": "HashMismatch",
}
"""The former names of peer frames and their payloads. Members exchange only the numbers."""


def with_current_names(path: Path) -> str:
    """Returns the text of a recorded file, with the names that the code uses today."""
    return re.sub(r"\w+", lambda word: RENAMED.get(word[0], word[0]), path.read_text())


class Release:
    """One folder of tests/data. Its files are unpacked in `files`."""

    def __init__(self, folder: Path, files: Path) -> None:
        self.files = files
        self.lines = with_current_names(folder / "numbers.txt").splitlines()
        self.expected = json.loads((folder / "expected.json").read_text())
        self.written = json.loads(with_current_names(folder / "written.json"))
        # Releases 0.1 and 0.2 declared this payload, but had no migration to send it for.
        self.lines = [line for line in self.lines if not line.startswith("Rehearsal = ")]
        self.written.pop("peer payload Rehearsal", None)
        unpack_release(folder, files)

    def check(self, data_dir: Path, *conversations: str) -> None:
        """Starts a node, which must answer as that release did."""
        with node_on(data_dir) as node:
            for name in conversations:
                steps = self.expected[name]
                for now, then in zip(play(node, steps, self.lines), steps, strict=True):
                    assert replies_of(now) == replies_of(then), f"{name}: {then['what']}. {RECIPE}"
        node.fsck()


def replies_of(step: Step) -> list[Step]:
    """Leaves out the header of past events. It has the revision at which a turn's reading ended."""
    header = re.compile(r"header: \{revision: \d+\}, (?=events: )")
    return [reply | {"body": header.sub("", reply.get("body", ""))} for reply in step["replies"]]


@pytest.fixture(params=FROZEN)
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Release:
    return Release(DATA / request.param, tmp_path)


def test_this_version_has_its_data_and_is_the_same_everywhere() -> None:
    assert (DATA / __version__.rpartition(".")[0]).is_dir(), "run python -m tests.releases.record"
    chart = yaml.safe_load((ROOT / "deploy/chart/Chart.yaml").read_text())
    assert {
        tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"],
        json.loads((ROOT / "bindings/javascript/package.json").read_text())["version"],
        chart["version"],
        chart["appVersion"],
    } == {__version__}


def test_no_released_folder_has_changed() -> None:
    found = {folder.name: checksum_of(folder) for folder in DATA.glob("[0-9]*")}
    assert found == FROZEN, f"Restore the folder from Git, and don't record it again. {RECIPE}"


def test_the_same_format_number_means_the_same_bytes(release: Release) -> None:
    today = samples(release.files / "written", release.files / "saved.plan")
    for name, then in release.written.items():
        assert name in today, f"{name} is no longer written. {RECIPE}"
        if today[name]["format"] <= then["format"]:
            assert today[name] == then, f"{name} has changed. {RECIPE}"


def test_no_number_has_changed(release: Release) -> None:
    in_use = {line for line in release.lines if not RESERVED.fullmatch(line)}
    assert in_use - set(numbers()) == set(), RECIPE


def test_no_reserved_number_is_used() -> None:
    assert [line for line in numbers() if RESERVED.fullmatch(line)] == []


def test_the_log_leads_to_the_same_state_hash_and_trees(release: Release) -> None:
    found = replay(release.files / "data")
    assert found == release.expected["replay"], RECIPE
    assert 1 < found["flushed_revision"] < found["revision"], "both must hold a part of the data"


@pytest.mark.smoke
def test_a_snapshot_is_exported_with_the_same_contents(release: Release) -> None:
    assert export(release.files / "data") == release.expected["export"], RECIPE


@pytest.mark.smoke
def test_the_data_directory_is_served(release: Release) -> None:
    """The contents would show it if a resent write were executed again."""
    release.check(
        release.files / "data", "resent", "contents", "upgrade", "contents", "protocol", "version"
    )


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("release", ["0.1"], indirect=True)
def test_the_upgrade_brings_a_store_id(release: Release) -> None:
    with node_on(release.files / "data") as node:
        url = f"http://{node.address}"
        with connect(url, user="root", password=PASSWORD) as client:
            before = client.store_identity()
            done = pipeline.plan(client, {"undone": "1"}).apply()
            pipeline.plan(client, {"new": "1"}).save(release.files / "new.plan")
            assert run(["upgrade", "finish", f"--endpoints={url}", f"--user=root:{PASSWORD}"]) == 0
            after = client.store_identity()
            assert pipeline.load_plan(client, release.files / "new.plan").apply().total == 1
            assert pipeline.plan_revert(client, done.revisions, digest=done.digest).apply().total
    assert not before.store_id and not before.from_upgrade
    assert after.store_id and after.from_upgrade and after.cluster_id == before.cluster_id


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("release", ["0.1"], indirect=True)
def test_the_upgrade_brings_lease_owners(release: Release) -> None:
    with node_on(release.files / "data") as node:
        login = f"--endpoints=http://{node.address}", f"--user=root:{PASSWORD}"
        purge = ["lease", "purge", "user", "root", *login]
        with connect(node.endpoint, user="root", password=PASSWORD) as client:
            old = client.grant(600).id
            assert run(purge) == EXIT_FEATURE
            with pytest.raises(RequestError, match="newer data format"):
                client.call(Kind.LEASE_PURGE, protos.LeasePurgeRequest.encode(ID=old, user="root"))
            assert run(["upgrade", "finish", *login]) == 0
            new = client.grant(600).id
            assert run(purge) == 0
            assert {old, new} & {lease.id for lease in client.leases().leases} == {old}
    node.fsck()


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("release", ["0.1"], indirect=True)
def test_after_the_upgrade_a_grant_replaces_the_permission(
    release: Release, capsys: pytest.CaptureFixture[str]
) -> None:
    with node_on(release.files / "data") as node:
        login = f"--endpoints=http://{node.address}", f"--user=root:{PASSWORD}"
        lower = ["role", "grant-permission", "app", "read", "g", "--prefix", *login]
        with connect(node.endpoint, user="root", password=PASSWORD) as client:
            client.role_add("app")
            client.role_grant_permission("app", "READ", "g")
            client.role_grant_permission("app", "READWRITE", "g", prefix=True)
        assert run(lower) == 1 and "still has readwrite" in capsys.readouterr().err
        assert run(["upgrade", "finish", *login]) == 0
        assert run(lower) == 0 and "Warning" not in capsys.readouterr().err


def test_the_saved_plan_is_published(release: Release) -> None:
    with node_on(release.files / "data") as node:
        url = f"http://{node.address}"
        assert (
            run(
                [
                    "import",
                    f"--plan={release.files / 'saved.plan'}",
                    f"--endpoints={url}",
                    f"--user=root:{PASSWORD}",
                ]
            )
            == 0
        ), RECIPE
        with connect(url, user="root", password=PASSWORD) as client:
            found = client.range(PLAN_PREFIX, prefix=True, metadata=True).kvs
    assert {kv.key.decode().removeprefix(PLAN_PREFIX): kv.value for kv in found} == AFTER_PLAN
    has_metadata = release.expected["replay"]["entry_formats"][-1] >= FORMAT_METADATA
    assert bool(found[0].metadata) == has_metadata


@pytest.mark.skipif(OWN != RELEASED, reason="this build has another series of LMDB")
def test_the_member_snapshot_is_installed(release: Release) -> None:
    state = release.files / "data/member/state"
    shutil.rmtree(layout.folder_of(state, layout.current_generation(state) or 0))
    name = receive_member_snapshot(release.files / "member-snapshot", state)
    quarantine.repair(state, name.index, name.term)
    release.check(release.files / "data", "resent", "contents")


@pytest.mark.smoke
@pytest.mark.parametrize("location", ["backup", "archive"])
def test_the_backups_are_restored(release: Release, location: str) -> None:
    flags = f"--archive={release.files / location}", f"--identity={release.files / 'archive.key'}"
    data_dir = release.files / "restored"
    assert run(["backup", "verify", *flags]) == 0
    assert run(["backup", "restore", *flags, f"--data-dir={data_dir}", "--bump-revision=0"]) == 0
    release.check(data_dir, "contents")
