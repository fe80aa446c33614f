"""What sessions store is bounded, in the same way on every member."""

import random
from collections import Counter

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.proto import rpc_pb2 as pb
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Alarm,
    EndSessions,
    Group,
    Put,
    PutBatch,
    SessionOpen,
    UserChange,
)
from tests.support.in_memory.state_machine import Pair, contents
from tests.unit.core.state.session_client import Client

REFUSED = PutBatch((Put(b""),) * 40)  # its outcome takes 98 bytes


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", range(3))
def test_limits_hold_and_no_sequence_is_executed_twice(seed: int) -> None:
    rng = random.Random(seed)
    pair = Pair(
        MemStore(),
        sessions_per_user=3,
        sessions=7,
        bytes_per_session=250,
        bytes_per_user=400,
        bytes=900,
    )
    sent: list[Group] = []
    following: Counter[int] = Counter()
    users: dict[int, int] = {}  # by session; user 4 stands for a gateway
    for step in range(1, 500):
        if not users or rng.random() < 0.06:
            users[step] = rng.randrange(5)
            group = Group([SessionOpen(step, users[step] == 4)], user=users[step])
        elif sent and rng.random() < 0.3:
            group = rng.choice(sent[-30:])
        else:
            session = rng.choice(list(users)[-10:])
            following[session] += 1
            group = Group(
                [Put(b"%d" % step), *[REFUSED] * rng.randrange(3)],
                session,
                following[session],
                user=users[session],
                client=users[session] != 4,
            )
            sent.append(group)
        pair.apply([[group]])
        clients = [session for session in pair.model.sessions.values() if not session.gateway]
        assert len(clients) <= 7 and all(session.size <= 250 for session in clients)
        assert pair.machine.outcome_bytes == sum(session.size for session in clients) <= 900
        assert all(size <= 400 for size in pair.model.usage(by_size=True).values())
        if rng.random() < 0.1:
            pair.open()
    assert {len(versions) for versions in pair.model.mvcc.keys.values()} == {1}
    stored = contents(pair.store)
    pair.crash(MemStore(), rng)
    assert contents(pair.store) == stored


def test_a_full_session_loses_its_oldest_outcomes_and_goes_on() -> None:
    client = Client(Pair(MemStore(), bytes_per_session=250))
    for sequence in (1, 2, 3):
        assert client.send(REFUSED, sequence=sequence).state == 0
    assert client.send(REFUSED, sequence=1).code == Code.OUTCOME_UNKNOWN
    assert client.send(REFUSED, sequence=2).state == 1


def test_the_last_sequence_is_evicted_with_its_session() -> None:
    client = Client(Pair(MemStore(), bytes_per_user=50))
    for code in (Code.OK, Code.OUTCOME_UNKNOWN):
        assert client.send(REFUSED, sequence=2**64 - 1, lowest=2**64 - 1).code == code


def test_at_a_global_limit_the_largest_user_loses_sessions() -> None:
    pair = Pair(MemStore(), sessions=4, bytes=250)
    modest = Client(pair, 1, user=1)
    modest.send(Put(b"k"), sequence=1)
    for session in range(2, 12):
        Client(pair, session, user=2).send(REFUSED, sequence=1)
    assert pair.machine.session_count == 4
    assert modest.send(Put(b"k"), sequence=1).state == 1


@pytest.mark.parametrize(
    ("ending", "left"),
    [
        (
            UserChange(Kind.USER_DELETE, pb.AuthUserDeleteRequest(name="al").SerializeToString()),
            {1, 3, 5},
        ),
        (
            UserChange(
                Kind.USER_CHANGE_PASSWORD,
                pb.AuthUserChangePasswordRequest(name="al").SerializeToString(),
            ),
            {1, 3, 5},
        ),
        (EndSessions("al"), {1, 3, 5}),
        (EndSessions(all=True), {5}),
        (EndSessions(), {1, 2, 3, 4, 5}),
        (EndSessions("x" * 600), {1, 2, 3, 4, 5}),
        (EndSessions("al", all=True), {1, 2, 3, 4, 5}),
    ],
)
def test_sessions_are_ended(ending: UserChange | EndSessions, left: set[int]) -> None:
    pair = Pair(MemStore())
    for name in ("al", "bo"):
        adding = pb.AuthUserAddRequest(name=name, options={"no_password": True})
        pair.apply([[Group([UserChange(Kind.USER_ADD, adding.SerializeToString())])]])
    for session, user in enumerate((0, 1, 2, 1), 1):
        Client(pair, session, user=user).send(REFUSED, sequence=1)
    gateway = Client(pair, 5, user=1, gateway=True)
    pair.apply([[Group([Alarm(1, 1, 1)])]])
    assert gateway.send(ending, sequence=1).results == gateway.send(ending, sequence=1).results
    assert pair.model.sessions.keys() == left
    assert pair.open().session_count == len(left)
