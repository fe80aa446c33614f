"""Says from one machine's files which store has to serve, and what to do for that.

It needs neither etcd nor a migrator.
Callers: cli/commands/migrate, live_move/finisher, live_move/migrator.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from shlex import quote
from typing import NamedTuple

from kvnode.base.errors import CorruptionError
from kvnode.etcd_files.wal_tail import LogGapError
from kvnode.live_move.directory import START_AGAIN, Evidence, MoveDirectory, Progress, Record, Setup
from kvnode.live_move.move_log import MoveLog
from kvnode.live_move.protocol import Attempt, Phase, Stage, Verdict, verdict
from kvnode.live_move.rehearsal import SAVE_SECONDS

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
    progress: Progress


def open_log(directory: MoveDirectory) -> MoveLog:
    """Opens etcd's log where the migrator is. Errors: KvnodeError, OSError."""
    progress = directory.read(Progress)
    return MoveLog(directory.read(Setup), progress.index, progress.fences)


def late_obstacle(directory: MoveDirectory, is_stopped: bool = False) -> str:
    """Returns why a member that has switched must not start kvnode after all, or "".

    A reboot or the operator may have brought etcd back since. Errors: KvnodeError, OSError.
    """
    record = directory.read(Record)
    has_followed_majority = bool(record.why_refused)
    if record.stage != Stage.SWITCHED or has_followed_majority or directory.has_node():
        return ""
    if harm := open_log(directory).read_harm(record.fence, is_stopped):
        return (
            f"etcd has run again, and may have newer data ({harm}). Stop all migrators, and see "
            "docs/reference/live-move.md#if-etcd-comes-back"
        )
    return ""


def add_evidence(directory: MoveDirectory, tokens: Sequence[str]) -> None:
    """Hands the evidence of other machines to the migrator. Errors: KvnodeError, OSError."""
    setup = directory.read(Setup)
    for token in tokens:
        setup.decode_evidence(token)
    directory.write(Evidence(sorted({*directory.read(Evidence).tokens, *tokens})))


def read_status(directory: MoveDirectory) -> MoveStatus:
    """Errors: KvnodeError, OSError."""
    setup = directory.read(Setup)
    progress = directory.read(Progress)
    attempt = Attempt(setup.member_ids)
    log_error = ""
    obstacle = ""
    try:
        if directory.read(Record).stage in (Stage.SWITCHED, Stage.STARTED):
            obstacle = late_obstacle(directory)
        else:
            progress.lag_seconds += max(0, time.time() - progress.written_at - SAVE_SECONDS)
            log = open_log(directory)
            log.read_all()
            attempt = log.attempt
    except (LogGapError, CorruptionError, OSError) as error:
        log_error = str(error)
    record = directory.read(Record)  # after the log, so it is as new as any vote in there
    own = record.standing(setup)
    if own.stage is Stage.FOLLOWING:
        own = replace(own, fence=max(own.fence, progress.index))
    evidence = [setup.decode_evidence(token) for token in directory.read(Evidence).tokens]
    found = verdict(own, attempt, evidence)
    running = directory.has_migrator()
    advice = _advice(found, record, attempt, quote(str(directory.path)))
    if obstacle:
        found = Verdict.UNDECIDED
        advice = f"{obstacle}."
    elif log_error and own.stage is Stage.FOLLOWING:
        advice = f"this member can't move: {log_error}. {START_AGAIN}."
    elif not running and own.stage is not Stage.STARTED:
        advice += " The migrator is not running."
    return MoveStatus(found, advice, own.stage, running, setup.encode_evidence(own), progress)


def _advice(found: Verdict, record: Record, attempt: Attempt, path: str) -> str:
    abort = f"run `kvnode migrate --abort --data-dir {path}`, which needs a quorum of etcd"
    ask_others = (
        "take the evidence that this command prints on the other machines, and run "
        f"`kvnode migrate --finish --data-dir {path} --evidence TOKEN,TOKEN` here"
    )
    match found, record.stage:
        case Verdict.ETCD, Stage.FOLLOWING | Stage.READY:
            if attempt.phase is Phase.OPEN:
                return "it can serve. This member's log has no fence."
            return f"it can serve again. If the fence stays, {abort}."
        case Verdict.ETCD, _:
            return (
                "the move has failed, and kvnode has taken no write. Stop all migrators and every "
                f"kvnode. Then start etcd, and run `kvnode migrate --unfence`. {START_AGAIN}."
            )
        case Verdict.KVNODE, Stage.FOLLOWING:
            return f"{ANOTHER_DIRECTORY}."
        case Verdict.KVNODE, Stage.STARTED:
            return (
                "this machine has moved. If kvnode has no quorum, run this command on the others."
            )
        case Verdict.KVNODE, _:
            return "the move is decided. The migrator completes it, even without etcd's quorum."
    if harm := record.why_refused or attempt.harm:
        return f"{harm}. Let all migrators run until they end. Then {ask_others}."
    return f"this member's log has no decision. First {ask_others}. If that tells no more, {abort}."
