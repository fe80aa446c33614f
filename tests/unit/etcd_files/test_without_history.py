"""A restore without history has the same state as one with it, and needs no room for the past."""

import io
import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.trees import TREE_META, TREE_REVS
from kvnode.etcd_files import without_history
from kvnode.etcd_files.buckets import fill_store
from kvnode.etcd_files.history_filter import HistoryFilter
from kvnode.proto.kv_pb2 import Event, KeyValue, Stamp
from kvnode.proto.rpc_pb2 import WatchResponse
from kvnode.restore_check import keys_of
from tests.ext.bolt_probe import build
from tests.fuzz.fuzz_bolt_reader import opened
from tests.support.files.etcd_databases import META


def random_events(seed: int, last: int) -> Iterator[Event]:
    """Yields the revisions 2 to `last`. One revision may change a key twice."""
    chance, versions = random.Random(seed), {}
    for revision in range(2, last + 1):
        for _ in range(chance.randint(1, 3)):
            key = b"%d" % min(30, int(chance.expovariate(0.15)))
            if key in versions and chance.random() < 0.4:
                del versions[key]
                yield Event(type=Event.DELETE, kv=KeyValue(key=key, mod_revision=revision))
            else:
                versions[key] = versions.get(key, 0) + 1
                yield Event(
                    kv=KeyValue(
                        key=key,
                        value=chance.randbytes(100),
                        create_revision=2,
                        mod_revision=revision,
                        version=versions[key],
                        lease=chance.randrange(3),
                    )
                )


def files_of(events: list[Event], first: int, last: int, step: int) -> Iterator[SimpleNamespace]:
    """Yields change files, which also hold revisions that are not wanted."""
    for start in range(first, last + 1, step):
        own = [event for event in events if start - 1 <= event.kv.mod_revision <= start + step]
        yield SimpleNamespace(
            data=WatchResponse(events=own).SerializeToString(),
            first=start,
            last=min(last, start + step - 1),
            leases={},
        )


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("seed", range(40))
def test_only_the_state_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(without_history, "SPARE_BYTES", 0)
    events, upto = list(random_events(seed, 140)), (30, 55, 100)[seed % 3] + seed
    records = [
        (
            event.kv.mod_revision.to_bytes(8) + b"_" + sub.to_bytes(8) + b"t" * event.type,
            event.kv.SerializeToString(),
        )
        for sub, event in enumerate(events)
        if event.kv.mod_revision <= 50
    ]

    def restore(bump: int, step: int) -> SimpleNamespace:
        (folder := tmp_path / f"{bump}-{step}").mkdir()
        with (
            closing(LmdbStore(folder, 1 << 26)) as store,
            opened(build({b"key": records, b"meta": sorted(META.items())})) as file,
        ):
            fill_store(store, file, bump, upto, files_of(events, 51, upto, step))
            keys = list(keys_of(store))
            with store.begin_read() as txn:
                return SimpleNamespace(
                    keys=keys, records=list(txn.items(TREE_REVS)), hash=txn.get(TREE_META, b"hash")
                )

    state = restore(bump=1, step=1)
    assert state.keys == restore(bump=0, step=1).keys
    assert state == restore(bump=1, step=7)
    live = {(kv.key, kv.mod_revision) for kv in state.keys}
    assert len(state.records) == sum(
        event.kv.mod_revision == upto or (event.kv.key, event.kv.mod_revision) in live
        for event in events
    )


def test_the_temporary_file_does_not_grow_with_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(without_history, "SPARE_BYTES", 0)
    file, events = io.BytesIO(), list(random_events(0, 1000))
    without_history.LiveChanges(HistoryFilter(), file).collect(files_of(events, 2, 1000, 20))
    assert len(file.getvalue()) < WatchResponse(events=events).ByteSize() / 10


def test_a_dropped_event_passes_on_its_stamp() -> None:
    stamp = Stamp(time_ms=7)
    data = WatchResponse(
        events=[
            Event(kv=kv)
            for kv in (
                KeyValue(key=b"a", mod_revision=2, version=1, stamp=stamp),
                KeyValue(key=b"b", mod_revision=2, version=1),
                KeyValue(key=b"a", mod_revision=3, version=2),
            )
        ]
    ).SerializeToString()
    history = HistoryFilter()
    history.scan_changes(data, 2, 3)
    kept = WatchResponse.FromString(history.filter_changes(data, 2, 3)).events
    assert [(event.kv.key, event.kv.stamp) for event in kept] == [(b"b", stamp), (b"a", Stamp())]
