"""A numbered list owns its items, so an import deletes the former ones without --prune."""

import random

import pytest

from kvnode import pipeline
from kvnode.client.reads import pages
from kvnode.pipeline import spool
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

FLAGS = "a.yml --prefix /p/ --lists numbered"
THREE = {"/p/admins/0": "ann", "/p/admins/1": "bob", "/p/admins/2": "eve"}
TWO = {"/p/admins/0": "ann", "/p/admins/1": "bob"}


def shorten(store: StoreUnderTest, text: str = "admins: [ann, bob]") -> None:
    write_files(".", {"a.yml": "admins: [ann, bob, eve]"})
    store.run(f"import {FLAGS}")
    write_files(".", {"a.yml": text})


@pytest.mark.smoke
def test_only_the_former_items_go(store: StoreUnderTest) -> None:
    others = {"/p/admins.2": "1", "/p/admins-2": "1", "/p/admins2/5": "1", "/p/other": "1"}
    shorten(store)
    store.put(others)
    assert "1 to delete, 4 other keys kept" in store.run(f"diff {FLAGS}", 1)
    printed = store.run(f"import {FLAGS}")
    assert "1 deleted, 4 other keys kept" in printed
    assert store.contents() == TWO | others
    store.run(f"diff {FLAGS}")
    store.undo(printed)
    assert store.contents() == THREE | others


@on_one_store
def test_an_item_inherits_no_field_of_the_one_that_it_replaces(store: StoreUnderTest) -> None:
    write_files(".", {"a.yml": "users: [{name: ann, admin: true}, {name: bob}]"})
    store.run(f"import {FLAGS}")
    write_files(".", {"a.yml": "users: [{name: bob}]"})
    store.run(f"import {FLAGS}")
    assert store.contents() == {"/p/users/0/name": "bob"}


@on_one_store
@pytest.mark.parametrize(("length", "free"), [(14, 10), (100, 20)])
def test_a_list_may_get_only_slightly_shorter(
    store: StoreUnderTest, length: int, free: int
) -> None:
    def write(count: int) -> None:
        write_files(".", {"a.properties": "".join(f"allow[{n}]=x\n" for n in range(count))})

    command = "import a.properties --prefix /p/"
    write(length)
    store.run(command)
    write(length - free - 1)
    assert f"use --max-deletes {free + 1}" in store.refused(command)
    write(length - free)
    assert f"use --max-deletes {free}" in store.refused(f"{command} --max-deletes {free - 1}")
    assert f"{free} deleted" in store.run(command)


@on_one_store
def test_an_empty_list_loses_all_items(store: StoreUnderTest) -> None:
    shorten(store, "admins: []")
    assert "add --allow-empty and --max-deletes 3" in store.refused(f"import {FLAGS}")
    write_files(".", {"a.yml": "admins: []\nport: 80"})
    store.run(f"import {FLAGS} --max-deletes 3")
    assert store.contents() == {"/p/port": "80"}


@on_one_store
def test_a_null_in_place_of_a_list_leaves_no_items(store: StoreUnderTest) -> None:
    shorten(store, "admins:")
    store.run(f"import {FLAGS} --max-deletes 3")
    assert store.contents() == {"/p/admins": ""}
    store.client.delete("/p/admins")
    shorten(store, "admins: [ann]\nport: 80")
    write_files(".", {"b.yml": "admins: null"})
    store.run(f"import {FLAGS} b.yml --override --max-deletes 3")
    assert store.contents() == {"/p/port": "80"}


@on_one_store
def test_the_first_item_replaces_the_key_of_an_empty_list(store: StoreUnderTest) -> None:
    for text in "l: []\nl-1: []\nz: 1", "l: [a]\nl-1: []\nz: 1":
        write_files(".", {"a.yml": text})
        store.run(f"import {FLAGS} --exact")
    assert [*store.contents()] == ["/p/l-1", "/p/l/0", "/p/z"]


@on_one_store
def test_excluded_and_leased_items_stay(store: StoreUnderTest) -> None:
    shorten(store)
    store.client.put("/p/admins/3", "leased", lease=store.client.grant(600).id)
    assert "Warning" not in store.refused(f"import {FLAGS} --exclude admins/2", 0)
    write_files("c", {"a.yml": "admins: [ann, bob]", ".kvnode.yml": "exclude: [admins/2]"})
    store.refused("import c --no-file-names --prefix /p/ --lists numbered", 0)


@on_one_store
def test_no_item_goes_if_the_source_may_be_incomplete(store: StoreUnderTest) -> None:
    shorten(store)
    store.refused(f"import {FLAGS} --skip-existing", 0)
    piped = "import - --format yaml --prefix /p/ --lists numbered"
    assert "a pipe that breaks" in store.refused(piped, stdin="admins: [ann, bob]")
    write_files(".", {"prod.yml": "", "b.jsonl": '{"key": "no value"}'})
    assert "prod.yml" in store.refused(f"import {FLAGS} prod.yml --override", 3)
    store.refused(f"import {FLAGS} b.jsonl --on-error skip", 3)


def test_a_saved_plan_deletes_only_the_items_that_were_reviewed(store: StoreUnderTest) -> None:
    shorten(store)
    store.run(f"diff {FLAGS} --save plan", 1)
    store.put({"/p/admins/3": "new"})
    assert "/p/admins/3: created" in store.refused("import --plan plan")
    store.client.delete("/p/admins/3")
    store.run("import --plan plan")
    assert store.contents() == TWO
    store.refused("import --plan plan", 0)


@on_one_store
def test_random_lists_against_a_model(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Tiny pages end before, inside and after the items of each list."""
    monkeypatch.setattr(spool, "PIPELINE_PAGE_BYTES", 40)
    monkeypatch.setattr(pages, "_FIRST_LIMIT", 2)
    monkeypatch.setattr(pages, "PAGE_KEYS_MAX", 2)
    rng = random.Random(0)
    foreign = {key: "kept" for key in ("/p/a-", "/p/a0", "/p/aa/1", "/p/b.x", "/p/d/1")}
    store.put(foreign)

    def item(depth: int) -> object:
        if depth > 1 or rng.random() < 0.5:
            return rng.choice("xy")
        return rng.choice([items(depth + 1), {name: item(depth + 1) for name in "mn"}])

    def items(depth: int) -> list:
        return [item(depth) for _ in range(rng.choice([0, 1, 2, 3] if depth else [0, 1, 3, 12]))]

    def flat(data: object, key: str) -> dict:
        if isinstance(data, str):
            return {key: data}
        children = data.items() if isinstance(data, dict) else enumerate(data)
        return {k: v for name, child in children for k, v in flat(child, f"{key}/{name}").items()}

    for _ in range(15):
        data = {"a": items(0), "b": items(0), "bb": "1", "c": items(0)}
        plan = pipeline.plan(store.client, data, prefix="/p/", lists="numbered")
        plan.apply(max_deletes="100%")
        assert store.contents() == flat(data, "/p") | foreign
        assert plan.kept == len(foreign)
