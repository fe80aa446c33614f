"""Where `exec` and `render` get their keys: from several prefixes, and through DNS."""

from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from kvnode import Client, put
from kvnode.base.errors import ConfigError
from kvnode.sidecar.prefixes import read_prefixes
from tests.integration.pipeline.store import StoreUnderTest
from tests.support.clients.styles import Target


def test_several_prefixes_and_their_cache(store: StoreUnderTest, become: Mock) -> None:
    def started(flags: str) -> list[bytes]:
        store.run(f"exec {flags} -- true")
        return [become.call_args.args[1][name] for name in (b"A", b"B")]

    store.put({"/shared/a": "1", "/shared/b": "1", "/own/b": "2"})
    down = "--cache c --endpoints 127.0.0.1:1 --command-timeout 20ms"
    assert started("--prefix /own --prefix /shared") == [b"1", b"1"]
    assert started("--prefix /shared --prefix /own --cache c") == [b"1", b"2"]
    assert started(f"--prefix /shared --prefix /own {down}") == [b"1", b"2"]
    assert "it holds the prefix" in store.run(f"exec --prefix /shared {down} -- true", 1)
    assert "no keys under '/typo/'" in store.run("exec --prefix /shared --prefix /typo -- true", 1)
    assert started("--prefix /shared --prefix /typo --allow-empty") == [b"1", b"1"]
    store.put({"/shared,own/a": "3", "/shared,own/b": "4"})
    assert started("--prefix /shared,own") == [b"3", b"4"]
    assert "a comma does not" in store.run("exec --prefix /shared,/own -- true", 1)
    for flags in "--prefix '' --prefix /own", "--prefix /own --prefix ''":
        assert "is empty" in store.run(f"exec {flags} -- true", 128)


@pytest.mark.parametrize(("compacts", "value"), [(False, b"old"), (True, b"new")])
def test_a_write_between_two_prefixes(store: StoreUnderTest, compacts: bool, value: bytes) -> None:
    def read(*span: bytes, **options: Any) -> object:
        if client.range.call_count == 2:
            store.client.txn(then=[put("/a/x", "new"), put("/b/x", "new")])
            if compacts:
                store.client.compact(store.revision)
        return store.client.range(*span, **options)

    store.put({"/a/x": "old", "/b/x": "old"})
    client = Mock(Client, range=Mock(side_effect=read))
    assert [kv.value for kv in read_prefixes(client, [b"/a/", b"/b/"]).kvs] == [value] * 2


@pytest.fixture
def records(target: Target, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Returns the SRV records of the endpoints without TLS."""
    mock = Mock(return_value=[("127.0.0.1", int(target.server.address.rpartition(":")[2]))])
    monkeypatch.setattr("kvnode.net.srv.lookup", lambda name, _: [] if "ssl" in name else mock())
    Path("in.j2").write_text('{{ key("a") }}')
    return mock


@pytest.mark.parametrize("outage", [ConfigError("no name server"), [], [("127.0.0.2", 1)]])
def test_an_outage_of_dns(store: StoreUnderTest, records: Mock, become: Mock, outage: Any) -> None:
    store.put({"/app/a": "1"})
    commands = (
        "exec --cache c --prefix /app {} -- true",
        "render in.j2 out --allow-stale --prefix /app {}",
    )
    for command in commands:
        store.run(command.format("-d a.example"))
    records.side_effect = [outage] * 4
    for command in commands:
        assert "stale" in store.run(command.format("-d a.example --command-timeout 20ms"))
    for other in "-d b.example", "-d a.example --discovery-srv-name blue":
        said = store.run(commands[0].format(f"{other} --command-timeout 20ms"), 1)
        assert "another cluster" in said
    assert become.call_count == 2 and become.call_args.args[1][b"A"] == b"1"


def test_a_silent_name_server(store: StoreUnderTest, records: Mock, become: Mock) -> None:
    store.put({"/app/a": "1"})
    command = "exec --cache c --prefix /app -d a.example"
    store.run(f"{command} -- true")
    over = Event()
    records.side_effect = lambda: over.wait(30) and []
    assert "no answer within" in store.run(f"{command} --command-timeout 20ms -- true")
    over.set()
    assert become.call_count == 2


def test_following_waits_for_dns(
    store: StoreUnderTest, records: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.sidecar.rendered_files.RenderedFiles.follow", follow := AsyncMock())
    records.side_effect = [[], records.return_value]
    assert "waiting for the store" in store.run(
        "render in.j2 out --prefix /a --follow -d a.example"
    )
    assert follow.called
