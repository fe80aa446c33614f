"""Tests the lessor with a virtual clock: every lease expires, never early, even after stalls.

See test_lease_time.py for the exact length of pauses.
"""

import random
import struct
from collections.abc import Callable

import pytest

from kvnode._core.lease.lease_clock import LeaseClock
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Kind
from kvnode.state import lessor as lessor_module
from kvnode.state.lessor import (
    BATCH_KEYS,
    BATCH_KEYS_PENDING,
    BATCH_LEASES,
    BATCH_US_MAX,
    GRACE_US,
    HEARTBEAT_AGE_US_MAX,
    HEARTBEAT_TIMEOUT_US,
    STALL_US,
    STALLS_MAX,
    LeaseProposal,
    Lessor,
    count_fitting,
)
from tests.ext.codec_probe import parse_batch, parse_lease
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Group, LeaseCheckpoint, LeaseGrant, Put
from tests.support.in_memory.state_machine import encode_entry

SECOND = 1_000_000
TICK = 100_000
ROW = struct.Struct("<QQqqQ")
GRANTED, REVOKED, CHECKPOINTED = 1, 2, 3


def listed(clock: LeaseClock, between_steps: Callable[[], object] = lambda: None) -> list[int]:
    clock.start_listing()
    while (found := clock.list_some(3)) is None:
        between_steps()
    return list(memoryview(found).cast("q"))


def ids(*leases: int) -> bytes:
    return struct.pack(f"<{len(leases)}q", *leases)


def rows(*events: tuple[int, int, int, int, int]) -> bytes:
    """Packs lease events, each given as (index, lease, ttl, remaining, event type)."""
    return b"".join(ROW.pack(i, lease & (1 << 64) - 1, *rest) for i, lease, *rest in events)


class World:
    """A lessor whose proposals are applied at once, with the lifetime promised for each lease."""

    def __init__(self, **settings: int) -> None:
        self.now = 10 * SECOND
        self.keys = 1  # of each lease
        self.lessor = Lessor(lambda due, keys_max: min(len(due), keys_max // self.keys), **settings)
        self.lessor.tick(self.now)
        self.lessor.load_done(0, self.now)
        self.index = 0
        self.promised: dict[int, int] = {}  # lease -> alive until, monotonic
        self.ttls: dict[int, int] = {}
        self.ended: dict[int, int] = {}

    def grant(self, lease: int, ttl: int) -> None:
        self.index += 1
        self.lessor.on_events(rows((self.index, lease, ttl, 0, GRANTED)), self.now)
        self.ttls[lease] = ttl
        self.promised[lease] = self.now + ttl * SECOND
        self.ended.pop(lease, None)

    def keep(self, *leases: int) -> list[int]:
        kept, _ = self.lessor.renew(ids(*leases), self.now)
        answers = list(struct.unpack(f"<{len(leases)}q", kept))
        for lease, ttl in zip(leases, answers, strict=True):
            if ttl:
                self.promised[lease] = self.now + ttl * SECOND
        return answers

    def tick(self, passed: int = TICK, signs: tuple[int, ...] = ()) -> list[int]:
        """Advances time, applies the lessor's proposals, and returns the revoked leases."""
        self.now += passed
        self.lessor.tick(self.now, signs)
        gone: list[int] = []
        for work in self.lessor.take_work(self.now):
            for kind, body in requests(work.batch):
                self.index += 1
                if kind == Kind.LEASE_REVOKE:
                    lease = parse_lease(kind, body)[0]
                    gone.append(lease)
                    assert self.promised[lease] <= self.now, "expired early"
                    event = (self.index, lease, self.ttls[lease], 0, REVOKED)
                    self.ended[lease] = self.now
                    self.lessor.on_events(rows(event), self.now)
                else:
                    for lease, left in parse_lease(kind, body):
                        event = (self.index, lease, self.ttls[lease], left, CHECKPOINTED)
                        self.lessor.on_events(rows(event), self.now)
        self.lessor.clock.check()
        return gone

    def left(self, lease: int) -> tuple[int, int]:
        return struct.unpack("<qq", self.lessor.times(ids(lease), self.now))


def requests(batch: bytes) -> list[tuple[int, bytes]]:
    return [(q[0], q[-1]) for group in parse_batch(batch) for q in group["requests"]]


def test_a_lease_expires_after_its_ttl_and_not_before() -> None:
    world = World()
    world.grant(7, 2)
    world.grant(-5, 3)
    assert world.left(7) == (2, 2) and world.left(8) == (-1, 0)
    for _ in range(19):
        assert world.tick() == []
    assert world.left(7) == (0, 2)
    assert world.tick() == [7]
    assert world.left(7) == (-1, 0) and world.left(-5) == (1, 3)
    assert [world.tick() for _ in range(10)][-1] == [-5]
    assert world.lessor.clock.count == 0 and world.lessor.expired == 2


def test_a_renewed_lease_has_its_ttl_to_the_microsecond() -> None:
    world = World(checkpoint_seconds=1)
    world.grant(7, 3)
    world.now += 1
    world.keep(7)
    lessor, end = world.lessor, world.now + 3 * SECOND
    assert lessor.final_checkpoints(world.now + SECOND - 1) == []
    assert lessor.take_work(world.now + SECOND - 1) == [], "a checkpoint would be too short"
    assert not any(work.expires for work in lessor.take_work(end - 1))
    assert [work.expires for work in lessor.take_work(end)] == [True]


def test_a_keep_alive_renews_a_lease_unless_it_is_too_late() -> None:
    world = World()
    world.grant(7, 2)
    for _ in range(100):
        assert world.tick() == []
        if world.now % SECOND == 0:
            assert world.keep(7, 9) == [2, 0]
    due = world.lessor.clock.take_expired(world.now + 5 * SECOND, 10)
    assert due == [7]
    assert world.keep(7) == [0], "the revoke has already been proposed"
    world.lessor.clock.retry_revokes(due)
    assert world.keep(7) == [2], "the revoke was not accepted after all"


@pytest.mark.parametrize("seed", range(3))
def test_leases_expire_eventually_but_never_early_in_random_histories(seed: int) -> None:
    rng = random.Random(seed)
    world = World(checkpoint_seconds=5)
    last_seen = world.now
    for step in range(1500):
        if rng.random() < 0.3:
            world.grant(rng.choice([step + 1, -step - 1]), rng.choice([1, 2, 3, 10, 40]))
        live = [lease for lease in world.promised if lease not in world.ended]
        if live and rng.random() < 0.5:
            world.keep(*rng.sample(live, min(len(live), rng.randint(1, 20))))
        passed = rng.choice([TICK, TICK, TICK, TICK // 3, 2 * SECOND])
        if rng.random() < 0.9:
            last_seen = world.now + passed
        world.tick(passed, (last_seen,))
    for _ in range(1200):
        world.tick()
    assert set(world.ended) == set(world.promised)
    assert world.lessor.clock.count == 0


def test_a_stall_pauses_lease_time_until_queued_keep_alives_arrive() -> None:
    world = World()
    for lease in range(1, 50):
        world.grant(lease, 2)
    assert world.tick() == []
    assert world.tick(60 * SECOND) == [], "nothing may expire because this process stalled"
    assert world.tick(GRACE_US // 2) == []
    assert world.keep(*range(1, 40)) == [2] * 39
    gone = [lease for _ in range(24) for lease in world.tick()]
    assert sorted(gone) == list(range(40, 50)), "only leases that were not renewed expire"
    assert len([lease for _ in range(15) for lease in world.tick()]) == 39


def test_a_silent_gateway_pauses_lease_time_but_not_forever() -> None:
    world = World()
    world.grant(7, 2)
    last_seen = world.now
    for _ in range(15):
        world.tick(signs=(last_seen + 0,))
        if world.now - last_seen <= HEARTBEAT_TIMEOUT_US:
            assert world.left(7)[0] >= 0
    assert world.left(7) == (2, 2), "the pause must cover the whole silence"
    while world.now - last_seen < HEARTBEAT_AGE_US_MAX:
        assert world.tick(signs=(last_seen,)) == []
    gone = [lease for _ in range(40) for lease in world.tick(signs=(last_seen,))]
    assert gone == [7]


def test_a_gateway_that_recovers_gets_a_grace_period() -> None:
    world = World()
    world.grant(7, 2)
    last_seen = world.now
    for _ in range(100):
        assert world.tick(signs=(last_seen,)) == []
    for _ in range(GRACE_US // TICK - 1):
        assert world.tick(signs=(world.now,)) == []
    assert world.keep(7) == [2]


def test_slow_ticks_are_not_a_stall() -> None:
    world = World()
    world.grant(7, 2)
    assert [world.tick(STALL_US) for _ in range(4)][-1] == [7]


@pytest.mark.parametrize("gaps", [[STALL_US + 1], [5 * SECOND], [SECOND, TICK, TICK]])
def test_leases_expire_in_a_process_that_stalls_all_the_time(gaps: list[int]) -> None:
    world = World()
    world.grant(7, 2)
    world.grant(8, 2)
    for gap in gaps * (STALLS_MAX + 6):
        world.tick(gap)
        world.keep(8)
    assert list(world.ended) == [7]


def overdue(count: int) -> World:
    """Returns a world in which `count` leases are due."""
    world = World()
    for lease in range(1, count + 1):
        world.grant(lease, 0)
    return world


def next_batch(world: World) -> int:
    """Applies a batch of revokes without a tick. Returns its size."""
    (work,) = world.lessor.take_work(world.now)
    assert not world.lessor.is_behind and not world.lessor.take_work(world.now), (
        "one batch at a time"
    )
    events = [(world.index + 1, lease, 0, world.keys, REVOKED) for lease in work.ids]
    world.lessor.on_events(rows(*events), world.now)
    return len(work.ids)


@pytest.mark.parametrize(
    ("leases", "keys", "batches"), [(5000, 1, 10), (500, 199, 100), (60, 143, 10), (100, 4000, 100)]
)
def test_batches_follow_each_other_and_delete_a_bounded_number_of_keys(
    leases: int, keys: int, batches: int
) -> None:
    world = overdue(leases)
    world.keys = keys
    counts = [next_batch(world)]
    while world.lessor.is_behind and world.lessor.clock.count:
        counts.append(next_batch(world))
    assert sum(counts) == leases and len(counts) == batches
    assert max(counts) * keys <= max(keys, BATCH_KEYS)


def test_an_overdue_lease_outlives_the_grace_period_after_a_stall() -> None:
    world = overdue(1)
    assert world.tick(5 * SECOND) == []
    assert [world.tick() for _ in range(GRACE_US // TICK)][-2:] == [[], [1]]


def test_nothing_is_due_until_a_tick_has_seen_the_silent_gateway_again() -> None:
    world = overdue(1)
    assert world.tick(signs=(world.now - 2 * HEARTBEAT_TIMEOUT_US,)) == []
    assert world.lessor.take_work(world.now + 2 * GRACE_US) == []


@pytest.mark.parametrize(("leases", "is_behind"), [(BATCH_LEASES - 1, False), (BATCH_LEASES, True)])
def test_the_lessor_is_behind_only_after_a_full_batch(leases: int, is_behind: bool) -> None:
    world = overdue(leases)
    assert next_batch(world) == leases and world.lessor.is_behind == is_behind


def test_grants_enlarge_only_the_next_batch() -> None:
    world = overdue(4 * BATCH_LEASES)
    next_batch(world)
    world.grant(-1, 60)
    assert [next_batch(world), next_batch(world)] == [BATCH_LEASES + 2, BATCH_LEASES]


def test_the_keys_of_a_single_lease_are_not_counted() -> None:
    """That would open the database, and the lease is revoked whatever the count."""
    lessor = Lessor(lambda *_: pytest.fail("the keys were counted"))
    lessor.load_done(0, 0)
    lessor.on_events(rows((1, 7, 0, 0, GRANTED)), 0)
    assert [work.ids for work in lessor.take_work(0)] == [[7]]


def test_grants_do_not_lift_the_bound_on_keys() -> None:
    world = overdue(100)
    world.keys = 4000
    next_batch(world)
    for lease in range(1000, 2000):
        world.grant(lease, 60)
    assert next_batch(world) * world.keys == BATCH_KEYS_PENDING


def test_the_keys_of_due_leases_are_counted_in_the_database() -> None:
    store, keys = MemStore(), {1: 3, 2: 0, -1: 5, 3: 1}
    writes = [LeaseGrant(lease, 9) for lease in keys]
    writes += [Put(b"%d/%d" % (lease, n), b"", lease) for lease in keys for n in range(keys[lease])]
    Machine(store, 1, 1).apply(encode_entry(1, 1, [Group(writes)]))
    with store.begin_read() as txn:
        assert [count_fitting(txn, list(keys), n) for n in (2, 3, 7, 8, 9)] == [0, 2, 2, 3, 4]


def test_expiry_rests_between_batches_but_grants_do_not_outrun_it() -> None:
    world = overdue(1000)
    next_batch(world)
    assert world.lessor.rest_us(world.now + 7000) == 7000
    for lease in range(10_000, 20_000):
        world.grant(lease, 0)
    assert world.lessor.rest_us(world.now + 7000) == 0
    assert next_batch(world) == 11_000 - BATCH_LEASES and not world.lessor.is_behind


def test_a_batch_without_effect_delays_the_next_one_only_for_a_while() -> None:
    world = overdue(BATCH_LEASES + 1)
    assert world.lessor.take_work(world.now)
    assert [len(world.tick()) for _ in range(BATCH_US_MAX // TICK)][-2:] == [0, 1]


def is_repeated(world: World) -> bool:
    """Whether a revoke that is still on its way is proposed again."""
    return any(world.tick() for _ in range(2 * BATCH_US_MAX // TICK))


def test_a_revoke_is_repeated_only_after_it_was_applied_without_effect() -> None:
    world = overdue(1)
    (work,) = world.lessor.take_work(world.now)
    assert not is_repeated(world)
    world.lessor.on_applied(work)
    assert world.keep(*work.ids) == [0]
    assert world.tick() == work.ids and world.lessor.expired == 1


def test_an_applied_revoke_does_not_repeat_that_of_a_later_lease_with_the_same_id() -> None:
    world = overdue(1)
    (work,) = world.lessor.take_work(world.now)
    world.lessor.on_events(rows((2, 1, 0, 0, REVOKED)), world.now)
    world.lessor.on_applied(work)
    world.grant(1, 0)
    assert world.lessor.take_work(world.now) and not is_repeated(world)


def take_checkpoint(world: World) -> LeaseProposal:
    """Grants lease 7 for two seconds, and returns its checkpoint after one."""
    world.grant(7, 2)
    for _ in range(SECOND // TICK - 1):
        world.tick()
    (checkpoint,) = world.lessor.take_work(world.now + TICK)
    assert not checkpoint.expires
    return checkpoint


def test_an_applied_checkpoint_does_not_repeat_a_revoke() -> None:
    world = World(checkpoint_seconds=1)
    checkpoint = take_checkpoint(world)
    (revoke,) = world.lessor.take_work(world.now + 2 * SECOND)
    world.lessor.on_applied(checkpoint)
    assert revoke.expires and world.lessor.take_work(world.now + 9 * SECOND) == []
    assert world.keep(7) == [0]


def test_a_refused_checkpoint_is_not_a_refused_revoke() -> None:
    world = World(checkpoint_seconds=1)
    checkpoint = take_checkpoint(world)
    world.grant(8, 0)
    assert world.lessor.take_work(world.now)
    world.lessor.not_proposed(checkpoint)
    world.grant(9, 0)
    assert world.lessor.expired == 1 and world.lessor.take_work(world.now) == []


def test_a_refused_checkpoint_does_not_revive_a_lease_whose_revoke_is_queued() -> None:
    world = World(checkpoint_seconds=1)
    checkpoint = take_checkpoint(world)
    (revoke,) = world.lessor.take_work(world.now + 2 * SECOND)
    world.lessor.not_proposed(checkpoint)
    assert revoke.ids == checkpoint.ids and world.keep(7) == [0]


def test_keep_alives_are_counted_unless_they_are_repeated() -> None:
    world = World()
    world.grant(7, 2)
    world.lessor.renew(ids(7), world.now)
    assert world.lessor.clock.renewed == 1
    world.lessor.renew(ids(7), world.now, count=False)
    assert world.lessor.clock.renewed == 1


def test_a_rejected_batch_is_due_again() -> None:
    world = World()
    world.grant(7, 1)
    world.now += SECOND
    world.lessor.tick(world.now - SECOND // 2)
    world.lessor.tick(world.now)
    (work,) = world.lessor.take_work(world.now)
    assert work.expires and world.lessor.expired == 1
    assert world.lessor.take_work(world.now) == []
    world.lessor.not_proposed(work)
    assert world.lessor.expired == 0
    assert world.tick() == [7]


def test_long_leases_are_checkpointed_and_keep_alives_clear_the_checkpoint() -> None:
    world = World(checkpoint_seconds=300)
    world.grant(7, 3600)
    world.grant(8, 200)
    for _ in range(3010):
        world.tick()
    assert world.left(7)[0] in (3298, 3299)
    _, clear = world.lessor.renew(ids(7), world.now)
    assert clear, "the checkpoint must be cleared before the response"
    work = world.lessor.take_clearing_checkpoint(ids(7))
    assert work is not None
    assert parse_lease(Kind.LEASE_CHECKPOINT, requests(work.batch)[0][1]) == [(7, 0)]
    assert world.lessor.take_clearing_checkpoint(ids(7)) is None, (
        "the proposal is already in flight"
    )
    world.index += 1
    world.lessor.on_events(rows((world.index, 7, 3600, 0, CHECKPOINTED)), world.now)
    assert world.lessor.renew(ids(7), world.now)[1] is False


def test_a_checkpoint_in_flight_is_cleared_too() -> None:
    """A keep-alive arrives after a checkpoint is proposed but before it is applied."""
    world = World(checkpoint_seconds=1)
    world.grant(7, 60)
    world.now += SECOND * 2
    (work,) = world.lessor.take_work(world.now)
    assert not work.expires
    assert world.lessor.renew(ids(7), world.now)[1] is True


def test_final_checkpoints_record_the_remaining_time() -> None:
    world = World()
    world.grant(7, 60)
    world.grant(8, 60)
    for _ in range(55):
        world.tick()
    world.keep(8)
    (work,) = world.lessor.final_checkpoints(world.now)
    assert parse_lease(Kind.LEASE_CHECKPOINT, requests(work.batch)[0][1]) == [(7, 55)]


def test_final_checkpoints_are_divided_into_proposals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lessor_module, "FINAL_CHECKPOINTS_MAX", 2)
    world = World()
    for lease in range(1, 6):
        world.grant(lease, 60)
    proposals = world.lessor.final_checkpoints(world.now + SECOND)
    assert [len(work.ids) for work in proposals] == [2, 2, 1]
    assert sorted(lease for work in proposals for lease in work.ids) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("was_leader", [False, True])
def test_a_partly_loaded_table_proposes_nothing(was_leader: bool) -> None:
    store = MemStore()
    Machine(store, 1, 1).apply(encode_entry(1, 1, [Group([LeaseGrant(7, 5), LeaseGrant(8, 5)])]))
    lessor = Lessor(lambda due, _: len(due))
    if was_leader:
        lessor.load_done(9, 0)
        lessor.reset()
    with store.begin_read() as txn:
        assert lessor.load(txn, bytes(8), 1, 0) is not None
    assert (lessor.loaded, lessor.index) == (False, 0)
    assert lessor.take_work(9 * SECOND) == lessor.final_checkpoints(9 * SECOND) == []


def test_events_that_were_queued_in_an_earlier_term_are_dropped() -> None:
    lessor = Lessor(lambda due, _: len(due))
    lessor.queue_events(rows((5, 7, 2, 0, GRANTED)))
    lessor.reset()
    lessor.load_done(0, 0)
    assert lessor.clock.count == 0


def test_a_new_term_neither_waits_for_the_last_batch_nor_inherits_its_backlog() -> None:
    world = overdue(BATCH_LEASES)
    assert world.lessor.take_work(world.now)
    world.grant(-1, 60)
    world.lessor.reset()
    world.lessor.load_done(0, world.now)
    for lease in range(1, 2 * BATCH_LEASES):
        world.grant(lease, 0)
    assert next_batch(world) == BATCH_LEASES


def test_a_revoke_of_an_earlier_term_does_not_touch_the_new_table() -> None:
    world = overdue(1)
    (revoke,) = world.lessor.take_work(world.now)
    world.lessor.on_applied(revoke)
    world.lessor.reset()
    world.lessor.load_done(0, world.now)
    world.grant(1, 60)
    world.lessor.on_events(rows((9, 1, 60, 30, CHECKPOINTED)), world.now)
    assert world.lessor.take_clearing_checkpoint(ids(1)) is not None
    world.lessor.take_work(world.now)
    assert world.lessor.take_clearing_checkpoint(ids(1)) is None, "it is still in flight"


def test_loading_gives_each_lease_its_persisted_time_from_now() -> None:
    store = MemStore()
    machine = Machine(store, 1, 1)
    grants = [Group([LeaseGrant(lease, 100) for lease in range(1, 30)])]
    machine.apply(encode_entry(1, 1, grants))
    machine.apply(encode_entry(2, 1, [Group([LeaseCheckpoint(((7, 33), (9, 1)))])]))
    lessor, now = Lessor(lambda due, _: len(due)), 5 * SECOND
    lessor.tick(now)
    start: bytes | None = bytes(8)
    with store.begin_read() as txn:
        while start is not None:
            start = lessor.load(txn, start, 4, now)
    meanwhile = ((2, 7, 100, 0, REVOKED), (3, 8, 100, 0, REVOKED), (3, 99, 5, 0, GRANTED))
    lessor.queue_events(rows(*meanwhile))
    lessor.load_done(2, now)
    assert lessor.loaded and lessor.clock.count == 29
    assert struct.unpack("<qq", lessor.times(ids(7), now)) == (33, 100), "old event ignored"
    assert struct.unpack("<qq", lessor.times(ids(8), now)) == (-1, 0)
    assert struct.unpack("<qq", lessor.times(ids(99), now)) == (5, 5)
    assert listed(lessor.clock)[:3] == [9, 99, 7]


def test_nothing_is_due_before_loading_finishes_or_from_an_earlier_term() -> None:
    world = World()
    world.grant(7, 1)
    world.lessor.reset()
    assert world.tick(2 * SECOND) == [] and world.left(7) == (-1, 0)
    world.lessor.load_done(0, world.now)
    world.grant(8, 1)
    for _ in range(GRACE_US // TICK + 12):
        world.tick()
    assert list(world.ended) == [8]


def test_granting_and_revoking_many_ids_with_equal_low_bits() -> None:
    clock = LeaseClock()
    rng = random.Random(5)
    live: dict[int, int] = {}
    for i in range(4000):
        lease = rng.choice([i << 32 | 1, i, -i - 1, (i % 50) << 40 | 1])
        if lease == 0:
            continue
        if rng.random() < 0.6:
            clock.on_events(rows((i + 1, lease, 50, 0, GRANTED)), 0, i)
            live[lease] = 50
        elif live:
            gone = rng.choice(list(live))
            clock.on_events(rows((i + 1, gone, 50, 0, REVOKED)), 0, i)
            del live[gone]
    assert clock.count == len(live)
    assert sorted(listed(clock)) == sorted(live)
    clock.check()


@pytest.mark.parametrize("seed", range(5))
def test_a_listing_has_the_leases_of_its_start(seed: int) -> None:
    clock, rng = LeaseClock(), random.Random(seed)
    ttls: dict[int, int] = {}

    def grant_and_revoke() -> None:
        for lease in rng.sample(range(-200, 200), 20):
            what = REVOKED if ttls.pop(lease, 0) else GRANTED
            if what == GRANTED:
                ttls[lease] = rng.randint(1, 1000)
            clock.on_events(rows((1, lease, ttls.get(lease, 0), 0, what)), 0, 0)

    grant_and_revoke()
    for _ in range(4):
        clock.start_listing()
        assert clock.list_some(5) is None  # this one is abandoned
        expected = sorted(ttls, key=lambda lease: (ttls[lease], lease % 2**64))
        assert listed(clock, grant_and_revoke) == expected


def test_a_freeze_of_the_whole_node_pauses_lease_time_only_once() -> None:
    """After it, consensus ticks twice before the gateway's next heartbeat."""
    world = World()
    world.grant(7, 3)
    last_seen = world.now
    world.tick(signs=(last_seen,))
    world.now += 30 * SECOND
    for _ in range(2):
        world.tick(signs=(last_seen,))
    assert [lease for _ in range(45) for lease in world.tick(signs=(world.now,))] == [7]


def test_the_silence_of_a_gateway_before_the_first_tick_extends_no_lease() -> None:
    lessor = Lessor(lambda leases, _: len(leases))
    lessor.tick(50 * SECOND)
    loaded_at = lessor.time(50 * SECOND)
    lessor.tick(50 * SECOND + TICK, heartbeats=[SECOND])
    assert lessor.time(50 * SECOND + TICK) == loaded_at


@pytest.mark.parametrize(("granted_at", "ttl"), [(0, 0), (3, 60)])
def test_a_proposed_revoke_marks_only_a_grant_that_it_will_end(granted_at: int, ttl: int) -> None:
    world = World()
    world.grant(7, 1)
    for _ in range(10):
        world.now += TICK
        world.lessor.tick(world.now)
    (work,) = world.lessor.take_work(world.now)
    again = rows((2, 7, 1, 0, REVOKED), (3, 7, 60, granted_at, GRANTED))
    world.lessor.on_events(again, world.now)
    world.lessor.expect(work)
    assert world.keep(7) == [ttl]
    world.lessor.clock.check()
