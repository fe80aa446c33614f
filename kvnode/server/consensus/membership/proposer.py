"""The leader's side of a membership change: checks it, proposes it, and responds once it applies.

The member table (state/members) has a row for each member, with its name, URLs and role. Pass one
request at a time, because each is checked against a table with all earlier changes.

Invariants:
  1. A new member starts as a learner and so can't endanger the quorum, unless --auto-promote is
     off. A member that was explicitly added as a learner is promoted only on request.
  2. A change that would leave no quorum of healthy voters is refused with etcd's error, whose
     detail names the others (--strict-reconfig-check). But an unhealthy member can be removed if a
     quorum of the rest responds.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from kvnode._core.shared import metrics
from kvnode._core.shared.refusals import report_limit
from kvnode.base import versions
from kvnode.base.codes import Code
from kvnode.base.errors import ConfigError
from kvnode.base.integer_types import MemberID, Term
from kvnode.base.limits import LEARNERS_JOINING_MAX, MEMBERS_MAX
from kvnode.config.node_config import Config
from kvnode.net.frames import MemberChanged
from kvnode.net.members import Member, MemberOp, encode_members
from kvnode.net.peers.peer_frames import later_start
from kvnode.raft.configuration import Change, ChangeType, ConfigurationChange, apply_change
from kvnode.raft.errors import ConfigurationRefusedError, ProposalRefusedError
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Role
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.membership.notices import NoticeSender
from kvnode.server.consensus.safeguards.member_health import MemberHealth, Problem
from kvnode.server.consensus.safeguards.stale_copy_detector import StaleCopyDetector
from kvnode.server.consensus.upgrade import UpgradeRounds
from kvnode.server.loop import Loop
from kvnode.state.members import MemberTable

log = logging.getLogger("consensus")


@dataclass(slots=True)
class MemberRequest:
    """A request from its arrival until its response."""

    op: int  # MemberOp
    member: int  # the id of the member that it concerns
    since: float  # when it arrived
    row: Member | None = None  # for ADD, UPDATE and PUBLISH
    send: Callable[[bytes], object] | None = None  # None for this member's own requests
    token: int = 0  # identifies the request to its sender
    author: bytes = b""
    deadline: float = inf  # after which it is dropped; its gateway has set it
    is_from_peer: bool = False  # another node has sent it to this one, as the leader
    term: int = 0  # of its entry, once it is in the log
    sent_to: int = 0  # the leader to which it was forwarded
    leader_lost_at: float | None = None  # when `sent_to` stopped being the leader
    transfer_term: int = 0  # in which it asked the leader, which it removes, for a transfer
    is_transfer_only: bool = False  # it stands for a removal that a follower still holds
    detail: bytes = b""  # of its refusal

    def removes(self, member: int) -> bool:
        return self.op == MemberOp.REMOVE and self.member == member

    def reply(self, code: int, index: int = 0, member: int = 0) -> None:
        if self.send is not None:
            self.send(MemberChanged(self.token, code, index, member, self.detail).encode())


def count_started(members: list[Member]) -> int:
    """Count the members that have started. As in etcd, an added member has no name until then."""
    return len([member for member in members if member.name])


def describe(member: Member, problems: list[Problem]) -> str:
    """Return a text such as "member 8e9e05c52164694d (m2) has a full disk and lags behind"."""
    name = f" ({member.name})" if member.name else ""
    return f"member {member.id:x}{name} {' and '.join(problem.value for problem in problems)}"


class MemberChangeProposer:
    """Turns requests into configuration changes, and keeps them until they are applied."""

    def __init__(
        self,
        config: Config,
        loop: Loop,
        node: RaftNode,
        members: MemberLinks,
        health: MemberHealth,
        stale_copy_detector: StaleCopyDetector,
        upgrade: UpgradeRounds,
        timeout: float,
    ) -> None:
        self.config = config
        self.loop = loop
        self.node = node
        self.members = members
        self.health = health
        self.stale_copy_detector = stale_copy_detector
        self.upgrade = upgrade
        self.timeout = timeout  # the seconds after which a silent member counts as down
        self.wait_seconds = 2 * config.stall_seconds  # for members to become healthy
        self.in_log: dict[int, MemberRequest] = {}  # proposed in this term, by index
        self.notices = NoticeSender(config, loop, members)
        self.term = 0  # the term in which this member leads, or 0

    def on_applied(self, applied: int) -> None:
        """Answer the requests whose entries are at or below the index `applied`."""
        for index in [index for index in self.in_log if index <= applied]:
            request = self.in_log.pop(index)
            if request.op == MemberOp.REMOVE and request.member in self.node.configuration.voters:
                request.reply(Code.LEADER_CHANGED)  # the next leader has replaced the entry
                continue
            if request.op == MemberOp.PROMOTE:
                metrics.PROMOTIONS.add()
            request.reply(Code.OK, index, request.member)

    def on_role(self) -> None:
        """Fail the requests that a change of leader or term has put in doubt."""
        node = self.node
        leads = node.role == Role.LEADER
        if not leads or node.term != self.term:
            self.term = node.term if leads else 0
            # Committed changes, even this leader's own removal, are answered once they are applied.
            # So is the removal that Raft leaves to the next leader to commit.
            # The next leader may already have committed another entry at the same index.
            for index, request in list(self.in_log.items()):
                in_doubt = index > node.log.committed and not node.leaves_one_voter()
                if in_doubt or not node.log.matches(index, Term(request.term)):
                    self.in_log.pop(index).reply(Code.LEADER_CHANGED)

    def try_change(
        self, table: MemberTable, table_index: int, request: MemberRequest
    ) -> Code | None:
        """Check and propose a change. Return OK once appended, None to retry, or an error code.

        `table` is the member table at the applied index `table_index`.
        """
        op = request.op
        row = request.row
        known = table.members.get(request.member)
        if op == MemberOp.ADD:
            assert row is not None  # ChangeMember.decode has checked that
            return self.try_add(table, request, row)
        if op == MemberOp.FINISH_UPGRADE:
            return self.try_finish(table, table_index, request)
        if known is None:
            return Code.MEMBER_NOT_FOUND
        if op == MemberOp.REMOVE:
            code = self.check_removal(table, request)
            if code != Code.OK:
                return code
            is_own = known.id == self.node.id  # it has failed to hand over, or was not asked to
            if not (is_own or self.notices.may_propose(request, MemberOp.REMOVE, known.id)):
                return None
            return self.propose(table, request, ChangeType.REMOVE)
        if op == MemberOp.PROMOTE:
            if not known.learner:
                return Code.MEMBER_NOT_LEARNER
            if problems := self.obstacles_to_promotion(known.id):
                if Problem.SILENT not in problems and self.may_wait(request):
                    return None
                request.detail = describe(known, problems).encode()
                return Code.LEARNER_NOT_READY
            # A learner that is promoted automatically serves already.
            if not (known.promote or self.notices.may_propose(request, MemberOp.PROMOTE, known.id)):
                return None
            return self.propose(table, request, ChangeType.PROMOTE)
        assert row is not None  # ChangeMember.decode has checked that
        if op == MemberOp.UPDATE:
            if table.holder_of(row.peer_urls, excluded=known.id) is not None:
                return Code.PEER_URL_EXIST
            moved = known._replace(peer_urls=row.peer_urls)
            return self.propose(table, request, ChangeType.UPDATE, moved)
        assert op == MemberOp.PUBLISH
        published = known._replace(
            name=row.name,
            client_urls=row.client_urls,
            zmq_urls=row.zmq_urls,
            format=row.format,
            version=row.version,
            incarnation=later_start(row.incarnation, known.incarnation),
        )
        return self.propose(table, request, ChangeType.UPDATE, published)

    def try_finish(
        self, table: MemberTable, table_index: int, request: MemberRequest
    ) -> Code | None:
        """Check and propose a newer format, if there is one. The result is as for `try_change`."""
        decision = self.upgrade.advance(request, table)
        if decision is None:
            return None
        if decision.refusal:
            request.detail = decision.refusal.encode()
            return Code.NOT_UPGRADED
        if decision.format == table.format:
            request.reply(Code.OK, table_index)
            return Code.OK
        # The format goes into a configuration change, so that no member can be added between the
        # check and the entry. Each change names a member, which stays the same without a row.
        request.member = self.node.id
        return self.propose(table, request, ChangeType.UPDATE, format=decision.format)

    def try_add(self, table: MemberTable, request: MemberRequest, row: Member) -> Code | None:
        """Check and propose the addition of a member. The result is as for `try_change`."""
        config = self.config
        auto_promote = not row.learner and config.auto_promote
        starts_as_learner = row.learner or auto_promote
        code = self.check_addition(table, request, votes=not starts_as_learner)
        if code != Code.OK:
            return code
        if request.member in table.members or request.member in table.removed:
            return Code.MEMBER_EXIST
        if table.holder_of(row.peer_urls) is not None:
            return Code.PEER_URL_EXIST
        if len(table.members) >= MEMBERS_MAX:
            report_limit("members")
            return Code.TOO_MANY_LEARNERS
        # Learners that will be promoted, and those that stay learners, have separate limits.
        learners = [
            member
            for member in table.members.values()
            if member.learner and member.promote == auto_promote
        ]
        limit = LEARNERS_JOINING_MAX if auto_promote else config.max_learners
        if starts_as_learner and len(learners) >= limit:
            return Code.TOO_MANY_LEARNERS
        if self.members.net is None:  # A single member opens its peer port only now.
            urls = {member.id: member.peer_urls for member in table.members.values()}
            try:
                self.members.set_members({**urls, request.member: row.peer_urls})
            except ConfigError as error:
                log.error(f"no member can be added: {error}")
                return Code.UNHEALTHY
        kind = ChangeType.ADD_LEARNER if starts_as_learner else ChangeType.ADD_VOTER
        added = row._replace(id=request.member, promote=auto_promote)
        return self.propose(table, request, kind, added)

    def check_addition(
        self, table: MemberTable, request: MemberRequest, votes: bool
    ) -> Code | None:
        """Check that enough voters respond to form a quorum of the larger cluster.

        `votes` is False for a learner. As in etcd, a single voter may always add a member. Return
        None if it is too early to tell.
        """
        voters = table.voters()
        if len(voters) == 1 or not self.config.strict_reconfig_check:
            return Code.OK
        quorum = (len(voters) + 1) // 2 + 1
        if votes and count_started(voters) < quorum:
            return Code.NOT_ENOUGH_STARTED
        # A learner needs no working quorum, and may be the replacement for an unhealthy voter.
        return self.check_quorum(request, voters, quorum, must_be_healthy=votes)

    def check_removal(self, table: MemberTable, request: MemberRequest) -> Code | None:
        """Check that the remaining voters keep a quorum. Return None if it is too early to tell."""
        member = table.members[request.member]
        if member.learner or not self.config.strict_reconfig_check:
            return Code.OK
        rest = [voter for voter in table.voters() if voter is not member]
        quorum = len(rest) // 2 + 1
        if count_started(rest) < quorum:
            return Code.NOT_ENOUGH_STARTED
        # A member that is down adds nothing to the quorum, so its removal can't lose that.
        if member.id != self.node.id and not self.members.seen_within(member.id, self.timeout):
            return Code.OK
        # Nor does an unhealthy one, unless its problem is about to pass.
        is_unhealthy = not self.may_wait(request) and self.health.problems(member.id)
        return self.check_quorum(request, rest, quorum, must_be_healthy=not is_unhealthy)

    def check_quorum(
        self, request: MemberRequest, voters: list[Member], quorum: int, must_be_healthy: bool
    ) -> Code | None:
        """Return OK if `quorum` of `voters` have responded since the request, or None to wait."""
        unfit = {}
        for voter in voters:
            seen_at = inf if voter.id == self.node.id else self.members.last_seen.get(voter.id, 0.0)
            if seen_at <= request.since:
                unfit[voter] = [Problem.SILENT]
            elif must_be_healthy and (problems := self.health.problems(voter.id)):
                unfit[voter] = problems
        if len(voters) - len(unfit) >= quorum:
            return Code.OK
        if self.may_wait(request):
            return None
        request.detail = "; ".join(describe(*item) for item in unfit.items()).encode()
        return Code.UNHEALTHY

    def may_wait(self, request: MemberRequest) -> bool:
        return self.loop.now < request.since + self.wait_seconds

    def obstacles_to_promotion(self, learner: int) -> list[Problem]:
        """Return a learner's problems. As in etcd, it must be in sync even without the check."""
        problems = self.health.problems(learner)
        if self.config.strict_reconfig_check:
            return problems
        return [problem for problem in problems if problem in (Problem.SILENT, Problem.LAGGING)]

    def propose(
        self,
        table: MemberTable,
        request: MemberRequest,
        kind: ChangeType,
        row: Member | None = None,
        format: int = 0,
    ) -> Code | None:
        """Propose one change. Return None if Raft can't accept it yet.

        The first change of a new cluster also chooses its format: the newest one that every
        responding member can read. So an initial member that never starts holds nothing back.
        Any change brings a store ID if one is due.
        """
        node = self.node
        if not (format or table.format):
            format = min([versions.FORMAT, *self.stale_copy_detector.formats.values()])
        context = encode_members(
            [row] if row else [],
            format=format,
            author=request.author,
            store_id=table.maybe_new_store_id(format, node.config.random),
        )
        change = Change(kind, MemberID(request.member))
        try:
            apply_change(node.configuration, ConfigurationChange((change,)))
        except ConfigurationRefusedError as error:
            log.warning(f"a membership change was refused: {error}")
            return Code.NOT_ENOUGH_STARTED
        try:
            index, request.term = node.propose_configuration(change, context)
        except ProposalRefusedError as error:
            log.debug(f"a membership change has to wait: {error}")
            return None
        self.in_log[index] = request
        self.loop.turn_within(0)  # a sole voter's open lease requests now need a heartbeat round
        return Code.OK
