"""Every public function checks each of its arguments, and explains it in `help()`."""

import asyncio
import inspect
import re
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

import kvnode
from kvnode import AsyncClient, Client, put, value, version
from tests.support.servers.node import Node

CLASSES = [
    getattr(kvnode, style + name)
    for style in ("", "Async")
    for name in (
        "Client",
        "Watch",
        "Mirror",
        "Lease",
        "Lock",
        "Leadership",
        "Election",
        "Transaction",
        "Registration",
    )
]


def public_functions() -> Iterator[Any]:
    yield from (Client.__init__, AsyncClient.__init__)
    for owner in (kvnode, *CLASSES):
        for name, function in inspect.getmembers(owner, inspect.isfunction):
            if not name.startswith("_") and function.__module__.startswith("kvnode"):
                yield function


def parameters(function: Any) -> list[inspect.Parameter]:
    return [
        parameter
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name != "self"
    ]


def test_help_explains_every_parameter_and_the_errors() -> None:
    functions = list(public_functions())
    assert len(functions) > 150
    for function in functions:
        text = inspect.getdoc(function) or ""
        assert text.count("Errors:") == 1, function
        for parameter in parameters(function):
            lines = re.findall(rf"^{parameter.name}: .*", text, re.M)
            assert len(lines) == 1, (function, parameter)
            if parameter.name in ("timeout", "ttl", "seconds"):
                assert " seconds" in lines[0], (function, parameter)


def test_every_argument_is_checked() -> None:
    async def check_all() -> None:
        for function in public_functions():
            if function is kvnode.Mirror.get:  # see MISTAKES
                continue
            owner = [client] if "self" in inspect.signature(function).parameters else []
            for parameter in parameters(function):
                with pytest.raises(
                    TypeError, match=f"argument '{parameter.name}' must be .*not object"
                ):
                    if parameter.kind is parameter.VAR_POSITIONAL:
                        await function(*owner, object())
                    else:
                        await function(*owner, **{parameter.name: object()})

    with Client("http://127.0.0.1:1") as client:
        asyncio.run(check_all())


async def coroutine_function(_: object) -> None:
    pass


MISTAKES: dict[type[Exception], list[Callable[[Any], object]]] = {
    TypeError: [
        lambda client: client.put("port", 8080),
        lambda client: client.put("a", None),
        lambda client: client.put("a", [1, 2]),
        lambda client: client.put("a", "1", lease="7"),
        lambda client: client.put("a", "1", lease=7.5),
        lambda client: client.put("a", "1", lease=True),
        lambda client: client.put("a", "1", timeout="5"),
        lambda client: client.delete(0, prefix=True),
        lambda client: client.delete([], prefix=True),
        lambda client: client.delete("", prefix="false"),
        lambda client: client.delete("a", True),
        lambda client: client.grant("60"),
        lambda client: client.call(True, b""),
        lambda client: setattr(AsyncClient("tcp://a:1"), "timeout", "5"),
        lambda client: client.member_add("http://127.0.0.1:1"),
        lambda client: client.put_batch({"ab": 1}),
        lambda client: client.put_batch(["ab"]),
        lambda client: client.put_batch([("a", 1)]),
        lambda client: client.txn(put("a", "1")),
        lambda client: client.txn(version("a"), then=[put("a")]),
        lambda client: client.txn(then=put("a", "1")),
        lambda client: client.txn(then=[version("a") == 0]),
        lambda client: client.txn(version("a") == 9 and version("b") == 0, then=[put("a")]),
        lambda client: client.lock("a", on_lost=coroutine_function),
        lambda client: client.lock("a").acquire(5),
        lambda client: client.mirror().get(0),
        lambda client: client.transaction(coroutine_function),
        lambda client: client.transaction(lambda txn: txn.put("a", 1)),
        lambda client: value("a") == 1,
        lambda client: version("a") == "1",
        lambda client: Client("https://a:1", credentials=kvnode.Credentials(insecure="no")),
    ],
    ValueError: [
        lambda client: client.put("a", ttl=0),
        lambda client: client.put("a", ttl=5, lease=7),
        lambda client: client.put("a", ttl=5, ignore_lease=True),
        lambda client: client.delete("a", "b", prefix=True),
        lambda client: client.get("a", timeout=float("nan")),
        lambda client: client.get("a", timeout=-1),
        lambda client: client.compact((1 << 64) + 2),
        lambda client: client.member_remove(-1),
        lambda client: client.call(99999, b""),
        lambda client: Client("tcp://a:1", user="ann", password="\udc80"),
        lambda client: client.range("a", sort_order="down"),
        lambda client: client.alarms("CLEAR"),
        lambda client: client.role_grant_permission("role", "ALL", "a"),
        lambda client: client.lock("a").acquire(False, 1),
        lambda client: client.lock("a").acquire(timeout=-2),
    ],
}


def test_mistakes_change_nothing(client: Client) -> None:
    revision = client.put("a", "kept").revision
    for error, mistakes in MISTAKES.items():
        for mistake in mistakes:
            with pytest.raises(error):
                mistake(client)
                pytest.fail(inspect.getsource(mistake))
    assert client.range("a").revision == revision


def test_a_lease_must_be_open(url: str) -> None:
    async def case() -> None:
        async with AsyncClient(url) as client:
            await client.put("a", lease=client.lease())

    with pytest.raises(kvnode.CallerError, match="not open yet"):
        asyncio.run(case())


def test_an_iterator_is_read_in_the_callers_thread(node: Node) -> None:
    with Client(node.endpoint) as client, closing(sqlite3.connect(":memory:")) as database:
        assert client.put_batch(database.execute("SELECT 'a', '1'")).applied == 1
        numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300000)"
        rows = database.execute(f"{numbers} SELECT 'row/' || (i % 250000), i || '' FROM n")
        result = client.put_batch(rows, timeout=60)
        assert (result.applied, result.refused) == (300_000, [])
        assert client.get("row/7").value == b"250007"
