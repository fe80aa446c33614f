"""A member's limit on the size of responses changes what it answers, and never its state."""

import pytest

from kvnode._core.shared.work import work_done
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Delete, Group, Put, Range, Request, Txn, decode_results
from tests.support.in_memory.state_machine import encode_entry, run

ALL = Range(b"k", b"l")
LARGE = {
    "one range": Txn([], [ALL, Put(b"a", b"")], []),
    "nested": Txn([], [Txn([], [ALL, ALL], []), Put(b"a", b"")], []),
    "single keys": Txn([], [*[Range(b"k0")] * 100, Put(b"a", b"")], []),
    "delete": Delete(b"k", b"l", prev_kv=True),
}


def filled(results_bytes_max: int = 0) -> Machine:
    """Returns a machine with 100 values of 10 kB."""
    machine = Machine(MemStore(), 1, 1, results_bytes_max=results_bytes_max)
    for number in range(100):
        assert run(machine, Put(b"k%d" % number, bytes(10_000)))[0] == Code.OK
    return machine


def codes_of(results: list[tuple[int, bytes]]) -> list[int]:
    groups = [group for _, data in results for group in decode_results(data)]
    return [code for group in groups for code, _, _ in group.results]


@pytest.mark.parametrize("write", LARGE.values(), ids=LARGE)
def test_a_response_arrives_whole_or_not_at_all(write: Request) -> None:
    unlimited = filled()
    entry = encode_entry(101, 1, [Group([write])])
    results = unlimited.apply(entry)
    size = len(results[0][1])
    assert filled(size).apply(entry) == results
    for limit in (1, size // 3, size - 1):
        machine = filled(limit)
        assert codes_of(machine.apply(entry)) == [Code.APPLIED]
        assert machine.state_hash == unlimited.state_hash
        assert machine.last_outcome == unlimited.last_outcome


def test_a_range_stops_at_the_limit() -> None:
    def work_of(machine: Machine) -> int:
        before = work_done()
        run(machine, ALL)
        return work_done() - before

    assert work_of(filled(100_000)) < work_of(filled()) / 5


def test_the_gateways_share_the_limit_and_small_responses_still_arrive() -> None:
    machine = filled(2_500_000)
    groups = [Group([ALL, Range(b"k0")], incarnation=number) for number in (1, 2, 3)]
    for index in (101, 102):
        codes = codes_of(machine.apply(encode_entry(index, 1, groups)))
        assert codes == [Code.OK] * 4 + [Code.APPLIED, Code.OK]
