"""Checks the table of trees, and generates its numbers for Cython."""

from kvnode.base import trees
from kvnode.base.trees import HASHED_TREES, TREE_COUNT, TREES
from tests.support.checkers import tables
from tests.support.paths import ROOT


def test_numbers_for_cython() -> None:
    numbers = {f"TREE_{info.name.upper()}": tree for tree, info in TREES.items()}
    numbers["TREE_COUNT"] = TREE_COUNT
    assert numbers == {name: getattr(trees, name) for name in numbers}
    lines = [f"    {name} = {number}" for name, number in numbers.items()]
    tables.check(ROOT / "kvnode/_core/storage/store.pxd", "trees", ["cdef enum:", *lines])


def test_trees_are_numbered_in_the_order_of_their_formats() -> None:
    assert list(TREES) == list(range(TREE_COUNT))
    formats = [info.since_format for info in TREES.values()]
    assert formats == sorted(formats)


def test_hash_covers_the_same_trees_as_in_earlier_releases() -> None:
    names = [TREES[tree].name for tree in HASHED_TREES]
    assert names == ["revs", "meta", "leases", "sessions", "auth"]


def test_the_design_page_lists_each_tree() -> None:
    page = (ROOT / "docs/internals/storage.md").read_text()
    assert [info.name for info in TREES.values() if f"| {info.name.upper()} |" not in page] == []
