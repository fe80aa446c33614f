"""`kvnode ls`, and the notes for a terminal. Each command that a note offers is run."""

import json
import os
import random
import re
import shlex
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

import pytest

from kvnode import Client
from kvnode.base.text.key_names import key_of, name_of
from tests.integration.console.conftest import store as store
from tests.integration.console.conftest import url as url
from tests.support.clients.commands import KVNODE, Run, ok

pytestmark = pytest.mark.slow(seconds=2)
KEYS = {"/shop/db/host": "a", "/shop/db/pool": "", "/shop/it's": "c", "/shop2": "d", "top": "e"}


@pytest.fixture
def script(bare: Run, url: str, store: Client) -> Run:
    for key, value in KEYS.items():
        store.put(key, value)
    return lambda line: bare(*shlex.split(line), f"--endpoints={url}", "--command-timeout=60s")


@pytest.fixture
def person(script: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    for module in "terminal_notes", "commands.ls":
        monkeypatch.setattr(f"kvnode.cli.{module}.is_terminal", lambda: True)
    return script


@pytest.fixture
def with_ann(script: Run) -> Iterator[None]:
    for line in (
        "user add root:r", "user add ann:secret", "role add db", "user grant-role ann db",
        "role grant-permission db readwrite /shop/db/ --prefix",
        "role grant-permission db write top", "role grant-permission db readwrite /shop2",
        "auth enable",
    ):  # fmt: skip
        ok(script(line))
    yield
    ok(script("auth disable --user root:r"))


def undo_in(text: str) -> list[str]:
    assert text.startswith("To undo: kvnode revert ")
    return shlex.split(text)[3:]


def test_ls(person: Run) -> None:
    assert ok(person("ls")) == b"/  (4 keys)\ntop\n"
    assert ok(person("ls /shop")) == ok(person("ls /shop/")) == b"/shop/db/  (2 keys)\n/shop/it's\n"
    assert ok(person("ls /shop2")) == b"/shop2\n"
    assert ok(person("ls --hex")) == b"\\x2f  (4 keys)\n\\x74\\x6f\\x70\n"
    status, out, err = person("ls shop")
    assert (status, out) == (0, b"") and "shop/ has no keys" in err


def test_ls_equals_a_model(script: Run, store: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.cli.commands.ls._PAGE_KEYS", 3)
    dice = random.Random(1)
    keys = {bytes(dice.choices(b"///0.\0\n\\\xff", k=dice.randint(1, 4))) for _ in range(80)}
    for key in keys:
        store.put(key, "")
    keys |= {key.encode() for key in KEYS}
    folders = [b""]
    for folder in folders:
        below = (key[len(folder) :].partition(b"/") for key in keys if key.startswith(folder))
        wanted = Counter(folder + name + slash for name, slash, _ in below)
        rows = [*map(json.loads, ok(script(f"ls '{name_of(folder)}' -w json")).splitlines())]
        found = [(key_of(row.get("key") or row["folder"]), row.get("keys", 1)) for row in rows]
        assert found == sorted(wanted.items())
        folders += [key_of(row["folder"]) for row in rows if "folder" in row]


def test_each_printed_undo_works(person: Run, bare: Run) -> None:
    before = ok(person("get --prefix ''"))
    for words in (
        "top", "/shop/db/pool", "--prefix ''", "--prefix /shop", "--prefix /shop/ --prev-kv",
        "--from-key /shop/e", "/ /shop/e --range", "--prefix /shop/db/ -m why",
    ):  # fmt: skip
        undo = undo_in(person(f"del {words}").err.splitlines()[-1])
        assert "--digest" in undo and bare(*undo).status == 0
        assert ok(person("get --prefix ''")) == before


def test_the_undo_of_a_large_delete(
    person: Run, bare: Run, store: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def delete_and_undo() -> list[str]:
        undo = undo_in(person("del --prefix /many/").err)
        assert "/many/" in undo and b"129 added" in bare(*undo).out
        return undo

    for number in range(129):  # one more than fits into a Txn
        store.put(f"/many/{number:03}", "v")
    for limit, needed in ("PUBLISH_CHANGES_MAX", 129), ("PUBLISH_BYTES_MAX", 1290):
        with monkeypatch.context() as patch:
            patch.setattr(f"kvnode.base.limits.{limit}", needed)
            assert "--digest" in delete_and_undo()
            patch.setattr(f"kvnode.base.limits.{limit}", needed - 1)
            assert "--no-atomic" in delete_and_undo()


def test_a_folder_in_the_place_of_a_key(person: Run, bare: Run) -> None:
    ends = {"get /shop/": b"c\n", "get /shop": b"c\n", "get /shop/*": b"c\n", "del /shop": b"3\n"}
    for line, end in ends.items():
        listing, whole = map(shlex.split, re.findall("`kvnode (.*?)`", person(line).err))
        assert b"/shop/db/" in bare(*listing).out and bare(*whole).out.endswith(end)
    assert ok(person("get /none/")) == b"" and ok(person("del /none/")) == b"0\n"


def test_hints_for_a_folder_with_a_dash(person: Run, bare: Run, store: Client, url: str) -> None:
    store.put("-x/a", "")
    for name, key in ("get", "-x"), ("ls", "-x/*"):
        hints = re.findall("`kvnode (.*?)`", bare(name, f"--endpoints={url}", "--", key).err)
        assert {ok(bare(*shlex.split(hint))).strip() for hint in hints} == {b"-x/a"}


def test_a_watch_of_a_folder(person: Run, store: Client) -> None:
    store.compact(store.put("a", "").revision)  # so that the watch ends
    assert "`kvnode watch --prefix" in person("watch /shop/ --rev 1").err


def test_no_argument_is_ignored(script: Run) -> None:
    for line in "put a two words", "get a b c", "watch -i a", "defrag host:1", "endpoint health h":
        assert script(line).status == 128, line
    assert ok(script("get a b")) == b""


def test_a_script_sees_no_notes(script: Run) -> None:
    lines = "put a 1", "get a b", "get /shop/", "del /shop/", "del a", "ls"
    assert b"".join(ok(script(line)) for line in lines) == b"OK\na\n1\n0\n1\n/\ntop\n"


def test_a_value_that_is_too_large(script: Run, bare: Run, url: str) -> None:
    done = bare("put", "a", f"--endpoints={url}", stdin=bytes(3_000_000))
    assert "--max-request-bytes" in done.err


@pytest.mark.parametrize("is_piped", [False, True])
def test_a_real_terminal(script: Run, url: str, is_piped: bool) -> None:
    screen, terminal = os.openpty()
    words = [*KVNODE, "del", "top", f"--endpoints={url}"]
    stdout = subprocess.PIPE if is_piped else terminal
    subprocess.run(words, stdout=stdout, stderr=terminal, check=True, timeout=60)
    os.close(terminal)
    shown = b""
    with open(screen, "rb", buffering=0) as file, suppress(OSError):
        while data := file.read(4096):
            shown += data
    assert shown == b"" if is_piped else shown.startswith(b"1\r\nTo undo: ")


def test_ctrl_c_while_the_undo_is_prepared(person: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("kvnode.pipeline.planning.delete_undo.undo_of_delete", interrupt)
    status, out, err = person("del /shop/db/host")
    assert (status, out) == (5, b"1\n") and "deleted in revision" in err


def test_a_restricted_user(person: Run, bare: Run, with_ann: None) -> None:
    assert ok(person("ls /shop --user ann:secret")) == b"/shop/db/  (2 keys)\n"
    assert "permission denied" in person("ls /other --user ann:secret").err
    printed = person("del /shop/db/host --user ann:secret").err
    assert "secret" not in printed and bare(*undo_in(printed), "--password=secret").status == 0
    for key in "top", "/shop2":  # ann may not read the first key, nor the folder of the second
        status, out, err = person(f"del {key} --user ann:secret")
        assert (status, out) == (0, b"1\n")
        assert re.search("the undo could not be prepared: .*permission denied", err)
