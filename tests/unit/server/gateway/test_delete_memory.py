"""Under a memory limit, deletes that can't fit together stay out of the log."""

from __future__ import annotations

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.config.node_config import Config
from kvnode.proto import rpc_pb2 as pb
from tests.ext.local_clients import LocalClients
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Delete,
    LeaseGrant,
    LeaseRevoke,
    Put,
    PutBatch,
    Range,
    Request,
    Txn,
)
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
                self.applier.gateway.paths.proposer,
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
    assert site.run(Txn(success=(Range(b"a", b"d"), A), failure=(B,))) == [Code.OK]
    assert site.run(BOTH) == [Code.OK], "deleted keys don't count"


@pytest.mark.parametrize("second", [B, LeaseRevoke(1)])
def test_large_deletes_get_an_entry_each(site: Site, second: Request) -> None:
    codes = site.run(A, second)
    assert codes == [Code.OK]
    site.applier.turn()
    assert codes == [Code.OK] * 2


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
