"""Tests what the proposer does when it needs more memory."""

import os

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB
from tests.oracle.requests import Put
from tests.support.faults.address_space import address_space_for
from tests.unit.server.gateway.one_member import OneMember


def test_open_writes_keep_their_clients_while_the_table_of_slots_grows() -> None:
    member = OneMember()
    for count in (100, 100, 100, 1000):  # the numbers wrap around before it grows
        proposals = []
        for token in range(count):
            member.front.propose(token, Kind.PUT, Put(b"k", b"v").encode())
            proposals += member.front.take_proposals()
        member.check()
        for _, batch, _ in proposals:
            member.front.open_writes.refuse(batch, Code.UNAVAILABLE)
        assert [token for token, _, _ in member.own.take_responses()] == list(range(count))


@pytest.mark.skipif("asan" in os.environ.get("LD_PRELOAD", ""), reason="the sanitizer would abort")
@pytest.mark.parametrize("earlier_writes", [0, 1])
def test_a_request_that_was_copied_in_part_fails_the_turn(earlier_writes: int) -> None:
    """The first error only closes a connection. The second one restarts the gateway."""
    proposer = OneMember().front
    for token in range(earlier_writes):
        proposer.propose(token, Kind.PUT, Put(b"k", b"v").encode())
    large = bytes(512 * MIB)  # its pages are never touched
    with address_space_for(128 * MIB), pytest.raises(MemoryError):
        proposer.propose(9, Kind.PUT, large)
    with pytest.raises(MemoryError):
        proposer.take_proposals()
