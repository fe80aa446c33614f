"""The files of a migrator, inside kvnode's future data directory.

The node already runs while the migrator fills its directory, but must not serve before the cutover.
So the member is built in a folder where no node opens it, and is then released with a rename. The
migrator, the node and `kvnode migrate --status` learn of each other through these files:

    .unfinished/replica/member   the member. A node waits while it is here.
    member                       the same, after the cutover
    move/setup                   written once, after the import
    move/record                  the migrator's stage in the two-phase commit (protocol.py)
    move/progress                its figures and findings, written each second
    move/evidence                the stages of other members, which the operator has brought
    move/lock                    held by the migrator
    move/node                    the folder of the waiting node, which locks it and has its socket

The files in `move` are JSON objects with a version. They stay after the migration, so that a
migrator that starts again does not import the snapshot again.

The migrator usually runs as root, and the node as etcd's user. If that user owned the directory,
it could redirect root's writes with a link. So it gets the directory only at the cutover. Until
then, it may read `setup` and `record`, which hold no values, and write to `move/node`.

Invariant: a stage is durable before the migrator acts on it.
"""

import fcntl
import hashlib
import json
import os
import time
from dataclasses import asdict, dataclass, field
from functools import cached_property
from io import FileIO
from pathlib import Path
from typing import Any

from kvnode.base.errors import ArgumentError, CallerError, CorruptionError, require_format
from kvnode.base.files.atomic_file import atomic_file, fsync_dir, rename_durably
from kvnode.base.files.file_types import exists
from kvnode.base.files.folders import names_in
from kvnode.base.files.safe_paths import closing_fd, open_file, real_path
from kvnode.live_migration.protocol import MemberStage, Stage
from kvnode.server.bootstrap.data_directory import (
    LOCK_PATIENCE_SECONDS,
    UNFINISHED,
    WAITING_FOLDER,
    lock,
)
from kvnode.server.offline.stopped_member import give_file, give_folder
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.disk.files import InUseError, lock_file

VERSION = 1
START_AGAIN = (
    "To start again, stop all migrators and waiting nodes, delete their --data-dir, and give all "
    "migrators one new snapshot"
)
_PASSABLE = 0o711  # others can reach a file in the folder, if the file's own mode allows it
_READABLE = 0o644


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
    """A hash of the snapshot and the members. It must be the same for all migrators."""

    @cached_property
    def table(self) -> MemberTable:
        return MemberTable.decode(bytes.fromhex(self.members))

    @property
    def etcd_log(self) -> Path:
        return Path(self.source_wal)

    @property
    def member_ids(self) -> frozenset[int]:
        return frozenset(self.table.members)

    def names(self, *members: int) -> str:
        return ", ".join(sorted(self.table.members[member].name for member in members))

    def encode_evidence(self, member_stage: MemberStage) -> str:
        """Returns a token that the operator can take to another machine of this migration.

        An example is "go-100-8e9e05c52164694d-1f0c77ab": the stage, the index of the fence, the
        member, and a checksum. A migrator may stop its etcd because of this token. So the checksum
        catches typing errors, and covers `origin` to catch a token from an earlier migration.
        """
        text = f"{member_stage.stage}-{member_stage.fence}-{member_stage.member:x}"
        return f"{text}-{short_hash(self.origin, text)[:8]}"

    def decode_evidence(self, token: str) -> MemberStage:
        """Errors: ArgumentError."""
        wrong = ArgumentError(
            f"the evidence {token!r} is mistyped, or belongs to another migration"
        )
        try:
            stage, fence, member, _ = token.split("-")
            member_stage = MemberStage(int(member, 16), Stage(stage), int(fence))
        except ValueError:
            raise wrong from None
        if self.encode_evidence(member_stage) != token:
            raise wrong
        return member_stage


@dataclass(frozen=True)
class StageRecord:
    """A migrator's stage in the cutover attempt whose fence has the index `fence`."""

    stage: str = Stage.FOLLOWING
    fence: int = 0
    why_refused: str = ""
    log_checksum: str = ""
    """In the stage SWITCHED, what `migration_log.log_checksum` gave for the stopped etcd."""

    def member_stage(self, setup: Setup) -> MemberStage:
        return MemberStage(setup.member, Stage(self.stage), self.fence)


@dataclass
class MigrationProgress:
    """What `kvnode migrate --status` reports. Times are Unix seconds."""

    index: int
    """The last entry of etcd's WAL that the migrator has applied."""
    fences: list[int] = field(default_factory=list)
    """The alarms of aborted attempts that were not cleared yet at that index, by member ID."""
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
    """The stages of other members, as tokens of `Setup.encode_evidence`."""

    tokens: list[str]


_FILE_NAMES: dict[type, str] = {
    Setup: "setup",
    StageRecord: "record",
    MigrationProgress: "progress",
    Evidence: "evidence",
}


class MigrationDirectory:
    """Errors of all methods: CallerError, CorruptionError, OSError."""

    def __init__(self, data_dir: str) -> None:
        self.path = real_path(data_dir)
        self.unfinished = self.path / UNFINISHED
        self.replica = NodeLayout(str(self.unfinished / "replica"))
        self.node = NodeLayout(str(self.path))
        self.waiting = self.path / WAITING_FOLDER
        self._move = self.waiting.parent

    def lock(self) -> FileIO:
        """Creates the directory if needed. Keeps other migrators out until the file is closed."""
        self.path.mkdir(0o700, exist_ok=True)
        own_names = {self._move.name, UNFINISHED} if exists(self._move) else set()
        if names_in(self.path) - own_names and not self.maybe_read(Setup):
            raise CallerError(f"{self.path} exists and is not empty: choose another --data-dir")
        self._move.mkdir(0o700, exist_ok=True)
        if self._move.lstat().st_uid != os.geteuid():
            raise CallerError(f"{self._move} belongs to another user: run the migrator as that one")
        # A migrator may have been killed after it renamed `record` into place, but before it
        # fsynced the folder. This one would act on that stage, and a power cut could then take it
        # back.
        fsync_dir(self._move)
        fsync_dir(self.path)
        fsync_dir(self.path.parent)
        try:
            return lock_file(
                self._move / "lock", exclusive=True, wait_seconds=LOCK_PATIENCE_SECONDS
            )
        except InUseError:
            raise CallerError(f"another migrator is running on {self.path}") from None

    def admit_node(self, owner: os.stat_result) -> None:
        """Lets a node of `owner` wait here. Durable on return.

        Call it again after the import, which creates private folders. The node must pass through
        them, to check where its WAL will be.
        """
        self.waiting.mkdir(0o700, exist_ok=True)
        give_file(owner, str(self.waiting))
        path_to_wal = self.unfinished, Path(self.replica.data), Path(self.replica.member)
        for folder in filter(exists, (self.path, self._move, *path_to_wal)):
            with closing_fd(open_file(folder, os.O_DIRECTORY)) as fd:
                os.fchmod(fd, _PASSABLE)
                os.fsync(fd)
        for file in filter(exists, map(self._path_of, (Setup, StageRecord))):
            with closing_fd(open_file(file, os.O_RDONLY)) as fd:
                os.fchmod(fd, _READABLE)  # An old directory may have them private.

    def lock_waiting(self) -> int:
        """Returns a descriptor of `waiting`. Until it is closed, `has_waiting_node` is true."""
        if_busy = f"another node already waits on {self.path}: stop it first"
        return lock(os.open(self.waiting, os.O_DIRECTORY), if_busy, LOCK_PATIENCE_SECONDS)

    def has_waiting_node(self) -> bool:
        return _is_locked(self.waiting)

    def has_migrator(self) -> bool:
        """Returns whether a migrator is running here."""
        return _is_locked(self._move / "lock")

    def has_node(self) -> bool:
        """Returns whether a node has opened the member. A waiting node has not."""
        return _is_locked(Path(self.node.lock))

    def _path_of(self, kind: type) -> Path:
        return self._move / _FILE_NAMES[kind]

    def maybe_read[File: (Setup, StageRecord, MigrationProgress, Evidence)](
        self, kind: type[File]
    ) -> File | None:
        path = self._path_of(kind)
        try:
            values: dict[str, Any] = json.loads(path.read_bytes())
            require_format(str(path), values.pop("version"), VERSION)
            if values.pop("checksum") != short_hash(json.dumps(values)):
                raise ValueError("wrong checksum")
            if kind is StageRecord and values["stage"] not in list(Stage):
                raise CallerError(
                    f"{path} has the unknown stage {values['stage']!r}: use the version of kvnode "
                    "that began this migration"
                )
            return kind(**values)
        except FileNotFoundError:
            return None
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise CorruptionError(f"{path} is corrupt ({error})") from None

    def read[File: (Setup, StageRecord, MigrationProgress, Evidence)](
        self, kind: type[File]
    ) -> File:
        if content := self.maybe_read(kind):
            return content
        raise CallerError(
            f"no migrator has imported a snapshot into {self.path} yet: give the --data-dir of "
            "`kvnode migrate --follow`"
        )

    def write[File: (Setup, StageRecord, MigrationProgress, Evidence)](self, content: File) -> None:
        """Durability: on return."""
        values = asdict(content)
        values |= {"checksum": short_hash(json.dumps(values)), "version": VERSION}
        path = self._path_of(type(content))
        mode = _READABLE if isinstance(content, Setup | StageRecord) else None
        with atomic_file(path, shared=True, keep_access=True, mode=mode) as file:
            file.write(json.dumps(values).encode())

    def is_released(self) -> bool:
        """Returns whether `release_member` has taken its last step."""
        return exists(self.node.member) and not exists(self.unfinished)

    def release_member(self, owner: os.stat_result) -> None:
        """Puts the member where a node of `owner` finds it. May be repeated. Durable on return."""
        if self.is_released():
            return
        if exists(self.replica.member):
            give_folder(owner, self.replica.wal)
            give_folder(owner, self.replica.member)
            rename_durably(self.replica.member, self.node.member)
        if not exists(self.node.member):
            raise CallerError(f"{self.node.member} is missing")
        if exists(self.replica.data):
            os.rmdir(self.replica.data)
        give_file(owner, str(self.path))
        self.path.chmod(0o700)
        fsync_dir(self.path)
        self.unfinished.rmdir()  # last, because the waiting node starts as soon as it sees this
        fsync_dir(self.path)


def _is_locked(path: Path) -> bool:
    """Returns whether another program holds the lock. Unlike a PID file, a lock ends with it."""
    try:
        with closing_fd(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as fd:
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except BlockingIOError:
        return True
    return False
