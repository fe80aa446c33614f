"""After an import, no stored key contradicts the settings. testdata/tree.txt has single cases."""

from __future__ import annotations

import gzip
import json
import random
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from kvnode import pipeline
from kvnode.client.reads import pages
from kvnode.pipeline import spool
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files


def random_map(rng: random.Random, depth: int = 0) -> dict[str, Any]:
    def value() -> Any:
        if depth < 2 and rng.random() < 0.5:
            return random_map(rng, depth + 1)
        return rng.choice([1, "x", None, {}, {}, ["x"], ["x", {"a": 1}, "y"]])

    return {name: value() for name in rng.sample(["a", "a-", "b"], rng.randint(1, 2))}


def states(stored: Any, source: Any) -> bool:
    """Returns whether the stored tree has the source's, apart from further names in its maps."""
    if not (isinstance(source, dict) and source):
        return stored == source
    return isinstance(stored, dict) and all(
        name in stored and states(stored[name], value) for name, value in source.items()
    )


@on_one_store
@pytest.mark.parametrize("options", [{}, {"lists": "numbered"}, {"lists": "padded", "exact": True}])
def test_one_version_after_another(
    store: StoreUnderTest, options: dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool, "PIPELINE_PAGE_BYTES", 40)
    monkeypatch.setattr(pages, "_FIRST_LIMIT", 2)
    monkeypatch.setattr(pages, "PAGE_KEYS_MAX", 2)
    rng, outcomes = random.Random(0), set()
    for _ in range(60):
        source = random_map(rng)
        write_files(".", {"a.json": json.dumps(source)})
        plan = pipeline.plan(store.client, "a.json", prefix="/p/", **options)
        try:
            outcomes.add("deleted" if plan.apply(max_deletes="100%").deleted else "written")
        except pipeline.PipelineError as error:
            assert "prune=True" in str(error)
            outcomes.add("refused")
            plan = pipeline.plan(store.client, "a.json", prefix="/p/", prune=True, **options)
            plan.apply(max_deletes="100%")
        pipeline.export(store.client, "out.json", prefix="/p/")
        assert states(json.loads(Path("out.json").read_text()), source)
    assert outcomes == {"written", "deleted", "refused"}


def test_a_bare_name_gets_entries_in_any_store(store: StoreUnderTest) -> None:
    write_files(".", {"a.yml": "proxy:", "b.yml": "proxy: {host: a}"})
    store.run("import a.yml")
    store.run("import b.yml")
    assert store.contents() == {"proxy/host": "a"}


@pytest.mark.usefixtures("with_users")
def test_an_import_needs_no_permission_below_its_keys(store: StoreUnderTest) -> None:
    write_files(".", {"a.yml": "{a: {x: {}}, d: 1}", "b.yml": "{a: {x: {y: 1}}, d: 2}"})
    flags = "--prefix / --user writer:secret"
    store.run(f"import a.yml {flags}")
    assert "1 added, 1 changed, 1 deleted" in store.run(f"import b.yml {flags}")


@on_one_store
def test_a_plan_of_format_3_runs_as_it_was_saved(store: StoreUnderTest) -> None:
    """It may write an excluded key, keep a key that is no item, and have an unused pattern."""
    store.put({"/p/l/0": "a", "/p/l/1": "b"})
    write_files(".", {"a.yml": "{l: [a], manual: 1}"})
    store.run("diff a.yml --prefix /p/ --lists numbered --save plan", 1)
    _, head, *rest = gzip.decompress(Path("plan").read_bytes()).splitlines()
    fields = json.loads(head)
    del fields["outline"], fields["has_skipped"]
    for name, items in {"lists": [b"/p/l"], "exclude": [b"manual", b"unused"]}.items():
        fields[name] = [b64encode(item).decode() for item in items]
    lines = [b"kvnode plan 3", json.dumps(fields).encode(), *rest]
    Path("plan").write_bytes(gzip.compress(b"\n".join(lines)))
    store.put({"/p/l/note": "x"})
    store.run("import --plan plan")
    assert store.contents() == {"/p/l/0": "a", "/p/l/note": "x", "/p/manual": "1"}
