"""A format that this kvnode does not read is refused, with its number and the known one.

The database, log entries, snapshots, manifests and members' headers have their own such tests.
"""

import json
from contextlib import closing
from pathlib import Path

import pytest

from kvnode.backup.files import changes, merged_files
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.base.errors import KvnodeError
from kvnode.cli.main import run
from kvnode.raft import codec, configuration
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal import state
from kvnode.storage.wal.log import Log

pytestmark = pytest.mark.parametrize("step", [-1, 1])


def refused(found: int, known: int) -> pytest.RaisesExc[KvnodeError]:
    return pytest.raises(KvnodeError, match=rf"(format|version) {found}, .*reads.* {known}\b")


def test_a_wal_segment(step: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(state, "VERSION", state.VERSION + step)
        Log.create(RealDisk(), str(tmp_path), state.LogState(1, 2), segment_bytes=1 << 16).close()
    with refused(state.VERSION + step, state.VERSION), closing(Log.open(RealDisk(), str(tmp_path))):
        pass


def test_a_change_file(step: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    archive = Archive(Folder(str(tmp_path)))
    with monkeypatch.context() as patch:
        patch.setattr(changes, "FORMAT", changes.FORMAT + step)
        file = changes.write_changes(archive, changes.ChangeFile("h", 2, 1, 0, 0, 0), b"", {})
    with refused(changes.FORMAT + step, changes.FORMAT):
        changes.decode_changes(archive, file, archive.storage.read(file.name))


def test_a_merged_file(step: int) -> None:
    title = b"kvnode merged changes %d\n\n" % (changes.FORMAT + step)
    with refused(changes.FORMAT + step, changes.FORMAT):
        merged_files.decode_merged(changes.ChangeFile("h", 1, 1, 0, 0, 0), title)


def test_the_messages_of_raft(step: int) -> None:
    for decode, known in (
        (codec.decode_message, 1),
        (configuration.decode_configuration, 2),
        (configuration.decode_change, 2),
    ):
        with refused(known + step, known):
            decode(bytes([known + step]) + bytes(200))


@pytest.mark.parametrize("command", ["snapshot save saved.db --data-dir", "recover"])
def test_the_identity_of_a_stopped_member(
    step: int,
    command: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "member").mkdir()
    (tmp_path / "member/identity.json").write_text(json.dumps({"format": 3 + step, "version": "9"}))
    assert run([*command.split(), str(tmp_path)]) != 0
    said = "".join(capsys.readouterr())
    assert f"kvnode 9 (format {3 + step})" in said and "(format 3)" in said
