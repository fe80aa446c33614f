"""Coordinates the cutover from etcd to kvnode, for `kvnode migrate --finish` and `--abort`.

Beside each etcd member, a *migrator* keeps a copy of the data for kvnode. The finisher leads them
through a two-phase commit (live_migration/protocol). It sends its messages through etcd's API, and
reads the answers from etcd's WAL files. So it runs on the machine of any member. The steps are:

    catch_up         Find the end of the WAL.
    wait_until_ready        Ask all migrators whether they are ready. etcd still takes writes.
    decide           Raise the *fence*, an alarm that stops etcd's writes. Collect the votes, and
                     propose Go or Abort. After a go, each migrator stops its etcd.
    wait_for_kvnode  Wait until kvnode serves in etcd's place.

Invariants:
  1. It stores nothing. If it dies before the decision, the migrators abort.
  2. It raises a fence only after all migrators have answered through the same Raft log. So a
     missing migrator costs clients no pause. It proposes to go only for its own fence, because it
     knows etcd's revision only for that one.
  3. It reports success only on an answer of kvnode's quorum. Both stores use the same address, so
     it sends a request that etcd does not know.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator

from kvnode.base.codes import Kind
from kvnode.base.errors import CallerError, KvnodeError, UncertainError, reason_of
from kvnode.base.failpoint import hit
from kvnode.base.fence import ATTEMPT_BITS, MANUAL_FENCE
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.client.results import AlarmResult, UpgradeStatusResult
from kvnode.live_migration.directory import START_AGAIN, MigrationDirectory, Setup, StageRecord
from kvnode.live_migration.messages import Answer, RollCall, encode_message
from kvnode.live_migration.migration_log import DECISION_SECONDS, FENCED_POLL_SECONDS, Sender
from kvnode.live_migration.protocol import (
    Abort,
    Attempt,
    Fence,
    Go,
    Lift,
    Phase,
    Stage,
    maybe_decision,
)
from kvnode.live_migration.source import checked_status, commit_no_op
from kvnode.live_migration.status import open_log

ANSWER_SECONDS = 2.0
"""A migrator has caught up if it answers a readiness check in this time."""
SILENT_CALLS_MAX = 10
CALL_PAUSE_SECONDS = 0.2
OUTCOME_SECONDS = 2 * DECISION_SECONDS
"""Leaves time for the votes to time out, and then to abort and to lift the fence."""
SERVE_SECONDS = 60.0
"""How long kvnode may take to serve on all machines, after the decision."""


def wait_for_kvnode(directory: MigrationDirectory, client: Client) -> str:
    """Returns "" once kvnode serves with all members, or else why it does not.

    Blocking: about SERVE_SECONDS at most. Errors: KvnodeError and OSError, only for the directory.
    """
    deadline = time.monotonic() + SERVE_SECONDS
    while (why_not := _why_not_serving(directory, client)) and time.monotonic() < deadline:
        time.sleep(CALL_PAUSE_SECONDS)
    return why_not


def _why_not_serving(directory: MigrationDirectory, client: Client) -> str:
    if not directory.is_released():
        return directory.read(StageRecord).why_refused or "this machine's migrator has not cut over"
    if not directory.has_node():
        return "this machine's node has not started"
    request = protos.UpgradeStatusRequest.encode(linearizable=True)
    try:
        status = UpgradeStatusResult.decode(client.call(Kind.UPGRADE_STATUS, request))
    except KvnodeError as error:
        return reason_of(error)
    if status.header.cluster_id != directory.read(Setup).cluster:
        return "--endpoints leads to another cluster"
    # A member publishes its version through the Raft log, so it has then reached the leader.
    missing = ", ".join(sorted(member.name for member in status.members if not member.version))
    return missing and f"it has a quorum, but has not started on {missing}"


class Finisher:
    """All methods block. Errors: KvnodeError, OSError."""

    def __init__(self, directory: MigrationDirectory, client: Client) -> None:
        self._setup = directory.read(Setup)
        self._client = client
        self._path = directory.path
        if directory.read(StageRecord).stage not in (Stage.FOLLOWING, Stage.READY):
            raise self._too_late()
        self._log = open_log(directory)
        self._log.read_all()
        if self._log.attempt.phase is Phase.GO:
            raise self._too_late()
        self._sender = Sender(client)

    def close(self) -> None:
        self._sender.close()

    def catch_up(self) -> int:
        """Reads all that etcd has committed, and returns the next index. It needs a quorum."""
        checked_status(self._client, self._setup.cluster)
        commit_no_op(self._client)  # A status is local, so a lagging member must catch up first.
        index = self._client.status().raft_index
        commit_no_op(self._client)  # makes etcd write to its files that `index` is committed
        for _ in self._turns(OUTCOME_SECONDS):
            if self._log.tail.index >= index:
                return self._log.tail.index + 1
        raise CallerError("this machine's etcd lags behind its cluster: use another machine")

    def wait_until_ready(self, since: int) -> None:
        """Waits until all migrators have compared at the index `since` or later, and caught up.

        There is no time limit while all keep answering, because comparing a large store is slow.
        """
        silent_calls = 0
        while True:
            answers = self._call_once(RollCall(secrets.randbits(32), since))
            for member, answer in answers.items():
                if answer.obstacle:
                    raise CallerError(
                        f"{self._setup.names(member)} can't cut over: {answer.obstacle}"
                    )
            if len({answer.origin for answer in answers.values()}) > 1:
                raise CallerError(
                    f"the migrators have different snapshots or versions of kvnode. {START_AGAIN}"
                )
            silent = self._setup.member_ids - answers.keys()
            if not silent and all(answer.has_compared for answer in answers.values()):
                return
            silent_calls = silent_calls + 1 if silent else 0
            if silent_calls == SILENT_CALLS_MAX:
                raise CallerError(
                    f"no migrator has caught up on {self._setup.names(*silent)}, so etcd was not "
                    "fenced. Check that it runs there, in this version, and logs in as root"
                )
            time.sleep(CALL_PAUSE_SECONDS)

    def _call_once(self, call: RollCall) -> dict[int, Answer]:
        """Returns the answers that arrive within ANSWER_SECONDS, by member."""
        self._client.call(Kind.ALARM, encode_message(call))
        commit_no_op(self._client)  # so that the migrators see the call's commit at once
        hit("called")
        answers = {}
        members = self._setup.member_ids
        for messages in self._turns(ANSWER_SECONDS):
            if self._log.attempt.phase is not Phase.OPEN:
                raise self._unknown("another attempt has fenced etcd")
            for answer in (message for message in messages if isinstance(message, Answer)):
                if answer.number == call.number and answer.member in members:
                    answers[answer.member] = answer
            if answers.keys() == members:
                break
        return answers

    def decide(self) -> Attempt:
        """Fences etcd. Returns the attempt in the phase GO, or OPEN after an abort."""
        # Each attempt has its own alarm, so a delayed lift of an earlier one can't clear it.
        alarm = MANUAL_FENCE + 1 + secrets.randbelow((1 << ATTEMPT_BITS) - 1)
        index_before = self._log.tail.index
        hit("fencing")
        try:
            response = self._client.call(Kind.ALARM, encode_message(Fence(alarm)))
            commit_no_op(self._client)
        except KvnodeError as error:  # The fence may be raised although the request has failed.
            raise self._unknown(reason_of(error)) from None
        hit("fenced")
        # No key changes under the fence, so this is etcd's last revision. Each vote must have it.
        revision = AlarmResult.decode(response).header.revision
        deadline = time.monotonic() + DECISION_SECONDS

        def propose(attempt: Attempt) -> Go | Abort | None:
            if alarm not in attempt.alarms:
                return None
            if attempt.missing and time.monotonic() > deadline:
                late = self._setup.names(*attempt.missing)
                return Abort(attempt.fence, f"{late} did not reach the fence in time")
            return maybe_decision(attempt, revision)

        # The files may not show the fence yet. That must not look like an attempt that is over.
        return self._drive_to_outcome(index_before + 1, propose)

    def abort(self) -> None:
        """Ends an attempt that is not decided, and lifts its fence."""
        self.catch_up()
        attempt = self._drive_to_outcome(
            0, lambda attempt: Abort(attempt.fence, "the operator asked for it")
        )
        if attempt.phase is Phase.GO:
            raise self._too_late()

    def _drive_to_outcome(
        self, fence_min: int, propose: Callable[[Attempt], Go | Abort | None]
    ) -> Attempt:
        """Sends what `propose` returns until the WAL has a decision, and lifts an aborted fence.

        Returns once an attempt that began at the index `fence_min` or later is over.
        """
        for _ in self._turns(OUTCOME_SECONDS):
            attempt = self._log.attempt
            if attempt.phase is Phase.FENCED:
                if proposal := propose(attempt):
                    hit("deciding")
                    self._sender.send(proposal)
            elif attempt.phase is Phase.ABORTED:
                for alarm in attempt.alarms:
                    self._sender.send(Lift(alarm))
            elif attempt.fence >= fence_min:
                hit("decided")
                return attempt
        raise self._unknown(self._sender.error or "this machine's etcd has not logged it")

    def _turns(self, seconds: float) -> Iterator[list[object]]:
        """Yields the new messages of the WAL again and again, for this long."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            yield self._log.read_all()
            self._sender.reveal_commits(self._log)
            time.sleep(FENCED_POLL_SECONDS)

    def _too_late(self) -> CallerError:
        return CallerError(f"the cutover is already decided: {self._see_status()}")

    def _unknown(self, why: str) -> UncertainError:
        return UncertainError(f"the outcome is unknown ({why}): {self._see_status()}")

    def _see_status(self) -> str:
        return f"see `kvnode migrate --status --data-dir {self._path}`"
