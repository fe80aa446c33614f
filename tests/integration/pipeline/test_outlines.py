"""After an import, no stored key contradicts the settings. testdata/tree.txt has single cases."""

import gzip
import json
import random
import re
from base64 import b64encode
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvnode import pipeline
from kvnode.client.reads import pages
from kvnode.client.recipes.key_codec import TOP, Codec
from kvnode.client.recipes.key_codec import Path as KeyPath
from kvnode.pipeline import Change, spool
from tests.integration.pipeline.store import StoreUnderTest, on_one_store
from tests.support.files.pipeline_sources import write_files

PLAIN_NAMES = ["a", "a-", "b", "2", "404"]
PATH_NAMES = ["/api", "/api/users", "https://r.io"]
Tree = dict[str, Any]


def random_value(rng: random.Random, names: list[str], depth: int) -> Any:
    kind = rng.random() if depth < 3 else 1
    if kind < 0.3:
        chosen = rng.sample(names, rng.randint(1, 2))
        return {name: random_value(rng, names, depth + 1) for name in chosen}
    if kind < 0.55:
        return [random_value(rng, names, depth + 1) for _ in range(rng.randint(1, 3))]
    if kind < 0.6:
        return ["x"] * rng.randint(10, 11)
    return rng.choice([1, "x", None, {}])


def next_version(rng: random.Random, names: list[str], tree: Any, depth: int = 0) -> Any:
    """Like a real edit, it keeps most of the tree."""
    if depth and rng.random() < 0.2:
        return random_value(rng, names, depth)
    if isinstance(tree, list):
        items = [*tree, "x"][: max(1, len(tree) + rng.choice([-1, 0, 1]))]
        return [
            next_version(rng, names, item, depth + 1) if item != "x" else item for item in items
        ]
    if not isinstance(tree, dict):
        return tree
    kept = {name: value for name, value in tree.items() if rng.random() < 0.8}
    if not kept or rng.random() < 0.3:
        kept[rng.choice(names)] = random_value(rng, names, depth + 1)
    return {name: next_version(rng, names, value, depth + 1) for name, value in kept.items()}


def states(stored: Any, source: Any) -> bool:
    """Returns whether the stored tree has the source's, apart from further names in its maps."""
    if not (isinstance(source, dict) and source):
        return stored == source
    return isinstance(stored, dict) and all(
        name in stored and states(stored[name], value) for name, value in source.items()
    )


def has_names(stored: Any, source: Any, lists: str) -> bool:
    """Like `states` for --skip-existing, which may keep any value, and a list's further items."""
    if isinstance(source, list) and lists != "json":
        is_long_enough = isinstance(stored, list) and len(stored) >= len(source)
        return is_long_enough and all(
            has_names(stored[number], item, lists) for number, item in enumerate(source)
        )
    if not (isinstance(source, dict) and source):
        return True
    return isinstance(stored, dict) and all(
        name in stored and has_names(stored[name], value, lists) for name, value in source.items()
    )


def unpadded(key: bytes) -> bytes:
    return re.sub(rb"/0(?=\d)", b"/", key)


class Model:
    """Knows where each key has come from, which the importer must find out from the store."""

    def __init__(self, codec: Codec) -> None:
        self.codec = codec
        self.items: set[bytes] = set()  # the keys of the items that any version has had

    def nodes(self, tree: Any, path: KeyPath = TOP) -> Iterator[tuple[bytes, Any, bool]]:
        """Yields the key and the value of each node, and whether it is an item."""
        is_list = isinstance(tree, list) and self.codec.lists != "json"
        children: Iterable[tuple[KeyPath, Any]] = ()
        if is_list:
            children = zip(self.codec.items(path, len(tree)), tree, strict=True)
        elif isinstance(tree, dict):
            children = ((self.codec.child(path, name.encode()), tree[name]) for name in tree)
        for own, value in children:
            yield self.codec.key(own), value, is_list
            yield from self.nodes(value, own)

    def check_deletion(self, change: Change, source: Tree, was_counted: bool) -> None:
        nodes = {key: value for key, value, _ in self.nodes(source)}
        if change.key in nodes and change.previous in (b"{}", b"null"):
            return
        items = [key for key in self.items if (change.key + b"/").startswith(key + b"/")]
        assert items, f"{change.key} was never in a list"
        if not was_counted:
            # The number of an item is past the end, or its key has only got another width.
            lost = {unpadded(key) for key in (change.key, *items)} - set(map(unpadded, nodes))
            is_renamed = unpadded(change.key) not in lost
            lists = {unpadded(key) for key, value in nodes.items() if isinstance(value, list)}
            assert is_renamed or any(
                item in lost and item.rpartition(b"/")[0] in lists for item in map(unpadded, items)
            )

    def note_import(self, source: Tree) -> None:
        self.items |= {key for key, _, is_item in self.nodes(source) if is_item}


def publish(store: StoreUnderTest, model: Model, source: Tree, **options: Any) -> str:
    """Adds the flags that the errors name, checks the deletions, and returns the outcome."""
    plan = pipeline.plan(store.client, "a.json", prefix="/p/", **options)
    deletions = [change for change in plan.changes() if change.action == "deleted"]
    assert not (deletions and options["skip_existing"])
    outcome = "shortened" if deletions else "written"
    try:
        with patch("kvnode.pipeline.deletion_limits._default_limit", return_value=0):
            plan.apply(atomic=False)
    except pipeline.PipelineError as error:
        outcome = "refused" if "prune=True" in str(error) else "limited"
        assert outcome == "refused" or "max_deletes" in str(error)
        plan = pipeline.plan(
            store.client, "a.json", prefix="/p/", prune=outcome == "refused", **options
        )
        plan.apply(max_deletes="100%", atomic=False)
    for change in deletions:
        model.check_deletion(change, source, was_counted=outcome != "shortened")
    model.note_import(source)
    return outcome


@pytest.mark.parametrize("store", ["grpc", "etcd"], indirect=True)
@pytest.mark.parametrize(
    ("lists", "exact"), [("json", False), ("numbered", False), ("padded", False), ("padded", True)]
)
def test_one_version_after_another(
    store: StoreUnderTest, lists: str, exact: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool, "PIPELINE_PAGE_BYTES", 200)
    monkeypatch.setattr(pages, "_FIRST_LIMIT", 4)
    monkeypatch.setattr(pages, "PAGE_KEYS_MAX", 4)
    # Without metadata, only an exact import can bring a slash in a name back.
    names = PLAIN_NAMES + (PATH_NAMES if exact or not store.is_etcd else [])
    layout = {"lists": lists, "exact": exact}
    rng, outcomes = random.Random(0), set()
    model = Model(Codec(b"/p/", exact, lists))
    source: Tree = {}
    for _ in range(60):
        source = next_version(rng, names, source)
        skip_existing = rng.random() < 0.2
        write_files(".", {"a.json": json.dumps(source)})
        outcomes.add(publish(store, model, source, skip_existing=skip_existing, **layout))

        pipeline.export(store.client, "out.json", prefix="/p/", **layout)
        with store.client.mirror("/p/") as mirror:
            stored = mirror.nested(**layout)
        assert stored == json.loads(Path("out.json").read_text())
        assert has_names(stored, source, lists) if skip_existing else states(stored, source)

        # A table's rows go into a map, or under a name that a later version may use.
        name = rng.choice(PLAIN_NAMES)
        if (
            rng.random() < 0.3
            and isinstance(stored.get(name, {1: 1}), dict)
            and stored.get(name, 1)
        ):
            rows = [(f"{name}/{number}", "7") for number in (1001, 1002)]
            pipeline.plan(store.client, rows, prefix="/p/").apply()
    assert outcomes >= {"written", "shortened", "refused"} | (
        {"limited"} if lists != "json" else set()
    )


def test_a_bare_name_gets_entries_in_any_store(store: StoreUnderTest) -> None:
    write_files(".", {"a.yml": "proxy:", "b.yml": "proxy: {host: a}"})
    store.run("import a.yml")
    store.run("import b.yml")
    assert store.contents() == {"proxy/host": "a"}


def test_another_spelling_is_found_beyond_a_large_table(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "_FIRST_LIMIT", 4)
    rows = {f"Prices/{number}": "1" for number in range(100)}
    pipeline.plan(store.client, rows | {"db.host": "old", "z": "1"}, prefix="/p/").apply()
    with patch.object(store.client, "range", wraps=store.client.range) as read:
        plan = pipeline.plan(store.client, {"db": {"host": "new"}}, prefix="/p/")
    assert sum(call.args[0].startswith(b"/p/Prices") for call in read.call_args_list) == 0
    with pytest.raises(pipeline.PipelineError, match=r"db\.host: the source spells it /p/db/host"):
        plan.check()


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


def test_rows_are_no_items_in_any_store(store: StoreUnderTest) -> None:
    store.put({f"/p/users/{number}": "row" for number in (1, 2, 3)})
    write_files(".", {"a.yml": "users: [admin]"})
    command = "import a.yml --prefix /p/ --lists numbered --max-deletes 0"
    assert "add --prune" in store.refused(command)
    assert "3 of 3 keys would be deleted" in store.refused(f"{command} --prune")
