"""Tests what the proposer does when an allocation fails."""

import os

import pytest

from kvnode.base.codes import Kind
from kvnode.base.limits import MIB
from tests.oracle.requests import Put
from tests.support.faults.address_space import address_space_for
from tests.unit.core.gateway.one_member import OneMember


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
