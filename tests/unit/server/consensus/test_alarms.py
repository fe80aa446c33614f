"""A change of the NOSPACE alarm is proposed once per term each time a threshold is crossed."""

from kvnode.base.limits import MIB, QUOTA_CLEAR_PART
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.consensus.safeguards.alarms import QuotaMonitor
from kvnode.state.quota import ALARM_CORRUPT, ALARM_NOSPACE, Alarm
from tests.oracle.envelope import parse_batch

QUOTA = 100 * MIB
LOW = int(QUOTA * QUOTA_CLEAR_PART) - 1
OWN, PRESENT, ABSENT = 7, 8, 9
RAISED = Alarm(OWN, ALARM_NOSPACE, True)


def new_monitor() -> QuotaMonitor:
    return QuotaMonitor(QUOTA, OWN, lambda member: member == ABSENT)


def actions(monitor: QuotaMonitor, used_bytes: int, *alarms: Alarm, term: int = 1) -> list[str]:
    monitor.on_report(used_bytes, list(alarms))
    found = []
    for batch in monitor.take_batches(term):
        ((_, body),) = parse_batch(batch)[0]["requests"]
        request = rpcpb.AlarmRequest.FromString(body)
        assert request.alarm == rpcpb.NOSPACE
        found.append(f"{request.AlarmAction.Name(request.action)} {request.memberID}")
    return found


def test_nothing_is_proposed_if_the_alarm_is_already_correct() -> None:
    assert not actions(new_monitor(), 0)
    assert not actions(new_monitor(), QUOTA, RAISED)
    assert not actions(new_monitor(), LOW + 1, RAISED)
    assert not actions(new_monitor(), 0, Alarm(OWN, ALARM_CORRUPT, True))


def test_each_threshold_crossing_is_proposed_once() -> None:
    monitor = new_monitor()
    assert actions(monitor, QUOTA) == ["ACTIVATE 7"]
    assert not actions(monitor, QUOTA + 1), "the proposal is still in flight"
    assert not actions(monitor, QUOTA + 1, RAISED)
    assert actions(monitor, LOW, RAISED) == ["DEACTIVATE 7"]
    assert not actions(monitor, LOW, RAISED)
    assert not actions(monitor, LOW)
    assert actions(monitor, QUOTA) == ["ACTIVATE 7"]


def test_a_proposal_that_may_be_lost_is_repeated() -> None:
    monitor = new_monitor()
    assert actions(monitor, QUOTA) == ["ACTIVATE 7"]
    assert actions(monitor, QUOTA, term=2) == ["ACTIVATE 7"], "a new leader may have lost it"
    assert not actions(monitor, QUOTA, term=2)
    monitor.forget()
    assert actions(monitor, QUOTA, term=2) == ["ACTIVATE 7"]


def test_a_clients_alarm_is_never_cleared() -> None:
    monitor, alarms = (
        new_monitor(),
        [Alarm(m, ALARM_NOSPACE, False) for m in (OWN, PRESENT, ABSENT)],
    )
    assert not actions(monitor, 0, *alarms)
    assert not actions(monitor, QUOTA, *alarms)
    assert actions(monitor, QUOTA) == ["ACTIVATE 7"], "it was disarmed above the quota"


def test_the_quotas_alarm_of_an_absent_member_is_cleared() -> None:
    monitor, alarms = new_monitor(), [Alarm(m, ALARM_NOSPACE, True) for m in (PRESENT, ABSENT)]
    assert not actions(monitor, LOW + 1, *alarms)
    assert actions(monitor, LOW, *alarms) == ["DEACTIVATE 9"]
