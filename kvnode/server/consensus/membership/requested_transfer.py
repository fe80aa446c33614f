"""Serves MoveLeader, a client's request to transfer leadership to one member, the transferee.

Raft accepts no writes during a transfer, and first brings the transferee up to date. If that needs
a snapshot, all clients would wait for it. So the leader goes on serving until the transferee is
healthy (`member_health`), and starts the transfer only then. It tries once for each request.
"""

import logging

from kvnode.base.codes import Code
from kvnode.config.node_config import Config
from kvnode.raft.events import Cause
from kvnode.raft.node import RaftNode
from kvnode.raft.types import LEADER
from kvnode.server.consensus.membership.proposer import MemberRequest, describe
from kvnode.server.consensus.membership.table import AppliedTable
from kvnode.server.consensus.safeguards.leadership_transfer import LeadershipTransfer
from kvnode.server.consensus.safeguards.member_health import Problem
from kvnode.server.loop import Loop

log = logging.getLogger("consensus")


class RequestedTransfer:
    """Holds one request at a time. A transfer that has started fails after `timeout` seconds."""

    def __init__(
        self,
        config: Config,
        loop: Loop,
        node: RaftNode,
        transfer: LeadershipTransfer,
        applied: AppliedTable,
        timeout: float,
    ) -> None:
        self.loop = loop
        self.node = node
        self.transfer = transfer
        self.applied = applied
        self.timeout = timeout
        self.request_seconds = config.request_seconds
        self.tick_seconds = config.heartbeat_interval / 1000
        self.request: MemberRequest | None = None
        self.has_started = False
        self.fails_at = 0.0

    def accept(self, request: MemberRequest) -> None:
        """Answer or hold a request. It replaces one that still waits for its transferee."""
        if self._answer_at_once(request):
            return
        if self.has_started:
            request.reply(Code.TRANSFER_TIMEOUT)
            return
        self._finish(Code.TRANSFER_TIMEOUT)
        self.request = request
        # The response must arrive before the deadline, at which the gateway reports a timeout.
        deadline = min(request.deadline, request.since + self.request_seconds)
        self.fails_at = deadline - 2 * self.tick_seconds
        if not self._try_start(request):
            log.info(f"the leadership transfer waits: {self._describe_target(request)}")

    def on_role(self) -> None:
        if self.request is not None and self.node.leader == self.request.member:
            self._finish(Code.OK)

    def on_tick(self) -> None:
        request = self.request
        if request is None:
            return
        if self.loop.now > self.fails_at:
            self._finish(Code.TRANSFER_TIMEOUT)
        elif self.has_started:
            return
        elif self._answer_at_once(request):
            self.request = None
        else:
            self._try_start(request)

    def _answer_at_once(self, request: MemberRequest) -> bool:
        """Respond if no transfer is needed or possible, and return whether that is the case."""
        node = self.node
        if node.role != LEADER:  # as in etcd, a follower doesn't forward this request
            request.reply(Code.NOT_LEADER)
        elif request.member not in node.configuration.voters:
            request.reply(Code.BAD_TRANSFEREE)
        elif request.member == node.id:
            request.reply(Code.OK, member=node.id)
        elif Problem.QUARANTINED in self.transfer.health.problems(request.member):
            request.detail = self._describe_target(request).encode()
            request.reply(Code.BAD_TRANSFEREE)
        else:
            return False
        return True

    def _try_start(self, request: MemberRequest) -> bool:
        others = set(self.node.configuration.voters) - {request.member}
        if self.transfer.attempt or not self.transfer.try_start(Cause.REQUESTED, excluded=others):
            return False
        self.has_started = True
        self.fails_at = self.loop.now + self.timeout
        return True

    def _describe_target(self, request: MemberRequest) -> str:
        row = self.applied.table.members.get(request.member)
        problems = self.transfer.health.problems(request.member)
        if row is None or not problems:
            return f"member {request.member:x} is not ready"
        return describe(row, problems)

    def _finish(self, code: Code) -> None:
        if self.request is not None:
            self.request.reply(code, member=self.request.member)
        self.request = None
        self.has_started = False
