"""`kvnode render --format json`."""

import json
import os
import signal
from pathlib import Path

import pytest

from tests.integration.pipeline.store import StoreUnderTest
from tests.support.clients.commands import in_background
from tests.support.waiting import wait_until

RENDER = "render --format json out.json --prefix /p"
DOWN = "--endpoints 127.0.0.1:1 --command-timeout 20ms"
OUT = Path("out.json")


def rendered() -> object:
    return json.loads(OUT.read_bytes()) if OUT.exists() else None


@pytest.mark.smoke
def test_it_has_the_types_of_nested_and_the_text_of_an_export(store: StoreUnderTest) -> None:
    settings = 'tag: "1.10"\ndb: {port: 5432, hosts: [a, ü]}\nid: 12345678901234567890\npin: "80"'
    store.run("import - --format yaml --prefix /p", stdin=settings)
    store.put({"/p/sale": "FALSE", "/p2/other": "1"})
    store.run(RENDER)
    expected = {"tag": "1.10", "db": {"port": 5432, "hosts": ["a", "ü"]}, "sale": False}
    if not store.is_etcd:
        expected |= {"id": 12345678901234567890, "pin": "80"}
    assert rendered().items() >= expected.items()
    with store.client.mirror("/p/") as mirror:
        assert rendered() == mirror.nested()
    assert OUT.stat().st_mode & 0o777 == 0o600
    assert OUT.read_text() == store.run("render --format json - --prefix /p")
    store.run("export --prefix /p --output exported.json")
    assert OUT.read_text() == Path("exported.json").read_text()


def test_it_has_the_keys_with_a_lease(store: StoreUnderTest) -> None:
    store.client.put("/p/web", "up", ttl=600)
    store.run(RENDER)
    assert rendered() == {"web": "up"}


def test_the_import_s_flags_stand_in_for_metadata(store: StoreUnderTest) -> None:
    store.put({"/p/hosts/0": '"a"', "/p/hosts/1": '"b"'})
    assert "add --exact" in store.run(RENDER)
    assert "Warning" not in store.run(f"{RENDER} --exact --lists numbered")
    assert rendered() == {"hosts": ["a", "b"]}


@pytest.mark.parametrize(
    ("keys", "flags", "cause"),
    [
        ({}, "", "no keys under '/p/'"),
        ({"/p/a": "1", "/p/a/b": "2"}, "", "/p/a has a value, so it cannot also be a folder"),
        ({"/p/a": b"secret\xff"}, "", "/p/a: the key or its value is not UTF-8"),
        ({"/p/a": "1"}, "--check 'grep -q b {file}'", "the check exited with status 1"),
        ({"/p/a": "1"}, DOWN, "no response"),
    ],
)
def test_a_failure_leaves_the_file(
    store: StoreUnderTest, keys: dict, flags: str, cause: str
) -> None:
    store.put(keys)
    OUT.write_text("{}")
    printed = store.run(f"{RENDER} --reload 'touch reloaded' {flags}", 1)
    assert cause in printed and "secret" not in printed
    assert (rendered(), os.listdir()) == ({}, ["out.json"])


def test_an_outage_with_allow_stale(store: StoreUnderTest) -> None:
    assert "no earlier contents" in store.run(f"{RENDER} --allow-stale {DOWN}", 1)
    store.run(f"{RENDER} --allow-empty")
    assert "may be stale" in store.run(f"{RENDER} --allow-stale {DOWN}")
    assert rendered() == {}


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--format json", "takes the file to write"),
        ("--format json a.j2 out", "and no template"),
        ("--format json a.j2", "looks like a template"),
        ("--format yaml out", "json"),
        ("--format json - --follow", "prints one result once"),
        ("--format json out --lists all", "numbered"),
        ("a.j2 out --lists numbered", "--lists needs --format json"),
        ("out.json", "--format json FILE needs no template"),
    ],
)
def test_wrong_arguments(store: StoreUnderTest, words: str, cause: str) -> None:
    assert cause in store.run(f"render {words} --prefix /p", 128)
    assert not os.listdir()


@pytest.mark.slow(seconds=3)
def test_it_follows_changes_and_outlasts_a_bad_key_and_sighup(store: StoreUnderTest) -> None:
    store.put({"/p/a": "1"})
    with in_background(store.url, f"{RENDER} --follow --reload 'cp {{file}} seen'") as render:
        wait_until(lambda: rendered() == {"a": 1})
        store.put({"/p/a/b": "2"})
        render.wait_line("cannot also be a folder")
        assert rendered() == {"a": 1}
        os.kill(render.pid, signal.SIGHUP)
        store.client.delete("/p/a")
        wait_until(lambda: rendered() == {"a": {"b": 2}})
        wait_until(lambda: Path("seen").read_text() == OUT.read_text(), "the reload has run")
