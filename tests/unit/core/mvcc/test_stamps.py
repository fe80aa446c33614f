"""Times, authors and messages in the state machine, and the search for a time's revision."""

import random
import struct
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from kvnode._core.codec.envelope import build_batch, merge
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.mvcc.revision_set import RevisionSet
from kvnode._core.mvcc.revision_times import RevisionFinder
from kvnode._core.state.fsck import StoreChecker
from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store import Store
from kvnode.base.codes import Code, Kind
from kvnode.base.connections.authors import ADDRESS, CERTIFICATE, author_of
from kvnode.base.errors import CorruptionError
from kvnode.base.limits import AUTHORS_MAX, MESSAGE_BYTES_MAX
from kvnode.base.trees import TREE_META, TREE_REVS, TREE_STAMPS
from kvnode.base.wire.change_head import CHANGE_REPLACES
from kvnode.etcd_files.buckets import fill_store, small_buckets
from kvnode.etcd_files.exporter import Exporter
from kvnode.proto import rpc_pb2 as pb
from kvnode.proto.kv_pb2 import KeyValue, Stamp
from tests.ext import codec_probe
from tests.ext.bolt_probe import build
from tests.ext.memory_store import MemStore
from tests.fuzz.fuzz_bolt_reader import opened
from tests.oracle.requests import Alarm, Compact, Delete, Group, Publish, Put, Range, Request
from tests.support.files.etcd_databases import META, record
from tests.support.in_memory.state_machine import LogMaker, Pair, encode_entry

NOON, MINUTE = 1_800_000_000_000, 60_000
TOO_OLD, AMBIGUOUS = (Code.TIME_TOO_OLD, 0), (Code.TIME_AMBIGUOUS, 0)


def stamps(store: Store) -> dict[bytes, Stamp]:
    """Returns the stamp of each live key."""
    with closing(RangeReader(store)) as reader:
        reader.refresh()
        code, body = reader.serve(Kind.RANGE, Range(b"\0", b"\0", stamps=True).encode())
    assert code == Code.OK
    by_revision: dict[int, Stamp] = {}
    return {
        kv.key: by_revision.setdefault(kv.mod_revision, kv.stamp)
        for kv in pb.RangeResponse.FromString(body).kvs
    }


def revision_at(store: Store, time_ms: int, finder: RevisionFinder | None = None) -> Any:
    with closing(RangeReader(store)) as reader:
        reader.refresh()
        return (finder or RevisionFinder()).revision_at(reader, time_ms)


def send(pair: Pair, request: Request, time_ms: int = NOON, author: bytes = b"") -> None:
    pair.apply([[Group([request], time_ms=time_ms, author=author)]])


def written_at(*clocks: int) -> Pair:
    """Puts one key per clock reading, from revision 2 on."""
    pair = Pair(MemStore())
    pair.apply([[Group([Put(b"%04d" % n)], time_ms=clock)] for n, clock in enumerate(clocks)])
    return pair


def entries(store: Store) -> dict[bytes, bytes]:
    with store.begin_read() as txn:
        return dict(txn.items(TREE_STAMPS))


def test_the_leader_sets_the_time_of_every_group() -> None:
    groups = [{"requests": [(1, b"x")], "time_ms": 5, "author": b"\4"}, {"requests": []}]
    for count in (1, 2):
        merged = codec_probe.parse_batch(merge([build_batch(groups)] * count, NOON))
        assert [group["time_ms"] for group in merged] == [NOON] * 2 * count


@pytest.mark.parametrize(
    ("peer", "name", "author"),
    [
        (("10.0.0.1", 4711), "", ADDRESS + b"10.0.0.1"),
        (("::ffff:10.0.0.1", 4711, 0, 0), "", ADDRESS + b"10.0.0.1"),
        (("fe80::1%eth0", 4711, 0, 2), "", ADDRESS + b"fe80::1"),
        ("", "", ADDRESS + b"unix socket"),
        (None, "", b""),
        (("10.0.0.1", 4711), "x" + "ä" * 300, CERTIFICATE + ("x" + "ä" * 249).encode()),
    ],
)
def test_the_author_of_a_connection(peer: Any, name: str, author: bytes) -> None:
    assert author_of(peer, name) == author


def test_a_small_step_back_holds_the_time_and_a_large_one_moves_it() -> None:
    clocks = [NOON, NOON - 1, NOON - MINUTE, NOON + 1, NOON - MINUTE, NOON - MINUTE + 5]
    times = [stamp.time_ms for stamp in stamps(written_at(*clocks).store).values()]
    assert times == [NOON, NOON, NOON, NOON + 1, NOON - MINUTE, NOON - MINUTE + 5]


def test_the_rule_for_steps_survives_a_restart() -> None:
    pair = written_at(NOON)
    pair.open()
    send(pair, Put(b"later"), NOON - 5)
    assert stamps(pair.store)[b"later"].time_ms == NOON


def test_a_time_finds_the_last_revision_at_or_before_it() -> None:
    pair = written_at(NOON, NOON + 10, NOON + 10, NOON + 20)
    found = [revision_at(pair.store, NOON + ms)[1] for ms in (0, 9, 10, 19, 20, 10**9)]
    assert found == [2, 2, 4, 4, 5, 5]
    for time_ms in (NOON - 1, 0, -1):
        assert revision_at(pair.store, time_ms) == TOO_OLD
    send(pair, Compact(4))
    assert revision_at(pair.store, NOON + 9) == TOO_OLD
    assert revision_at(pair.store, NOON + 10) == (Code.OK, 4)
    assert revision_at(MemStore(), NOON) == TOO_OLD


def test_a_time_that_the_clock_showed_twice_is_refused_until_it_is_compacted() -> None:
    pair = written_at(*(NOON + minutes * MINUTE for minutes in (0, 10, 20, 5, 15, 25)))
    found = [revision_at(pair.store, NOON + minutes * MINUTE) for minutes in (4, 5, 20, 21, 25)]
    assert found == [(Code.OK, 2), AMBIGUOUS, AMBIGUOUS, (Code.OK, 6), (Code.OK, 7)]
    send(pair, Compact(4))
    assert revision_at(pair.store, NOON + 15 * MINUTE) == AMBIGUOUS
    send(pair, Compact(5))
    assert revision_at(pair.store, NOON + 15 * MINUTE) == (Code.OK, 6)


def test_revisions_without_a_time_are_never_the_answer() -> None:
    store = written_at(0, NOON, NOON + 10, 0, NOON + 30).store
    found = [revision_at(store, NOON + ms) for ms in (-1, 10, 11, 30)]
    assert found == [TOO_OLD, (Code.OK, 4), TOO_OLD, (Code.OK, 6)]


def test_a_clock_that_keeps_jumping_takes_bounded_space_and_gives_no_wrong_answer() -> None:
    pair = written_at(*(NOON - 2 * MINUTE * n for n in range(200)))
    with pair.store.begin_read() as txn:
        assert len(txn.get(TREE_META, b"eras") or b"") == 4 + 64 * 24
    for time_ms in range(NOON - 400 * MINUTE, NOON + 2 * MINUTE, MINUTE):
        expected = pair.model.mvcc.stamps.revision_at(time_ms, 0)
        merged = NOON - 2 * MINUTE * (200 - 64) <= time_ms <= NOON
        assert revision_at(pair.store, time_ms) == (AMBIGUOUS if merged else expected)


@pytest.mark.parametrize("seed", range(3))
def test_random_histories_agree_with_the_model(seed: int) -> None:
    pair, maker, finder = Pair(MemStore()), LogMaker(seed, big=False), RevisionFinder()
    pair.apply([maker.opening()])
    model, codes = pair.model.mvcc, set()
    for _ in range(60):
        pair.apply([maker.entry() for _ in range(4)])
        maker.saw(pair.machine)
        pair.machine.free_some(5)
        for stamp, offset in product(list(model.stamps.by_revision.values())[-25:], (-1, 0)):
            expected = model.stamps.revision_at(stamp.time_ms + offset, model.compacted)
            assert revision_at(pair.store, stamp.time_ms + offset, finder) == expected
            codes.add(expected[0])
    assert codes == {Code.OK, Code.TIME_TOO_OLD, Code.TIME_AMBIGUOUS}


def test_a_search_reads_few_records() -> None:
    store, finder, rng = MemStore(), RevisionFinder(), random.Random(1)
    groups = [Group([Put(b"k")] * 10, time_ms=NOON + n) for n in range(2000)]
    Machine(store, 1, 1).apply(encode_entry(1, 1, groups), respond=False)
    for ms in rng.choices(range(2000), k=1000):
        assert revision_at(store, NOON + ms, finder) == (Code.OK, 11 + 10 * ms)
    assert finder.records_read < 7 * 1000  # a plain binary search reads 14 or 15


@pytest.mark.full
def test_addresses_beyond_the_bound_become_other() -> None:
    store = MemStore()
    machine = Machine(store, 1, 1)
    put = [(Kind.PUT, Put(b"k").encode())]
    batch = build_batch(
        {"requests": put, "author": ADDRESS + b"%d" % n} for n in range(AUTHORS_MAX)
    )
    machine.apply(encode_entry(1, 1, [])[:20] + len(batch).to_bytes(4, "little") + batch, False)
    stored = len(entries(store))
    authors = {
        b"first": ADDRESS + b"0",
        b"last": ADDRESS + b"65535",
        b"new": ADDRESS + b"65536",
        b"signed": CERTIFICATE + b"web",
    }
    machine.apply(encode_entry(2, 1, [Group([Put(k)], author=a) for k, a in authors.items()]))
    assert [(stamps(store)[key].kind, stamps(store)[key].author) for key in authors] == [
        (Stamp.ADDRESS, "0"),
        (Stamp.ADDRESS, "65535"),
        (Stamp.ADDRESS, "other"),
        (Stamp.CERTIFICATE, "web"),
    ]
    assert len(entries(store)) == stored + 3  # only for the certificate


@pytest.mark.parametrize(
    "author", [b"\3", b"\3\xff", b"\4x", b"\x09x", b"\xffx", b"\2" + b"x" * 501]
)
def test_an_invalid_author_in_the_log_is_unknown(author: bytes) -> None:
    store = MemStore()
    Machine(store, 1, 1).apply(encode_entry(1, 1, [Group([Put(b"k")], time_ms=5, author=author)]))
    assert stamps(store) == {b"k": Stamp(time_ms=5)}


def test_a_request_that_writes_nothing_stores_nothing() -> None:
    pair = Pair(MemStore())
    for request in (Delete(b"k"), Put(b"k", lease=7), Publish((), (b"k",), message=b"why")):
        send(pair, request, author=ADDRESS + b"::1")
    assert entries(pair.store) == {} and revision_at(pair.store, NOON) == TOO_OLD


def test_a_message_lives_as_long_as_a_record_of_its_revision() -> None:
    pair, me = Pair(MemStore()), ADDRESS + b"::1"
    send(pair, Put(b"c"), author=me)
    without = entries(pair.store)
    send(pair, Publish((Put(b"a"), Put(b"b", bytes(9000))), (b"c",), message=b"why"), author=me)
    for key in (b"a", b"b"):
        assert stamps(pair.store)[b"b"] == Stamp(
            time_ms=NOON, author="::1", kind="ADDRESS", message="why"
        )
        send(pair, Put(key), NOON + 1)
        send(pair, Compact(pair.machine.revision))
        pair.free_all()
    assert entries(pair.store) == without


def test_deletes_during_nospace_store_no_message_and_no_new_name() -> None:
    pair, keys = Pair(MemStore()), [b"%d" % n for n in range(20)]
    send(pair, Publish(tuple(map(Put, keys))), author=ADDRESS + b"0")
    send(pair, Alarm(1, 1, 1))
    for key, kind in zip(keys, [ADDRESS, CERTIFICATE] * 10, strict=True):
        send(pair, Publish((), (key,), message=b"why"), author=kind + key)
    texts = [value[4:] for key, value in entries(pair.store).items() if key[:1] in b"am"]
    assert sorted(texts) == [b"0", b"other", b"other"] and stamps(pair.store) == {}
    send(pair, Alarm(2, 1, 1))
    send(pair, Put(b"k"), author=ADDRESS + b"2")
    assert stamps(pair.store)[b"k"].author == "2"


def test_before_the_alarm_deletes_keep_only_the_messages_that_fit() -> None:
    pair, keys = Pair(MemStore()), [b"%d" % n for n in range(5)]
    send(pair, Publish(tuple(map(Put, keys))))
    deletes = [Publish((), (key,), message=bytes(1000)) for key in (b"missing", *keys)]
    pair.apply([[Group(deletes, stored_max=pair.machine.stored_bytes + 2500)]])
    assert sum(key[:1] == b"m" for key in entries(pair.store)) == 2 and stamps(pair.store) == {}


@pytest.mark.parametrize(("step", "bytes_max"), [(1, 4096), (64, 64 * 5000), (1 << 40, 64 * 5000)])
def test_a_set_of_revisions(step: int, bytes_max: int) -> None:
    ours, model = RevisionSet(), set()
    for revision in random.Random(1).choices(range(0, 5000 * step, step), k=10_000):
        assert ours.add(revision) == (revision not in model)
        model.add(revision)
    assert ours.memory_bytes <= bytes_max


def test_a_message_must_be_short_utf_8() -> None:
    def code(message: bytes) -> int:
        return codec_probe.check(Kind.PUBLISH, Publish(message=message).encode())

    assert code(bytes(MESSAGE_BYTES_MAX)) == Code.OK
    assert code(bytes(MESSAGE_BYTES_MAX + 1)) == Code.MESSAGE_TOO_LONG
    edges = b"\x7f\x80\x8f\x90\x9f\xa0\xbf\xc0"
    for lead, *rest, size in product(range(0x7F, 0x100), edges, b"\x80A", b"\xbf", range(1, 5)):
        text = bytes([lead, *rest])[:size]
        valid = text.decode(errors="ignore").encode() == text
        assert code(text) == (Code.OK if valid else Code.MALFORMED), text


def test_a_stamp_takes_12_bytes_of_a_record() -> None:
    pair = Pair(MemStore())
    send(pair, Publish((Put(b"k"),), message=b"m" * 1000), author=CERTIFICATE + b"n" * 500)
    plain = KeyValue(key=b"k", create_revision=2, mod_revision=2, version=1)
    with pair.store.begin_read() as txn:
        assert [len(value) for _, value in txn.items(TREE_REVS)] == [24 + 12 + plain.ByteSize()]


def test_fsck_finds_every_corrupt_or_missing_text_and_a_leaked_message() -> None:
    pair = Pair(MemStore())
    send(pair, Publish((Put(b"k"),), message=b"why"), author=ADDRESS + b"::1")

    def findings(tree: int, key: bytes, value: bytes | None) -> list[Any]:
        with pair.store.begin_write() as txn:
            txn.delete(tree, key) if value is None else txn.put(tree, key, value)
            txn.commit()
        checker = StoreChecker(pair.store)
        return (
            checker.records(b"", 1 << 30).findings
            + checker.entries(TREE_STAMPS, b"", 1 << 30).findings
        )

    for key, good in entries(pair.store).items():
        assert findings(TREE_STAMPS, key, good[:-1] + b"?")
        assert key[:1] in b"cn" or findings(TREE_STAMPS, key, None)
        assert not findings(TREE_STAMPS, key, good)
    assert findings(TREE_REVS, (2 << 64).to_bytes(16, "big"), None)


def exported(store: Store) -> dict[bytes, Any]:
    with store.begin_read() as txn:
        exporter = Exporter(txn, small_buckets(txn, []))
        exporter.plan()
        with opened(exporter.read(1 << 30)) as file:
            return {name: [row[:2] for row in file.walk(name)] for name in file.buckets}


def imported(folder: Path, buckets: dict[bytes, Any], **options: int) -> LmdbStore:
    store = LmdbStore(folder, 1 << 26)
    with opened(build(buckets)) as file:
        fill_store(store, file, **options)
    return store


@pytest.mark.full
def test_a_search_does_not_use_the_cached_time_of_another_revision(tmp_path: Path) -> None:
    """Revisions share a slot of the cache if they are a multiple of 2**23 apart."""
    old, finder = written_at(*range(NOON + 2, NOON + 101)).store, RevisionFinder()
    assert revision_at(old, NOON + 64, finder) == (Code.OK, 64)
    with closing(imported(tmp_path, exported(old), bump=2**30 - 100)) as store:
        machine = Machine(store, 1, 1)
        groups = [Group([Put(b"k")], time_ms=NOON + MINUTE + n) for n in range(1, 101)]
        entry = encode_entry(machine.applied_index + 1, machine.applied_term, groups)
        machine.apply(entry, respond=False)
        assert revision_at(store, NOON + MINUTE + 10, finder) == (Code.OK, 2**30 + 10)


def test_a_snapshot_keeps_stamps_and_gives_none_to_what_etcd_adds(tmp_path: Path) -> None:
    pair = written_at(NOON, NOON, NOON + 10)
    for _ in range(2):
        send(pair, Publish((Put(b"a"), Put(b"b")), message=b"why"), NOON + 20, ADDRESS + b"::1")
    buckets = exported(pair.store)
    assert [key[-1] for key, _ in buckets[b"kvnode_stamps"]] == [2, 4, 5, 6, 7]
    buckets[b"key"].append(record(7, b"etcd", b""))
    with closing(imported(tmp_path, buckets)) as store:
        assert stamps(store) == {**stamps(pair.store), b"etcd": Stamp()}
        assert revision_at(store, NOON + 15) == (Code.OK, 4)
        assert revision_at(store, NOON + 21) == TOO_OLD


@pytest.mark.parametrize(("upto", "last_ms"), [(0, NOON + 20), (3, NOON + 10)])
def test_a_raised_revision_has_the_time_of_the_last_write(
    tmp_path: Path, upto: int, last_ms: int
) -> None:
    buckets = exported(written_at(NOON, NOON + 10, NOON + 20).store)
    raised = (upto or 4) + 100
    with closing(imported(tmp_path, buckets, bump=100, upto=upto)) as store:
        assert revision_at(store, last_ms - 1) == TOO_OLD
        assert revision_at(store, last_ms) == revision_at(store, NOON + 99) == (Code.OK, raised)
        again = exported(store)
        machine = Machine(store, 1, 1)
        machine.apply(
            encode_entry(
                machine.applied_index + 1,
                machine.applied_term,
                [Group([Put(b"later")], time_ms=NOON + 50)],
            )
        )
        found = [revision_at(store, ms) for ms in (last_ms - 1, last_ms, NOON + 49, NOON + 50)]
        assert found == [TOO_OLD, (Code.OK, raised), (Code.OK, raised), (Code.OK, raised + 1)]
    # This snapshot has no record of its last revision, so that time is unknown.
    (tmp_path / "again").mkdir()
    with closing(imported(tmp_path / "again", again, bump=100)) as store:
        assert revision_at(store, NOON + 99) == TOO_OLD


@pytest.mark.parametrize("bump", [0, 100])
def test_a_recovery_gives_no_time_to_a_revision_that_had_none(tmp_path: Path, bump: int) -> None:
    """The last writes have left no record, so the newest record is older than the state."""
    (tmp_path / "again").mkdir()
    with closing(imported(tmp_path, exported(written_at(NOON, NOON + 10).store), bump=9)) as store:
        buckets = exported(store)
    buckets[b"key"] = [row for row in buckets[b"key"] if row[0][7] != 3]  # deleted and freed
    with closing(imported(tmp_path / "again", buckets, bump=bump)) as store:
        machine = Machine(store, 1, 1)
        machine.apply(
            struct.pack(
                "<QQIIxB", machine.applied_index + 1, machine.applied_term, 1, 2, CHANGE_REPLACES
            )
        )
        assert machine.revision > 1000 and revision_at(store, NOON + 10) == TOO_OLD


@pytest.mark.parametrize(
    ("stamp", "valid"),
    [
        (Stamp(time_ms=NOON, author="al", kind="USER", message="why"), True),
        (Stamp(time_ms=NOON), True),
        (Stamp(time_ms=-1), False),
        (Stamp(kind="USER"), False),
        (Stamp(kind="USER", author="x" * 501), False),
        (Stamp(message="x" * 1025), False),
    ],
)
def test_the_importer_takes_a_stamp_from_a_key_value(
    tmp_path: Path, stamp: Stamp, valid: bool
) -> None:
    name, value = record(2, b"k", b"v")
    value += KeyValue(stamp=stamp).SerializeToString()
    buckets = {b"meta": sorted(META.items()), b"key": [(name, value)]}
    if not valid:
        with pytest.raises(CorruptionError, match="has a malformed entry"):
            imported(tmp_path, buckets)
        return
    with closing(imported(tmp_path, buckets)) as store:
        assert stamps(store) == {b"k": stamp} and revision_at(store, NOON) == (Code.OK, 2)
