"""Reference implementation of kvnode/_core/txn/work_budget.

The costs are written out as numbers, so that a change to the log format fails a test.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.oracle.requests import Compare, Delete, KeyValue, Put, Range


class Visit(NamedTuple):
    """A key that is live, or was deleted after the last compaction."""

    key: bytes
    changed: int  # the revision of its latest put or delete
    kv: KeyValue | None  # at the revision being read


class Scan(NamedTuple):
    """A compare, read or delete of [start, end)."""

    start: bytes
    end: bytes
    key_costs: dict[bytes, int]
    unwritten: int = 0  # the cost of the transaction's own puts

    @property
    def cost(self) -> int:
        return (1024 if self.end else 16) + sum(self.key_costs.values()) + self.unwritten

    def covers(self, key: bytes) -> bool:
        return self.start <= key and (self.end == b"\0" or key < self.end)


@dataclass
class Budget:
    work_max: int = 0  # 0: no bounds
    stored_max: int = 0
    stored: int = 0
    costs: list[int] = field(default_factory=list)  # of the current request's operations
    passes: list[Scan] = field(default_factory=list)
    deferred: Scan | None = None
    never_free: int = 0
    shared: bool = False
    writeless: bool = False
    readers_batch: bool = False

    def reset(self) -> None:
        self.costs, self.never_free, self.writeless, self.readers_batch = [], 0, False, False
        self.passes, self.deferred, self.shared = [], None, False

    def add(self, cost: int, may_be_free: bool) -> None:
        if may_be_free and not self.readers_batch:
            self.costs.append(cost)
        else:
            self.never_free += cost
        if self.deferred and sum(self.costs) + self.never_free - self.deferred.cost > self.work_max:
            self.passes.append(self.deferred)
            self.deferred = None

    def add_pass(self, scan: Scan, may_defer: bool) -> None:
        """A deferred Range is charged at once here. Only its pass counts later."""
        if may_defer and not self.deferred and not self.shared:
            self.deferred = scan
        elif not self.writeless:
            self.passes.append(scan)

    @property
    def exhausted(self) -> bool:
        limit = self.work_max // 8 if self.writeless else self.work_max
        free_passes = sum(
            cost
            for n, scan in enumerate(self.passes)
            for key, cost in scan.key_costs.items()
            if sum(earlier.covers(key) for earlier in self.passes[:n]) < 3
        )
        free = max([free_passes, *self.costs])
        return self.work_max > 0 and sum(self.costs) + self.never_free - free > limit


def read_cost(size: int) -> int:
    return 16 + size // 128


def write_cost(size: int) -> int:
    return 32 + size // 32


def step_cost(visit: Visit) -> int:
    return read_cost(len(visit.key)) if len(visit.key) > 510 else 16


def record_cost(visit: Visit) -> int:
    return read_cost(len(visit.kv.encode())) if visit.kv else 0


def put_cost(req: Put, old: KeyValue | None) -> tuple[int, int]:
    """Returns the work and the logical bytes."""
    old_size = len(old.encode()) if old else 0
    size = old_size if req.ignore_value else len(req.key) + len(req.value)
    reads = req.ignore_value or req.ignore_lease or req.prev_kv
    return write_cost(size) + reads * read_cost(old_size), 64 + size


def compare_costs(compare: Compare, visits: list[Visit]) -> dict[bytes, int]:
    return {
        visit.key: step_cost(visit) + (compare.target == 3) * record_cost(visit) for visit in visits
    }


def delete_costs(req: Delete, visits: list[Visit]) -> dict[bytes, int]:
    costs = {visit.key: step_cost(visit) for visit in visits}
    for visit in visits:
        if visit.kv:
            costs[visit.key] += write_cost(len(visit.key)) + req.prev_kv * record_cost(visit)
    return costs


def range_costs(req: Range, visits: list[Visit]) -> dict[bytes, int]:
    read = [visit for visit in visits if visit.kv]
    in_key_order = req.target == 0 and req.order != 2 and not req.filters()
    if req.count_only or (in_key_order and req.keys_only and not req.stamps):
        read = []
    elif in_key_order and req.limit > 0:
        read = read[: req.limit]
    costs = {
        visit.key: step_cost(visit) + 1024 * (0 < req.revision < visit.changed) for visit in visits
    }
    for visit in read:
        costs[visit.key] += (32 if req.target == 4 else 1) * record_cost(visit) + 64 * req.stamps
    return costs
