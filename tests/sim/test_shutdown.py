"""A gateway that stops first answers the requests that it has accepted."""

import pytest

from kvnode.base.codes import Code
from tests.oracle.requests import Compact, Put
from tests.sim.fault_free import fault_free_cluster


def test_a_gateway_waits_for_a_physical_compaction() -> None:
    """Its proposal has a result by then, and only garbage collection is still to come."""
    with fault_free_cluster() as sim:
        member, request = sim.client_member, Compact(3, physical=True)
        gateway, codes = member.gateway, []
        sim.write(Put(b"k"))
        sim.write(Put(b"k"))
        with pytest.MonkeyPatch.context() as patch:
            reads = member.applier.real.garbage_collection.reads
            patch.setattr(reads, "poll", lambda compact_revision: 0)  # nothing may be freed yet
            sim.checks.record(request)
            gateway.clients.send(
                gateway.paths.dispatcher,
                request.kind,
                request.encode(),
                0,
                0,
                0,
                lambda code, refused, body: codes.append(code),
            )
            gateway.turns.soon()
            sim.until(lambda: gateway.paths.compactions.wants_turn, 1)
            gateway.loop.on_input(gateway.shutdown.drain)
            sim.wait(0.1)
        sim.until(lambda: gateway.loop.is_stopped, 2)
        assert codes == [Code.OK]
