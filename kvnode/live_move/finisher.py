"""Finishes or aborts a move, from the machine of any member. Caller: cli/commands/migrate.

Invariants:
  1. It stores nothing. If it dies before the decision, the migrators abort.
  2. It raises a fence only after all migrators have answered through the same log, and proposes to
     go only for its own fence.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator

from kvnode.base.codes import Kind
from kvnode.base.errors import CallerError, KvnodeError, UncertainError, reason_of
from kvnode.base.failpoint import hit
from kvnode.base.fence import ATTEMPT_BITS, MANUAL_FENCE
from kvnode.client.client import Client
from kvnode.client.results import AlarmResult
from kvnode.live_move.directory import START_AGAIN, MoveDirectory, Record, Setup
from kvnode.live_move.messages import Answer, RollCall, encode_message
from kvnode.live_move.move_log import DECISION_SECONDS, FENCED_POLL_SECONDS, Sender
from kvnode.live_move.protocol import Abort, Attempt, Fence, Go, Lift, Phase, Stage, maybe_decision
from kvnode.live_move.source import checked_status
from kvnode.live_move.status import open_log

ANSWER_SECONDS = 2.0
"""A migrator has caught up if it answers a roll call in this time."""
SILENT_CALLS_MAX = 10
CALL_PAUSE_SECONDS = 0.2
OUTCOME_SECONDS = 2 * DECISION_SECONDS


class Finisher:
    """All methods block. Errors: KvnodeError, OSError."""

    def __init__(self, directory: MoveDirectory, client: Client) -> None:
        self._setup = directory.read(Setup)
        self._client = client
        self._path = directory.path
        if directory.read(Record).stage not in (Stage.FOLLOWING, Stage.READY):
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
        self._client.alarms()
        index = self._client.status().raft_index
        self._client.alarms()  # etcd writes its commit index with this entry
        for _ in self._turns(OUTCOME_SECONDS):
            if self._log.tail.index >= index:
                return self._log.tail.index + 1
        raise CallerError("this machine's etcd lags behind its cluster: use another machine")

    def call_roll(self, since: int) -> None:
        """Waits until all migrators have compared at the index `since` or later, and caught up."""
        silent_calls = 0
        while True:
            answers = self._call_once(RollCall(secrets.randbits(32), since))
            for member, answer in answers.items():
                if answer.obstacle:
                    raise CallerError(f"{self._setup.names(member)} can't move: {answer.obstacle}")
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
        self._client.call(Kind.ALARM, encode_message(call))
        self._client.alarms()
        hit("called")
        answers = {}
        members = self._setup.member_ids
        for messages in self._turns(ANSWER_SECONDS):
            if self._log.attempt.phase is not Phase.OPEN:
                raise CallerError(f"another attempt has fenced etcd: {self._see_status()}")
            for one in messages:
                if isinstance(one, Answer) and one.number == call.number and one.member in members:
                    answers[one.member] = one
            if answers.keys() == members:
                break
        return answers

    def decide(self) -> Attempt:
        """Fences etcd. Returns the attempt in the phase GO, or OPEN after an abort."""
        alarm = MANUAL_FENCE + 1 + secrets.randbelow((1 << ATTEMPT_BITS) - 1)
        before = self._log.tail.index
        hit("fencing")
        try:
            response = self._client.call(Kind.ALARM, encode_message(Fence(alarm)))
            self._client.alarms()
        except KvnodeError as error:
            raise self._unknown(reason_of(error)) from None
        hit("fenced")
        revision = AlarmResult.decode(response).header.revision
        deadline = time.monotonic() + DECISION_SECONDS

        def propose(attempt: Attempt) -> Go | Abort | None:
            if alarm not in attempt.alarms:
                return None
            if attempt.missing and time.monotonic() > deadline:
                late = self._setup.names(*attempt.missing)
                return Abort(attempt.fence, f"{late} did not reach the fence in time")
            return maybe_decision(attempt, revision)

        return self._settle(before + 1, propose)

    def abort(self) -> None:
        """Ends an attempt that is not decided, and lifts its fence."""
        self.catch_up()
        attempt = self._settle(0, lambda attempt: Abort(attempt.fence, "the operator asked for it"))
        if attempt.phase is Phase.GO:
            raise self._too_late()

    def _settle(self, fence_min: int, propose: Callable[[Attempt], Go | Abort | None]) -> Attempt:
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
        """Yields the new messages of the log again and again, for this long."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            yield self._log.read_all()
            self._sender.nudge(self._log)
            time.sleep(FENCED_POLL_SECONDS)

    def _too_late(self) -> CallerError:
        return CallerError(f"the move is already decided: {self._see_status()}")

    def _unknown(self, why: str) -> UncertainError:
        return UncertainError(f"the outcome is unknown ({why}): {self._see_status()}")

    def _see_status(self) -> str:
        return f"see `kvnode migrate --status --data-dir {self._path}`"
