"""The recent load of one gateway, and its report. `metering/load_meter` does the counting.

`kvnode top` shows which clients and keys cause the load. Clients are counted exactly, with a row
for each client label. Keys are too many for that, so their load is estimated from samples.

Every 5 s, a new period starts with an empty table. A report covers it and the one before, which
is the last 5 to 10 s. So one report gives rates, and no row ever has to be evicted.

Invariants:
  1. Two periods are kept. Their rows don't depend on connections, so a client that has left stays.
  2. A period has a bounded number of rows. A client that finds no room is counted under OTHERS.
     Each period starts empty, so the busiest clients are the first to get their rows.
  3. All texts in a report are safe to print.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import nlargest
from itertools import chain
from typing import NamedTuple

from kvnode.base.codes import USER_OLD
from kvnode.base.connections.authors import ADDRESS, CERTIFICATE, author_name, author_of
from kvnode.base.limits import LOAD_CLIENTS_MAX, LOAD_NAMES_MAX, LOAD_ROWS_PER_COLUMN
from kvnode.base.text.log_text import log_text
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.context.callers import Caller
from kvnode.server.gateway.load.rate_limits import Label, RateLimits
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.metering.load_meter import Row

OTHERS = b"(others)"
NO_FOLDER = b"(no folder)"
RANGE_MARK = b"..."
DEPTH_MAX = 128  # a sampled key has no more folders
SAMPLES_MIN = 3  # that an estimate for one key needs; see `_hot_key_rows`
CERTAIN_WEIGHT = 2  # below this weight, a sample overstates its key by less than one request


class Sample(NamedTuple):
    """One sampled request, or the response to a read. Its numbers are not weighted yet."""

    key: bytes
    is_range: bool
    """The request covers a range that begins at `key`."""
    weight: float
    """How many such requests it stands for: 64 if it had one chance in 64 to be sampled."""
    reads: int
    writes: int
    size: int
    """In bytes."""


@dataclass
class _Period:
    started_at: float
    samples: Sequence[tuple[object, ...]]
    """The sampler appends the fields of each `Sample`. Plain tuples cost a request less."""
    rows: defaultdict[Label, Row] = field(default_factory=lambda: defaultdict(Row))
    name_counts: Counter[tuple[bytes, bytes]] = field(default_factory=Counter)
    users: set[bytes] = field(default_factory=set)

    def row_of(self, label: Label) -> Row:
        """Return a client's row, or a shared one if there is no room.

        A client chooses its own name. The names of one user at one address are limited, so that it
        can't fill the table and hide the others.
        """
        if label in self.rows:
            return self.rows[label]
        user, address, _ = label
        if self.name_counts[user, address] >= LOAD_NAMES_MAX:
            return self.rows[user, address, OTHERS]
        if len(self.rows) >= LOAD_CLIENTS_MAX:
            return self.rows[_among_others(user, self.users)]
        self.name_counts[user, address] += 1
        self.users.add(user)
        return self.rows[label]


class LoadTables:
    """The two periods of a gateway.

    name_of: returns the name of a user's number.
    count_watches: returns (account, user, watches, lag in revisions) for each watch stream.
    clock: returns seconds.
    """

    def __init__(
        self,
        accounts: MemoryAccounts,
        limits: RateLimits,
        *,
        name_of: Callable[[int], str],
        count_watches: Callable[[], Iterable[tuple[int, int, int, int]]],
        clock: Callable[[], float],
    ) -> None:
        self.accounts = accounts
        self.limits = limits
        self.name_of = name_of
        self.count_watches = count_watches
        self.clock = clock
        self.current = _Period(clock(), samples=[])
        self.start_period()
        accounts.load.attach(name_of=name_of, row_of=self._row_of, limit_of=limits.limit_of)

    def start_period(self) -> None:
        """Forget the older period."""
        self.previous = self.current
        self.current = _Period(self.clock(), self.accounts.load.keys.start_period())
        self.accounts.load.unbind_all()  # connections still point to the old period's rows

    def _row_of(self, label: Label) -> Row:
        return self.current.row_of(label)

    def work_counter(self, caller: Caller) -> Callable[[int], None]:
        """Return a function that charges units of work to a caller.

        It keeps the label and not the connection, because a defragmentation goes on after its
        caller has left.
        """
        number, author, _, name = caller.client
        common_name = author_name(author) if author.startswith(CERTIFICATE) else b""
        user = (number and self.name_of(number & ~USER_OLD).encode()) or common_name
        address = author_of(caller.peer()).removeprefix(ADDRESS)
        return partial(self._add_work, (user, address, name))

    def _add_work(self, label: Label, work: int) -> None:
        user, address, _ = label
        self._row_of(label).add_work(work)
        if limit := self.limits.limit_of(user, address):
            limit.charge(work=work)

    def report(self, depth: int) -> kvnodepb.GatewayLoad:
        """Return the load of both periods. A prefix has at most `depth` folders."""
        now = self.clock()
        samples = list(map(Sample._make, chain(self.previous.samples, self.current.samples)))
        return kvnodepb.GatewayLoad(
            period_ms=round(1000 * (now - self.previous.started_at)),
            clients=client_rows(self._client_columns()),
            prefixes=_prefix_rows(samples, depth),
            keys=_hot_key_rows(samples),
            limits=[
                kvnodepb.LimitInForce(
                    user=log_text(target.user),
                    address=log_text(target.address),
                    rate=limit.rate,
                    left_ms=round(1000 * max(limit.ends_at - now, 0)),
                    waiting=len(limit.waiting_labels()),
                    refused=limit.refused,
                )
                for target, limit in self.limits.in_force.items()
            ],
        )

    def _client_columns(self) -> dict[str, Counter[Label]]:
        columns: dict[str, Counter[Label]] = defaultdict(Counter)
        for period in (self.previous, self.current):
            for label, row in period.rows.items():
                for name, value in row.totals.items():
                    if value:
                        columns[name][label] += value
        columns["connections"].update(self.accounts.connection_labels())
        for account, user, watches, lag in self.count_watches():
            _, address, _ = label = self.accounts.label_of(account, user)
            if address:  # the node's own watches have none
                columns["watches"][label] += watches
                columns["watch_lag"][label] = max(columns["watch_lag"][label], lag)
        for limit in self.limits.in_force.values():
            columns["waiting"].update(limit.waiting_labels())
        return columns


def client_rows(columns: Mapping[str, Mapping[Label, int]]) -> list[kvnodepb.ClientLoad]:
    """Return the clients that lead any column, and the sums of the others for each user.

    That bounds the report, and the reader can still sort by any column and see the true top rows.
    """
    kept = _top_names(columns.values())
    users = {user for user, _, _ in kept}
    rows: dict[Label, Counter[str]] = defaultdict(Counter)
    for column, values in columns.items():
        for label, value in values.items():
            row = rows[label if label in kept else _among_others(label[0], users)]
            row[column] = max(row[column], value) if column == "watch_lag" else row[column] + value
    return [
        kvnodepb.ClientLoad(
            user=log_text(user), address=log_text(address), name=log_text(name), **row
        )
        for (user, address, name), row in rows.items()
    ]


def _among_others(user: bytes, known_users: set[bytes]) -> Label:
    """Return a shared row's label. Only known users get their own, which bounds such rows."""
    return (user if user in known_users else OTHERS), OTHERS, OTHERS


def _top_names[Name](columns: Iterable[Mapping[Name, float]]) -> set[Name]:
    """Return the names that have one of the largest values in any column."""
    return {
        name
        for values in columns
        for name in nlargest(LOAD_ROWS_PER_COLUMN, values, key=values.__getitem__)
    }


def _prefix_rows(samples: list[Sample], depth: int) -> list[kvnodepb.KeyLoad]:
    """Sum the samples by prefix. At depth 2, /registry/pods/a/b counts for /registry/pods/."""
    folders = re.compile(rb"/?(?:[^/]*/){0,%d}" % min(depth, DEPTH_MAX))

    def prefix_of(key: bytes, is_range: bool) -> bytes:
        match = folders.match(key)
        return (match and match.group()) or NO_FOLDER

    return _key_rows(samples, prefix_of)


def _hot_key_rows(samples: list[Sample]) -> list[kvnodepb.KeyLoad]:
    """Return the busiest keys, without those that only look busy by chance.

    Suppose that a million keys are each read once, and one read in 1,000 is sampled. Each sampled
    key then seems to have 1,000 reads. A key that is really busy is sampled again and again, so a
    key needs SAMPLES_MIN samples.

    Under a light load, nearly every request is sampled, and one sample is enough. That does not
    hold for a batch, whose sample credits all its items to one random key.
    """
    counted = []
    estimates = defaultdict(list)
    for sample in samples:
        is_batch = sample.reads + sample.writes > 1
        if sample.weight < CERTAIN_WEIGHT and not is_batch:
            counted.append(sample)
        else:
            estimates[sample.key].append(sample)
    for key_samples in estimates.values():
        if len(key_samples) >= SAMPLES_MIN:
            counted += key_samples
    return _key_rows(counted, lambda key, is_range: key + RANGE_MARK if is_range else key)


def _key_rows(
    samples: list[Sample], name_of: Callable[[bytes, bool], bytes]
) -> list[kvnodepb.KeyLoad]:
    reads: dict[bytes, float] = defaultdict(float)
    writes: dict[bytes, float] = defaultdict(float)
    sizes: dict[bytes, float] = defaultdict(float)
    for key, is_range, weight, read_count, write_count, size in samples:
        name = name_of(key, is_range)
        reads[name] += weight * read_count
        writes[name] += weight * write_count
        sizes[name] += weight * size
    return [
        kvnodepb.KeyLoad(
            key=log_text(name),
            reads=round(reads[name]),
            writes=round(writes[name]),
            bytes=round(sizes[name]),
        )
        for name in _top_names([reads, writes, sizes])
    ]
