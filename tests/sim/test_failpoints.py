"""A simulated failpoint kills the process that reaches it."""

from functools import partial

from tests.sim.fault_free import fault_free_cluster
from tests.support.config import TIMINGS


def test_a_gateway_that_crashes_in_its_first_turn_is_replaced() -> None:
    """In seed 989, consensus was killed instead, and the gateway stayed half started."""
    with fault_free_cluster(*TIMINGS["kubeadm"]) as sim:
        member = sim.others[0]
        starts = member.starts
        member.lose_gateway(member.gateway)
        member.crash_at = "flushed", False, True  # no power cut, and only that process
        member.later(0, partial(member.start_gateway, 0))
        sim.until(lambda: member.crash_at is None, 1)
        assert sim.world.faults["crash of a gateway at flushed"] == 1
        sim.until(lambda: member.gateways and member.gateway.is_serving, 10)
        assert member.up and member.starts == starts
