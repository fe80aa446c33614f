"""A command does what was meant, or says what it did instead."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.integration.pipeline.store import StoreUnderTest


def test_a_removed_setting_is_counted(store: StoreUnderTest) -> None:
    store.put({"/p/l/0": "a", "/p/l/1": "b", "/p/l/2": "c", "/p2/x": ""})
    Path("a.yml").write_text("l: [a, c]\nnew: 1")
    source = "a.yml --lists numbered --prefix /p"
    kept = ", 1 other key kept (no --prune), "
    assert kept in store.run(f"diff {source} --save plan -w markdown", 1)
    assert kept in store.run("import --plan plan")
    assert store.run(f"diff {source}").startswith(f"0 to add, 0 to change{kept}3 unchanged")
    for command in "diff", "import":
        assert json.loads(store.run(f"{command} {source} -w json"))["kept"] == 1
    assert "1 deleted" in store.run(f"import {source} --prune")
    assert "0 to delete" in store.run(f"diff {source}")


@pytest.mark.usefixtures("with_users")
def test_no_count_without_permission(store: StoreUnderTest) -> None:
    Path("a.yml").write_text("a: {x: 1}")
    printed = store.run("import a.yml --prefix / --user writer:secret")
    assert "1 added" in printed and "kept" not in printed
