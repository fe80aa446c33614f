"""Checks the invariants of a store against the model's history.

`check_state` rereads every tree. It compares records with the model, and index entries and history
entries with the records. It also runs the scrubber's checks, and can verify that garbage collection
left no record that is invisible at every revision.
"""

import struct

from kvnode._core.state.fsck import StoreChecker
from kvnode._core.storage.store import Store
from kvnode.base.trees import (
    ENTRY_CHECKED_TREES,
    TREE_BLOCKS,
    TREE_HIST,
    TREE_LEASE_KEYS,
    TREE_LEASES,
    TREE_METADATA,
    TREE_REVS,
)
from tests.oracle import counts, key_index
from tests.oracle.mvcc import Mvcc, Version
from tests.oracle.records import MESSAGE, METADATA, TOMBSTONE, Record, decode
from tests.oracle.requests import MASK64, KeyValue


def read_records(store: Store) -> dict[tuple[int, int], Record]:
    """Reassembles every record from its chunks and verifies its checksums and lengths."""
    parts: dict[tuple[int, int], list[tuple[bytes, bytes]]] = {}
    with store.begin_read() as txn:
        for key, value in txn.items(TREE_REVS):
            main, sub, _chunk = struct.unpack(">QII", key)
            parts.setdefault((main, sub), []).append((key, value))
    return {place: decode(entries) for place, entries in parts.items()}


def visible(versions: list[Version], compacted: int) -> list[Version]:
    """Returns the versions of one key that a compaction at `compacted` keeps."""
    newer = [v for v in versions if v.main > compacted]
    older = [v for v in versions if v.main <= compacted]
    if older and (older[-1].kv is not None or older[-1].main == compacted):
        return [older[-1], *newer]
    return newer


def check_state(store: Store, model: Mvcc, *, freed: bool = False) -> None:
    """Checks the store against the model. With `freed`, no invisible record may remain."""
    records = read_records(store)
    kept: dict[tuple[int, int], tuple[bytes, Version]] = {}
    everything: dict[tuple[int, int], tuple[bytes, Version]] = {}
    for key, versions in model.keys.items():
        everything |= {(v.main, v.sub): (key, v) for v in versions}
        kept |= {(v.main, v.sub): (key, v) for v in visible(versions, model.compacted)}
    assert kept.keys() <= records.keys(), "a visible record is gone"
    assert records.keys() <= everything.keys(), "found a record that was never written"
    if freed:
        assert kept.keys() == records.keys(), "GC left invisible records"
    for place, record in records.items():
        key, version = everything[place]
        wanted = version.kv or KeyValue(key, mod=version.main)
        assert record.kv == wanted.encode()
        stamp = model.stamps.by_revision[version.main]
        flags = TOMBSTONE * (version.kv is None) | MESSAGE * bool(stamp.message)
        assert record.flags == flags | METADATA * bool(wanted.metadata)
        assert (record.time_ms, record.author >> 24) == (stamp.time_ms, stamp.kind)
    with store.begin_read() as txn:
        metadata = {struct.unpack(">QI4x", key): value for key, value in txn.items(TREE_METADATA)}
    stored = {place: everything[place][1].kv for place in records}
    assert metadata == {place: kv.metadata for place, kv in stored.items() if kv and kv.metadata}
    check_index(store, records)
    check_leases(store, model)
    check_counts(store, model, {record_key(record.kv) for record in records.values()})
    checker = StoreChecker(store)
    for step in (
        checker.records(b"", 1 << 40),
        checker.keys(b"", 1 << 40),
        checker.blocks(b"", 1 << 40),
        checker.changes(b"", 1 << 40),
        *(checker.entries(tree, b"", 1 << 40) for tree in ENTRY_CHECKED_TREES),
    ):
        assert step.findings == [] and step.after is None


def check_index(store: Store, records: dict[tuple[int, int], Record]) -> None:
    with store.begin_read() as txn:
        entries = {}
        for stored in key_index.stored_entries(txn):
            record = records[stored.entry.main, stored.entry.sub]
            key = record_key(record.kv)
            assert stored.fits(key)
            assert (stored.entry.deleted, stored.entry.depth) == (
                record.flags & TOMBSTONE,
                record.depth,
            )
            entries[key] = (record.main, record.sub)
        history = [struct.unpack(">QQI", key) for key, _ in txn.items(TREE_HIST)]
    latest: dict[bytes, tuple[int, int]] = {}
    for place in sorted(records):
        latest[record_key(records[place].kv)] = place
    assert entries == latest, "the index doesn't point to the latest records"
    deep = sorted(
        (key_index.hash64(record_key(record.kv)), *place)
        for place, record in records.items()
        if record.depth == 0
    )
    assert sorted(history) == deep, "history entries and records disagree"


def check_counts(store: Store, model: Mvcc, indexed: set[bytes]) -> None:
    history = {
        key: [((v.main, v.sub), v.kv is not None) for v in versions]
        for key, versions in model.keys.items()
    }
    with store.begin_read() as txn:
        counts.check(counts.decode(txn.items(TREE_BLOCKS)), history, indexed)


def check_leases(store: Store, model: Mvcc) -> None:
    with store.begin_read() as txn:
        leases = {}
        for name, value in txn.items(TREE_LEASES):
            _crc, _version, ttl, remaining = struct.unpack_from("<IB3xqq", value)
            granted_at = int.from_bytes(value[24:], "little")
            leases[struct.unpack(">q", name)[0]] = (ttl, remaining, granted_at)
        attached = [struct.unpack(">qQI", key) for key, _ in txn.items(TREE_LEASE_KEYS)]
    assert leases == {
        i: (lease.ttl, lease.remaining, lease.granted_at) for i, lease in model.leases.items()
    }
    heads = [versions[-1] for versions in model.keys.values() if versions[-1].kv is not None]
    wanted = sorted((v.kv.lease & MASK64, v.main, v.sub) for v in heads if v.kv.lease)
    assert [(lease & MASK64, main, sub) for lease, main, sub in attached] == wanted


def record_key(message: bytes) -> bytes:
    """Returns the key, which is the first field of an encoded KeyValue."""
    size, at, shift = 0, 1, 0
    while True:
        size |= (message[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if message[at - 1] < 0x80:
            return bytes(message[at : at + size])
