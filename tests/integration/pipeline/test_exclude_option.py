"""The option `exclude` in .kvnode.yml protects keys from a prune, as the flag does."""

from __future__ import annotations

import json

import pytest

from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files


@pytest.mark.parametrize("saves", [False, True])
def test_the_patterns_of_all_folders_add_to_the_flag(store: StoreUnderTest, saves: bool) -> None:
    store.put({f"/p/{name}/x": "1" for name in ("manual", "team", "flag", "gone")})
    write_files("c", {"a.yml": "a: 1", ".kvnode.yml": "exclude: ['manual/**']"})
    write_files("d", {"b.yml": "b: 1", ".kvnode.yml": "exclude: [team, typo]"})
    source = "c d/b.yml --prefix /p/ --prune --exclude flag --max-deletes 100%"
    printed = store.run(f"diff {source} --save plan", 1)
    assert "exclude typo in .kvnode.yml matches no key" in printed and "--exclude" not in printed
    store.run("import --plan plan" if saves else f"import {source}")
    assert [*store.contents()] == ["/p/a/a", "/p/b", "/p/flag/x", "/p/manual/x", "/p/team/x"]


@on_one_store
def test_only_the_flag_gives_a_warning_without_a_prune(store: StoreUnderTest) -> None:
    write_files("c", {"a.yml": "a: 1", ".kvnode.yml": "exclude: [manual, a]"})
    assert "no effect without --prune" in store.run("diff c --exclude manual", 1)
    assert "Warning" not in store.run("validate c") + store.run("import c")


@on_one_store
@pytest.mark.parametrize(
    ("patterns", "reason"),
    [
        (["a"] * 501, "at most 500 patterns to exclude"),
        (["**/" * 40], "at most 3 wildcards"),
        (["a?"], "* is its only wildcard"),
        ("a", "Expected `array`"),
    ],
)
def test_invalid_patterns(store: StoreUnderTest, patterns: object, reason: str) -> None:
    write_files("c", {"a.yml": "a: 1", ".kvnode.yml": json.dumps({"exclude": patterns})})
    printed = store.run("validate c", 6)
    assert "c/.kvnode.yml: " in printed and reason in printed


def test_more_patterns_than_an_atomic_import_allows(store: StoreUnderTest) -> None:
    names = [f"name{number}" for number in range(64)]
    write_files("c", {"a.yml": "a: 1", ".kvnode.yml": json.dumps({"exclude": names})})
    store.run("import c --prefix /p/ --prune")
    source = "c --prefix /p/ --prune --exclude 'more/*'"
    write_files("c", {"a.yml": "a: 2"})
    if store.is_etcd:
        store.run(f"import {source}")
    else:
        assert "129 patterns to exclude" in store.refused(f"diff {source}", 2)
        assert "129 patterns to exclude" in store.refused(f"import {source}")
        store.run(f"import {source} --no-atomic")
    assert "1 unchanged" in store.run(f"import {source}")


@on_one_store
def test_a_mistyped_pattern_lets_a_prune_delete_nothing(store: StoreUnderTest) -> None:
    store.put({"/p/a": "1", "/p/manual/x": "1"})
    write_files(".", {"a.yml": "a: 1"})
    command = "import a.yml --prefix /p/ --prune --exclude manaul"
    assert "but a pattern to exclude matches no key" in store.refused(command)
    assert "1 deleted" in store.run(f"{command} --max-deletes 1")
