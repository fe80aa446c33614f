"""Whoever overwrites a change sees its author, its time and its message."""

import json
import re
from pathlib import Path

import pytest

from kvnode import pipeline
from tests.integration.pipeline.store import StoreUnderTest, on_etcd, on_kvnode, on_one_store

SOURCE = "a.yml --prefix /p/ --prune --max-deletes 100%"
BY = r"by 127.0.0.1 \(unverified\), [-0-9:. ]+ UTC"
HOSTILE = "x\n```\n@all [a](b) <img>\r\x1b[2J\u202e\n::error::a ##[error]b"


def fix(store: StoreUnderTest, message: str, *names: str) -> int:
    data = {name: message for name in names}
    return pipeline.plan(store.client, data, prefix="/p/").apply(message=message).revision


def overwritten(printed: str) -> list[str]:
    return re.findall(r"(?m)^! overwrites (.*)", printed)


@on_kvnode
@pytest.mark.parametrize(
    ("command", "status"),
    [
        (f"diff {SOURCE}", 1),
        (f"diff {SOURCE} -w markdown", 1),
        (f"import {SOURCE} --dry-run", 0),
        (f"import {SOURCE}", 0),
        (f"import {SOURCE} --no-atomic", 0),
        ("import --plan saved", 0),
    ],
)
def test_each_revision_is_shown_once(store: StoreUnderTest, command: str, status: int) -> None:
    first, second = fix(store, "INC-1", "a", "b", "gone"), fix(store, "INC-2", "extra")
    fix(store, "stays", "same")
    Path("a.yml").write_text("{a: 1, b: 2, new: 3, same: stays}")
    store.run(f"diff {SOURCE} --save saved", 1)
    newer, older = overwritten(store.run(command, status))
    assert re.fullmatch(f"/p/extra from revision {second} {BY}: INC-2", newer)
    assert re.fullmatch(f"/p/a and 2 more from revision {first} {BY}: INC-1", older)


@on_one_store
def test_the_revisions_of_one_load_share_a_line(store: StoreUnderTest) -> None:
    *_, last = (fix(store, "load", name) for name in "bac")
    fix(store, "INC-1", "d")
    Path("a.yml").write_text("{a: 1, b: 2, c: 3}")
    _, load = overwritten(store.run(f"diff {SOURCE}", 1))
    assert re.fullmatch(f"/p/a and 2 more from 3 revisions up to {last} {BY}: load", load)


@on_one_store
@pytest.mark.parametrize(("command", "status"), [("diff", 1), ("import", 0)])
def test_json_has_the_message_as_it_is(store: StoreUnderTest, command: str, status: int) -> None:
    revision = fix(store, HOSTILE, "a", "b")
    Path("a.yml").write_text("a: 1")
    printed = store.run(f"{command} {SOURCE} -w json", status)
    [row] = json.loads(printed)["overwritten"]
    assert (row["revision"], row["message"]) == (revision, HOSTILE)
    assert (row["first_key"], row["keys"], row["author"]) == ("/p/a", 2, "127.0.0.1")
    assert "##" not in printed


@on_one_store
@pytest.mark.parametrize(
    ("command", "status"), [("diff", 1), ("diff -w markdown", 1), ("import", 0)]
)
def test_a_message_stays_text(store: StoreUnderTest, command: str, status: int) -> None:
    fix(store, HOSTILE, "a")
    Path("a.yml").write_text("a: 1")
    printed = store.run(f"{command} {SOURCE}", status)
    [line] = overwritten(printed)
    assert line.endswith(r"x\n```\n@all [a](b) <img>\r\x1b[2J\u202e\n::error::a #\x23[error]b")
    if "markdown" in command:
        _, block, after = re.split(r"(?m)^```.*", printed)
        assert line in block and not after.strip()


@on_one_store
def test_a_fix_after_the_planning_is_reported(store: StoreUnderTest) -> None:
    fix(store, "old", "a")
    plan = pipeline.plan(store.client, {"a": "1"}, prefix="/p/")
    fix(store, "INC-4711", "a")
    assert [each.stamp.message for each in plan.overwritten()] == ["old"]
    assert [each.stamp.message for each in plan.apply().overwritten] == ["INC-4711"]


@on_one_store
def test_a_message_outlives_a_compaction(store: StoreUnderTest) -> None:
    fix(store, "INC-4711", "a")
    plan = pipeline.plan(store.client, {"a": "1"}, prefix="/p/")
    store.client.compact(fix(store, "later", "b"))
    assert [each.stamp.message for each in plan.overwritten()] == ["INC-4711"]


@on_one_store
def test_a_long_list_says_what_it_leaves_out(store: StoreUnderTest) -> None:
    for number in range(101):
        store.run(f"put /p/{number}{'k' * 900} v -m INC-{number}")
    Path("a.yml").write_text("a: 1")
    assert len(overwritten(store.run(f"diff {SOURCE}", 1))) == 101
    comment = store.run(f"diff {SOURCE} -w markdown", 1)
    assert len(comment) < 65_536 and overwritten(comment)[0].endswith("INC-100")
    assert overwritten(comment)[-1] == "keys from 71 older revisions, which are not shown"
    assert "1 older" in overwritten(store.run(f"import {SOURCE}"))[-1]


@on_one_store
def test_a_rollback_shows_them_but_not_a_look_at_the_past(store: StoreUnderTest) -> None:
    before = fix(store, "old", "a")
    fix(store, "INC-4711", "a")
    assert not overwritten(store.run(f"diff --prefix /p/ --at {before}", 1))
    [line] = overwritten(store.run(f"rollback --prefix /p/ --at {before}"))
    assert line.endswith("INC-4711")


@on_etcd
def test_etcd_knows_no_authors(store: StoreUnderTest) -> None:
    store.put({"/p/a": "fix"})
    Path("a.yml").write_text("a: 1")
    assert not overwritten(store.run(f"import {SOURCE}"))
