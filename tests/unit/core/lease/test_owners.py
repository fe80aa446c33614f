"""Leases remember who granted them, and a purge checks that when it is applied."""

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from kvnode._core.lease.owners import lease_counts, owned_leases
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.storage.store_txn import WriteTxn
from kvnode.base import limits
from kvnode.base.codes import Code
from kvnode.base.connections.authors import GRANTOR, author_of, grantor_of
from kvnode.base.trees import TREE_LEASE_OWNERS, TREE_LEASES
from kvnode.storage import scrub
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Delete, Group, LeaseGrant, LeasePurge, LeaseRevoke, Put, Request
from tests.support.in_memory.state_machine import AUTHORS, LEASES, Pair, contents, run


def grantor(address: str, name: str = "") -> bytes:
    return grantor_of(author_of((address, 1), name), (address, 1))


def grant(pair: Pair, author: bytes, *leases: int) -> None:
    pair.apply([[Group([LeaseGrant(lease, 60) for lease in leases], author=author)]])


@contextmanager
def reading(pair: Pair) -> Iterator[RangeReader]:
    with closing(RangeReader(pair.store)) as reader:
        reader.refresh()
        yield reader


def has_findings(pair: Pair) -> bool:
    return any(findings for findings, _ in scrub.scan(pair.store, scrub.ScanTotals()))


def test_random_logs_agree_with_the_model() -> None:
    rng, pair = random.Random(1), Pair(MemStore())
    authors = [*AUTHORS, grantor("::1", "al"), grantor("10.0.0.1", "al"), b"\5" + bytes(999), b"\5"]
    for _ in range(800):
        pair.format = pair.model.mvcc.format = rng.choice([2, 3, 3, 3])
        lease = rng.choice(LEASES)
        user, address = rng.choice([b"", b"al", b"a"]), rng.choice([b"", b"::1", b"10.0.0.1"])
        purge = LeasePurge(lease, user, address, with_keys=rng.random() < 0.3)
        requests: list[Request] = [LeaseGrant(lease, 60), LeaseRevoke(lease), purge, purge]
        requests += [Put(b"%d" % lease, lease=lease), Delete(b"%d" % lease)]
        request = rng.choice(requests)
        author = rng.choice(authors if isinstance(request, LeaseGrant) else AUTHORS)
        pair.apply([[Group([request], author=author)]])
        owners = Counter((lease.user, lease.address) for lease in pair.model.mvcc.leases.values())
        with reading(pair) as reader:
            assert lease_counts(reader, 100) == owners
    assert not has_findings(pair)
    pair.apply([[Group([LeaseRevoke(lease) for lease in LEASES])]])
    assert contents(pair.store)["owners"] == {}


def test_format_2_knows_no_owners() -> None:
    pair = Pair(MemStore(), format=2)
    grant(pair, grantor("::1"), 1)
    assert contents(pair.store)["owners"] == {}
    assert run(pair.machine, LeasePurge(1, address=b"::1"))[0] == Code.UNKNOWN_KIND


def test_a_purge_spares_a_lease_that_has_changed() -> None:
    pair, name = Pair(MemStore(), format=3), "n" * limits.NAME_BYTES_MAX
    grant(pair, grantor(":".join(["abcd"] * 8), name), 1, 2, 3)
    pair.apply([[Group([Put(b"k", lease=1), LeaseRevoke(2)])]])
    grant(pair, grantor(":".join(["abcd"] * 8), name[:-1]), 2)
    for with_keys, left in ((False, {1, 2}), (True, {2})):
        pair.apply([[Group([LeasePurge(n, name.encode(), b"", with_keys) for n in (1, 2, 3)])]])
        assert pair.model.mvcc.leases.keys() == left
    assert not has_findings(pair)


@pytest.mark.full
@pytest.mark.parametrize(("size", "is_stored"), [(0, False), (1, True), (575, True), (576, False)])
def test_the_shortest_and_the_longest_owner(size: int, is_stored: bool) -> None:
    pair = Pair(MemStore(), format=3)
    grant(pair, GRANTOR + b"\0" + b"n" * size, 1)
    assert bool(contents(pair.store)["owners"]) == is_stored
    assert not has_findings(pair)
    pair.apply([[Group([LeaseRevoke(1)])]])
    assert contents(pair.store)["owners"] == {}


@pytest.mark.full
@pytest.mark.parametrize("owner", [b"\0", b"::1", bytes(577)], ids=["empty", "no zero", "too long"])
def test_a_malformed_owner_is_found(owner: bytes) -> None:
    pair = Pair(MemStore(), format=3)
    grant(pair, grantor("::1"), 1)
    with WriteTxn(pair.store) as txn:
        # Without a count, the scrubber would report even a valid owner.
        txn.put(TREE_LEASE_OWNERS, b"c" + owner[:510], (1).to_bytes(8, "little"))
        txn.put(TREE_LEASE_OWNERS, b"l" + (1).to_bytes(8, "big"), owner)
        txn.commit()
    assert has_findings(pair)


def test_pages_and_counts_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "OWNED_LEASES_PAGE_MAX", 2)
    monkeypatch.setattr(limits, "OWNED_LEASES_VISITS_MAX", 3)
    pair = Pair(MemStore(), format=3)
    grant(pair, grantor("::1"), 3, 4, 5)
    grant(pair, grantor("::2"), 1, 2, -2, -1)
    pair.apply([[Group([Put(b"k", lease=-1)])]])
    with reading(pair) as reader:
        assert owned_leases(reader, b"", b"::2", 0) == ([(1, False), (2, False)], 3)
        assert owned_leases(reader, b"", b"::2", 3) == ([], -2)
        assert owned_leases(reader, b"", b"::2", -2) == ([(-2, False), (-1, True)], 0)
        assert lease_counts(reader, 1) == {(b"", b"::2"): 4, (b"", b""): 3}
        monkeypatch.setattr(limits, "LEASE_OWNERS_COUNTED_MAX", 1)
        assert lease_counts(reader, 9) == {(b"", b"::1"): 3, (b"", b""): 4}


@pytest.mark.parametrize(
    "tree, key", [(TREE_LEASES, bytes(7) + b"\1"), (TREE_LEASE_OWNERS, b"c::1\0")]
)
def test_an_owner_without_its_lease_or_count_is_found(tree: int, key: bytes) -> None:
    pair = Pair(MemStore(), format=3)
    grant(pair, grantor("::1"), 1)
    with WriteTxn(pair.store) as txn:
        txn.delete(tree, key)
        txn.commit()
    assert has_findings(pair)
