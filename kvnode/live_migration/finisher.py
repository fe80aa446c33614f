"""Coordinates the cutover from etcd to kvnode, for `kvnode migrate --finish` and `--abort`.

The cutover is a two-phase commit, whose rules are in live_migration/protocol. This is its
coordinator, and the migrators are the participants. Their messages are entries of etcd's Raft log.
The coordinator sends them through etcd's API, and reads them from etcd's WAL files, so it must run
on a member's machine.

`--finish` calls these steps in order:

    catch_up          Read the WAL to its end.
    wait_until_ready  Ask all migrators whether they can cut over. etcd still takes writes.
    decide            Raise the fence. Collect the migrators' votes, and propose Go or Abort. After
                      a Go, each migrator stops its etcd.
    wait_for_kvnode   Wait until kvnode serves in etcd's place.

Each fence begins a cutover attempt. The messages in the WAL determine its phase:

    OPEN --Fence--> FENCED --Go-----> GO                       kvnode replaces etcd
                           --Abort--> ABORTED --Lift--> OPEN   etcd takes writes again

The WAL shows that an entry is committed only once a later entry follows. That is why each message
is followed by a no-op entry.

Invariants:
  1. It stores nothing. If it dies before the decision, the migrators abort.
  2. It raises a fence only after all migrators have answered through the same Raft log. So a
     missing migrator costs clients no pause. It proposes to go only for its own fence, because it
     knows etcd's revision only for that one.
  3. It reports success only on an answer of kvnode's quorum. Both stores use the same address, so
     it sends a request that etcd does not know.
"""

import secrets
import time
from collections.abc import Iterator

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
    Lift,
    Phase,
    Stage,
    maybe_decision,
)
from kvnode.live_migration.source import checked_status, commit_no_op
from kvnode.live_migration.status import open_log

ANSWER_SECONDS = 2.0
"""A migrator has caught up if it answers a readiness check in this time."""
INCOMPLETE_CHECKS_MAX = 10
"""The coordinator gives up after this many readiness checks in a row that lack an answer."""
RETRY_SECONDS = 0.2
OUTCOME_SECONDS = 2 * DECISION_SECONDS
"""Leaves time for the votes to time out, and then to abort and to clear the fence."""
SERVE_SECONDS = 60.0
"""How long kvnode may take to serve on all machines, after the decision."""


class Finisher:
    """The coordinator, up to the decision. `client` is connected to etcd. All methods block.

    Errors: CallerError if the cutover can't begin or is already decided; UncertainError if etcd may
    be fenced and the outcome is unknown; other KvnodeErrors and OSError from etcd and the files.
    """

    def __init__(self, directory: MigrationDirectory, client: Client) -> None:
        self._setup = directory.read(Setup)
        self._client = client
        self._path = directory.path
        if directory.read(StageRecord).stage not in (Stage.FOLLOWING, Stage.READY):
            raise self._already_decided_error()
        self._log = open_log(directory)
        self._log.read_all()
        if self._log.attempt.phase is Phase.GO:
            raise self._already_decided_error()
        self._sender = Sender(client)

    def close(self) -> None:
        self._sender.close()

    # --- before the fence -------------------------------------------------------------------------

    def catch_up(self) -> int:
        """Reads all that etcd has committed, and returns the next index. It needs a quorum."""
        checked_status(self._client, self._setup.cluster)
        commit_no_op(self._client)  # A status is local, so a lagging member must catch up first.
        index = self._client.status().raft_index
        commit_no_op(self._client)  # makes etcd write to its files that `index` is committed
        for _ in self._poll_wal(OUTCOME_SECONDS):
            if self._log.tail.index >= index:
                return self._log.tail.index + 1
        raise CallerError("this machine's etcd lags behind its cluster: use another machine")

    def wait_until_ready(self, since: int) -> None:
        """Repeats the readiness check until each migrator has caught up and compared with etcd.

        `since` is the index from `catch_up`. A comparison that began before it does not count.
        There is no time limit while all keep answering, because comparing a large store is slow.
        """
        incomplete_checks = 0
        while True:
            answers = self._ask_migrators(since)
            self._raise_if_blocked(answers)
            silent = self._setup.member_ids - answers.keys()
            if not silent and all(answer.has_compared for answer in answers.values()):
                return
            incomplete_checks = incomplete_checks + 1 if silent else 0
            if incomplete_checks == INCOMPLETE_CHECKS_MAX:
                raise CallerError(
                    f"no migrator has caught up on {self._setup.names(*silent)}, so etcd was not "
                    "fenced. Check that it runs there, in this version, and logs in as root"
                )
            time.sleep(RETRY_SECONDS)

    def _ask_migrators(self, since: int) -> dict[int, Answer]:
        """Sends one readiness check. Returns the answers within ANSWER_SECONDS, by member."""
        check = RollCall(secrets.randbits(32), since)
        self._client.call(Kind.ALARM, encode_message(check))
        commit_no_op(self._client)  # so that the migrators see the check's commit at once
        hit("called")
        answers = {}
        members = self._setup.member_ids
        for messages in self._poll_wal(ANSWER_SECONDS):
            if self._log.attempt.phase is not Phase.OPEN:
                raise self._uncertain_error("another attempt has fenced etcd")
            for answer in (message for message in messages if isinstance(message, Answer)):
                if answer.number == check.number and answer.member in members:
                    answers[answer.member] = answer
            if answers.keys() == members:
                break
        return answers

    def _raise_if_blocked(self, answers: dict[int, Answer]) -> None:
        """Raises CallerError if the answers show a problem that the operator has to solve."""
        for member, answer in answers.items():
            if answer.obstacle:
                raise CallerError(f"{self._setup.names(member)} can't cut over: {answer.obstacle}")
        if len({answer.origin for answer in answers.values()}) > 1:
            raise CallerError(
                f"the migrators have different snapshots or versions of kvnode. {START_AGAIN}"
            )

    # --- the decision -----------------------------------------------------------------------------

    def decide(self) -> Attempt:
        """Fences etcd. Returns the attempt in the phase GO, or OPEN after an abort."""
        index_before_fence = self._log.tail.index
        alarm, revision = self._fence_etcd()
        vote_deadline = time.monotonic() + DECISION_SECONDS
        for _ in self._poll_wal(OUTCOME_SECONDS):
            attempt = self._log.attempt
            if attempt.phase is Phase.FENCED:
                if alarm in attempt.alarms:  # otherwise another coordinator has raised the fence
                    self._propose_decision(attempt, revision, vote_deadline)
            elif attempt.phase is Phase.ABORTED:
                self._lift_fences(attempt)
            elif attempt.fence > index_before_fence:  # otherwise the WAL does not show it yet
                hit("decided")
                return attempt
        raise self._timeout_error()

    def abort(self) -> None:
        """Ends an attempt that is not decided, and clears its fence."""
        self.catch_up()
        for _ in self._poll_wal(OUTCOME_SECONDS):
            attempt = self._log.attempt
            match attempt.phase:
                case Phase.FENCED:
                    self._sender.send(Abort(attempt.fence, "the operator asked for it"))
                case Phase.ABORTED:
                    self._lift_fences(attempt)
                case Phase.OPEN:
                    return
                case Phase.GO:
                    raise self._already_decided_error()
        raise self._timeout_error()

    def _fence_etcd(self) -> tuple[int, int]:
        """Raises a fence. Returns the ID of its alarm, and etcd's revision."""
        # Each attempt has its own alarm, so a delayed Lift of an earlier one can't clear it.
        alarm = MANUAL_FENCE + 1 + secrets.randbelow((1 << ATTEMPT_BITS) - 1)
        hit("fencing")
        try:
            response = self._client.call(Kind.ALARM, encode_message(Fence(alarm)))
            commit_no_op(self._client)
        except KvnodeError as error:  # The fence may be raised although the request has failed.
            raise self._uncertain_error(reason_of(error)) from None
        hit("fenced")
        # No key changes under the fence, so this is etcd's last revision. Each vote must have it.
        return alarm, AlarmResult.decode(response).header.revision

    def _propose_decision(self, attempt: Attempt, revision: int, vote_deadline: float) -> None:
        """Sends Go or Abort if all have voted, and Abort if a vote is missing at the deadline."""
        decision = maybe_decision(attempt, revision)
        if attempt.missing and time.monotonic() > vote_deadline:
            late = self._setup.names(*attempt.missing)
            decision = Abort(attempt.fence, f"{late} did not reach the fence in time")
        if decision:
            hit("deciding")
            self._sender.send(decision)

    def _lift_fences(self, attempt: Attempt) -> None:
        """Asks etcd to take writes again. There are two alarms if two coordinators ran at once."""
        for alarm in attempt.alarms:
            self._sender.send(Lift(alarm))

    # --- polling and errors -----------------------------------------------------------------------

    def _poll_wal(self, seconds: float) -> Iterator[list[object]]:
        """Polls the WAL for this long. A read updates `_log.attempt`, and yields its messages."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            yield self._log.read_all()
            self._sender.reveal_commits(self._log)
            time.sleep(FENCED_POLL_SECONDS)

    def _already_decided_error(self) -> CallerError:
        return CallerError(f"the cutover is already decided: {self._see_status()}")

    def _uncertain_error(self, why: str) -> UncertainError:
        return UncertainError(f"the outcome is unknown ({why}): {self._see_status()}")

    def _timeout_error(self) -> UncertainError:
        return self._uncertain_error(self._sender.error or "this machine's etcd has not logged it")

    def _see_status(self) -> str:
        return f"see `kvnode migrate --status --data-dir {self._path}`"


def wait_for_kvnode(directory: MigrationDirectory, client: Client) -> str:
    """Returns "" once kvnode serves with all members, or else why it does not.

    Blocking: about SERVE_SECONDS at most. Errors: KvnodeError and OSError, only for the directory.
    """
    deadline = time.monotonic() + SERVE_SECONDS
    while (why_not := _why_not_serving(directory, client)) and time.monotonic() < deadline:
        time.sleep(RETRY_SECONDS)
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
    return f"it has a quorum, but has not started on {missing}" if missing else ""
