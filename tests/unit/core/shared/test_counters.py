"""The records of the gateways in the shared counters."""

from kvnode._core.shared import counters as slots
from kvnode._core.shared.counters import READING, gateway_slot
from tests.unit.server.gateway.one_member import new_counters

GATEWAYS_MAX = 64
RECORD = range(READING, gateway_slot(READING, 1))


def test_a_reset_clears_the_whole_record_of_one_gateway() -> None:
    counters = new_counters()
    for gateway in range(GATEWAYS_MAX):
        for slot in RECORD:
            counters.set(gateway_slot(slot, gateway), gateway + 1)
    counters.reset_gateway(2)
    for slot in RECORD:
        assert counters.of_gateways(slot, GATEWAYS_MAX) == [1, 2, *range(4, GATEWAYS_MAX + 1)]


def test_no_two_slots_overlap() -> None:
    names = {name for name in dir(slots) if name.isupper()} - {"SOLE", "PROGRESS_SLOTS"}
    *numbers, first_heartbeat = sorted(getattr(slots, name) for name in names)
    assert len(set(numbers)) == len(numbers) and max(numbers) in RECORD
    assert first_heartbeat == slots.APPLIER_HEARTBEAT == gateway_slot(READING, GATEWAYS_MAX)
