"""Tests `kvnode du` against a model, on kvnode, on etcd and on their snapshots."""

import json
import random
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import kvnode
from kvnode import pipeline
from kvnode.client.results import KeyValue
from kvnode.pipeline import Size
from kvnode.pipeline.reports import disk_usage
from kvnode.pipeline.reports.disk_usage import usage_of_records
from tests.integration.pipeline.store import StoreUnderTest, on_one_store


def record(key: bytes, value: bytes | None) -> KeyValue:
    """Returns a put, or a deletion if there is no value."""
    return KeyValue(
        key=key,
        create_revision=2,
        mod_revision=2,
        version=int(value is not None),
        value=value or b"",
        lease=0,
        stamp=None,
    )


def compact(store: StoreUnderTest) -> int:
    revision = store.client.put("/other", "").revision
    store.client.compact(revision, physical=True)
    return revision


def du(store: StoreUnderTest, arguments: str) -> Any:
    return json.loads(store.run(f"du -w json {arguments}"))


def sizes(rows: list[dict[str, Any]]) -> list[tuple[Any, ...]]:
    return [tuple(row.values()) for row in rows]


@pytest.mark.smoke
def test_a_store_and_its_snapshot(store: StoreUnderTest) -> None:
    store.put({"/s/old/a": "gone by the compaction", "/s/old/b": "12345", "/s2/x": "outside"})
    store.put({"/s/old/a": "1"})
    compacted = compact(store)
    for _ in range(5):
        store.put({"/s/hot/x/counter": "0123"})
    store.put({"/s/big": "x" * 1000, "/s/old/b": "1", "/s/deleted/k": "x" * 50})
    store.client.delete("/s/deleted/k")

    found = du(store, "--prefix /s")
    assert (found["revision"], found["compacted"]) == (store.revision, compacted)
    assert sizes([found["total"]]) == [("/s/", 4, 1044, 167, 9)]
    assert sizes(found["folders"]) == [
        ("/s/hot/", 1, 20, 80, 5),
        ("/s/hot/x/", 1, 20, 80, 5),
        ("/s/deleted/", 0, 0, 74, 2),
        ("/s/old/", 2, 18, 13, 1),
    ]
    assert sizes(found["largest"])[0] == ("/s/big", 1, 1006, 0, 1)
    assert [row["key"] for row in found["most_written"]] == ["/s/hot/x/counter", "/s/deleted/k"]
    store.run("snapshot save s.db")
    assert du(store, "--prefix /s --snapshot s.db") == found
    assert du(store, "--snapshot s.db") == du(store, "")


def test_the_compacted_revision_is_counted_once(store: StoreUnderTest) -> None:
    store.put({"/c/deleted": "1"})
    store.client.txn(then=[kvnode.put("/c/put", "1"), kvnode.delete("/c/deleted")])
    store.client.compact(store.revision, physical=True)
    assert pipeline.usage(store.client, prefix="/c/").total == Size(b"/c/", 1, 7, 10, 0)


@pytest.mark.smoke
@on_one_store
def test_text_and_progress(store: StoreUnderTest) -> None:
    compact(store)
    store.put({"/t/a/1": "x" * 2000, b"/t/\x1b[2J\xff/\n": "", "/t/c/" + "k" * 500: ""})
    printed = store.run("du --prefix /t/ --limit 2 --top 1 --progress")
    assert "reading history" in printed
    assert printed[printed.index("       KEYS") :].splitlines()[:7] == [
        "       KEYS     LIVE  HISTORY      WRITES  FOLDER",
        "          3  2.5 KiB      0 B           3  /t/ (total)",
        "          1    2 KiB      0 B           1  /t/a/",
        "          1    505 B      0 B           1  /t/c/",
        "                                           ... and 1 more; --limit 0 lists all",
        "",
        "       KEYS     LIVE  HISTORY      WRITES  LARGEST",
    ]
    printed = store.run("du --prefix /t/")
    assert "/t/\\x1b[2J\\xff/\\n\n" in printed and "k" * 195 + "...\n" in printed
    Path("broken.db").write_bytes(b"x" * 9000)
    assert "not an etcd database" in store.run("du --snapshot broken.db", 1)
    assert "--snapshot FILE" in store.run("du broken.db", 128)


def test_during_nospace_and_for_a_limited_user(store: StoreUnderTest) -> None:
    client = store.client
    store.put({"/mine/a": "1", "/secret/a": "1"})
    compact(store)
    store.put({"/mine/a": "2"})
    for line in (
        "user add root:r",
        "user grant-role root root",
        "user add ann:a",
        "role add mine",
        "role grant-permission mine read /mine/ --prefix",
        "user grant-role ann mine",
    ):
        store.run(line)
    client.alarms("ACTIVATE", "NOSPACE", client.status().header.member_id)
    try:
        assert "space exceeded" in store.run("put a b", 1)
        store.run("auth enable")
        total = du(store, "--prefix /mine/ --user ann:a")["total"]
        assert sizes([total]) == [("/mine/", 1, 8, 8, 1)]
        assert "name a folder that you may read" in store.run("du --user ann:a", 1)
    finally:
        for line in (
            "auth disable --user root:r",
            "alarm disarm",
            "user delete root",
            "user delete ann",
            "role delete mine",
        ):
            store.run(line)


@pytest.mark.parametrize("compactions", [0, 1, 1000])
def test_writes_and_compactions_meanwhile(store: StoreUnderTest, compactions: int) -> None:
    store.client.txn(then=[kvnode.put(f"/m/{number:03}", "v") for number in range(100)])
    compact(store)
    store.put({"/m/000": "v"})
    revision, left = store.revision, compactions

    def disturb(stage: str, done: int, total: int | None) -> None:
        nonlocal left
        store.put({"/m/001": "v"})
        if left and stage == "reading keys":
            left -= 1
            compact(store)

    found = pipeline.usage(store.client, prefix="/m/", progress=disturb)
    assert (found.total.keys, found.total.live_bytes) == (100, 700)
    assert found.total.history_bytes == (0 if compactions else 7)
    assert found.has_history == (compactions < 1000)
    assert (found.revision == revision) == (compactions == 0)


@pytest.mark.parametrize("seed", range(5))
def test_against_a_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_usage, "PIPELINE_RUN_BYTES", 3000)
    rng = random.Random(seed)
    records = [
        record(
            bytes(rng.choices(b"//ab\0", k=rng.randint(1, 6))),
            rng.choice([None, b"", bytes(rng.randrange(99))]),
        )
        for _ in range(600)
    ]
    live = {record.key: record for record in records}

    def expected(name: bytes, is_folder: bool) -> Size:
        own = [
            record
            for record in records
            if (record.key[: len(name)] if is_folder else record.key) == name
        ]
        alive = [
            len(record.key + record.value)
            for record in own
            if live[record.key] is record and record.version
        ]
        stored = sum(len(record.key + record.value) for record in own)
        return Size(name, len(alive), sum(alive), stored - sum(alive), len(own))

    def by_size(size: Size) -> tuple[int, bytes]:
        return -size.live_bytes - size.history_bytes, size.key

    names = {
        key[:end]
        for key in live
        for end in range(2, len(key) + 1)
        if key[end - 1 : end] == b"/" != key[end - 2 : end - 1]
        and len([*filter(None, key[:end].split(b"/"))]) <= 2
    }
    keys = [expected(key, False) for key in sorted(live)]
    found = usage_of_records((records[at : at + 7] for at in range(0, 600, 7)), limit=12)
    assert found.total == expected(b"", True) and found.folder_count == len(names)
    assert found.folders == sorted((expected(name, True) for name in names), key=by_size)[:12]
    assert found.largest == sorted(keys, key=by_size)[:10]
    assert found.most_written == sorted(keys, key=lambda size: -size.writes)[:10]


@pytest.mark.slow(seconds=60)
def test_many_folders_take_little_memory() -> None:
    def pages() -> Iterator[list[KeyValue]]:
        for page in range(500):
            yield [record(b"/%d-%d/k" % (page, number), b"") for number in range(1000)]

    tracemalloc.start()
    try:
        assert usage_of_records(pages()).folder_count == 500_000
        assert tracemalloc.get_traced_memory()[1] < 60e6  # all of them would take 130 MB
    finally:
        tracemalloc.stop()


def test_a_deep_key_costs_memory_in_proportion_to_its_length() -> None:
    levels = 10_000
    keys = [b"a/" * levels + b"x", b"a/" * (levels // 2) + b"b/" * levels]
    tracemalloc.start()
    try:
        found = usage_of_records([[record(key, b"") for key in keys]], depth=10 * levels, limit=2)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [(size.key, size.keys) for size in found.folders] == [(b"a/", 2), (b"a/a/", 2)]
    assert found.folder_count == 2 * levels
    assert peak < 1000 * levels
