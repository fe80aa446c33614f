"""Says from one machine's files which store has to serve, and what to do for that.

It needs neither etcd nor a migrator.

Invariant: it advises lifting the fence only if no kvnode can have had a quorum.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import replace
from shlex import quote
from typing import NamedTuple

from kvnode.base.errors import CorruptionError, DiskError
from kvnode.etcd_files.wal_tail import LogGapError
from kvnode.live_move.directory import (
    START_AGAIN,
    Evidence,
    MoveDirectory,
    MoveProgress,
    Setup,
    StageRecord,
)
from kvnode.live_move.move_log import MoveLog, late_obstacle
from kvnode.live_move.node_link import ask_node
from kvnode.live_move.protocol import Attempt, Phase, Stage, Verdict, verdict
from kvnode.live_move.rehearsal import SAVE_SECONDS
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.log.recover import close_segments, scan_log

ANOTHER_DIRECTORY = (
    "the cluster has moved with another directory for this member, so this one must not be used. "
    "If that one is lost, replace the member (docs/guides/operations.md#a-member-is-lost)"
)


class MoveStatus(NamedTuple):
    verdict: Verdict
    advice: str
    stage: Stage
    running: bool
    """Whether the migrator runs."""
    evidence: str
    progress: MoveProgress

    @property
    def may_have_go(self) -> bool:
        """Whether the cluster may have decided to go, even if this machine has missed that."""
        return self.verdict is not Verdict.ETCD or self.stage not in (Stage.FOLLOWING, Stage.READY)


def open_log(directory: MoveDirectory) -> MoveLog:
    """Opens etcd's log where the migrator is. Errors: KvnodeError, OSError."""
    progress = directory.read(MoveProgress)
    return MoveLog(directory.read(Setup), progress.index, progress.fences)


def describe_node(directory: MoveDirectory) -> str:
    """Says what this machine's kvnode does. Blocking: on its checks. Errors: as `read_status`."""
    if directory.read(StageRecord).stage == Stage.FOLLOWING:
        if obstacle := ask_node(directory):
            return f"This machine can't move yet, because {obstacle}."
        return "The waiting node has passed its checks."
    # The programs come before the log, which can't change once all of them have stopped.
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


def _may_have_writes(directory: MoveDirectory) -> bool:
    """kvnode's log begins at the index of the fence, and stays empty until there is a leader."""
    if not os.path.exists(directory.node.member):
        return not directory.unfinished.exists()  # Somebody has removed the member.
    last_of_etcd = directory.read(StageRecord).fence - 1
    disk = RealDisk()
    try:
        scan = scan_log(disk, directory.node.wal, last_of_etcd)
    except (DiskError, OSError):  # The node has discarded its first entries, or is writing.
        return True
    close_segments(disk, scan.segments)
    return scan.table.last > last_of_etcd


def add_evidence(directory: MoveDirectory, tokens: Sequence[str]) -> None:
    """Hands the evidence of other machines to the migrator. Errors: KvnodeError, OSError."""
    setup = directory.read(Setup)
    for token in tokens:
        setup.decode_evidence(token)
    directory.write(Evidence(sorted({*directory.read(Evidence).tokens, *tokens})))


def read_status(directory: MoveDirectory) -> MoveStatus:
    """Errors: KvnodeError, OSError."""
    setup = directory.read(Setup)
    progress = directory.read(MoveProgress)
    attempt = Attempt(setup.member_ids)
    log_error = ""
    obstacle = ""
    try:
        if directory.read(StageRecord).stage == Stage.SWITCHED:
            obstacle = late_obstacle(directory)
        else:
            progress.lag_seconds += max(0, time.time() - progress.written_at - SAVE_SECONDS)
            log = open_log(directory)
            log.read_all()
            attempt = log.attempt
    except (LogGapError, CorruptionError, OSError) as error:
        log_error = str(error)
        attempt = replace(attempt, harm=log_error)  # The missing entries may have lifted the fence.
    record = directory.read(StageRecord)  # after the log, so it is as new as any vote in there
    own = record.member_stage(setup)
    if own.stage is Stage.FOLLOWING:
        own = replace(own, fence=max(own.fence, progress.index))
    evidence = [setup.decode_evidence(token) for token in directory.read(Evidence).tokens]
    own_verdict = verdict(own, attempt, evidence)
    running = directory.has_migrator()
    advice = _advice(own_verdict, record, attempt, quote(str(directory.path)))
    evidence_stage = own.stage
    if obstacle and own_verdict is not Verdict.ETCD:
        own_verdict = Verdict.UNDECIDED
        advice = f"{obstacle}."
        # SWITCHED would make others stop an etcd that serves, and REFUSED would tell them that
        # kvnode has taken no write. This machine can promise neither.
        evidence_stage = Stage.READY
    elif own_verdict is Verdict.KVNODE and directory.is_released():
        advice = _advice_after_release(directory)
    elif log_error and own.stage is Stage.FOLLOWING:
        advice = f"this member can't move: {log_error}. {START_AGAIN}."
    elif not running and not directory.is_released():
        advice += " The migrator is not running."
    token = setup.encode_evidence(replace(own, stage=evidence_stage))
    return MoveStatus(own_verdict, advice, own.stage, running, token, progress)


def _advice_after_release(directory: MoveDirectory) -> str:
    done = "has moved" if _may_have_writes(directory) else "has switched, but has not served yet"
    return (
        f"this machine {done}. If kvnode has no quorum, run this command on the others too. Only "
        "they can tell whether their etcd has run again."
    )


def _advice(own_verdict: Verdict, record: StageRecord, attempt: Attempt, path: str) -> str:
    abort = f"run `kvnode migrate --abort --data-dir {path}`, which needs a quorum of etcd"
    ask_others = (
        "take the evidence that this command prints on the other machines, and run "
        f"`kvnode migrate --finish --data-dir {path} --evidence TOKEN,TOKEN` here"
    )
    match own_verdict, record.stage:
        case Verdict.ETCD, Stage.FOLLOWING | Stage.READY:
            if attempt.phase is Phase.OPEN:
                return "it can serve. This member's log has no fence."
            return f"it can serve again. If the fence stays, {abort}."
        case Verdict.ETCD, _:
            return (
                "the move has failed, because too few members can switch. To put etcd back, follow "
                "docs/guides/move-from-etcd.md#if-kvnode-cant-be-made-to-serve."
            )
        case Verdict.KVNODE, Stage.FOLLOWING:
            return f"{ANOTHER_DIRECTORY}."
        case Verdict.KVNODE, _:
            return "the move is decided. The migrator completes it, even without etcd's quorum."
    if harm := record.why_refused or attempt.harm:
        return (
            f"{harm}. Let all migrators run until they end. Then {ask_others}. If that tells no "
            "more, see docs/reference/live-move.md#after-a-failure."
        )
    return f"this member's log has no decision. First {ask_others}. If that tells no more, {abort}."
