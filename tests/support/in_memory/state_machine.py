"""Generates random logs and runs the state machine against its reference implementation.

`Pair` feeds the same entries to a Machine and to tests/oracle/state_machine.py, and compares their
responses and metadata. `contents` reads back a store, independently of how far garbage collection
has progressed. `LogMaker` generates groups with every kind of request from a seed. It uses few
keys, so conflicts, empty deletes, ties and retries are common.
"""

import random
import struct
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from kvnode._core.state.machine import Machine
from kvnode._core.storage.store import Store
from kvnode.base.codes import Kind
from kvnode.base.limits import REQUEST_WORK_MAX
from kvnode.base.trees import (
    TREE_LEASE_KEYS,
    TREE_LEASE_OWNERS,
    TREE_LEASES,
    TREE_META,
    TREE_METADATA,
    TREE_REVS,
    TREE_SESSIONS,
    TREE_STAMPS,
)
from tests.oracle import key_index
from tests.oracle.requests import (
    Alarm,
    Compact,
    Compare,
    Delete,
    EndSessions,
    Group,
    LeaseCheckpoint,
    LeaseGrant,
    LeaseRevoke,
    Poison,
    Publish,
    Put,
    PutBatch,
    Range,
    Request,
    SessionClose,
    SessionOpen,
    Txn,
    decode_results,
    encode_batch,
)
from tests.oracle.state_machine import SessionLimits, StateMachine
from tests.support.crc_collisions import SAME_CRC_KEYS, SAME_CRC_VALUES

Entry = tuple[int, int, list[Group] | None]


def encode_entry(index: int, term: int, groups: list[Group] | None, format: int = 2) -> bytes:
    data = b"\xff\xff" if groups is None else encode_batch(groups, format)
    return struct.pack("<QQII", index, term, 0, len(data)) + data


def run(
    machine: Machine, request: Request, stored_max: int = 0, format: int = 2
) -> tuple[int, bytes]:
    """Applies one request, and returns its code and response."""
    group = Group([request], stored_max=stored_max)
    ((_, data),) = machine.apply(encode_entry(machine.applied_index + 1, 1, [group], format))
    code, _, body = decode_results(data)[0].results[0]
    return code, body


class Pair:
    """A Machine and its model, compared after each call. `limits` are SessionLimits."""

    def __init__(
        self, store: Store, *, work_max: int = REQUEST_WORK_MAX, format: int = 2, **limits: int
    ) -> None:
        self.store = store
        self.limits = SessionLimits(**limits)
        self.model = StateMachine(limits=self.limits)
        self.model.mvcc.budget.work_max = work_max
        self.format = self.model.mvcc.format = format
        self.entries: list[Entry] = []
        self.machine = self.open()

    def open(self) -> Machine:
        """Opens or reopens the machine on its store. The model is unchanged."""
        self.machine = Machine(
            self.store,
            1,
            1,
            session_limits=self.limits,
            work_max=self.model.mvcc.budget.work_max,
            block_max=3,
        )
        return self.machine

    def apply(self, batches: Sequence[list[Group] | None], term: int = 1) -> None:
        """Applies these entries in one call and compares the results with the model's."""
        first = self.model.applied + 1
        entries = [(first + i, term, groups) for i, groups in enumerate(batches)]
        self.entries += entries
        expected: dict[int, list] = {}
        for entry in entries:
            for result in self.model.apply(*entry):
                expected.setdefault(result.incarnation, []).append(result)
        got = self.machine.apply(b"".join(encode_entry(*entry, self.format) for entry in entries))
        answers = {incarnation: decode_results(data) for incarnation, data in got}
        if answers != expected:
            explain(entries, expected, answers)
        assert answers == expected
        self.compare_heads()

    def crash(self, store: Store, rng: random.Random) -> None:
        """Resumes from the older state in `store` and replays the rest in random batches."""
        self.store = store
        self.open()
        for part in regroup(self.entries[self.machine.applied_index :], rng, self.format):
            self.machine.apply(part, respond=rng.random() < 0.5)
        self.compare_heads()

    def compare_heads(self) -> None:
        machine, mvcc = self.machine, self.model.mvcc
        assert machine.applied_index == self.model.applied
        assert machine.revision == mvcc.revision
        assert machine.compact_revision == mvcc.compacted
        assert machine.stored_bytes == mvcc.budget.stored
        assert machine.alarms == sorted(mvcc.alarms)
        of_one = sorted(member for alarm, member in mvcc.of_one if alarm == 2)
        assert machine.quarantined == of_one
        hashes = machine.state_hashes()
        assert hashes[machine.applied_index] == machine.state_hash
        assert machine.session_count == len(self.model.sessions)
        assert machine.state_hash == mvcc.hash
        machine.check()

    def free_all(self, budget: int = 7) -> None:
        while self.machine.free_some(budget):
            pass


def regroup(entries: Sequence[Entry], rng: random.Random, format: int = 2) -> Iterator[bytes]:
    """Yields the encoded entries in batches of random length."""
    at = 0
    while at < len(entries):
        count = rng.choice([1, 1, 2, 5, 40])
        yield b"".join(encode_entry(*entry, format) for entry in entries[at : at + count])
        at += count


def explain(entries: list[Entry], expected: dict[int, list], answers: dict[int, list]) -> None:
    """Prints the first group whose response differs from the model's."""
    sent = {(g.incarnation, g.slot): g for _, _, groups in entries for g in groups or []}
    for incarnation, wanted in expected.items():
        got = answers.get(incarnation, [])
        for i, result in enumerate(wanted):
            if i >= len(got) or got[i] != result:
                print("request ", sent[incarnation, result.slot])
                print("expected", result)
                print("actual  ", got[i] if i < len(got) else None)
                return


def _record_content(key: bytes, value: bytes, texts: dict[bytes, bytes]) -> tuple[bytes, ...]:
    """Replaces the author's number, which a restore changes, by its kind and name."""
    if any(key[12:]):
        return (value[4:],)
    name = texts.get(b"a" + value[32:36][::-1], b"")[4:]
    return value[24:32], value[35:36], name, value[36:]


def contents(store: Store) -> dict[str, object]:
    """Returns the parts of a store that are determined by the log alone."""
    with store.begin_read() as txn:
        meta, texts = dict(txn.items(TREE_META)), dict(txn.items(TREE_STAMPS))
        meta["compact"] = meta.pop(b"compact", b"")[:8]
        meta.pop(b"unchecked", None)
        # The depth, and how much of a long key is stored, may vary by member.
        keys = [
            (stored.start[:510], stored.entry._replace(depth=0))
            for stored in key_index.stored_entries(txn)
        ]
        return {
            "meta": meta,
            "keys": keys,
            "records": [
                (key, _record_content(key, value, texts)) for key, value in txn.items(TREE_REVS)
            ],
            "messages": {key: value for key, value in texts.items() if key[:1] in b"mr"},
            "sessions": dict(txn.items(TREE_SESSIONS)),
            "leases": dict(txn.items(TREE_LEASES)),
            "owners": dict(txn.items(TREE_LEASE_OWNERS)),
            "metadata": dict(txn.items(TREE_METADATA)),
            "attached": dict(txn.items(TREE_LEASE_KEYS)),
        }


LONG = b"long/" + b"x" * 506
KEYS = [
    b"a",
    b"a\0",
    b"a\0\0",
    b"b",
    b"b\xff",
    b"c",
    b"\0",
    b"\xff",
    b"\xff\xff",
    b"ab",
    b"p/1",
    *(b"p" + key for key in SAME_CRC_KEYS),
    LONG,
    LONG + b"1",
    LONG + b"2",
    LONG[:-1],
    LONG + b"\0",
    b"z" * 4096,
]
ENDS = [b"", b"", b"\0", b"b", b"c", b"p0", b"\xff", b"\xff\xff\xff", b"a\0", LONG + b"2", b"\0\0"]
LEASES = [1, 2, 2, 3, 3, 77, -5, (1 << 63) - 1, 0]
AUTHORS = [b"", b"\4", b"\3::1", b"\2::1", b"\x0310.0.0.1", b"\2" + b"n" * 500]
VALUES = [b"", b"0", *SAME_CRC_VALUES, b"v" * 40]
METADATA = [None] * 8 + [b"", b"t", b"\0\xff", b"m" * 256] * 4 + [b"m" * 257]


class LogMaker:
    """Generates groups from a seed. `revision` and `compacted` guide the requested revisions."""

    def __init__(self, seed: int, *, big: bool = True) -> None:
        self.random = random.Random(seed)
        self.stamping = random.Random(seed)  # draws all that concerns stamps
        self.annotating = random.Random(seed)  # and this, what format 4 has added
        self.clock_ms = 1 << 40
        self.revision = 1
        self.compacted = 0
        self.big = big
        self.sessions = {7: (1, True), 8: (2, True), 9: (1, False)}  # id -> user, client
        self.next = dict.fromkeys(self.sessions, 1)
        self.sent: list[Group] = []
        self.slot = 0
        self.alarms: list[tuple[int, int]] = []

    def key(self) -> bytes:
        return self.random.choice(KEYS)

    def end(self) -> bytes:
        return self.random.choice(ENDS)

    def value(self) -> bytes:
        if self.big and self.random.random() < 0.01:
            return self.random.randbytes(self.random.choice([65_000, 65_536, 70_000, 200_000]))
        return self.random.choice(VALUES)

    def some_revision(self) -> int:
        low = max(self.compacted - 2, -1)
        return self.random.choice([0, 0, 0, self.random.randint(low, self.revision + 1)])

    def flip(self, chance: float) -> bool:
        return self.random.random() < chance

    def lease(self) -> int:
        return self.random.choice(LEASES)

    def lease_request(self) -> Request:
        granted_before = self.annotating.choice([0, 0, self.annotating.randrange(200)])
        kind = self.random.random()
        if kind < 0.6:
            ttl = self.random.choice([1, 2, 60, 600, 0, -1, 9_000_000_000, 9_000_000_001])
            return LeaseGrant(self.lease(), ttl)
        if kind < 0.85:
            return LeaseRevoke(self.lease(), granted_before)
        points = [(self.lease(), self.random.choice([0, 1, 30, 599, -1, 1 << 62]))]
        return LeaseCheckpoint(tuple(points * self.random.choice([1, 1, 2])), granted_before)

    # --- requests

    def put(self) -> Put:
        ignore_value = self.flip(0.1)
        return Put(
            self.key() if not self.flip(0.01) else b"",
            self.value() if not ignore_value or self.flip(0.1) else b"",
            lease=self.lease() if self.flip(0.25) else 0,
            prev_kv=self.flip(0.2),
            ignore_value=ignore_value,
            ignore_lease=self.flip(0.05),
            metadata=self.annotating.choice(METADATA),
        )

    def delete(self) -> Delete:
        return Delete(self.key(), self.end(), prev_kv=self.flip(0.3))

    def range(self) -> Range:
        return Range(
            self.key(),
            self.end(),
            limit=self.random.choice([0, 0, 1, 3]),
            revision=self.some_revision(),
            order=self.random.choice([0, 0, 1, 2]),
            target=self.random.choice([0, 0, 1, 2, 3, 4]),
            keys_only=self.flip(0.2),
            count_only=self.flip(0.1),
            min_mod=self.flip(0.1) * self.random.randint(0, self.revision),
            max_create=self.flip(0.1) * self.random.randint(0, self.revision),
            stamps=self.stamping.random() < 0.5,
            metadata=self.annotating.random() < 0.7,
        )

    def compare(self) -> Compare:
        target = self.random.choice([0, 1, 2, 3, 3, 4])
        union = None if self.flip(0.9) else self.random.choice(["none", "value", "version", "mod"])
        near = [0, 1, self.revision, self.random.randint(0, self.revision)]
        if target == 4:
            near = [0, *LEASES]
        return Compare(
            self.key(),
            target,
            self.random.choice([0, 0, 1, 2, 3]),
            number=self.random.choice(near),
            value=self.random.choice(VALUES),
            end=self.end() if self.flip(0.3) else b"",
            union=union,
        )

    def operation(self, depth: int) -> Put | Range | Delete | Txn:
        kind = self.random.random()
        if kind < 0.45:
            return self.put()
        if kind < 0.6:
            return self.range()
        if kind < 0.8 or depth >= 3:
            return self.delete()
        return self.txn(depth + 1)

    def txn(self, depth: int = 0) -> Txn:
        def some(most: int) -> range:
            return range(self.random.randint(0, most))

        return Txn(
            tuple(self.compare() for _ in some(2)),
            tuple(self.operation(depth) for _ in some(4)),
            tuple(self.operation(depth) for _ in some(3)),
        )

    def batch(self) -> PutBatch | Publish:
        kind = self.random.choice([Kind.PUT_BATCH, Kind.PUBLISH, Kind.TXN_BATCH])
        make = self.txn if kind == Kind.TXN_BATCH else self.put
        items: Any = tuple(make() for _ in range(self.random.randint(0, 5)))
        if kind == Kind.PUBLISH:
            return Publish(items, message=self.stamping.choice([b"", b"why", b"m" * 1024]))
        return PutBatch(items, kind)

    def poison(self) -> Poison:
        kinds = [k for k in Kind if k < Kind.STATUS] + [0, 33, 200]
        return Poison(int(self.random.choice(kinds)), b"\x0a\xff" + self.random.randbytes(3))

    def admin(self) -> Request:
        session = self.random.choice([7, 8, 9, 10, 11, 0])
        if self.flip(0.25):
            action, kind = self.random.choice([0, 1, 2, 2, 3]), self.random.choice([0, 1, 1, 2])
            form = self.random.choice([Kind.ALARM, Kind.AUTOMATIC_ALARM])
            return Alarm(action, self.random.randint(0, 1), kind, form)
        if self.flip(0.3):
            return self.poison()
        if self.flip(0.1):
            return SessionClose(session) if session else EndSessions(all=True)
        return SessionOpen(session, self.flip(0.2))

    def request(self) -> Request:
        if self.flip(0.1):
            return self.lease_request()
        kind = self.random.random()
        if kind < 0.35:
            return self.put()
        if kind < 0.5:
            return self.delete()
        if kind < 0.75:
            return self.txn()
        if kind < 0.87:
            return self.batch()
        if kind < 0.9:
            return self.range()
        if kind < 0.95:
            return Compact(self.random.randint(self.compacted - 1, self.revision + 1))
        return self.admin()

    # --- groups and entries

    def group(self) -> Group:
        if self.sent and self.flip(0.2):
            again = self.random.choice(self.sent[-8:])
            return again if self.flip(0.9) else replace(again, requests=[self.put()])
        self.clock_ms += self.stamping.choice([0, 1, 5000, 40_000, 200_000, -60_000, -60_001])
        group = Group(
            [self.request() for _ in range(self.random.choice([1, 1, 1, 2, 4, 0]))],
            member=self.random.choice([1, 1, 1, 2]),
            incarnation=self.random.choice([1, 5]),
            slot=self.slot,
            time_ms=self.clock_ms,
            author=self.stamping.choice(AUTHORS),
        )
        self.slot += 1
        if self.flip(0.6):
            self.number(group)
            self.sent.append(group)
        return group

    def number(self, group: Group) -> None:
        """Assigns the group a session and a sequence number, which are usually valid."""
        group.session = self.random.choice(list(self.sessions))
        group.user, group.client = self.sessions[group.session]
        following = self.next[group.session]
        group.sequence = following + self.random.choice([0, 0, 0, 1, 3])
        if self.flip(0.03):
            group.sequence += self.random.choice([4095, 4096, 5000])
        else:
            self.next[group.session] = max(following, group.sequence) + 1
        group.lowest = max(0, following - self.random.choice([0, 1, 2, 5, 30]))
        if self.flip(0.03):
            group.user += 1
        if self.flip(0.03):
            group.client = not group.client
        if self.flip(0.03):
            group.session = 12345

    def opening(self) -> list[Group]:
        return [
            Group([SessionOpen(id_, not client)], user=user, client=client)
            for id_, (user, client) in self.sessions.items()
        ]

    def entry(self) -> list[Group] | None:
        if self.flip(0.01):
            return None
        groups = [self.group() for _ in range(self.random.choice([1, 1, 2, 3, 0]))]
        if self.alarms and self.flip(0.4):
            groups.insert(0, Group([Alarm(2, member, alarm) for alarm, member in self.alarms]))
        if self.flip(0.01) and groups:
            groups[-1] = Group([self.put()], flags=64)
        return groups

    def saw(self, machine: Machine) -> None:
        self.revision = machine.revision
        self.compacted = machine.compact_revision
        self.alarms = machine.alarms
