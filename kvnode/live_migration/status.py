"""Tells the operator where a migration from etcd stands, for `kvnode migrate --status`.

If a cutover is interrupted, both stores may be down, and starting the wrong one loses writes. So
this module reads only files. It gives a verdict, which is the store that has to serve, and advice
on how to get there.

The verdict (live_migration/protocol) follows from three things:

    the stage     how far this machine's migrator has come
    etcd's WAL    the decision, and any fence violation: a sign that etcd may have newer data
    the evidence  the stages of other machines, which the operator has copied from their output

For example, this machine has voted, and its etcd has died before the decision. The verdict is
"undecided". With the evidence that another machine has cut over, it becomes "kvnode".

Invariant: it advises clearing the fence only if no kvnode can have had a quorum.
"""

import time
from collections.abc import Sequence
from dataclasses import replace
from shlex import quote
from typing import NamedTuple

from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.files.file_types import exists
from kvnode.etcd_files.wal_tail import LogGapError
from kvnode.live_migration.directory import (
    START_AGAIN,
    Evidence,
    MigrationDirectory,
    MigrationProgress,
    Setup,
    StageRecord,
)
from kvnode.live_migration.migration_log import MigrationLog, late_blocker
from kvnode.live_migration.node_link import ask_node
from kvnode.live_migration.protocol import Attempt, Phase, Stage, StoreToServe, verdict
from kvnode.live_migration.shadow_phase import SAVE_SECONDS
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.recover import close_segments, scan_log

ANOTHER_DIRECTORY = (
    "the cluster has migrated with another directory for this member, so this one must"
    " not be used. If that one is lost, replace the member "
    "(docs/guides/troubleshooting.md#a-member-is-lost)"
)


class MigrationStatus(NamedTuple):
    verdict: StoreToServe
    advice: str
    stage: Stage
    running: bool
    """Whether the migrator runs."""
    evidence: str
    """This machine's stage, as a token that the operator can take to the others."""
    progress: MigrationProgress

    @property
    def may_have_go(self) -> bool:
        """Whether the cluster may have decided to go, even if this machine has missed that."""
        has_stored_go = self.stage not in (Stage.FOLLOWING, Stage.READY)
        return has_stored_go or self.verdict is not StoreToServe.ETCD


def open_log(directory: MigrationDirectory) -> MigrationLog:
    """Opens etcd's WAL where the migrator is. Errors: KvnodeError, OSError."""
    progress = directory.read(MigrationProgress)
    return MigrationLog(directory.read(Setup), progress.index, progress.fences)


def describe_node(directory: MigrationDirectory) -> str:
    """Says what this machine's kvnode does. Blocking: on its checks. Errors: as `read_status`."""
    if directory.read(StageRecord).stage == Stage.FOLLOWING:
        if blocker := ask_node(directory):
            return f"This machine can't cut over yet, because {blocker}."
        return "The waiting node has passed its checks."
    # Look at the programs first, and at kvnode's WAL afterwards. In the other order, a node could
    # take a write and exit in between, and would be reported as stopped without a write.
    programs = {
        "A migrator runs.": directory.has_migrator(),
        "A node waits.": directory.has_waiting_node(),
        "A node runs.": directory.has_node(),
    }
    running = [text for text, is_running in programs.items() if is_running]
    if _may_have_writes(directory):
        return " ".join([*running, "kvnode may have taken writes, so don't lift etcd's fence."])
    if running:
        return " ".join([*running, "kvnode may begin to take writes at any moment."])
    return "kvnode is stopped here, and has stored no write."


def _may_have_writes(directory: MigrationDirectory) -> bool:
    """Returns False only if this machine's kvnode has certainly stored no write.

    Its WAL begins at the index of the fence, and stays empty until there is a leader. So any entry
    counts, and so does a WAL that can't be read.
    """
    if not exists(directory.node.member):
        # Before the cutover, the member is in `unfinished`. If it is in neither place, somebody has
        # removed it, and nothing shows what it had stored.
        return not exists(directory.unfinished)
    last_of_etcd = directory.read(StageRecord).fence - 1
    disk = RealDisk()
    try:
        scan = scan_log(disk, directory.node.wal, last_of_etcd)
    except DiskError, OSError:  # The node has discarded its first entries, or is writing.
        return True
    close_segments(disk, scan.segments)
    return scan.table.last > last_of_etcd


def add_evidence(directory: MigrationDirectory, tokens: Sequence[str]) -> None:
    """Hands the evidence of other machines to the migrator. Errors: KvnodeError, OSError."""
    setup = directory.read(Setup)
    for token in tokens:
        setup.decode_evidence(token)  # Raises for a wrong token, before any is stored.
    directory.write(Evidence(sorted({*directory.read(Evidence).tokens, *tokens})))


def read_status(directory: MigrationDirectory) -> MigrationStatus:
    """Returns the verdict and the advice. A migrator may run. Errors: KvnodeError, OSError."""
    setup = directory.read(Setup)
    progress = directory.read(MigrationProgress)
    attempt = Attempt(setup.member_ids)
    log_error = ""
    blocker = ""
    try:
        if directory.read(StageRecord).stage == Stage.SWITCHED:
            # The decision is known. What matters now is whether etcd has run again, and changed.
            blocker = late_blocker(directory)
        else:
            # A migrator that has stopped no longer updates the file, but its lag keeps growing.
            progress.lag_seconds += max(0, time.time() - progress.written_at - SAVE_SECONDS)
            log = open_log(directory)
            log.read_all()
            attempt = log.attempt
    except (LogGapError, CorruptionError, OSError) as error:
        log_error = str(error)
        # The missing entries may have cleared the fence.
        attempt = replace(attempt, violation=log_error)
    # Read the stage after the WAL, because the migrator may have voted meanwhile. An older stage
    # FOLLOWING, together with a go in the WAL, would look as if another directory had voted.
    record = directory.read(StageRecord)
    own = record.member_stage(setup)
    if own.stage is Stage.FOLLOWING:
        # A migrator passes a fence only after its abort. So its index tells the others that all
        # attempts up to there were aborted, even those in which it has never voted.
        own = replace(own, fence=max(own.fence, progress.index))
    evidence = [setup.decode_evidence(token) for token in directory.read(Evidence).tokens]
    own_verdict = verdict(own, attempt, evidence)
    running = directory.has_migrator()
    advice = _advice(own_verdict, record, attempt, quote(str(directory.path)))
    evidence_stage = own.stage
    if blocker and own_verdict is not StoreToServe.ETCD:
        own_verdict = StoreToServe.UNDECIDED
        advice = f"{blocker}."
        # SWITCHED would make others stop an etcd that serves, and REFUSED would tell them that
        # kvnode has taken no write. This machine can promise neither. READY proves nothing.
        evidence_stage = Stage.READY
    elif own_verdict is StoreToServe.KVNODE and directory.is_released():
        advice = _advice_after_release(directory)
    elif log_error and own.stage is Stage.FOLLOWING:
        advice = f"this member can't cut over: {log_error}. {START_AGAIN}."
    elif not running and not directory.is_released():
        advice += " The migrator is not running."
    token = setup.encode_evidence(replace(own, stage=evidence_stage))
    return MigrationStatus(own_verdict, advice, own.stage, running, token, progress)


def _advice_after_release(directory: MigrationDirectory) -> str:
    done = "has moved" if _may_have_writes(directory) else "has cut over, but has not served yet"
    return (
        f"this machine {done}. If kvnode has no quorum, run this command on the others too. Only "
        "they can tell whether their etcd has run again."
    )


def _advice(own_verdict: StoreToServe, record: StageRecord, attempt: Attempt, path: str) -> str:
    abort = f"run `kvnode migrate --abort --data-dir {path}`, which needs a quorum of etcd"
    ask_others = (
        "take the evidence that this command prints on the other machines, and run "
        f"`kvnode migrate --finish --data-dir {path} --evidence TOKEN,TOKEN` here"
    )
    match own_verdict, record.stage:
        case StoreToServe.ETCD, Stage.FOLLOWING | Stage.READY:
            if attempt.phase is Phase.OPEN:
                return "it can serve. This member's WAL has no fence."
            return f"it can serve again. If the fence stays, {abort}."
        case StoreToServe.ETCD, _:
            return (
                "the migration has failed, because too few members can cut over. "
                "To roll back to etcd, follow "
                "docs/guides/migrate-from-etcd.md#if-kvnode-cant-be-made-to-serve."
            )
        case StoreToServe.KVNODE, Stage.FOLLOWING:
            return f"{ANOTHER_DIRECTORY}."
        case StoreToServe.KVNODE, _:
            return "the cutover is decided. The migrator completes it, even without etcd's quorum."
    if violation := record.why_refused or attempt.violation:
        return (
            f"{violation}. Let all migrators run until they end. If kvnode does not serve on a "
            f"majority then, {ask_others}. If it does,"
            " docs/reference/live-migration.md#after-a-failure says "
            "what to check, and how to replace this member."
        )
    return f"this member's WAL has no decision. First {ask_others}. If that tells no more, {abort}."
