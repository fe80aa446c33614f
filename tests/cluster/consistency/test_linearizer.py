"""Checks that the linearizability checker accepts valid histories and rejects invalid ones."""

from typing import Any

import pytest

from tests.support.checkers.events import Event, wrong_events
from tests.support.checkers.linear import OK, OPEN, History
from tests.support.servers.etcd import find, why_missing

Line = dict[str, Any]


@pytest.fixture(autouse=True, scope="module")
def program() -> None:
    if find("linearizer") is None:
        pytest.skip(why_missing())


def line(op: str, at: tuple[int, int], revision: int = 0, **more: Any) -> Line:
    base: Line = {
        "op": op,
        "client": 0,
        "key": "a",
        "value": "",
        "expect": 0,
        "serializable": False,
        "call": at[0],
        "return": at[1],
        "result": OK if at[1] else OPEN,
        "revision": revision,
        "deleted": 0,
        "succeeded": False,
        "shown": op == "get",
        "found": None,
    }
    return base | more


def put(at: tuple[int, int], revision: int = 0, value: str = "v1", **more: Any) -> Line:
    return line("put", at, revision, value=value, **more)


def get(at: tuple[int, int], revision: int, *found: Any, **more: Any) -> Line:
    names = ("value", "version", "created", "modified")
    kv = dict(zip(names, found, strict=True)) if found else None
    return line("get", at, revision, found=kv, **more)


def cas(at: tuple[int, int], revision: int, expect: int, value: str, won: bool) -> Line:
    return line("cas", at, revision, expect=expect, value=value, succeeded=won)


def order(*lines: Line, revision: int = 1) -> str:
    history = History(revision)
    history.lines += lines
    result = history.judge(20)
    assert result is not None
    return str(result["verdict"])


RIGHT: dict[str, list[Line]] = {
    "a put, then a get": [put((10, 20), 2), get((30, 40), 2, "v1", 1, 2, 2)],
    "a get may or may not see a concurrent put": [
        put((10, 40), 2), get((15, 20), 2, "v1", 1, 2, 2), get((11, 39), 1)],
    "two keys in one order": [
        put((10, 50), 3), put((10, 50), 2, "v2", key="b"),
        get((20, 30), 2, "v2", 1, 2, 2, key="b")],
    "a serializable get of the past": [
        put((10, 20), 2), put((30, 40), 3, "v2"),
        get((50, 60), 2, "v1", 1, 2, 2, serializable=True)],
    "an open put that nobody saw": [put((10, 0)), put((20, 30), 2, "v2")],
    "an open put seen late": [
        put((10, 0)), put((20, 30), 2, "v2", key="b"), get((40, 50), 3, "v1", 1, 3, 3)],
    "an open put in a gap": [put((10, 0)), put((20, 30), 3, "v2", key="b")],
    "an open cas that lost, and one that won": [
        put((10, 20), 2), cas((30, 0), 0, 7, "v2", False), cas((30, 0), 0, 2, "v3", False),
        get((60, 70), 3, "v3", 2, 2, 3)],
    "deleted and created again": [
        put((10, 20), 2), line("delete", (30, 40), 3, deleted=1), get((50, 60), 3),
        put((70, 80), 4, "v2"), get((90, 99), 4, "v2", 1, 4, 4)],
    "of two equal cas one wins": [
        put((10, 20), 2), cas((30, 60), 3, 2, "v2", True), cas((30, 60), 3, 2, "v3", False)],
}  # fmt: skip

WRONG: dict[str, list[Line]] = {
    "a stale get": [put((10, 20), 2), get((30, 40), 1)],
    "a stale get of another key": [
        put((10, 20), 2), put((30, 40), 3, "v2", key="b"), get((50, 60), 2, "v1", 1, 2, 2)],
    "a lost put": [put((10, 20), 2), put((30, 40), 2, "v2", key="b")],
    "a lost put at the same revision": [put((10, 20), 2), get((30, 40), 2)],
    "a put executed twice": [put((10, 20), 2), get((30, 40), 3, "v1", 2, 2, 3)],
    "an open put executed twice": [
        put((10, 0)), put((20, 30), 2, "v2", key="b"), put((40, 50), 5, "v3", key="b")],
    "a value that nobody wrote": [put((10, 20), 2), get((30, 40), 2, "v9", 1, 2, 2)],
    "a get goes back": [
        put((10, 90), 2), get((20, 30), 2, "v1", 1, 2, 2), get((40, 50), 1)],
    "both cas win": [
        put((10, 20), 2), cas((30, 60), 3, 2, "v2", True), cas((30, 60), 4, 2, "v3", True)],
    "a cas fails without a conflict": [put((10, 20), 2), cas((30, 40), 2, 2, "v2", False)],
    "a serializable get of the future": [
        put((30, 40), 2), get((10, 20), 2, "v1", 1, 2, 2, serializable=True)],
    "a serializable get of a state that never existed": [
        put((10, 20), 2), put((30, 40), 3, "v2"),
        get((50, 60), 2, "v2", 1, 2, 2, serializable=True)],
    "an open put executed before its call": [
        get((10, 20), 2, "v1", 1, 2, 2), put((30, 0))],
    "a delete that deleted nothing": [put((10, 20), 2), line("delete", (30, 40), 2)],
    "a deleted key is still visible": [
        put((10, 20), 2), line("delete", (30, 40), 3, deleted=1),
        get((50, 60), 3, "v1", 1, 2, 2)],
    "a revision without a write": [put((10, 20), 2), put((30, 40), 4, "v2")],
}  # fmt: skip


@pytest.mark.parametrize("name", RIGHT)
def test_valid_history_is_accepted(name: str) -> None:
    assert order(*RIGHT[name]) == "linearizable"


@pytest.mark.parametrize("name", WRONG)
def test_invalid_history_is_rejected(name: str) -> None:
    assert order(*WRONG[name]) == "illegal"


def test_a_long_history_with_many_open_writes_is_decided() -> None:
    """The same history is rejected once a single response is changed."""
    lines: list[Line] = []
    looks: list[Line] = []
    revision, now = 1, 0
    latest: dict[str, tuple[str, int, int, int]] = {}
    for number in range(6000):
        key, value, now = f"k{number % 7}", f"v{number}", now + 10
        if number % 150 == 3:
            lines.append(put((now, 0), 0, f"o{number}", key=key))
            if number % 300 == 3:  # every other open write is applied immediately
                revision += 1
                _, version, made, _ = latest.get(key, ("", 0, revision, 0))
                latest[key] = (f"o{number}", version + 1, made, revision)
                seen = get((10**6, 10**6 + 1), revision, *latest[key], key=key, serializable=True)
                looks.append(seen)
        elif number % 3:
            revision += 1
            _, version, made, _ = latest.get(key, ("", 0, revision, 0))
            latest[key] = (value, version + 1, made, revision)
            lines.append(put((now - 25, now + 25), revision, value, key=key))
        else:
            lines.append(get((now - 25, now + 25), revision, *latest.get(key, ()), key=key))
    assert order(*lines, *looks) == "linearizable"
    read = next(o for o in lines[4000:] if o["op"] == "get")
    read["found"]["version"] += 1
    assert order(*lines, *looks) == "illegal"


def test_stale_reads_are_counted_without_the_checker() -> None:
    history = History(1)
    history.lines += [
        put((10, 20), 2),
        get((15, 18), 1),
        get((30, 40), 1),
        get((30, 40), 1, serializable=True),
        get((50, 60), 2, "v1", 1, 2, 2),
    ]
    assert [o["call"] for o in history.stale()] == [30]


def test_wrong_events_are_found() -> None:
    right = [Event(2, "a", "v1"), Event(3, "b", "v2"), Event(4, "a", "")]
    writes = [put((10, 20), 2), put((30, 40), 3, "v2", key="b"), line("delete", (5, 6), 4)]
    assert not wrong_events(right, 2, 4, writes)
    assert not wrong_events([*right, Event(5, "a", "late")], 2, 4, writes)
    for events in (
        right[1:],
        right[:2],
        [right[0], right[2]],
        [right[1], right[0], right[2]],
        [right[0], *right],
        [*right[:2], right[1], right[2]],
        [right[0]._replace(value="x"), *right[1:]],
    ):
        assert wrong_events(events, 2, 4, writes), events
