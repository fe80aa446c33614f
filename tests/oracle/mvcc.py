"""Reference implementation of kvnode/_core/state/machine, written to be obviously correct.

Every key keeps its full history as a list. Compaction only updates a number, and nothing is ever
freed. Requests are the values of tests/oracle/requests.py. Responses are bytes, so a differential
test compares what a client would see. The model deliberately has no index or cache.

The model shares one of kvnode's differences from etcd. A transaction that deletes a key and then
uses ignore_value or ignore_lease on it is refused up front, whereas etcd misses this case and
panics in its apply loop.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.codes import Code, Kind
from tests.oracle.budget import (
    Budget,
    Scan,
    Visit,
    compare_costs,
    delete_costs,
    put_cost,
    range_costs,
    read_cost,
)
from tests.oracle.go_sort import go_sorted
from tests.oracle.requests import (
    MASK64,
    TARGETS,
    Compare,
    Delete,
    KeyValue,
    LeaseCheckpoint,
    Put,
    PutBatch,
    Range,
    Txn,
    header,
    num,
    raw,
    sub,
    varint,
)
from tests.oracle.stamps import Stamps

ALARMS_MAX = 256
OUTCOME_BYTES_MAX = 4096
HASH_MULTIPLIER = 0x9E3779B97F4A7C15

# tags of state hash events
EVENT_COMPACT, EVENT_OPEN, EVENT_CLOSE, EVENT_EVICT = 1, 2, 3, 4
EVENT_ALARM_SET, EVENT_ALARM_CLEAR, EVENT_MALFORMED, EVENT_REPEATED, EVENT_OUTCOME = 5, 6, 7, 8, 9
EVENT_LEASE_GRANT, EVENT_LEASE_REVOKE, EVENT_LEASE_CHECKPOINT, EVENT_AUTH = 10, 11, 12, 13
EVENT_LEASE_OWNER, EVENT_METADATA = 17, 18
EVENT_STAMP = 14
LEASE_TTL_MAX = 9_000_000_000


class Refused(Exception):
    def __init__(self, code: Code) -> None:
        self.code = code


@dataclass
class Version:
    """One record of a key; `kv` is None in a tombstone."""

    main: int
    sub: int
    kv: KeyValue | None


def in_range(key: bytes, start: bytes, end: bytes) -> bool:
    if end == b"":
        return key == start
    if end == b"\0":
        return key >= start
    return start <= key < end


# --- checks that need no state -------------------------------------------------------------------


def check_put(req: Put) -> None:
    if not req.key:
        raise Refused(Code.EMPTY_KEY)
    if req.ignore_value and req.value:
        raise Refused(Code.VALUE_PROVIDED)
    if req.ignore_lease and req.lease:
        raise Refused(Code.LEASE_PROVIDED)


def check_range(req: Range) -> None:
    if not req.key:
        raise Refused(Code.EMPTY_KEY)
    if req.order not in (0, 1, 2) or req.target not in (0, 1, 2, 3, 4):
        raise Refused(Code.INVALID_SORT)


def check_ops(req: Txn, max_ops: int) -> None:
    widest = max(len(req.compare), len(req.success), len(req.failure))
    if widest > max_ops:
        raise Refused(Code.TOO_MANY_OPS)
    for compare in req.compare:
        if not compare.key:
            raise Refused(Code.EMPTY_KEY)
    for op in req.success + req.failure:
        if isinstance(op, Range):
            check_range(op)
        elif isinstance(op, Put):
            check_put(op)
        elif isinstance(op, Delete):
            if not op.key:
                raise Refused(Code.EMPTY_KEY)
        else:
            check_ops(op, max_ops - widest)


def check_duplicates(ops: tuple) -> tuple[set[bytes], list[Delete]]:
    """Returns the keys put and the ranges deleted by `ops`, collected as etcd does."""

    def deleted(key: bytes) -> bool:
        # A from-key delete is an interval that ends before it starts, so it never overlaps.
        return any(d.end != b"\0" and in_range(key, d.key, d.end) for d in dels)

    dels = [op for op in ops if isinstance(op, Delete)]
    puts: set[bytes] = set()
    for op in ops:
        if not isinstance(op, Txn):
            continue
        puts_then, dels_then = check_duplicates(op.success)
        puts_else, dels_else = check_duplicates(op.failure)
        if any(key in puts or deleted(key) for key in puts_then):
            raise Refused(Code.DUPLICATE_KEY)
        puts |= puts_then
        if any((key in puts and key not in puts_then) or deleted(key) for key in puts_else):
            raise Refused(Code.DUPLICATE_KEY)
        puts |= puts_else
        dels += dels_then + dels_else
    for op in ops:
        if isinstance(op, Put):
            if op.key in puts or deleted(op.key):
                raise Refused(Code.DUPLICATE_KEY)
            puts.add(op.key)
    return puts, dels


def check_txn(req: Txn, max_ops: int) -> None:
    check_ops(req, max_ops)
    check_duplicates(req.success)
    check_duplicates(req.failure)


def has_write(op: Put | Range | Delete | Txn) -> bool:
    if isinstance(op, Txn):
        return any(map(has_write, op.success + op.failure))
    return not isinstance(op, Range)


def has_put(req: Txn) -> bool:
    return any(
        isinstance(op, Put) or (isinstance(op, Txn) and has_put(op))
        for op in req.success + req.failure
    )


# --- the store -----------------------------------------------------------------------------------


@dataclass
class Mvcc:
    """Keys, revisions, compaction and alarms. Each request is one call that returns bytes."""

    cluster: int = 1
    member: int = 1
    term: int = 1
    format: int = 2  # of the current entry
    revision: int = 1
    compacted: int = -1
    hash: int = 0
    max_ops: int = 1 << 40
    keys: dict[bytes, list[Version]] = field(default_factory=dict)
    log: list[tuple[int, int, bytes]] = field(default_factory=list)
    alarms: set[tuple[int, int]] = field(default_factory=set)  # (alarm, member)
    of_one: set[tuple[int, int]] = field(default_factory=set)  # alarms limited to one member
    leases: dict[int, Lease] = field(default_factory=dict)
    budget: Budget = field(default_factory=Budget)
    stamps: Stamps = field(default_factory=Stamps)

    # --- state hash

    def fold(self, crc: int) -> None:
        mixed = self.hash ^ crc
        rotated = (mixed << 23 | mixed >> 41) & MASK64
        self.hash = rotated * HASH_MULTIPLIER & MASK64

    def fold_event(self, tag: int, a: int = 0, b: int = 0, c: int = 0, tail: bytes = b"") -> None:
        self.fold(crc32c(struct.pack("<QQQQ", tag, a & MASK64, b & MASK64, c & MASK64) + tail))

    # --- reading

    def latest(self, key: bytes) -> KeyValue | None:
        versions = self.keys.get(key)
        return versions[-1].kv if versions else None

    def at(self, key: bytes, revision: int) -> KeyValue | None:
        for version in reversed(self.keys.get(key, [])):
            if version.main <= revision:
                return version.kv
        return None

    def select(self, start: bytes, end: bytes, revision: int | None = None) -> list[KeyValue]:
        """Returns the keys of a range in order, by default including the current transaction."""
        if end == b"":
            wanted = [start] if start in self.keys else []
        else:
            wanted = sorted(key for key in self.keys if in_range(key, start, end))
        found = [self.latest(key) if revision is None else self.at(key, revision) for key in wanted]
        return [kv for kv in found if kv is not None]

    def range(self, req: Range, current: int, head: bytes) -> bytes:
        if req.revision > current:
            raise Refused(Code.FUTURE_REV)
        revision = req.revision if req.revision > 0 else current
        if revision < self.compacted:
            raise Refused(Code.COMPACTED)
        kvs = self.select(req.key, req.end, revision)
        count = len(kvs)
        if req.count_only:
            return sub(1, head) + num(4, count)
        plain = req.order == 0 or (req.target == 0 and req.order == 1)
        if plain and req.limit > 0 and not req.filters():
            kvs = kvs[: req.limit + 1]  # before sorting, even when there is a target to sort by
        kvs = [
            kv
            for kv in kvs
            if (not req.max_mod or kv.mod <= req.max_mod)
            and (not req.min_mod or kv.mod >= req.min_mod)
            and (not req.max_create or kv.create <= req.max_create)
            and (not req.min_create or kv.create >= req.min_create)
        ]
        order = req.order if req.order or req.target == 0 else 1
        if order and (order, req.target) != (1, 0):
            name = ("key", "version", "create", "mod", "value")[req.target]
            kvs = go_sorted(kvs, lambda kv: getattr(kv, name), order == 2)
        more = 0 < req.limit < len(kvs)
        if more:
            kvs = kvs[: req.limit]
        out, stamped = sub(1, head), set()
        for kv in kvs:
            if req.keys_only:
                kv = KeyValue(kv.key, kv.create, kv.mod, kv.version, b"", kv.lease)
            stamp = b""
            if req.stamps and kv.mod not in stamped:
                stamp = self.stamps.by_revision[kv.mod].field()
                stamped.add(kv.mod)
            out += sub(2, kv.encode() + stamp + raw(1001, kv.metadata * req.metadata))
        return out + num(3, more) + num(4, count)

    # --- writing; `writer` is the revision being written

    def write(self, writer: Writer, key: bytes, kv: KeyValue | None) -> None:
        if writer.sub == 0:
            stamp, author = self.stamps.add(writer.main, self.no_space)
            if any(stamp):
                self.fold_event(EVENT_STAMP, stamp.time_ms, author, 0, stamp.message)
        self.keys.setdefault(key, []).append(Version(writer.main, writer.sub, kv))
        self.log.append((writer.main, writer.sub, key))
        shown = kv if kv is not None else KeyValue(key)
        fixed = struct.pack(
            "<QIIQQQII",
            writer.main,
            writer.sub,
            kv is None,
            shown.create,
            shown.version,
            shown.lease & MASK64,
            len(key),
            len(shown.value),
        )
        self.fold(crc32c(fixed + key + shown.value))
        if shown.metadata:
            self.fold_event(EVENT_METADATA, tail=shown.metadata)
        writer.sub += 1

    def do_put(self, writer: Writer, req: Put, metadata: bytes | None = None) -> bytes:
        """Applies the put and returns the response without its header."""
        old = self.latest(req.key)
        if metadata is None:
            metadata = old.metadata if old else b""
            self.budget.stored += len(metadata)
        value, lease = req.value, req.lease
        if req.ignore_value:
            assert old is not None
            value = old.value
        if req.ignore_lease:
            assert old is not None
            lease = old.lease
        create, version = (old.create, old.version + 1) if old else (writer.main, 1)
        kv = KeyValue(req.key, create, writer.main, version, value, lease, metadata)
        self.write(writer, req.key, kv)
        return sub(2, old.encode()) if req.prev_kv and old else b""

    def do_delete(self, writer: Writer, req: Delete) -> tuple[int, bytes]:
        found = self.select(req.key, req.end)
        for kv in found:
            self.write(writer, kv.key, None)
        rest = num(2, len(found))
        if req.prev_kv:
            rest += b"".join(sub(3, kv.encode()) for kv in found)
        return len(found), rest

    def visits(self, start: bytes, end: bytes, revision: int = 0) -> list[Visit]:
        keys = sorted(
            key
            for key in (self.keys if end else self.keys.keys() & {start})
            if in_range(key, start, end)
        )
        at = revision if revision > 0 else self.revision
        return [
            Visit(key, self.keys[key][-1].main, self.at(key, at))
            for key in keys
            if self.latest(key) or self.keys[key][-1].main > self.compacted
        ]

    def charge_work(self, cost: int, may_be_free: bool = True) -> None:
        self.budget.add(cost, may_be_free)
        if self.budget.exhausted:
            raise Refused(Code.TOO_MUCH_WORK)

    def charge_pass(self, scan: Scan, may_defer: bool = False) -> None:
        if scan.end and self.format >= 3:
            self.budget.add_pass(scan, may_defer)
        self.charge_work(scan.cost)

    def charge_space(self, size: int) -> None:
        if size and self.budget.work_max:
            if 0 < self.budget.stored_max < self.budget.stored + size:
                raise Refused(Code.NO_SPACE)
            self.budget.stored += size

    def admit_put(self, req: Put, deletes: Sequence[Delete] = ()) -> int:
        """Checks a put that follows `deletes`, charges its work and returns its logical bytes."""
        if req.lease and req.lease not in self.leases:
            raise Refused(Code.LEASE_NOT_FOUND)
        work, size = put_cost(req, self.latest(req.key))
        if req.ignore_value or req.ignore_lease:
            if not self.latest(req.key) or any(in_range(req.key, d.key, d.end) for d in deletes):
                raise Refused(Code.KEY_NOT_FOUND)
            work += len(deletes)
        self.charge_work(work)
        return size

    def head(self, revision: int) -> bytes:
        return header(revision, self.cluster, self.member, self.term)

    # --- requests: each returns (response body, outcome)

    def put(self, req: Put) -> tuple[bytes, bytes]:
        check_put(req)
        self.check_alarms(writes=True)
        self.charge_space(self.admit_put(req))
        writer = Writer(self.revision + 1)
        rest = self.do_put(writer, req)
        self.revision += 1
        return sub(1, self.head(self.revision)) + rest, self.outcome(req.kind, req.prev_kv)

    def delete(self, req: Delete) -> tuple[bytes, bytes]:
        if not req.key:
            raise Refused(Code.EMPTY_KEY)
        self.check_alarms(writes=False)
        writer = Writer(self.revision + 1)
        deleted, rest = self.do_delete(writer, req)
        self.revision += deleted > 0
        outcome = self.outcome(req.kind, req.prev_kv and deleted > 0, varint(deleted))
        return sub(1, self.head(self.revision)) + rest, outcome

    def range_request(self, req: Range) -> tuple[bytes, bytes]:
        check_range(req)
        self.check_alarms(writes=False)
        body = self.range(req, self.revision, self.head(self.revision))
        return body, self.outcome(req.kind, True)

    def txn(self, req: Txn) -> tuple[bytes, bytes]:
        check_txn(req, self.max_ops)
        self.check_alarms(writes=has_put(req))
        put_sizes: list[int] = []
        path = self.prepare(req, put_sizes, [])
        self.charge_space(sum(put_sizes))
        writer = Writer(self.revision + 1)
        executed = self.execute(writer, path)
        self.revision += writer.sub > 0
        body = sub(1, self.head(self.revision)) + executed.body
        return body, self.outcome(req.kind, executed.partial, executed.outcome)

    def compact(self, revision: int) -> tuple[bytes, bytes]:
        self.check_alarms(writes=False)
        if revision <= self.compacted:
            raise Refused(Code.COMPACTED)
        if revision > self.revision:
            raise Refused(Code.FUTURE_REV)
        self.compacted = revision
        self.budget.stored = 0
        self.fold_event(EVENT_COMPACT, revision)
        return sub(1, self.head(self.revision)), self.outcome(Kind.COMPACT, False)

    def alarm(
        self, action: int, member: int, alarm: int, kind: Kind = Kind.ALARM
    ) -> tuple[bytes, bytes]:
        own = kind == Kind.AUTOMATIC_ALARM  # affects only that member
        shown: list[tuple[int, int]] = []
        if action == 0:
            shown = sorted(a for a in self.alarms if alarm in (0, a[0]))
        elif action == 1 and alarm != 0:
            if (alarm, member) not in self.alarms:
                if len(self.alarms) >= ALARMS_MAX:
                    raise Refused(Code.TOO_MANY_REQUESTS)
                self.alarms.add((alarm, member))
                self.fold_event(EVENT_ALARM_SET, member, alarm, int(own))
                if own:
                    self.of_one.add((alarm, member))
            elif not own and (alarm, member) in self.of_one:
                self.of_one.discard((alarm, member))
                self.fold_event(EVENT_ALARM_SET, member, alarm)
            shown = [(alarm, member)]
        elif action == 2 and (alarm, member) in (
            self.of_one if own and alarm == 1 else self.alarms
        ):
            self.alarms.discard((alarm, member))
            self.of_one.discard((alarm, member))
            self.fold_event(EVENT_ALARM_CLEAR, member, alarm)
            shown = [(alarm, member)]
        elif action not in (1, 2):
            raise Refused(Code.MALFORMED)
        rest = b"".join(sub(2, num(1, m) + num(2, a)) for a, m in shown)
        return sub(1, self.head(self.revision)) + rest, self.outcome(kind, bool(shown))

    def batch(self, req: PutBatch) -> tuple[bytes, bytes]:
        """Executes a PUT_BATCH or TXN_BATCH, whose items are refused individually."""
        self.check_alarms(writes=req.kind == Kind.PUT_BATCH)
        self.budget.shared = True
        self.budget.writeless = self.budget.readers_batch = not any(map(has_write, req.items))
        before, applied, refused = self.revision, 0, []
        for index, item in enumerate(req.items):
            try:
                self.charge_work(0)
                self.put(item) if isinstance(item, Put) else self.txn(item)
                applied += 1
            except Refused as refusal:
                refused.append((index, int(refusal.code)))
        return self.batch_answer(req.kind, before, applied, refused)

    def batch_answer(
        self, kind: Kind, before: int, applied: int, refused: list[tuple[int, int]]
    ) -> tuple[bytes, bytes]:
        changed = self.revision > before
        first, last = (before + 1, self.revision) if changed else (0, 0)
        body = sub(1, self.head(self.revision))
        body += b"".join(sub(2, num(1, i) + num(2, c)) for i, c in refused)
        body += num(3, first) + num(4, last) + num(5, applied)
        listed = b"".join(varint(i) + varint(c) for i, c in refused)
        outcome_body = varint(first) + varint(applied) + varint(len(refused)) + listed
        return body, self.outcome(kind, False, outcome_body)

    # --- leases

    def attached(self, lease: int) -> list[bytes]:
        """Returns the keys attached to a lease, in order."""
        latest = {key: self.latest(key) for key in self.keys}
        return sorted(key for key, kv in latest.items() if kv is not None and kv.lease == lease)

    def lease_grant(self, lease: int, ttl: int, index: int = 0) -> tuple[bytes, bytes]:
        self.check_alarms(writes=True)
        if lease == 0:
            raise Refused(Code.LEASE_NOT_FOUND)
        if ttl > LEASE_TTL_MAX:
            raise Refused(Code.LEASE_TTL_TOO_LARGE)
        if lease in self.leases:
            raise Refused(Code.LEASE_EXIST)
        ttl = max(ttl, 1)
        self.leases[lease] = Lease(ttl, granted_at=index * (self.format >= 4))
        self.fold_event(EVENT_LEASE_GRANT, lease, ttl, self.leases[lease].granted_at)
        body = sub(1, self.head(self.revision)) + num(2, lease) + num(3, ttl)
        return body, self.outcome(Kind.LEASE_GRANT, False, varint(lease) + varint(ttl))

    def has_grant(self, lease: int, granted_before: int) -> bool:
        return lease in self.leases and not 0 < granted_before <= self.leases[lease].granted_at

    def lease_revoke(self, lease: int, granted_before: int = 0) -> tuple[bytes, bytes]:
        self.check_alarms(writes=False)
        if not self.has_grant(lease, granted_before):
            raise Refused(Code.LEASE_NOT_FOUND)
        keys = self.attached(lease)
        writer = Writer(self.revision + 1)
        for key in keys:
            self.write(writer, key, None)
        self.revision += len(keys) > 0
        del self.leases[lease]
        self.fold_event(EVENT_LEASE_REVOKE, lease, len(keys))
        return sub(1, self.head(self.revision)), self.outcome(Kind.LEASE_REVOKE, False)

    def lease_checkpoint(self, req: LeaseCheckpoint) -> tuple[bytes, bytes]:
        for id_, remaining in req.points:
            if self.has_grant(id_, req.granted_before):
                lease = self.leases[id_]
                lease.remaining = remaining if 0 <= remaining < lease.ttl else 0
                self.fold_event(EVENT_LEASE_CHECKPOINT, id_, lease.remaining)
        return sub(1, self.head(self.revision)), self.outcome(Kind.LEASE_CHECKPOINT, False)

    @property
    def no_space(self) -> bool:
        return any(alarm == 1 for alarm, _ in self.alarms)

    def check_alarms(self, *, writes: bool) -> None:
        if 2 in {alarm for alarm, _ in self.alarms - self.of_one}:
            raise Refused(Code.CORRUPT)
        if writes and self.no_space:
            raise Refused(Code.NO_SPACE)

    def outcome(self, kind: int, partial: bool, outcome_body: bytes = b"") -> bytes:
        partial = partial or len(outcome_body) > OUTCOME_BYTES_MAX
        head = varint(0) + varint(kind << 1 | partial) + varint(self.revision)
        if partial:
            outcome_body = outcome_body[:1] if kind == Kind.TXN else b""
        return head + outcome_body

    # --- transactions

    def prepare(self, req: Txn, put_sizes: list[int], deletes: list[Delete]) -> Taken:
        """Chooses and checks every branch, from the state before the first write."""
        self.charge_work(16)
        taken = Taken(all(self.compare(c) for c in req.compare), [])
        for op in req.success if taken.succeeded else req.failure:
            taken.ops.append(self.prepare(op, put_sizes, deletes) if isinstance(op, Txn) else op)
            if isinstance(op, Delete):
                deletes.append(op)
                unwritten = len(put_sizes) if op.end else 0
                costs = delete_costs(op, self.visits(op.key, op.end))
                self.charge_pass(Scan(op.key, op.end, costs, unwritten))
            elif isinstance(op, Put):
                put_sizes.append(self.admit_put(op, deletes))
            elif isinstance(op, Range):
                if op.revision > self.revision:
                    raise Refused(Code.FUTURE_REV)
                if op.revision != 0 and op.revision < self.compacted:
                    raise Refused(Code.COMPACTED)
                unwritten = (sum if op.end else max)([0, *map(read_cost, put_sizes)])
                visits = self.visits(op.key, op.end, op.revision)
                scan = Scan(op.key, op.end, range_costs(op, visits), unwritten)
                if op.target == 4 or 0 < op.revision < self.revision:
                    self.charge_work(scan.cost, may_be_free=False)
                else:
                    self.charge_pass(scan, may_defer=op.count_only or op.limit > 0)
        return taken

    def compare(self, c: Compare) -> bool:
        visits = self.visits(c.key, c.end)
        failed = [i for i, visit in enumerate(visits) if visit.kv and not compare_kv(c, visit.kv)]
        seen = visits[: failed[0] + 1] if failed else visits
        ends_early = c.end and failed and len(seen[-1].key) <= 510
        end = seen[-1].key + b"\0" if ends_early else c.end
        self.charge_pass(Scan(c.key, end, compare_costs(c, seen)))
        if not any(visit.kv for visit in visits):
            return c.target != 3 and compare_kv(c, KeyValue(b""))
        return not failed

    def execute(self, writer: Writer, taken: Taken) -> Executed:
        """Executes the chosen branch.

        The returned body has no header. Each operation's header has the revision at the time it
        ran.
        """
        body = num(2, taken.succeeded)
        outcome = varint(taken.succeeded) + varint(len(taken.ops))
        partial = False
        for op in taken.ops:
            if isinstance(op, Taken):
                inner = self.execute(writer, op)
                body += sub(3, sub(4, sub(1, b"") + inner.body))
                outcome += varint(Kind.TXN) + inner.outcome
                partial |= inner.partial
            elif isinstance(op, Put):
                rest = self.do_put(writer, op)
                body += sub(3, sub(2, sub(1, header(writer.seen())) + rest))
                outcome += varint(Kind.PUT)
                partial |= op.prev_kv
            elif isinstance(op, Delete):
                deleted, rest = self.do_delete(writer, op)
                body += sub(3, sub(3, sub(1, header(writer.seen())) + rest))
                outcome += varint(Kind.DELETE_RANGE) + varint(deleted)
                partial |= op.prev_kv and deleted > 0
            else:
                body += sub(3, sub(1, self.range(op, writer.seen(), header(writer.seen()))))
                outcome += varint(Kind.RANGE)
                partial = True
        return Executed(body, outcome, partial)


@dataclass
class Lease:
    ttl: int
    remaining: int = 0  # 0 means the full TTL
    user: bytes = b""
    address: bytes = b""
    granted_at: int = 0


@dataclass
class Writer:
    """The main revision being written and its next sub-revision."""

    main: int
    sub: int = 0

    def seen(self) -> int:
        return self.main if self.sub else self.main - 1


@dataclass
class Taken:
    succeeded: bool
    ops: list


@dataclass
class Executed:
    body: bytes
    outcome: bytes
    partial: bool


def compare_kv(c: Compare, kv: KeyValue) -> bool:
    member = c.member()
    if c.target >= len(TARGETS):
        return c.result not in (1, 2, 3)
    name = TARGETS[c.target]
    ours = getattr(kv, name)
    if name == "value":
        theirs: int | bytes = c.value if member == "value" else b""
    else:
        theirs = c.number if member == name else 0
    sign = (ours > theirs) - (ours < theirs)
    verdicts = (sign == 0, sign > 0, sign < 0, sign != 0)
    return verdicts[c.result] if c.result < len(verdicts) else True
