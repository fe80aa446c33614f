"""Under a memory limit, deletes that can't fit together stay out of the Raft log."""

import random

import pytest

from kvnode._core.shared.work import work_done
from kvnode.base.codes import Code, Kind
from kvnode.config.node_config import Config
from kvnode.proto import rpc_pb2 as pb
from tests.ext.local_clients import LocalClients
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Delete,
    LeaseGrant,
    LeaseRevoke,
    Publish,
    Put,
    PutBatch,
    Range,
    Request,
    Txn,
)
from tests.oracle.watch import WatchSpec
from tests.support.in_memory import watching
from tests.support.in_memory.gateway import Applier, applier, gateway, store

__all__ = ["applier", "gateway", "store"]

A, B, BOTH = Delete(b"a", b"b"), Delete(b"b", b"c"), Delete(b"a", b"c")


@pytest.fixture(autouse=True)
def _room_for_a_thousand_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Config, "delete_bytes_max", 300_000)


class Site:
    """Has 800 keys under each of a and b, with one lease, and 400 long keys under c."""

    def __init__(self, applier: Applier) -> None:
        self.applier = applier
        self.clients = LocalClients()
        applier.gateway.paths.writers.add(self.clients)
        puts = [Put(b"%c%d" % (c, n), bytes(200), lease=1) for c in b"ab" for n in range(800)]
        puts += [Put(b"c%0400d" % n) for n in range(400)]
        assert self.run(LeaseGrant(1, 60), PutBatch(tuple(puts))) == [Code.OK] * 2

    def run(self, *requests: Request, user: int = 0) -> list[int]:
        """Returns the codes after one entry. Later responses are added to the list."""
        codes: list[int] = []
        for request in requests:
            self.clients.send(
                self.applier.gateway.paths.dispatcher,
                request.kind,
                request.encode(),
                user,
                0,
                0,
                lambda code, *_: codes.append(code),
            )
        self.applier.gateway.pump()  # this turn makes the estimates
        self.applier.turn()
        return codes

    def finish(self, request: Request) -> int:
        """Returns the request's code, after as many turns as it needs."""
        codes = self.run(request)
        for _ in range(1000):
            if codes:
                break
            self.applier.turn()
        return codes[0]

    def bury(self, prefix: bytes, count: int) -> None:
        """Leaves this many deleted keys."""
        keys = [b"%s%05d" % (prefix, n) for n in range(count)]
        assert self.finish(PutBatch(tuple(map(Put, keys)))) == Code.OK
        assert self.finish(Publish(deletes=tuple(keys))) == Code.OK


@pytest.fixture
def site(applier: Applier) -> Site:
    return Site(applier)


@pytest.mark.parametrize(
    "delete",
    [
        BOTH,
        Delete(b"\0", b"\0"),
        Delete(b"a", b"b", prev_kv=True),
        Delete(b"c", b"d"),
        Txn(success=(A, B)),
        Txn(failure=(Txn(success=(BOTH,)),)),
        PutBatch((Txn(success=(A,)), Txn(success=(B,))), Kind.TXN_BATCH),
    ],
)
def test_a_delete_that_does_not_fit_is_refused(site: Site, delete: Request) -> None:
    index = site.applier.machine.applied_index
    assert site.run(delete) == [Code.DELETE_TOO_LARGE]
    assert site.applier.machine.applied_index == index


def test_what_only_looks_large_is_accepted(site: Site) -> None:
    assert site.run(Txn(success=(Range(b"a", b"d", limit=5), A), failure=(B,))) == [Code.OK]
    assert site.run(BOTH) == [Code.OK], "deleted keys don't count"


@pytest.mark.parametrize("second", [B, LeaseRevoke(1)])
def test_large_deletes_get_an_entry_each(site: Site, second: Request) -> None:
    codes = site.run(A, second)
    assert codes == [Code.OK]
    site.applier.turn()
    assert codes == [Code.OK] * 2


@pytest.mark.full
def test_deleted_keys_hide_no_live_ones(site: Site) -> None:
    site.bury(b"b~", 12_000)
    assert site.finish(Delete(b"b~", b"d")) == Code.DELETE_TOO_LARGE
    empty = (Delete(b"b~", b"c"),) * 60
    for end, code in (b"d", Code.DELETE_TOO_LARGE), (b"c%0400d" % 50, Code.OK):
        deletes = (*empty, Delete(b"b~", end))
        batch = PutBatch(tuple(Txn(failure=(delete,)) for delete in deletes), Kind.TXN_BATCH)
        assert site.finish(Txn(failure=deletes)) == site.finish(batch) == code
    assert site.finish(Delete(b"b~", b"c%0400d" % 50)) == Code.OK

    assert site.run(Txn(failure=empty)) == [], "a long estimate takes several turns"
    before = work_done()
    site.applier.gateway.paths.scheduler.release_waiting()
    assert 0 < work_done() - before < 150_000  # the share of a queue, and a step


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(12))
def test_the_limit_is_exact_for_any_shape(site: Site, seed: int) -> None:
    rng = random.Random(seed)
    keys: list[bytes] = []
    for part in rng.sample(range(100), 3):
        site.bury(b"k%02d" % part, rng.choice([1, 3000, 11_000]))
    size = 0
    while size <= 300_000:
        key = b"k%07d/" % rng.randrange(10**7) + bytes(rng.choice([0] * 50 + [100, 600, 5000]))
        keys.append(key)
        size += 260 + 7 * len(key)
    assert site.finish(PutBatch(tuple(map(Put, keys)))) == Code.OK
    middle = rng.choice(keys)
    low, high = Txn(failure=(Delete(b"k", middle),)), Txn((), (), (Delete(middle, b"l"),))
    forms = Txn((), (low, high), (A,)), PutBatch((low, high), Kind.TXN_BATCH), Delete(b"k", b"l")
    assert [site.finish(form) for form in forms] == [Code.DELETE_TOO_LARGE] * 3
    assert site.finish(Delete(keys[-1])) == Code.OK
    assert [site.finish(form) for form in forms] == [Code.OK] * 3


def test_values_count_if_they_are_returned(site: Site) -> None:
    assert site.run(Put(b"v1", bytes(20_000)), Put(b"v2", bytes(40_000))) == [Code.OK] * 2
    both = Txn(failure=(Delete(b"v1", prev_kv=True), Delete(b"v2", prev_kv=True)))
    assert site.finish(both) == Code.DELETE_TOO_LARGE
    assert site.finish(PutBatch((both,), Kind.TXN_BATCH)) == Code.OK
    assert site.finish(Delete(b"v", b"w", prev_kv=True)) == Code.DELETE_TOO_LARGE
    assert site.finish(Delete(b"v2", b"w", prev_kv=True)) == Code.OK
    assert site.finish(Put(b"v2", bytes(70_000))) == Code.OK  # the index does not have this size
    assert site.finish(Delete(b"v2", b"w", prev_kv=True)) == Code.DELETE_TOO_LARGE


@pytest.mark.parametrize(
    ("read", "code"),
    [
        (Range(b"v", b"w"), Code.DELETE_TOO_LARGE),
        (Range(b"v", b"w", limit=3), Code.DELETE_TOO_LARGE),
        (Range(b"v", b"w", limit=2), Code.OK),
        (Range(b"v", b"w", keys_only=True), Code.OK),
        (Range(b"c", b"w", keys_only=True), Code.DELETE_TOO_LARGE),
        (Range(b"c", b"w", count_only=True), Code.OK),
    ],
)
@pytest.mark.parametrize("write", [Delete(b"v", b"w"), Put(b"x", b"")])
def test_a_read_beside_a_write_counts_like_prev_kv(
    site: Site, read: Range, write: Request, code: Code
) -> None:
    assert site.run(*(Put(b"v%d" % n, bytes(20_000)) for n in range(3))) == [Code.OK] * 3
    assert site.finish(Txn(success=(read, write))) == code


@pytest.mark.parametrize(
    ("end", "prev_kv", "code"),
    [
        (b"a2", False, Code.OK),
        (b"a2", True, Code.DELETE_TOO_LARGE),
        (b"b", False, Code.DELETE_TOO_LARGE),
    ],
)
def test_watched_keys_count_more(site: Site, end: bytes, prev_kv: bool, code: Code) -> None:
    watches = watching.Site()
    watching.Client(watches).watch(WatchSpec(b"a", end, prev_kv=prev_kv))
    watches.settle()
    site.applier.gateway.paths.scheduler.attach_watches(watches.hub)
    assert [site.finish(A), site.finish(B)] == [code, Code.OK]


def test_a_delete_that_cannot_be_estimated_is_refused(site: Site) -> None:
    site.applier.gateway.view.reader = None
    assert site.run(A) == [Code.UNAVAILABLE]


def test_a_flood_of_estimates_holds_up_no_turn(site: Site) -> None:
    codes = site.run(*[BOTH] * 400)
    assert 0 < len(codes) < 400
    for _ in range(400):
        site.applier.gateway.pump()
    assert codes == [Code.DELETE_TOO_LARGE] * 400


def test_a_user_without_permission_learns_no_size(site: Site, store: MemStore) -> None:
    site.applier.gateway.view.store = store
    for kind, change in (
        (Kind.USER_ADD, pb.AuthUserAddRequest(name="root")),
        (Kind.USER_ADD, pb.AuthUserAddRequest(name="guest")),
        (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
        (Kind.AUTH_ENABLE, pb.AuthEnableRequest()),
    ):
        site.applier.gateway.paths.own.propose(kind, change.SerializeToString(), lambda *_: None)
        site.applier.turn()
    root, guest = 1, 2
    assert site.run(BOTH, user=guest) == [Code.PERMISSION_DENIED]
    assert site.run(BOTH, user=root) == [Code.DELETE_TOO_LARGE]
