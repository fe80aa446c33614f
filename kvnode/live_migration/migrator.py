"""The migrator, `kvnode migrate --follow`: prepares one etcd member's replacement by kvnode.

It imports a snapshot into the replica, and then applies the entries of etcd's WAL as they are
committed. That can go on for days. The cutover is a two-phase commit, whose messages are entries of
the same Raft log:

    RollCall  It compares with etcd, and reports any failed precondition.
    Fence     etcd refuses writes from here on. It makes the replica durable, and votes.
    Abort     It asks etcd to clear the fence, and follows again.
    Go        It stops etcd, and checks that nothing got past the fence. It then releases the
              replica to the node that waits on its directory, and exits.

live_migration/protocol chooses each step, and this module carries it out. The migrator stores its
stage before it acts on it, so it can be killed and started again at any point.

Invariants:
  1. The replica stays just before a fence until that cutover attempt is aborted, so that kvnode
     starts without the alarm. After an abort it applies the fence and all after it. etcd also logs
     the writes that it refuses, and the replica needs the alarm to refuse the same ones.
  2. Once the snapshot is imported, no step waits for a response of etcd. After a go, the other
     members stop, so no response may ever come.
  3. It votes only while a node waits, because a go would otherwise leave no store running. It
     releases the member to that node only after the stage SWITCHED is durable.
  4. The stop program never runs beside a node that serves. Under kubeadm, it removes a manifest
     that kvnode's final pod uses too.
"""

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from kvnode import __version__
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.failpoint import hit
from kvnode.client.client import Client
from kvnode.etcd_files.data_directory import etcd_folders, is_running
from kvnode.etcd_files.v2_keys import refuse_v2_keys
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry
from kvnode.etcd_files.wal_tail import LogGapError, WalTail, read_owner
from kvnode.live_migration.comparison import Comparer
from kvnode.live_migration.directory import (
    START_AGAIN,
    Evidence,
    MigrationDirectory,
    Setup,
    StageRecord,
    short_hash,
)
from kvnode.live_migration.messages import Answer, RollCall, V2Write
from kvnode.live_migration.migration_log import (
    DECISION_SECONDS,
    FENCED_POLL_SECONDS,
    MigrationLog,
    Sender,
    late_blocker,
    log_checksum,
)
from kvnode.live_migration.node_link import NodeQuestion, absent_node
from kvnode.live_migration.protocol import (
    Abort,
    Informed,
    Lift,
    Phase,
    Stage,
    Step,
    Vote,
    next_step,
)
from kvnode.live_migration.replica import Replica, require_room
from kvnode.live_migration.shadow_phase import ShadowPhase
from kvnode.live_migration.source import import_snapshot
from kvnode.live_migration.status import ANOTHER_DIRECTORY

POLL_SECONDS = 0.05
INFORM_SECONDS = 1.0
"""How long etcd keeps running for a migrator that has not learned of the decision."""
SLOW_STOP_SECONDS = 5.0
_FIRST_LINE_BYTES = 256  # as much as Linux reads to find a script's interpreter

Say = Callable[[str], None]


@dataclass(frozen=True)
class Options:
    """The flags of `kvnode migrate --follow`."""

    source_data_dir: str
    source_wal_dir: str
    data_dir: str
    wal_dir: str
    snapshot: str
    stop_command: str
    quota_backend_bytes: int
    compare_every: float
    drop_v2_keys: bool = False

    @cached_property
    def source_folders(self) -> tuple[Path, Path]:
        """The folders of etcd's database and of its WAL. Errors: CallerError."""
        return etcd_folders(self.source_data_dir, self.source_wal_dir)


def follow(options: Options, client: Client, say: Say) -> None:
    """Runs a migrator until it has released the member. Errors: KvnodeError, OSError."""
    directory = MigrationDirectory(options.data_dir)
    record = directory.maybe_read(StageRecord) or StageRecord()
    # Report a wrong stop program at once, unless an attempt is under way. etcd is then fenced, and
    # this migrator may be needed to abort the attempt and clear the fence.
    must_check = record.stage == Stage.FOLLOWING and options.stop_command
    if must_check and (blocker := _unusable_stop_program(options.stop_command)):
        raise CallerError(blocker)
    # A service manager may start the migrator again after the migration. If kvnode serves, it is
    # done.
    if record.stage != Stage.SWITCHED or not directory.has_node():
        snap, wal = options.source_folders
        owner = snap.stat()  # The node will run as the owner of etcd's files.
        with directory.lock():
            if not directory.maybe_read(Setup):
                # Later writes of such keys show in the WAL, and block the cutover.
                if not options.drop_v2_keys and client.status().version.startswith("3.5."):
                    refuse_v2_keys(snap, wal)
                directory.admit_node(owner)
                say("Importing the snapshot")
                import_snapshot(directory, options.snapshot, wal, client, options.wal_dir)
            if directory.read(StageRecord).stage == Stage.SWITCHED:
                _check_again(options, directory, say)
            else:
                directory.admit_node(owner)
                with closing(Migrator(options, directory, client, say)) as migrator:
                    migrator.run()
            directory.release_member(owner)
            hit("released")
    say(f"Cutover complete: kvnode may serve from {directory.path}")


def _unusable_stop_program(path: str) -> str:
    """Returns why the program could not run, or "".

    It first runs after the decision, when it is too late to abort. Trying it earlier would stop
    etcd, so this checks what the kernel will check.
    """
    if not path:
        return "the migrator has no --stop-command"
    if not os.path.isfile(path) or not os.access(path, os.R_OK | os.X_OK):
        return f"--stop-command {path!r} is not an executable file: give the path of a script"
    with open(path, "rb") as file:
        line = file.readline(_FIRST_LINE_BYTES)
    if not line.startswith(b"\x7fELF") and not _names_interpreter(line):
        return f"--stop-command {path!r} must begin with a line such as #!/bin/sh"
    return ""


def _names_interpreter(line: bytes) -> bool:
    """Returns whether Linux can run a script with this first line. These lines fail:

    #!sh                    Linux does not search PATH.
    #!/bin/sh and CR LF     The carriage return counts as part of the name.
    #!/usr/bin/env sh -e    The rest is one argument, so env looks for a program "sh -e".
    """
    shebang = re.fullmatch(rb"#![ \t]*(/\S+)[ \t]*([^\r]*)\n", line)
    if not shebang or not shutil.which(shebang[1]):
        return False
    argument = shebang[2].strip()
    is_looked_up = shebang[1].endswith(b"/env") and not argument.startswith(b"-")
    return not is_looked_up or bool(shutil.which(argument))


def _stop_etcd(options: Options, say: Say) -> None:
    """Runs the stop program, and waits until etcd has released its file locks.

    The program's exit status proves nothing. A `kill` succeeds before etcd has exited, and fails if
    a restarted migrator repeats it although etcd is gone.
    """
    hit("stopping")
    if blocker := _unusable_stop_program(options.stop_command):
        raise CallerError(f"the cutover is decided, but {blocker}")
    program = os.path.abspath(options.stop_command)
    status = subprocess.run([program], stdin=subprocess.DEVNULL).returncode
    hit("stop-command")
    slow_at = time.monotonic() + SLOW_STOP_SECONDS
    while is_running(*options.source_folders):
        if time.monotonic() > slow_at:
            if status:
                raise CallerError(
                    f"--stop-command failed with status {status}, and etcd still runs. The "
                    "cutover is decided: correct the command, and start the migrator again"
                )
            say("Waiting for etcd to release its files")
            slow_at += SLOW_STOP_SECONDS
        time.sleep(FENCED_POLL_SECONDS)
    say(f"Stopped etcd, but the command had status {status}" if status else "Stopped etcd")


def _check_again(options: Options, directory: MigrationDirectory, say: Say) -> None:
    """Stops an etcd that has come back since the cutover, for example after a reboot.

    If its fence was cleared, it may be serving clients with newer data than the replica's. It is
    then left running, and this raises CallerError. The WAL is read again after the stop, because
    a Lift may arrive until then.
    """
    has_come_back = is_running(*options.source_folders) and not directory.has_node()
    blocker = late_blocker(directory, is_stopped=not has_come_back)
    if has_come_back and not blocker:
        _stop_etcd(options, say)
        blocker = late_blocker(directory, is_stopped=True)
    if blocker:
        raise CallerError(f"kvnode does not serve, because {blocker}")


class Migrator:
    """Takes an imported directory to the stage SWITCHED. Errors: KvnodeError, OSError."""

    def __init__(
        self, options: Options, directory: MigrationDirectory, client: Client, say: Say
    ) -> None:
        self._options = options
        self._directory = directory
        self._say = say
        self._setup = setup = directory.read(Setup)
        self._record = directory.read(StageRecord)
        self._snap, self._wal = options.source_folders
        is_same_log = self._wal.samefile(setup.source_wal)
        if not is_same_log or read_owner(self._wal) != (setup.cluster, setup.member):
            # START_AGAIN says to delete all directories. That is unsafe once this member has
            # voted, because kvnode may already serve from those of the others.
            is_following = self._record.stage == Stage.FOLLOWING
            advice = START_AGAIN if is_following else "Check --source-data-dir"
            raise CallerError(f"{directory.path} has followed another etcd member. {advice}")
        self._replica = replica = Replica(directory, setup)
        self._log = MigrationLog(setup, replica.machine.applied_index, replica.fence_alarms)
        self._shadow_phase = ShadowPhase(directory, replica, options.quota_backend_bytes, say)
        self._comparer = Comparer(replica, setup, client, options.compare_every)
        self._sender = Sender(client)
        self._node_question = NodeQuestion(directory)
        self._readiness_check: RollCall | None = None
        self._stage_since = time.monotonic()

    def close(self) -> None:
        self._comparer.close()
        self._sender.close()
        self._replica.close()

    def run(self) -> None:
        name = self._setup.names(self._setup.member)
        self._say(f"Following member {name} from entry {self._log.tail.index}")
        self._comparer.start()
        pause = 0.0
        while self._record.stage != Stage.SWITCHED:
            time.sleep(pause)
            pause = self.turn()

    def turn(self) -> float:
        """Reads more of the WAL, and takes one step. Returns the seconds until the next turn."""
        has_work = False
        if self._record.stage != Stage.REFUSED:
            has_work = self._follow_log()
        # Act only at the end of the WAL. A migrator that catches up may have read yesterday's
        # fence, but not yet its abort. One that has refused reads no further, and only has to end.
        if self._log.tail.at_end or self._record.stage == Stage.REFUSED:
            self._take(self._next_step())
        if has_work or not self._log.tail.at_end:
            return 0
        # Clients can't write during an attempt, so poll faster, unless the attempt is stuck.
        is_urgent = (
            self._record.stage != Stage.FOLLOWING and self._seconds_in_stage() < DECISION_SECONDS
        )
        return FENCED_POLL_SECONDS if is_urgent else POLL_SECONDS

    # --- following

    def _follow_log(self) -> bool:
        """Handles the next committed entries. Returns whether the replica has work left."""
        read_at = time.monotonic()
        for entry, message in self._read_log():
            if self._log.attempt.phase is Phase.OPEN:
                self._apply_up_to(entry)
            if isinstance(message, RollCall):
                self._readiness_check = message
            elif isinstance(message, V2Write):
                self._shadow_phase.on_difference(message.what)
        self._sender.reveal_commits(self._log)
        if self._record.stage != Stage.FOLLOWING or self._log.attempt.phase is not Phase.OPEN:
            return False
        require_room(self._directory.path)
        while not self._comparer.comparisons.empty():
            self._shadow_phase.on_comparison(self._comparer.comparisons.get())
        self._shadow_phase.on_turn(self._log, read_at)
        return self._replica.do_background_work()

    def _read_log(self) -> Iterator[tuple[EtcdEntry, object]]:
        try:
            yield from self._log.read()
        except (LogGapError, CorruptionError) as error:
            if self._record.stage == Stage.FOLLOWING:
                raise CallerError(f"{error}. {START_AGAIN}") from None
            # It may have voted, so the others may have cut over. Starting again could lose their
            # data.
            self._store_stage(Stage.REFUSED, str(error))

    def _apply_up_to(self, entry: EtcdEntry) -> None:
        """Applies an entry, after those that were held back under a fence (invariant 1).

        With a fence at 100 and its Lift at 110, the call for 110 applies 100 to 110.
        """
        if self._record.stage != Stage.FOLLOWING:
            self._resume()  # first, because READY promises a replica that ends at the fence
        if entry.position > self._replica.machine.applied_index + 1:
            # Refused writes can pile up under a fence, so they were not kept in memory.
            # A second reader fetches them from the files.
            skipped = WalTail(self._wal, self._replica.machine.applied_index)
            while skipped.index < entry.position:
                for earlier in skipped.read():
                    if earlier.position < entry.position:
                        self._apply(earlier)
        self._apply(entry)

    def _apply(self, entry: EtcdEntry) -> None:
        if entry.type != ENTRY_NORMAL:
            raise CallerError(f"etcd's members changed in entry {entry.position}. {START_AGAIN}")
        if warning := self._replica.apply(entry):
            self._shadow_phase.on_warning(warning)

    def _blocker(self) -> str:
        """Returns why this member can't cut over now, or "". It asks no other program, so it is
        fast enough to be repeated under the fence."""
        if blocker := _unusable_stop_program(self._options.stop_command):
            return blocker
        if not is_running(self._snap, self._wal):
            return "its migrator does not see etcd's file locks, so it can't tell when etcd stops"
        return self._shadow_phase.blocker() or absent_node(self._directory)

    def _answer(self, check: RollCall) -> None:
        """Answers at once, which shows the coordinator that this migrator has caught up.

        The comparison and the node's checks run on threads. Until both have ended, the answer has
        `has_compared` false, and the coordinator asks again.
        """
        self._comparer.request(check.since)
        comparison = self._shadow_phase.last_comparison
        # The check of the node's quota reads the data's size from the file.
        self._shadow_phase.save()
        node_blocker = self._node_question.maybe_blocker(check.since)
        has_compared = comparison.since >= check.since and node_blocker is not None
        blocker = self._blocker() or node_blocker or ""
        if has_compared:
            self._replica.flush()  # so that little is left to flush under the fence
            if comparison.error:
                blocker = blocker or f"it could not compare with etcd: {comparison.error}"
        hit("answering")
        origin = short_hash(self._setup.origin, __version__)
        self._sender.send(Answer(check.number, self._setup.member, origin, has_compared, blocker))

    # --- the steps

    def _next_step(self) -> Step:
        tokens = (
            [] if self._record.stage == Stage.FOLLOWING else self._directory.read(Evidence).tokens
        )
        evidence = [self._setup.decode_evidence(token) for token in tokens]
        return next_step(self._record.member_stage(self._setup), self._log.attempt, evidence)

    def _take(self, step: Step) -> None:
        attempt = self._log.attempt
        match step:
            case Step.FOLLOW if self._readiness_check:
                self._answer(self._readiness_check)
                self._readiness_check = None
            case Step.PREPARE:
                self._prepare()
            case Step.VOTE:
                self._vote()
            case Step.RESUME:
                self._resume()
            case Step.LIFT:
                for alarm in attempt.alarms:
                    self._sender.send(Lift(alarm))
            case Step.ACCEPT:
                # A go has a vote for every member. If that is not the vote of this replica, a
                # second migrator has followed the same etcd, and the cluster has its state.
                if attempt.phase is Phase.GO and self._own_vote() not in attempt.votes:
                    raise CallerError(ANOTHER_DIRECTORY)
                self._store_stage(Stage.GO)
                self._say("Go: kvnode replaces etcd")
            case Step.REFUSE:
                self._store_stage(
                    Stage.REFUSED, attempt.violation or "too many others have refused"
                )
            case Step.CUT_OVER:
                self._cut_over()
            case Step.END if self._record.stage == Stage.REFUSED:
                raise CallerError(
                    f"kvnode does not serve, because {self._record.why_refused}. To go on, see "
                    f"`kvnode migrate --status --data-dir {self._directory.path}`"
                )
            case Step.END if self._record.stage == Stage.FOLLOWING:
                raise CallerError(ANOTHER_DIRECTORY)

    def _store_stage(self, stage: Stage, why_refused: str = "", checksum: str = "") -> None:
        """Durability: on return. READY enters a new attempt, and later stages keep its index."""
        fence = self._log.attempt.fence if stage is Stage.READY else self._record.fence
        hit(f"before-{stage}")
        self._record = StageRecord(stage, fence, why_refused, checksum)
        self._directory.write(self._record)
        self._stage_since = time.monotonic()
        hit(f"after-{stage}")

    def _seconds_in_stage(self) -> float:
        return time.monotonic() - self._stage_since

    def _prepare(self) -> None:
        """The first phase of the commit: makes the replica ready to serve, or proposes an abort."""
        if blocker := self._blocker():
            name = self._setup.names(self._setup.member)
            self._sender.send(Abort(self._log.attempt.fence, f"{name}: {blocker}"))
            return
        hit("sealing")
        self._replica.seal()
        self._store_stage(Stage.READY)
        self._say(f"Fenced at revision {self._replica.machine.revision}")

    def _own_vote(self) -> Vote:
        machine = self._replica.machine
        state = short_hash(self._setup.origin, machine.applied_index, machine.state_hash)
        return Vote(self._record.fence, self._setup.member, machine.revision, state)

    def _vote(self) -> None:
        """Repeats the vote until the WAL has it. If the coordinator has died, proposes an abort, so
        that etcd does not stay fenced. That is safe, because an abort after a go is ignored."""
        if self._seconds_in_stage() > DECISION_SECONDS:
            self._sender.send(Abort(self._record.fence, "no decision came in time"))
        elif self._own_vote() not in self._log.attempt.votes:
            self._sender.send(self._own_vote())

    def _resume(self) -> None:
        self._store_stage(Stage.FOLLOWING)
        self._say(f"Aborted: {self._log.attempt.why_aborted}")

    def _cut_over(self) -> None:
        """Stops etcd, and cuts over unless its WAL shows a change after the fence."""
        # A member learns of the go from its own etcd, which needs the leader for that. If all
        # others stopped at once, a slower one would be left waiting for the operator.
        if (
            self._log.attempt.informed != self._setup.member_ids
            and self._seconds_in_stage() < INFORM_SECONDS
        ):
            self._sender.send(Informed(self._record.fence, self._setup.member))
            return
        _stop_etcd(self._options, self._say)
        # The node skips its own check of the WAL while this checksum matches. So take it before
        # reading: if etcd comes back in between, the checksum is outdated, and the node checks.
        checksum = log_checksum(self._setup)
        violation = self._log.read_violation(self._record.fence, is_stopped=True)
        if not is_running(self._snap, self._wal):  # or else the next turn stops it again
            self._store_stage(Stage.REFUSED if violation else Stage.SWITCHED, violation, checksum)
