"""The option `exclude` in .kvnode.yml protects keys from a prune, as the flag does."""

import json

import pytest

from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files


@pytest.mark.parametrize("saves", [False, True])
def test_the_patterns_of_all_folders_add_to_the_flag(store: StoreUnderTest, saves: bool) -> None:
    store.put({f"/p/{name}/x": "1" for name in ("manual", "team", "flag", "gone")})
    write_files("c", {"a.yml": "a: 1", ".kvnode.yml": "exclude: ['manual/**']"})
    write_files("d", {"b.yml": "b: 1", ".kvnode.yml": "exclude: [team, optional:absent]"})
    source = "c d/b.yml --prefix /p/ --prune --exclude flag --max-deletes 100%"
    store.run(f"diff {source} --save plan", 1)
    store.run("import --plan plan" if saves else f"import {source}")
    assert [*store.contents()] == ["/p/a/a", "/p/b", "/p/flag/x", "/p/manual/x", "/p/team/x"]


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
    names = [f"optional:name{number}" for number in range(64)]
    write_files("c", {"a.yml": "a: 1", ".kvnode.yml": json.dumps({"exclude": names})})
    store.run("import c --prefix /p/ --prune")
    source = "c --prefix /p/ --prune --exclude 'optional:more/*'"
    write_files("c", {"a.yml": "a: 2"})
    if store.is_etcd:
        store.run(f"import {source}")
    else:
        assert "129 patterns to exclude" in store.refused(f"diff {source}", 2)
        assert "129 patterns to exclude" in store.refused(f"import {source}")
        store.run(f"import {source} --no-atomic")
    assert "1 unchanged" in store.run(f"import {source}")
