"""Checks whether adjacent, overlapping and open-ended permissions cover a request."""

from __future__ import annotations

import random

from kvnode._core.auth.grants import permits
from tests.oracle import grants

KEYS = [b"a", b"aa", b"ab", b"b", b"ba", b"bb", b"c", b"ca", b"d"]


def span(rng: random.Random) -> tuple[bytes, bytes]:
    """Returns a single key, a range or an open-ended range.

    The range is never empty: etcd refuses such permissions and treats such requests inconsistently
    (docs/etcd.md).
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
