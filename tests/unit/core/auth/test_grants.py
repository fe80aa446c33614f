"""Checks whether adjacent, overlapping and open-ended permissions cover a request."""

import random

import pytest

from kvnode._core.auth.grants import permits
from kvnode.base.codes import Code
from tests.oracle import grants
from tests.oracle.requests import Compare, Delete, Range, Txn
from tests.unit.core.auth.permissions import AL, machine_with_al, send

KEYS = [b"a", b"aa", b"ab", b"b", b"ba", b"bb", b"c", b"ca", b"d"]


def span(rng: random.Random) -> tuple[bytes, bytes]:
    """Returns a single key, a range or an open-ended range.

    The range is never empty: etcd refuses such permissions and treats such requests inconsistently
    (docs/reference/etcd.md).
    """
    key = rng.choice(KEYS)
    return key, rng.choice([b"", b"\0", *(end for end in KEYS if end > key)])


def test_permits_matches_the_reference() -> None:
    rng = random.Random(1)
    seen = set()
    for _ in range(5000):
        permissions = [(rng.randrange(3), *span(rng)) for _ in range(rng.randrange(6))]
        requested, write = span(rng), rng.random() < 0.5
        expected = grants.permits(permissions, *requested, write)
        assert permits(permissions, *requested, write) == expected, (permissions, requested, write)
        seen.add((expected, bool(requested[1])))
    assert len(seen) == 4


@pytest.mark.parametrize(
    ("end", "code"),
    [(b"b", Code.OK), (b"c", Code.PERMISSION_DENIED), (b"\0", Code.PERMISSION_DENIED)],
)
def test_each_range_in_a_txn_needs_permission_up_to_its_end(end: bytes, code: Code) -> None:
    """Even a comparison reveals something about every key in its range."""
    machine = machine_with_al("READWRITE")
    txns = [Txn((Compare(b"a", target=0, result=0, end=end),))]
    for op in (Range(b"a", end), Delete(b"a", end), txns[0]):
        txns += [Txn(success=(op,)), Txn(failure=(op,))]
    for txn in txns:
        assert send(machine, txn, user=AL) == code, txn
