"""`kvnode revert` undoes its revisions, and nothing else."""

import random

import pytest

from kvnode import delete, pipeline, put
from kvnode.pipeline import ConflictError, sorter, spool
from tests.integration.pipeline.losses import Loss, losing
from tests.integration.pipeline.store import StoreUnderTest, on_one_store

STORED = {"/p/changed": "old", "/p/deleted": "old", "/p/same": "1"}
IMPORT = "import - --format env --prefix /p/ --prune --max-deletes 1"
SOURCE = "added=new\nchanged=new\nsame=1"


@pytest.mark.smoke
def test_the_undo_leaves_what_others_wrote_since(store: StoreUnderTest) -> None:
    store.put(STORED)
    printed = store.run(IMPORT, stdin=SOURCE)
    assert f"To undo: kvnode revert {store.revision} --prefix /p/ --digest " in printed
    theirs = {"/p/team/a": "1", "/p/same": "2"}
    store.put(theirs)
    imported = store.contents()
    undone = store.undo(printed)
    assert "1 added, 1 changed, 1 deleted, 0 unchanged" in undone
    assert store.contents() == STORED | theirs
    assert "0 added, 0 changed, 0 deleted, 3 unchanged" in store.undo(printed)
    store.undo(undone)
    assert store.contents() == imported


def test_keys_without_a_common_folder(store: StoreUnderTest) -> None:
    printed = store.run("import - --format env", stdin="a=1\nb=1")
    assert f"To undo: kvnode revert {store.revision} --digest " in printed
    store.put({"c": "1"})
    store.undo(printed)
    assert store.contents() == {"c": "1"}


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize(
    ("key", "value"), [("added", "x"), ("changed", "x"), ("changed", None), ("deleted", "x")]
)
def test_a_key_that_has_changed_since_refuses_it(
    store: StoreUnderTest, key: str, value: str | None, atomic: bool
) -> None:
    store.put(STORED)
    store.run(IMPORT, stdin=SOURCE)
    revision = store.revision
    plan = pipeline.plan_revert(
        store.client,
        revision,
        exclude=[f"/p/{other}" for other in ("added", "changed", "deleted") if other != key],
    )
    store.client.txn(then=[put(f"/p/{key}", value) if value else delete(f"/p/{key}")])
    with pytest.raises(ConflictError):
        plan.apply(atomic=atomic)
    assert f"\nthe key /p/{key}: " in store.refused(f"revert {revision}")
    store.run(f"revert {revision} --prefix /p/ --exclude {key}")
    assert store.contents().get(f"/p/{key}") == value and store.revision == revision + 2


def test_the_undo_of_many_revisions_skips_those_of_others(store: StoreUnderTest) -> None:
    store.put(STORED)
    start = store.revision
    with losing(store, Loss("nothing", meanwhile=lambda rival: rival.put("/p/theirs", "1"))) as url:
        printed = store.run(f"{IMPORT} --no-atomic --endpoints {url}", stdin=SOURCE)
        assert f"revert {start + 1} {start + 3} --prefix /p/ --no-atomic " in printed
    store.run(f"revert {start + 1} {start + 3} --prefix /p/ --no-atomic")
    assert store.contents() == STORED | {"/p/theirs": "1"}


def test_the_error_says_that_all_changed_keys_are_excluded(store: StoreUnderTest) -> None:
    revision = store.client.put("/p/a", "1").revision
    printed = store.refused(f"revert {revision} --prefix /p/ --exclude a")
    assert "nothing to revert: every key that was changed is excluded" in printed


def test_a_prefix_limits_it(store: StoreUnderTest) -> None:
    revision = store.client.txn(then=[put("/p/a", "1"), put("/p2/a", "1")]).revision
    assert "nothing to revert" in store.refused(f"revert {revision} --prefix /typo/")
    assert "1 to delete" in store.refused(f"revert {revision} --prefix /p --dry-run", 0)
    store.refused(f"revert {revision} --max-deletes 1")
    store.run(f"revert {revision} --prefix /p")
    assert store.contents() == {"/p2/a": "1"}


def test_after_a_compaction_it_names_the_oldest_revision_that_works(store: StoreUnderTest) -> None:
    older, compacted, newer = (store.client.put("a", value).revision for value in "123")
    store.client.compact(compacted)
    for revisions in older, compacted, f"{older}-{newer}":
        assert f"only revision {newer} and later" in store.refused(f"revert {revisions}")
    store.run(f"revert {newer}")
    assert store.contents() == {"a": "2"}


@pytest.mark.parametrize("ended", [False, True])
def test_a_key_gets_its_lease_back(store: StoreUnderTest, ended: bool) -> None:
    lease = store.client.grant(600).id
    store.client.put("a", "theirs", lease=lease)
    printed = store.run("import - --format env", stdin="a=1")
    if ended:
        store.client.revoke(lease)
    assert ("lease that has ended" in store.undo(printed)) == ended
    assert [(kv.value, kv.lease) for kv in store.client.range("a").kvs] == (
        [] if ended else [(b"theirs", lease)]
    )


@on_one_store
@pytest.mark.parametrize("wrong", ["5", b"5", 5.0, True, ["5"]])
def test_a_revision_must_be_a_number(store: StoreUnderTest, wrong: object) -> None:
    with pytest.raises(TypeError, match="must be an int"):
        pipeline.plan_revert(store.client, wrong)


@on_one_store
def test_random_histories_against_a_model(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The model undoes the chosen revisions one by one, the newest first."""
    monkeypatch.setattr(sorter, "PIPELINE_RUN_BYTES", 500)
    monkeypatch.setattr(spool, "PIPELINE_PAGE_BYTES", 60)
    rng, outcomes = random.Random(1), set()
    for turn in range(30):
        states = {store.revision: store.contents()}
        for step in range(4):
            first, other = rng.sample("abcdefgh", 2)
            revision = store.client.txn(then=[put(first, f"{turn}.{step}"), delete(other)]).revision
            states[revision] = store.contents()
        chosen = sorted(rng.sample(list(states)[1:], 2), reverse=True)
        expected, clean = store.contents(), True
        for revision in chosen:
            before, after = states[revision - 1], states[revision]
            for key in "abcdefgh":
                if before.get(key) != after.get(key):
                    clean &= expected.pop(key, None) == after.get(key)
                    expected |= {key: before[key]} if key in before else {}
        try:
            pipeline.plan_revert(store.client, chosen).apply()
            assert store.contents() == expected
        except ConflictError:
            assert not clean
        outcomes.add(clean)
    assert outcomes == {True, False}
