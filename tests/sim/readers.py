"""Readers of a member's database, which run beside its applier as other processes would.

Each gateway has a `View`. `observe` reads through another, in the middle of an applier's step.
`SlowReader` keeps one snapshot open while tables are frozen, flushed and dropped.
"""

from functools import partial
from typing import TYPE_CHECKING

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import APPLIED
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.codes import USER_NODE, Kind
from kvnode.base.trees import TREE_COUNT
from kvnode.server.gateway.context.database_view import DatabaseView
from tests.oracle.requests import Range
from tests.sim.clients import Operation
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.member import Member

TABLE_POINTS = [
    "freezing",
    "frozen",
    "tables-sent",
    "tables-listed",
    "flush-written",
    "flush-committed",
    "flush-recorded",
    "table-dropped",
    "flushed",
    "bypassing",
    "bypassed",
]
POINTS = [*TABLE_POINTS, "committed", "defrag-switched", "installed"]
OBSERVE_CHANCE = 0.03
ALL_KEYS = Range(b"\0", b"\0")

Content = list[list[tuple[bytes, bytes]]]


class View(DatabaseView):
    """The real view, which opens the simulated database."""

    def __init__(self, member: Member, number: int) -> None:
        super().__init__(member.layout, 0, member.counters, number)
        self.member = member

    def open(self) -> None:
        self.close()
        self.store, self.generation = self.member.open_for_read(), self.member.generation
        self.reader = RangeReader(self.store)


def observe(member: Member) -> None:
    """Sometimes reads all keys, for a comparison with the model."""
    sim = member.sim
    view, now = member.observer, sim.world.now
    if not (member.up and view.store is not None and sim.world.chance(OBSERVE_CHANCE)):
        return
    reader = view.snapshot()
    code, body = reader.serve(Kind.RANGE, ALL_KEYS.encode())
    index, revision = reader.applied_index, reader.revision
    view.end_snapshot()
    if index < (published := member.counters.get(APPLIED)):
        raise sim.violated(f"{member.id} has published index {published}, but a read gets {index}")
    sim.observed.append(
        Operation(
            -1,
            0,
            ALL_KEYS,
            True,
            now,
            now,
            code,
            body,
            member.id,
            revision,
            user=USER_NODE,
            index=index,
        )
    )


def content(txn: ReadTxn) -> Content:
    """Returns the records of each tree."""
    return [list(txn.items(tree)) for tree in range(TREE_COUNT)]


class SlowReader:
    """Takes snapshots until consensus exits. It opens the database as consensus does
    to load the leases."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self.sim = member.sim

    def pause(self) -> None:
        self.member.later(self.sim.world.between(MS, 4 * SECOND), self.begin)

    def begin(self) -> None:
        member = self.member
        if member.observer.store is None:
            self.pause()
            return
        store = member.open_for_read()
        txn = member.resources.enter_context(store.begin_read())
        first = content(txn)
        counts = [txn.entries(tree) for tree in range(TREE_COUNT)]
        if counts != [len(records) for records in first]:
            raise self.sim.violated(f"a snapshot of {member.id} has wrong counts: {counts}")
        member.later(self.sim.world.between(MS, 4 * SECOND), partial(self.end, store, txn, first))

    def end(self, store: LayeredStore, txn: ReadTxn, first: Content) -> None:
        if content(txn) != first:
            raise self.sim.violated(f"a snapshot of {self.member.id} has changed under its reader")
        txn.end()
        store.close()
        self.pause()
