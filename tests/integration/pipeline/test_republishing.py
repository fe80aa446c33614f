"""A program reads `nested()`, changes one name, and publishes the data again."""

from typing import Any

import pytest

from kvnode import pipeline
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

TREE = """
name: shop
password: "null"
version: 1.10
debug: False
/api: {pin: "80", timeout: }
labels: {example.org/team: web, 80: http, a~b: c}
admins: [ann, bob, eve]
jobs: [{name: a, ports: [1, 2]}, {name: b, env: {}}]
long: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
"""
LAYOUTS = [
    "",
    "--lists numbered",
    "--lists padded",
    "--json-depth 1",
    "--json-depth 2 --lists numbered",
    "--exact",
    "--exact --lists padded",
]


def imported(store: StoreUnderTest, text: str, flags: str = "", name: str = "a.yml") -> dict:
    write_files(".", {name: text})
    store.run(f"import {name} --prefix /p/ {flags}")
    return nested(store)


def nested(store: StoreUnderTest) -> dict:
    with store.client.mirror("/p/") as mirror:
        return mirror.nested()


def changed_names(store: StoreUnderTest, data: Any, **options: Any) -> set[str]:
    """Publishes data, and returns the first part of each key that has changed."""
    plan = pipeline.plan(store.client, data, prefix="/p/", **options)
    names = {change.key.decode().split("/")[2] for change in plan.changes()}
    plan.apply()
    return names


@on_one_store
@pytest.mark.parametrize("flags", LAYOUTS)
def test_only_the_changed_name_changes(store: StoreUnderTest, flags: str) -> None:
    data = imported(store, TREE, flags)
    assert not changed_names(store, data, prune=True)
    for change in (
        {"name": "null"},
        {"admins": ["ann"]},
        {"long": [*range(12)]},
        {"jobs": [{"name": "a", "ports": [1]}]},
        {"version": "1.10"},
    ):
        data |= change
        assert changed_names(store, data) == change.keys()
        assert nested(store) == data


@on_one_store
@pytest.mark.parametrize("flags", ["", "--exact"])
@pytest.mark.parametrize("more", ["", '/api: "true"\nexample.org/team: web'])
def test_data_that_has_only_texts(store: StoreUnderTest, flags: str, more: str) -> None:
    data = imported(store, f'name: shop\npassword: "null"\npin: "80"\n{more}', flags)
    for change in {"name": "store"}, {"pin": "81"}:
        data |= change
        assert changed_names(store, data) == change.keys()
        assert nested(store) == data


@on_one_store
def test_values_without_types_keep_their_spelling(store: StoreUnderTest) -> None:
    data = imported(store, "DEBUG=False\nPROXY=NULL\nPORT=80\nRATE=1.10", name="a.env")
    assert changed_names(store, data | {"PORT": 81}) == {"PORT"}


@on_one_store
def test_a_put_after_an_exact_import_stays_as_it_is(store: StoreUnderTest) -> None:
    imported(store, TREE, "--exact")
    store.put({"/p/host": "db"})
    assert changed_names(store, nested(store) | {"name": "store"}) == {"name"}
    assert store.contents()["/p/name"] == '"store"'


@on_one_store
def test_the_layout_that_a_program_names_wins(store: StoreUnderTest) -> None:
    data = imported(store, "admins: [ann]\nname: shop", "--lists numbered")
    pipeline.plan(store.client, data, prefix="/p/", lists="json", prune=True).apply()
    assert store.contents() == {"/p/admins": '["ann"]', "/p/name": "shop"}
    pipeline.plan(store.client, data, prefix="/p/", exact=True).apply()
    assert store.contents()["/p/name"] == '"shop"'


@on_one_store
def test_the_layout_of_other_keys_is_not_copied(store: StoreUnderTest) -> None:
    imported(store, "b: [1, 2, 3]", "--exact --lists numbered")
    pipeline.plan(store.client, {"a": ["x"], "c": "y"}, prefix="/p/").apply()
    assert store.contents().items() >= {("/p/a", '["x"]'), ("/p/c", "y")}


@on_one_store
def test_pairs_replace_the_types(store: StoreUnderTest) -> None:
    data = imported(store, 'pin: "80"')
    assert changed_names(store, data.items()) == {"pin"}
    assert nested(store) == {"pin": 80}


@on_one_store
@pytest.mark.parametrize("text", ["name: shop", "name: shop\nport: 80"])
def test_an_unchanged_key_keeps_its_lease(store: StoreUnderTest, text: str) -> None:
    lease = store.client.grant(600).id
    store.client.put("/p/leader", "a", lease=lease)
    data = imported(store, text) | {"name": "store"}
    assert "keeps its lease" in pipeline.plan(store.client, data, prefix="/p/").notes[0]
    assert changed_names(store, data, prune=True) == {"name"}
    assert store.client.range("/p/leader").kvs[0].lease == lease
    assert changed_names(store, data | {"leader": "b"}) == {"leader"}
    assert not store.client.range("/p/leader").kvs[0].lease


@on_one_store
@pytest.mark.parametrize("text", ["80", "true", "null", "[1]"])
def test_a_text_without_metadata_stays_a_text(store: StoreUnderTest, text: str) -> None:
    data = imported(store, "a: x\nb: y") | {"b": text}
    assert changed_names(store, data) == {"b"}
    assert nested(store) == data
