"""The files of a migrator, inside kvnode's future data directory.

    .unfinished/replica/member   the member. A node refuses to start while it is here.
    member                       the same, after the switch
    move/setup                   written once, after the import
    move/record                  the migrator's stage
    move/progress                its figures and findings, written each second
    move/evidence                the stages of other members, which the operator has brought
    move/lock                    held by the migrator

The files in `move` are JSON objects with a version. They stay after the move, so that a migrator
that starts again does nothing.

Invariant: a stage is durable before the migrator acts on it.
"""

from __future__ import annotations

import hashlib
import json
import os
import time
from dataclasses import asdict, dataclass, field
from functools import cached_property
from io import FileIO
from pathlib import Path
from typing import Any, TypeVar

from kvnode.base.errors import ArgumentError, CallerError, CorruptionError, require_format
from kvnode.base.files.atomic_file import atomic_file, fsync_dir
from kvnode.base.files.folders import names_in
from kvnode.base.files.safe_paths import real_path
from kvnode.live_move.protocol import Stage, Standing
from kvnode.server.bootstrap.data_directory import UNFINISHED
from kvnode.server.offline.stopped_member import give_file, give_folder
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.disk.files import InUseError, lock_file

VERSION = 1
START_AGAIN = (
    "To start again, stop all migrators, delete their --data-dir, and give all of them one new "
    "snapshot"
)
_LOCK_WAIT_SECONDS = 1.0  # `has_migrator` takes the lock for a moment


def short_hash(*parts: object) -> str:
    """Returns 16 hexadecimal digits that depend on all parts."""
    return hashlib.sha256(" ".join(map(str, parts)).encode()).hexdigest()[:16]


@dataclass(frozen=True)
class Setup:
    """What a migrator follows, and where it began."""

    source_wal: str
    cluster: int
    member: int
    members: str
    """The encoded member table, in hexadecimal digits."""
    snapshot_index: int
    origin: str
    """A hash of the snapshot and the members. All migrators of a move must have the same."""

    @cached_property
    def table(self) -> MemberTable:
        return MemberTable.decode(bytes.fromhex(self.members))

    @property
    def member_ids(self) -> frozenset[int]:
        return frozenset(self.table.members)

    def names(self, *members: int) -> str:
        return ", ".join(sorted(self.table.members[member].name for member in members))

    def encode_evidence(self, standing: Standing) -> str:
        """Returns a word that the operator can take to another machine of this move."""
        text = f"{standing.stage}-{standing.fence}-{standing.member:x}"
        return f"{text}-{short_hash(self.origin, text)[:8]}"

    def decode_evidence(self, token: str) -> Standing:
        """Errors: ArgumentError."""
        wrong = ArgumentError(f"the evidence {token!r} is mistyped, or belongs to another move")
        try:
            stage, fence, member, _ = token.split("-")
            standing = Standing(int(member, 16), Stage(stage), int(fence))
        except ValueError:
            raise wrong from None
        if self.encode_evidence(standing) != token:
            raise wrong
        return standing


@dataclass(frozen=True)
class Record:
    """A migrator's stage in the attempt `fence`."""

    stage: str = Stage.FOLLOWING
    fence: int = 0
    why_refused: str = ""

    def standing(self, setup: Setup) -> Standing:
        return Standing(setup.member, Stage(self.stage), self.fence)


@dataclass
class Progress:
    """What `kvnode migrate --status` reports. Times are Unix seconds."""

    index: int
    fences: list[int] = field(default_factory=list)
    """The fences of aborted attempts that stood at that index."""
    revision: int = 0
    lag_seconds: float = 0.0
    written_at: float = field(default_factory=time.time)
    peak_bytes: int = 0
    quota_bytes: int = 0
    comparisons: int = 0
    compared_revision: int = 0
    comparison_error: str = ""
    """Why the last comparison could not be made."""
    difference: str = ""
    limit_warnings: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Evidence:
    tokens: list[str]


File = TypeVar("File", Setup, Record, Progress, Evidence)


class MoveDirectory:
    """Errors of all methods: CallerError, CorruptionError, OSError."""

    def __init__(self, data_dir: str) -> None:
        self.path = real_path(data_dir)
        self.unfinished = self.path / UNFINISHED
        self.replica = NodeLayout(str(self.unfinished / "replica"))
        self.node = NodeLayout(str(self.path))
        self._move = self.path / "move"

    def lock(self) -> FileIO:
        """Creates the directory if needed. Keeps other migrators out until the file is closed."""
        self.path.mkdir(0o700, exist_ok=True)
        own = {self._move.name, UNFINISHED} if self._move.exists() else set()
        if names_in(self.path) - own and not self.maybe_read(Setup):
            raise CallerError(f"{self.path} exists and is not empty: choose another --data-dir")
        self._move.mkdir(0o700, exist_ok=True)
        if self._move.lstat().st_uid != os.geteuid():
            raise CallerError(f"{self._move} belongs to another user: run the migrator as that one")
        fsync_dir(self.path)
        fsync_dir(self.path.parent)
        try:
            return lock_file(self._move / "lock", exclusive=True, wait_seconds=_LOCK_WAIT_SECONDS)
        except InUseError:
            raise CallerError(f"another migrator is running on {self.path}") from None

    def has_migrator(self) -> bool:
        """Returns whether a migrator is running here."""
        return _is_locked(self._move / "lock")

    def has_node(self) -> bool:
        """Returns whether a node is running here."""
        return _is_locked(Path(self.node.lock))

    def maybe_read(self, kind: type[File]) -> File | None:
        path = self._move / kind.__name__.lower()
        try:
            values: dict[str, Any] = json.loads(path.read_bytes())
            require_format(str(path), values.pop("version"), VERSION)
            if values.pop("checksum") != short_hash(json.dumps(values)):
                raise ValueError("wrong checksum")
            return kind(**values)
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise CorruptionError(f"{path} is damaged ({error})") from None

    def read(self, kind: type[File]) -> File:
        if found := self.maybe_read(kind):
            return found
        raise CallerError(
            f"no migrator has imported a snapshot into {self.path} yet: give the --data-dir of "
            "`kvnode migrate --follow`"
        )

    def write(self, content: File) -> None:
        """Durability: on return."""
        values = asdict(content)
        values |= {"checksum": short_hash(json.dumps(values)), "version": VERSION}
        path = self._move / type(content).__name__.lower()
        with atomic_file(path, shared=True, keep_access=True) as file:
            file.write(json.dumps(values).encode())

    def release_member(self, owner: os.stat_result) -> None:
        """Puts the member where a node of `owner` finds it. May be repeated. Durable on return."""
        if os.path.exists(self.replica.member):
            give_folder(owner, self.replica.wal)
            give_folder(owner, self.replica.member)
            os.rename(self.replica.member, self.node.member)
        if not os.path.exists(self.node.member):
            raise CallerError(f"{self.node.member} is missing")
        for folder in (Path(self.replica.data), self.unfinished):
            if folder.exists():
                folder.rmdir()
        give_file(owner, str(self.path))
        fsync_dir(self.path)


def _is_locked(path: Path) -> bool:
    try:
        if path.exists():
            lock_file(path, exclusive=False).close()
    except InUseError:
        return True
    return False
