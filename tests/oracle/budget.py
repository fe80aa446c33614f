"""Reference implementation of kvnode/_core/txn/work_budget.

The costs are written out as numbers, so that a change to the log format fails a test.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.oracle.requests import Delete, KeyValue, Put, Range


class Visit(NamedTuple):
    """A key that is live, or was deleted after the last compaction."""

    key: bytes
    changed: int  # the revision of its latest put or delete
    kv: KeyValue | None  # at the revision being read


@dataclass
class Budget:
    work_max: int = 0  # 0: no bounds
    stored_max: int = 0
    stored: int = 0
    costs: list[int] = field(default_factory=list)  # of the current request's operations
    never_free: int = 0
    writeless: bool = False
    readers_batch: bool = False

    def reset(self) -> None:
        self.costs, self.never_free, self.writeless, self.readers_batch = [], 0, False, False

    def add(self, cost: int, may_be_free: bool) -> None:
        if may_be_free and not self.readers_batch:
            self.costs.append(cost)
        else:
            self.never_free += cost

    @property
    def exhausted(self) -> bool:
        limit = self.work_max // 8 if self.writeless else self.work_max
        return self.work_max > 0 and sum(sorted(self.costs)[:-1]) + self.never_free > limit


def read_cost(size: int) -> int:
    return 16 + size // 128


def write_cost(size: int) -> int:
    return 32 + size // 32


def scan_cost(end: bytes, visits: list[Visit]) -> int:
    steps = sum(read_cost(len(visit.key)) if len(visit.key) > 510 else 16 for visit in visits)
    return (1024 if end else 16) + steps


def records_cost(visits: list[Visit]) -> int:
    return sum(read_cost(len(visit.kv.encode())) for visit in visits if visit.kv)


def put_cost(req: Put, old: KeyValue | None) -> tuple[int, int]:
    """Returns the work and the logical bytes."""
    old_size = len(old.encode()) if old else 0
    size = old_size if req.ignore_value else len(req.key) + len(req.value)
    reads = req.ignore_value or req.ignore_lease or req.prev_kv
    return write_cost(size) + reads * read_cost(old_size), 64 + size


def delete_cost(req: Delete, visits: list[Visit]) -> int:
    writes = sum(write_cost(len(visit.key)) for visit in visits if visit.kv)
    return scan_cost(req.end, visits) + writes + req.prev_kv * records_cost(visits)


def range_cost(req: Range, visits: list[Visit]) -> int:
    read = [visit for visit in visits if visit.kv]
    in_key_order = req.target == 0 and req.order != 2 and not req.filters()
    if req.count_only or (in_key_order and req.keys_only and not req.stamps):
        read = []
    elif in_key_order and req.limit > 0:
        read = read[: req.limit]
    history = 1024 * sum(0 < req.revision < visit.changed for visit in visits)
    stamps = 64 * len(read) * req.stamps
    passes = 32 if req.target == 4 else 1
    return scan_cost(req.end, visits) + history + passes * records_cost(read) + stamps
