"""The response to a membership request says what became of it in a real Raft log."""

from dataclasses import replace
from unittest.mock import Mock, patch

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import ConfigError
from kvnode.base.integer_types import MemberID, Term
from kvnode.config.node_config import Config
from kvnode.net.frames import ChangeMember, MemberChanged, Members
from kvnode.net.members import Member, MemberOp, encode_members
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.raft.configuration import Change, ChangeType
from kvnode.raft.events import Cause
from kvnode.raft.types import APPEND, ENTRY_NORMAL, TIMEOUT_NOW, TRANSFER_LEADER, Entry, Message
from kvnode.server.consensus.membership.membership import Membership
from kvnode.server.consensus.safeguards.leadership_transfer import LeadershipTransfer
from kvnode.server.consensus.safeguards.member_health import Problem
from kvnode.server.process import EXIT_FATAL
from kvnode.state.members import MemberTable
from tests.unit.raft.cluster import Cluster

ONE, TWO, THREE = map(MemberID, (1, 2, 3))
REMOVED = 9


def change(op: MemberOp, member: int, url: str = "http://new:1") -> ChangeMember:
    return ChangeMember(1, op, member, encode_members([Member(member, "", (url,))]))


class Leader:
    """The membership of member 1, which leads. `codes` collects its responses."""

    def __init__(self, voters: int = 3, config: Config | None = None) -> None:
        self.cluster = Cluster(voters, 1)
        self.node = self.cluster.elect(ONE)
        self.codes: list[int] = []
        self.loop, self.guard, self.end = Mock(now=1.0), Mock(known={}, formats={}), Mock()
        self.links = Mock(handlers={}, last_seen={TWO: 2.0, THREE: 2.0}, send=self.on_response)
        self.loop.clock_us.return_value = 7
        self.notices: list[bytes] = []
        self.links.net.reply = self.on_response
        start = Mock(config=config or Config(), member=ONE, initial_members=())
        self.unhealthy: dict[int, list[Problem]] = {}
        health = Mock(
            problems=lambda member: self.unhealthy.get(member, []),
            successors=self.cluster.members[ONE].successors,
        )
        self.transfer = LeadershipTransfer(start.config, self.loop, self.node, health)
        self.membership = Membership(
            start,
            self.loop,
            self.node,
            Mock(),
            [],
            Mock(),
            self.links,
            self.transfer,
            self.guard,
            Mock(),
            self.end,
        )
        rows = [Member(id, f"m{id}", (f"http://m{id}:1",)) for id in self.cluster.members]
        self.membership.applied.table = MemberTable.of(rows)._replace(
            removed=frozenset({REMOVED}), format=2
        )
        self.membership.requests.on_role()
        self.report_applied()

    def on_response(self, to: object, kind: int, payload: bytes, urgent: bool = False) -> None:
        if kind == PeerFrame.CHANGE_NOTICE:
            self.notices.append(payload)
        else:
            self.codes.append(MemberChanged.decode(payload).code)

    def report_applied(self) -> None:
        self.membership.on_table(Members(self.node.log.committed, b"").encode())

    def ask(self, request: ChangeMember, kind: PeerFrame = PeerFrame.MEMBER_REQUEST) -> None:
        self.links.handlers[kind](ReceivedFrame(TWO, kind, request.encode(), b""))
        self.membership.requests.end_turn()

    def choose_successor(self) -> MemberID:
        """Delivers the heartbeats with which a transfer begins, and returns the leader's choice."""
        self.cluster.stabilize()
        _, poll = self.loop.after.call_args.args
        poll()
        return self.node.transferee

    def depose(self) -> None:
        """Makes member 2 the leader. Member 1 receives its messages in a single turn."""
        self.cluster.members[TWO].node.step(Message(TIMEOUT_NOW, TWO, ONE, self.node.term))
        self.cluster.stabilize()
        self.cluster.cut.clear()
        self.cluster.members[TWO].node.tick()
        self.cluster.stabilize()
        self.membership.requests.on_role()


@pytest.mark.parametrize("replicated", [True, False])
def test_a_deposed_leader_confirms_only_a_change_that_was_committed(replicated: bool) -> None:
    """Otherwise the next leader has committed another entry at the change's index."""
    leader = Leader()
    if not replicated:
        leader.cluster.cut = {(ONE, TWO), (ONE, THREE)}
    leader.ask(change(MemberOp.ADD, 4))
    index = leader.node.log.last_index
    leader.cluster.stabilize()
    leader.depose()
    leader.membership.requests.on_role()  # a further change of leader
    leader.report_applied()
    assert leader.node.log.committed >= index
    assert (4 in leader.node.configuration.members()) == replicated
    assert leader.codes == [Code.OK if replicated else Code.LEADER_CHANGED]


@pytest.mark.parametrize("replicated", [True, False])
def test_a_leader_of_two_confirms_its_removal_if_the_other_commits_it(replicated: bool) -> None:
    leader = Leader(2)
    leader.ask(change(MemberOp.REMOVE, ONE))
    if replicated:
        leader.cluster.stabilize()
        assert leader.cluster.members[TWO].node.sole_voter
    else:
        log, term = leader.node.log, Term(leader.node.term + 1)
        leader.node.give_up_leadership(Cause.DISK_STALLED)
        leader.membership.requests.on_role()
        assert not leader.codes
        other = Entry(log.last_index, term, ENTRY_NORMAL, b"")
        append = Message(APPEND, ONE, TWO, term, index=log.committed, log_term=log.last_term)
        leader.node.step(replace(append, entries=(other,), commit=other.index))
    leader.report_applied()
    assert leader.codes == [Code.OK if replicated else Code.LEADER_CHANGED]


@pytest.mark.parametrize(
    ("asked", "code"),
    [
        (change(MemberOp.ADD, TWO), Code.MEMBER_EXIST),
        (change(MemberOp.ADD, REMOVED), Code.MEMBER_EXIST),
        (change(MemberOp.UPDATE, TWO, "http://m3:1"), Code.PEER_URL_EXIST),
    ],
)
def test_ids_and_addresses_stay_unique(asked: ChangeMember, code: Code) -> None:
    leader = Leader()
    leader.ask(asked)
    assert leader.codes == [code] and leader.node.ready() is None


def test_the_last_voter_stays_even_without_the_strict_check() -> None:
    leader = Leader(1, Config(strict_reconfig_check=False))
    leader.ask(change(MemberOp.REMOVE, ONE))
    assert leader.codes == [Code.NOT_ENOUGH_STARTED] and leader.node.ready() is None


def test_no_voter_is_added_if_the_new_quorum_has_never_started() -> None:
    leader = Leader(config=Config(auto_promote=False))
    rows = [Member(ONE, "m1", ()), Member(TWO, "m2", ()), Member(THREE, "", ())]
    leader.membership.applied.table = MemberTable.of(rows)
    leader.ask(change(MemberOp.ADD, 4))
    assert leader.codes == [Code.NOT_ENOUGH_STARTED] and leader.node.ready() is None


def test_a_single_member_that_cannot_listen_stays_single() -> None:
    leader = Leader(1)
    leader.links.net, leader.links.set_members.side_effect = None, ConfigError("port in use")
    leader.ask(change(MemberOp.ADD, 4))
    assert leader.codes == [Code.UNHEALTHY] and leader.node.ready() is None


def test_a_request_that_has_timed_out_is_not_executed_later() -> None:
    leader = Leader()
    leader.membership.requests.enqueue(change(MemberOp.REMOVE, THREE), Mock())
    leader.loop.now += Config().request_seconds + 1
    leader.membership.requests.end_turn()
    assert not leader.membership.requests.queue and leader.node.ready() is None


def test_a_second_transfer_does_not_replace_the_first() -> None:
    leader = Leader()
    leader.ask(change(MemberOp.MOVE_LEADER, TWO))
    leader.ask(change(MemberOp.MOVE_LEADER, THREE))
    assert leader.codes == [Code.TRANSFER_TIMEOUT] and leader.choose_successor() == TWO


@pytest.mark.parametrize("is_known", [True, False])
def test_a_transfer_to_a_member_in_quarantine_fails_at_once(is_known: bool) -> None:
    leader = Leader()
    leader.unhealthy[TWO] = [Problem.QUARANTINED if is_known else Problem.SILENT]
    leader.ask(change(MemberOp.MOVE_LEADER, TWO))
    assert bool(leader.codes) == is_known
    leader.unhealthy[TWO] = [Problem.QUARANTINED]
    leader.membership.requests.on_tick()
    assert leader.codes == [Code.BAD_TRANSFEREE] and leader.node.ready() is None


def test_a_joining_node_can_remove_only_a_silent_member() -> None:
    leader = Leader(config=Config(auto_join=True))
    leader.links.has_been_silent = lambda member, _: member != TWO
    for member in (ONE, TWO, THREE):
        leader.ask(change(MemberOp.REMOVE, member), PeerFrame.JOIN_REQUEST)
    leader.cluster.stabilize()
    assert leader.codes == [Code.MEMBER_EXIST] * 2
    assert leader.node.configuration.voters == (ONE, TWO)


@pytest.mark.parametrize("then", ["confirms", "ignores it", "goes silent"])
def test_a_running_member_gets_a_notice_before_its_removal(then: str) -> None:
    leader = Leader()
    leader.links.is_gone.return_value = False
    last_index = leader.node.log.last_index
    leader.ask(change(MemberOp.REMOVE, THREE))
    leader.membership.requests.end_turn()
    (notice,) = leader.notices
    assert leader.node.log.last_index == last_index
    if then == "confirms":
        kind = PeerFrame.CHANGE_PREPARED
        leader.links.handlers[kind](ReceivedFrame(THREE, kind, notice, b""))
    elif then == "ignores it":
        leader.loop.now += 0.31
    else:
        leader.links.seen_within.return_value = False
    leader.membership.requests.end_turn()
    assert leader.node.log.last_index == last_index + 1


def test_a_dead_member_is_removed_at_once() -> None:
    leader = Leader()
    leader.links.is_gone.return_value = True
    last_index = leader.node.log.last_index
    leader.ask(change(MemberOp.REMOVE, THREE))
    assert not leader.notices and leader.node.log.last_index == last_index + 1


def test_a_refused_removal_sends_no_notice() -> None:
    leader = Leader()
    leader.links.is_gone.return_value = False
    leader.links.last_seen = {THREE: 2.0}
    leader.ask(change(MemberOp.REMOVE, THREE))
    leader.loop.now += 3
    leader.membership.requests.end_turn()
    assert leader.codes == [Code.UNHEALTHY] and not leader.notices


def test_a_leader_hands_over_before_its_own_gateway_removes_it() -> None:
    leader = Leader()
    last_index = leader.node.log.last_index
    leader.membership.requests.enqueue(change(MemberOp.REMOVE, ONE), Mock(), deadline=9.0)
    leader.membership.requests.end_turn()
    assert leader.choose_successor() and leader.node.log.last_index == last_index


def test_a_leader_does_not_hand_over_to_a_member_that_is_being_removed() -> None:
    leader = Leader()
    leader.ask(change(MemberOp.REMOVE, TWO))
    leader.membership.requests.enqueue(change(MemberOp.REMOVE, ONE), Mock(), deadline=9.0)
    leader.membership.requests.end_turn()
    leader.cluster.stabilize()
    leader.report_applied()
    leader.membership.requests.end_turn()
    assert leader.choose_successor() == THREE


@pytest.mark.parametrize("has_entry", [True, False])
def test_a_learner_that_has_missed_its_promotion_asks_the_leader_to_hand_over(has_entry) -> None:
    """A sole voter commits the promotion, and answers its client, before the learner knows."""
    member = Leader(2)
    member.depose()
    cluster, requests = member.cluster, member.membership.requests
    leader = cluster.members[TWO]
    leader.node.propose_configuration(Change(ChangeType.ADD_LEARNER, ONE), b"")
    cluster.stabilize()
    leader.node.propose_configuration(Change(ChangeType.PROMOTE, ONE), b"")
    cluster.settle(leader)
    if has_entry:
        cluster.deliver(cluster.network.pop(0))  # the entry, without its commit
    assert bool(member.node.log.changes) == has_entry and not member.node.is_voter()
    member.links.send = Mock()
    requests.enqueue(change(MemberOp.REMOVE, TWO), Mock(), deadline=9.0)
    requests.end_turn()
    member.links.send.assert_not_called()
    assert [message.type for message in member.node.messages].count(TRANSFER_LEADER) == 1


def test_a_learner_that_is_not_promoted_passes_the_leaders_removal_on_in_the_end() -> None:
    """The client then gets the leader's refusal, instead of a timeout."""
    member = Leader(2)
    member.depose()
    cluster, requests = member.cluster, member.membership.requests
    cluster.members[TWO].node.propose_configuration(Change(ChangeType.ADD_LEARNER, ONE), b"")
    cluster.stabilize()
    member.links.send = Mock()
    requests.enqueue(change(MemberOp.REMOVE, TWO), Mock(), deadline=9.0)
    requests.end_turn()
    member.links.send.assert_not_called()
    member.loop.now += 2 * Config().election_timeout / 1000
    requests.end_turn()
    member.links.send.assert_called_once()


def test_a_request_that_waited_for_a_failed_change_goes_on_without_further_input() -> None:
    """Consensus reports the new role after the step of its turn that processes the queue."""
    leader = Leader()
    leader.cluster.cut = {(ONE, TWO), (ONE, THREE)}
    leader.ask(change(MemberOp.ADD, 4))
    leader.membership.requests.enqueue(change(MemberOp.REMOVE, TWO), Mock(), deadline=9.0)
    leader.membership.requests.end_turn()
    leader.cluster.stabilize()
    leader.loop.turn_within.reset_mock()
    leader.depose()
    assert leader.codes == [Code.LEADER_CHANGED]
    leader.loop.turn_within.assert_called_once_with(0)


@pytest.mark.parametrize("asked", ["leader", "follower"])
def test_a_leader_whose_removal_will_be_refused_stays(asked: str) -> None:
    leader = Leader()
    leader.unhealthy[THREE] = [Problem.DISK_FULL]
    requests = leader.membership.requests
    if asked == "follower":
        requests.on_transfer_request()
    else:
        requests.enqueue(change(MemberOp.REMOVE, ONE), Mock(), deadline=9.0)
    requests.end_turn()
    leader.loop.now += requests.proposer.wait_seconds
    requests.end_turn()
    assert not (requests.queue or leader.transfer.attempt) and leader.node.ready() is None


@pytest.mark.parametrize("kind", [PeerFrame.MEMBER_REQUEST, PeerFrame.JOIN_REQUEST])
def test_a_follower_does_not_pass_on_the_request_of_a_peer(kind: PeerFrame) -> None:
    leader = Leader(config=Config(auto_join=True))
    leader.depose()
    leader.ask(change(MemberOp.REMOVE, THREE), kind)
    assert leader.codes == [Code.LEADER_CHANGED] and not leader.membership.requests.queue


def test_a_member_that_is_too_old_stops_but_keeps_its_directory_usable() -> None:
    leader = Leader()
    leader.links.handlers[PeerFrame.OLD_VERSION](
        ReceivedFrame(TWO, PeerFrame.OLD_VERSION, b"", b"")
    )
    leader.end.assert_called_once_with(EXIT_FATAL)
    leader.guard.files.fence_off.assert_not_called()


def test_a_member_that_finds_an_unknown_start_of_itself_is_fenced_off() -> None:
    leader = Leader()
    leader.membership.applied.context.incarnation = 1  # type: ignore[misc]
    leader.guard.own_starts().includes.return_value = False
    leader.report_applied()
    leader.end.assert_called_once_with(EXIT_FATAL)
    leader.guard.files.fence_off.assert_called_once()


def test_a_follower_refuses_a_transfer_and_keeps_a_change_that_it_cannot_send() -> None:
    leader, respond = Leader(), Mock()
    leader.depose()
    leader.links.send = Mock(return_value=False)
    for op in (MemberOp.MOVE_LEADER, MemberOp.REMOVE):
        leader.membership.requests.enqueue(change(op, THREE), respond, deadline=7)
    leader.membership.requests.end_turn()
    respond.assert_called_once_with(MemberChanged(1, Code.NOT_LEADER).encode())
    assert [request.op for request in leader.membership.requests.queue] == [MemberOp.REMOVE]


def test_a_transfer_that_does_not_finish_times_out() -> None:
    leader = Leader()
    leader.ask(change(MemberOp.MOVE_LEADER, TWO))
    leader.loop.now += leader.membership.requests.timeout + 1
    assert not leader.choose_successor()
    with patch.object(leader.membership.attributes, "publish"):
        leader.membership.on_tick()
    leader.ask(change(MemberOp.MOVE_LEADER, THREE))  # is no longer refused
    assert leader.codes == [Code.TRANSFER_TIMEOUT] and leader.choose_successor() == THREE
