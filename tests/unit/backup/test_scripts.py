"""Runs the scripts about recovery windows and pruning. KVNODE_REWRITE=1 updates their output.

Each command is a method of `Script`. A time is HH:MM on March 1, or MM-DD, or MM-DDTHH:MM.
Snapshots are called S1, S2 and so on.
"""

import os
import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvnode.backup import retention
from kvnode.backup.clocks import ClockReadings
from kvnode.backup.files import merged_files
from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.changes import ChangeFile, list_files, list_timelines, write_changes
from kvnode.backup.files.records import Origin, SyncPoint, write_record
from kvnode.backup.restore import restore_point
from kvnode.backup.restore.lineages import Lineages, list_recovery_windows
from kvnode.backup.restore.restore_point import choose
from kvnode.base.errors import DiskError, KvnodeError
from kvnode.base.text.times import to_ms
from kvnode.cli.commands.backup import _window_rows
from kvnode.cli.flags import parse_seconds
from tests.support.files.handmade_archives import TIMELINE, MemoryStorage, add_changes, add_snapshot

SCRIPTS = sorted((Path(__file__).parent / "testdata").glob("*.txt"))


def ms(text: str) -> int:
    text = text if "-" in text else f"03-01T{text}"
    return to_ms(datetime.fromisoformat(f"2027-{text}{'' if ':' in text else 'T00:00'}Z"))


class Script:
    def __init__(self) -> None:
        self.new()

    def play(self, line: str) -> list[str]:
        name, *words = (self.names.get(word, word) for word in line.split())
        options = dict(word.split("=") for word in words if "=" in word)
        output: list[str] = []
        try:
            output += getattr(self, name)(*words[: len(words) - len(options)], **options) or ()
        except KvnodeError as error:
            output.append(f"refused: {error}")
        text = "\n".join(output)
        for short, full in self.names.items():
            text = text.replace(full, short)
        noise = r"2027-(03-01T)?|(T00:00)?:00(\.000)?Z|-[0-9a-f]{64}|; `kvnode backup list`.*"
        text = re.sub("\nTo retire one.*", "", text)
        return re.sub(noise, "", text).splitlines()

    def new(self) -> None:
        """Begins an empty archive."""
        self.storage = MemoryStorage()
        self.archive, self.current = Archive(self.storage), TIMELINE
        self.names: dict[str, str] = {}

    def timeline(self, name: str = "") -> None:
        """Chooses the timeline of the next commands. Without one, they write snapshot backups."""
        self.current = name

    def snapshot(
        self, revision: str, time: str, own: str = "", compacted: str = "0", users: str = "0"
    ) -> None:
        made = add_snapshot(
            self.archive,
            int(revision),
            ms(time),
            self.current,
            ms(own or time),
            compacted=int(compacted),
            auth_epoch=int(users),
        )
        self.names[f"S{len(self.names) + 1}"] = made.name

    def file(self, first: str, *times: str) -> None:
        """Writes one file, with a revision for each time."""
        add_changes(self.archive, int(first), [*map(ms, times)], self.current)

    def files(self, first: str, *times: str) -> None:
        """Writes a file with one revision for each time."""
        for revision, time in enumerate(times, int(first)):
            self.file(str(revision), time)

    def idle(self, last: str, time: str) -> None:
        empty = ChangeFile(self.current, int(last) + 1, int(last), ms(time), ms(time), 0)
        write_changes(self.archive, empty, b"", {})

    def lose(self, revision: str) -> None:
        self.storage.remove([list_files(self.storage, self.current, int(revision))[0].name])

    def corrupt(self, snapshot: str, what: str = "part") -> None:
        start = snapshot + {"part": "/", "manifest": ".json"}[what]
        self.storage.files |= {name: b"?" for name in self.storage.files if name.startswith(start)}

    def merge(self, now: str) -> None:
        merged_files.merge(self.storage, self.current, ms(now), pytest.fail)
        merged_files.remove_merged(self.storage, self.current)

    def expire(self, keep: str, now: str, own: str = "") -> Iterator[str]:
        return retention.expire(
            self.archive,
            int(parse_seconds(keep) * 1000),
            ClockReadings(ms(own or now), ms(now)),
        )

    def prune(self, now: str, keep: str = "", dry_run: str = "") -> Iterator[str]:
        return retention.prune(
            self.archive,
            int(parse_seconds(keep) * 1000) if keep else 0,
            ClockReadings(ms(now), ms(now)),
            bool(dry_run),
        )

    def during_verification(self, *words: str) -> None:
        """Runs a command while the next snapshot is verified."""

        def verify(backup: Backup) -> None:
            del self.archive.verify
            assert not self.play(" ".join(words))
            self.archive.verify(backup)

        self.archive.verify = verify

    def fill_volume(self) -> None:
        self.storage.write = Mock(side_effect=DiskError("No space left"))

    def retire(self, name: str) -> None:
        Lineages(self.archive).retire(name)

    def sync_point(self, snapshot: str, revision: str, fingerprint: str) -> None:
        write_record(self.storage, SyncPoint(snapshot, int(revision), int(fingerprint)))

    def origin(self, snapshot: str, lineage: str) -> None:
        write_record(self.storage, Origin(lineage, snapshot, "c"))

    def recovery_windows(self) -> Iterator[str]:
        return (line for _, line in _window_rows(list_recovery_windows(self.archive)))

    def stored(self) -> Iterator[str]:
        yield " ".join(["snapshots:", *(backup.name for backup in self.archive.backups())])
        for timeline in list_timelines(self.storage):
            files = list_files(self.storage, timeline)
            yield f"{timeline}: " + " ".join(f"{file.first}-{file.last}" for file in files)

    def restore(self, name: str = "", at: str = "0") -> Iterator[str]:
        point = (
            choose(self.archive, name, int(at))
            if at.isdecimal()
            else choose(self.archive, name, time_ms=ms(at))
        )
        with patch.object(restore_point, "open_scratch_file"):
            point.download(self.archive, "")
        replayed = [event.kv.mod_revision for batch in point.changes() for event in batch.events()]
        assert replayed == list(range(point.snapshot.revision + 1, point.revision + 1))
        yield f"revision {point.revision} from {point.snapshot.name}"
        yield from (f"warning: {text}" for text in point.warnings)


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path) -> None:
    script, blocks = Script(), []
    for block in path.read_text().strip("\n").split("\n\n"):
        head = block.partition("\n----")[0]
        commands = [line for line in head.splitlines() if not line.startswith("#")]
        output = [line for command in commands for line in script.play(command)]
        blocks.append("\n".join([head, "----", *(output or ["ok"])]))
    text = "\n\n".join(blocks) + "\n"
    if os.environ.get("KVNODE_REWRITE"):
        path.write_text(text)
    assert text == path.read_text()
