"""A change of the NOSPACE alarm is proposed once per term each time a threshold is crossed."""

from __future__ import annotations

from kvnode.base.limits import MIB, QUOTA_CLEAR_PART
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.consensus.alarms import SpaceWatch
from tests.oracle.envelope import parse_batch

QUOTA = 100 * MIB
LOW = int(QUOTA * QUOTA_CLEAR_PART) - 1


def action(batch: bytes | None) -> str:
    assert batch is not None
    ((_, body),) = parse_batch(batch)[0]["requests"]
    request = rpcpb.AlarmRequest.FromString(body)
    assert (request.memberID, request.alarm) == (7, rpcpb.NOSPACE)
    return rpcpb.AlarmRequest.AlarmAction.Name(request.action)


def test_nothing_is_proposed_if_the_alarm_is_already_correct() -> None:
    assert SpaceWatch(QUOTA, 7).on_used(0, False, 1) is None
    assert SpaceWatch(QUOTA, 7).on_used(QUOTA, True, 1) is None
    assert SpaceWatch(QUOTA, 7).on_used(LOW + 1, True, 1) is None


def test_each_threshold_crossing_is_proposed_once() -> None:
    watch = SpaceWatch(QUOTA, 7)
    assert action(watch.on_used(QUOTA, False, 1)) == "ACTIVATE"
    assert watch.on_used(QUOTA + 1, False, 1) is None, "the proposal is still in flight"
    assert watch.on_used(QUOTA + 1, True, 1) is None
    assert action(watch.on_used(LOW, True, 1)) == "DEACTIVATE"
    assert watch.on_used(LOW, True, 1) is None
    assert watch.on_used(LOW, False, 1) is None
    assert action(watch.on_used(QUOTA, False, 1)) == "ACTIVATE"


def test_a_proposal_that_may_be_lost_is_repeated() -> None:
    watch = SpaceWatch(QUOTA, 7)
    assert action(watch.on_used(QUOTA, False, 1)) == "ACTIVATE"
    assert action(watch.on_used(QUOTA, False, 2)) == "ACTIVATE", "a new leader may have lost it"
    assert watch.on_used(QUOTA, False, 2) is None
    watch.forget()
    assert action(watch.on_used(QUOTA, False, 2)) == "ACTIVATE"
