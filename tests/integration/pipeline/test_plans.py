"""Planning and applying from Python: concurrent writers, lost responses and limits."""

import pickle
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kvnode import Client, UnavailableError, UncertainError, pipeline
from kvnode.base import limits
from kvnode.base.codes import Code
from kvnode.base.errors import CompactedError, RequestError
from kvnode.base.limits import MIB, PUBLISH_BYTES_MAX, PUBLISH_CHANGES_MAX
from kvnode.client.reads import pages
from kvnode.pipeline import ConflictError, PipelineError, spool
from kvnode.pipeline.planning import comparison
from kvnode.pipeline.planning.past_deletions import deletions_after
from tests.integration.pipeline.store import StoreUnderTest, on_kvnode, on_one_store

STORED = {"/p/edited": "1", "/p/pruned": "1", "/p/same": "1"}
SOURCE = {"edited": "2", "new": "2", "same": "1"}
PUBLISHED = {f"/p/{name}": value for name, value in SOURCE.items()}
ANY = {"max_deletes": "100%", "allow_empty_source": True}
Interference = Callable[[Client], object]
OF_CHANGED_KEYS: list[Interference] = [
    lambda client: client.put("/p/edited", "x"),
    lambda client: client.delete("/p/edited"),
    lambda client: client.put("/p/pruned", "x"),
    lambda client: client.delete("/p/pruned"),
    lambda client: client.put("/p/new", "x"),
]
OF_OTHER_KEYS: list[Interference] = [
    lambda client: client.put("/p/same", "x"),
    lambda client: client.delete("/p/same"),
    lambda client: client.put("/p/created", "x"),
]


def plan_prune(store: StoreUnderTest, **options: Any) -> pipeline.Plan:
    return pipeline.plan(store.client, SOURCE, prefix="/p/", prune=True, **options)


@on_one_store
def test_kinds_of_source(store: StoreUnderTest) -> None:
    Path("a.env").write_text("a=1")
    for source in ("a.env", Path("a.env"), Path().glob("*.env"), {"a": b"1"}, iter([(b"a", "1")])):
        plan = pipeline.plan(store.client, source, prefix="/p")
        assert list(plan.changes()) == [pipeline.Change(b"/p/a", b"1")]
    result = plan.apply()
    assert (result.added, result.revision) == (1, store.revision)
    assert pickle.loads(pickle.dumps(result)) == result  # noqa: S301
    for wrong in ([("port", 8080)], [("a", None)], {"a": {1}}, [1], b"a.env", b""):
        with pytest.raises(TypeError):
            pipeline.plan(store.client, wrong)


@on_one_store
def test_text_from_a_template_is_not_taken_for_true(store: StoreUnderTest) -> None:
    with pytest.raises(TypeError, match="prune"):
        pipeline.plan(store.client, SOURCE, prefix="/p/", prune="False")
    with pytest.raises(TypeError, match="allow_empty_source"):
        plan_prune(store).apply(allow_empty_source="no")
    with pytest.raises(TypeError, match="strip_newline"):
        pipeline.Files("a", format="files", strip_newline="False")


@on_one_store
def test_a_revision_from_a_template_gets_a_clear_error(store: StoreUnderTest) -> None:
    for name, call in {
        "revision": partial(plan_prune, store),
        "if_revision": plan_prune(store).apply,
        "to": partial(pipeline.plan_rollback, store.client, prefix="/p/"),
    }.items():
        with pytest.raises(TypeError, match=f"^{name} must be an int, not str"):
            call(**{name: "1"})


@on_one_store
def test_a_failed_read_is_not_a_short_source(store: StoreUnderTest) -> None:
    def rows() -> Iterator[tuple[str, str]]:
        yield "a", "1"
        raise UnavailableError("no leader")

    with pytest.raises(UnavailableError):
        pipeline.plan(store.client, rows(), prefix="/p/", prune=True)


@on_one_store
def test_a_store_that_loses_its_leader_is_not_a_short_source(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_leader(client: Client, *args: Any, revision: int = 0, **options: Any) -> Any:
        if revision:  # only the first page is read without one
            raise UnavailableError("no leader")
        return read(client, *args, **options)

    read = Client.range
    store.put({f"/p/{number}": "1" for number in range(3)})
    monkeypatch.setattr(pages, "_FIRST_LIMIT", 1)
    monkeypatch.setattr(Client, "range", lose_leader)
    printed = store.refused(
        f"import --source-endpoints {store.url} --source-prefix /p/ --prefix /q/ --prune"
    )
    assert "no leader" in printed


def check_conflict(store: StoreUnderTest, interfere: Interference) -> None:
    store.put(STORED)
    plan = plan_prune(store)
    interfere(store.client)
    revision = store.revision
    with pytest.raises(ConflictError):
        plan.apply(**ANY, if_revision=plan.revision)
    assert plan.apply(**ANY).revision == revision + 1
    assert store.contents() == PUBLISHED


@pytest.mark.parametrize("interfere", OF_CHANGED_KEYS)
def test_changed_keys_are_guarded(store: StoreUnderTest, interfere: Interference) -> None:
    check_conflict(store, interfere)


@on_kvnode
@pytest.mark.parametrize("interfere", OF_OTHER_KEYS)
def test_kvnode_guards_all_compared_keys(store: StoreUnderTest, interfere: Interference) -> None:
    check_conflict(store, interfere)


@pytest.mark.parametrize("interfere", OF_CHANGED_KEYS + OF_OTHER_KEYS)
def test_if_revision_sees_any_change_since_the_review(
    store: StoreUnderTest, interfere: Interference
) -> None:
    store.put(STORED)
    reviewed = plan_prune(store).revision
    interfere(store.client)
    with pytest.raises(ConflictError):
        plan_prune(store).apply(**ANY, if_revision=reviewed)


@pytest.mark.slow(seconds=20)
@on_one_store
@pytest.mark.parametrize("guard_bytes", [0, MIB])
def test_random_stores_against_a_model(
    store: StoreUnderTest, guard_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With tiny pages. A write conflicts exactly if it touches a compared key."""
    monkeypatch.setattr(spool, "PIPELINE_PAGE_BYTES", 60)
    monkeypatch.setattr(pages, "_FIRST_LIMIT", 2)
    monkeypatch.setattr(comparison, "PIPELINE_GUARD_BYTES", guard_bytes)
    client, rng = store.client, random.Random(guard_bytes)
    lease = client.grant(600).id
    keys = [f"/p/{number}{end}" for number in range(8) for end in ("", "\0", ".lock")]

    def prunable() -> set[str]:
        return {
            kv.key.decode()
            for kv in client.range("/p/", prefix=True).kvs
            if prune and not kv.lease and not kv.key.endswith(b".lock")
        }

    for turn in range(50):
        prune = rng.random() < 0.5
        client.put(rng.choice(keys), "1", lease=lease)
        source = {key: rng.choice("1112") for key in rng.sample(keys, 12)} | {"/p/n": str(turn)}
        plan = pipeline.plan(
            client, source.items(), prefix="/p/", prune=prune, exclude="optional:*.lock"
        )
        written = {key: value for key, value in source.items() if not key.endswith(".lock")}
        compared, touched = written.keys() | prunable(), rng.choice(keys)
        if rng.random() < 0.6 or not client.delete(touched).deleted:
            client.put(touched, "3", lease=rng.choice([0, lease]))
        doomed = prunable()
        expected = {key: value for key, value in store.contents().items() if key not in doomed}
        try:
            plan.apply(**ANY, if_revision=plan.revision)
            assert touched not in compared | doomed
        except ConflictError:
            assert touched in compared | doomed
            plan.apply(**ANY)
        assert store.contents() == expected | written


def test_a_comparison_reads_one_revision(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interfere(stage: str, *_: object) -> None:
        if stage == "comparing":
            store.client.delete("/p/", prefix=True)

    monkeypatch.setattr(spool, "PIPELINE_PAGE_BYTES", 1)
    store.put(PUBLISHED)
    assert plan_prune(store, progress=interfere).unchanged == 3


def test_busy_keys_of_others_never_conflict(store: StoreUnderTest) -> None:
    lease = store.client.grant(600).id
    stages = []

    def interfere(stage: str, *_: object) -> None:
        stages.append(stage)
        store.client.put(f"/p/f{len(stages)}", "1", lease=lease)
        store.client.put(f"/p/f{len(stages)}.lock", "1")

    plan_prune(store, exclude="*.lock", progress=interfere).apply()
    assert stages.count("writing") == 2  # the start and the end of a single attempt


def test_it_compares_again_five_times(store: StoreUnderTest) -> None:
    def interfere(stage: str, *_: object) -> None:
        if stage == "writing":
            store.client.put("/p/new", "x")

    with pytest.raises(ConflictError, match="each of 6 attempts"):
        plan_prune(store, progress=interfere).apply()
    assert store.contents() == {"/p/new": "x"} and store.client.get("/p/new").version == 6


@on_one_store
def test_safeguards_hold_for_a_repeated_comparison(store: StoreUnderTest) -> None:
    plan = plan_prune(store)
    store.put({"/p/created": "1"})
    with pytest.raises(PipelineError, match="the default limit"):
        plan.apply()


@pytest.mark.parametrize("executed", [False, True])
def test_a_lost_response(
    store: StoreUnderTest, executed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def losing_once(method: Callable) -> Callable:
        def call(*args: Any, **options: Any) -> None:
            if executed:
                method(*args, **options)
            patch.undo()
            raise UncertainError("lost")

        return call

    store.put(STORED)
    before = store.revision
    with monkeypatch.context() as patch:
        patch.setattr(Client, "publish", losing_once(Client.publish))
        patch.setattr(Client, "txn", losing_once(Client.txn))
        result = plan_prune(store).apply(**ANY)
    assert (result.total, result.previous_revision, result.revision) == (3, before, before + 1)
    assert store.contents() == PUBLISHED


@pytest.mark.parametrize("source", [SOURCE, {}])
def test_the_undo_after_a_lost_response_spares_the_writes_of_others(
    store: StoreUnderTest, source: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def losing(method: Callable) -> Callable:
        def call(*args: Any, **options: Any) -> None:
            method(*args, **options)
            store.put({"/p/later": "1"})
            raise UncertainError("lost")

        return call

    store.put(STORED)
    plan = pipeline.plan(store.client, source, prefix="/p/", prune=not source)
    before = store.client.put("/p/earlier" if source else "/earlier", "1").revision
    monkeypatch.setattr(Client, "publish", losing(Client.publish))
    monkeypatch.setattr(Client, "txn", losing(Client.txn))
    result = plan.apply(**ANY)
    assert (result.previous_revision, result.revision) == (before, before + 1)


def test_the_same_call_completes_an_interrupted_import(store: StoreUnderTest) -> None:
    def interrupt(stage: str, *_: object) -> None:
        if stage == "writing":
            raise KeyboardInterrupt

    store.put(STORED)
    options = {"atomic": False, **ANY, "if_revision": store.revision}
    with pytest.raises(KeyboardInterrupt):
        plan_prune(store, progress=interrupt).apply(**options)
    assert store.contents() == STORED | PUBLISHED, "deletions come last"
    assert plan_prune(store).apply(**options).total == 1
    assert store.contents() == PUBLISHED


@on_one_store
def test_max_rate(store: StoreUnderTest) -> None:
    plan = pipeline.plan(store.client, {str(number): "" for number in range(30)})
    begun = time.monotonic()
    result = plan.apply(atomic=False, max_rate=100)
    assert time.monotonic() - begun >= 0.29 and result.revision == plan.revision + 3


@pytest.mark.quick_cases(1)
def test_a_reader_never_sees_half_of_a_publication(store: StoreUnderTest) -> None:
    def publish(turns: range) -> None:
        for turn in turns:
            source = {str(number): str(turn) for number in range(turn, turn + 100)}
            pipeline.plan(store.client, source, prefix="/p/", prune=True).apply()

    publish(range(1))
    with ThreadPoolExecutor() as pool:
        publishing = pool.submit(publish, range(1, 15))
        while not publishing.done():
            seen = store.contents()
            assert len(seen) == 100 and len(set(seen.values())) == 1
        publishing.result()


@on_kvnode
@pytest.mark.slow(seconds=60)
def test_the_largest_publication(store: StoreUnderTest) -> None:
    """It reaches both limits. A watcher with prev_kv and a mirror receive all of it."""
    client, count = store.client, PUBLISH_CHANGES_MAX
    size, rest = divmod(PUBLISH_BYTES_MAX - count * len("/p/000000"), 2 * count)

    def plan(letter: str, count: int, extra: int = 0) -> pipeline.Plan:
        source = {f"{number:06}": letter * size for number in range(count)}
        return pipeline.plan(client, source | {"000000": letter * (size + extra)}, prefix="/p/")

    with pytest.raises(PipelineError, match="atomic=False"):
        plan("a", count + 1).apply()
    first = plan("a", count).apply()
    with pytest.raises(PipelineError, match="atomic=False"):
        plan("b", count, rest + 1).apply()
    with client.watch("/p/", prefix=True, prev_kv=True) as watch, client.mirror("/p/") as mirror:
        changes = mirror.changes()
        assert plan("b", count, rest).apply().revision == first.revision + 1
        events = watch.take()
        next(changes)
        assert len(mirror) == count and {value[:1] for value in mirror.values()} == {b"b"}
    assert len(events) == count and {event.prev_kv.value for event in events} == {b"a" * size}
    assert pipeline.history(client, prefix="/p/", limit=1).revisions[0].changed == count
    back = pipeline.plan_rollback(client, prefix="/p/", to=first.revision).apply()
    assert back.changed == pipeline.plan_revert(client, back.revisions).apply().changed == count


@on_one_store
def test_a_missing_revision_is_refused(store: StoreUnderTest) -> None:
    with pytest.raises(PipelineError, match="if_revision must be a revision"):
        plan_prune(store).apply(if_revision=0)
    result = plan_prune(store).apply(if_revision=store.revision)
    with pytest.raises(PipelineError, match="a revert needs a revision"):
        pipeline.plan_revert(store.client, [])
    assert pipeline.plan_revert(store.client, result.revisions)


@on_one_store
def test_only_a_plan_for_the_present_can_be_saved(store: StoreUnderTest) -> None:
    store.put(STORED)
    revert = pipeline.plan_revert(store.client, store.revision)
    for plan in revert, plan_prune(store, revision=store.revision - 1):
        with pytest.raises(PipelineError, match="can't be saved as a plan"):
            plan.save("plan", **ANY)
    plan_prune(store).save("plan", **ANY)


@on_one_store
@pytest.mark.parametrize(
    ("limit", "needed"), [("PUBLISH_CHANGES_MAX", 3), ("PUBLISH_BYTES_MAX", 28)]
)
def test_a_check_finds_a_change_that_is_too_large(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch, limit: str, needed: int
) -> None:
    store.put(STORED)
    plan = plan_prune(store)
    monkeypatch.setattr(limits, limit, needed)
    plan.check(**ANY)
    monkeypatch.setattr(limits, limit, needed - 1)
    with pytest.raises(PipelineError, match="too large to be atomic"):
        plan.check(**ANY)


@on_one_store
def test_an_unreadable_history_is_not_an_empty_one(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = store.client
    revision = client.put("a").revision
    monkeypatch.setattr(Client, "past_events", Mock(side_effect=CompactedError(revision + 1)))
    with pytest.raises(PipelineError, match="has just been compacted"):
        pipeline.plan_revert(client, revision)
    client.past_events.side_effect = RequestError(Code.PERMISSION_DENIED)
    with pytest.raises(RequestError, match="permission denied"):
        list(deletions_after(client, revision, [pipeline.Change(b"b", b"1")]))


@on_one_store
def test_an_atomic_change_is_not_split_for_a_server_with_lower_limits(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def publish_one(client: Client, puts: dict[bytes, bytes], *args: Any, **options: Any) -> Any:
        if len(puts) > 1:
            raise RequestError(Code.REQUEST_TOO_LARGE)
        return publish(client, puts, *args, **options)

    publish = Client.publish
    monkeypatch.setattr(Client, "publish", publish_one)
    with pytest.raises(PipelineError, match="too large to be atomic on this server"):
        plan_prune(store).apply()
    assert not store.contents()
    plan_prune(store).apply(atomic=False)
    assert store.contents() == PUBLISHED
