"""A client with a session, in front of the state machine."""

from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Group,
    GroupResult,
    Request,
    SessionOpen,
    decode_results,
)
from tests.support.in_memory.state_machine import Pair, encode_entry


class Client:
    """Sends groups of one session through a Pair and returns the machine's results."""

    def __init__(self, pair: Pair, session: int = 7, *, user: int = 1, gateway: bool = False):
        self.pair, self.session, self.user, self.gateway = pair, session, user, gateway
        pair.apply([[Group([SessionOpen(session, gateway)], user=user, client=not gateway)]])

    def group(self, requests: list[Request], sequence: int, lowest: int = 0) -> Group:
        return Group(
            requests, self.session, sequence, lowest, client=not self.gateway, user=self.user
        )

    def send(self, *requests: Request, sequence: int, lowest: int = 0) -> GroupResult:
        group = self.group(list(requests), sequence, lowest)
        self.pair.apply([[group]])
        # Pair.apply has already checked the machine's response against the model.
        return last_result(self.pair)


def last_result(pair: Pair) -> GroupResult:
    """Replays the log on a new machine and returns the result of the last group."""
    index, term, groups = pair.entries[-1]
    fresh = Pair(MemStore(), **pair.limits._asdict())
    for entry in pair.entries[:-1]:
        fresh.machine.apply(encode_entry(*entry))
    ((_, data),) = fresh.machine.apply(encode_entry(index, term, groups))
    return decode_results(data)[-1]
