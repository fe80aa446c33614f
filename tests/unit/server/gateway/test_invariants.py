"""`Gateway.check` reaches the counters and queues of its parts, and notices a wrong one."""

from operator import attrgetter

import pytest

from kvnode.server.gateway.gateway import Gateway
from tests.support.in_memory.gateway import gateway, store

__all__ = ["gateway", "store"]  # fixtures


@pytest.mark.parametrize(
    ("part", "fields", "message"),
    [
        ("view", {"reader": None, "has_snapshot": True}, "outlived its reader"),
        ("paths.proposals", {"maybe_lost": {7}}, "never be resent"),
        ("paths.proposals", {"empty_number": 7}, "empty proposal was forgotten"),
        ("paths.reads", {"index": 7, "requested": True}, "older read index"),
        ("paths.hashes", {"wants_turn": True}, "queue of hashes"),
        ("ports.native.admin", {"wants_turn": True}, "disagrees with the requests"),
        ("ports.member.users.passwords.logins", {"waiting": {"": None}}, "is not ranked"),
    ],
)
def test_a_wrong_field_is_noticed(
    gateway: Gateway, part: str, fields: dict[str, object], message: str
) -> None:
    gateway.check()
    with pytest.MonkeyPatch.context() as patch:
        for name, value in fields.items():
            patch.setattr(attrgetter(part)(gateway), name, value)
        with pytest.raises(AssertionError, match=message):
            gateway.check()
