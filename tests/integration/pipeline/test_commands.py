"""The pipeline commands, on kvnode and on etcd."""

import json
import os
import re
import sys
from pathlib import Path

import pytest

import kvnode
from tests.integration.pipeline.store import (
    StoreUnderTest,
    on_etcd,
    on_one_store,
    without_overwritten,
)
from tests.support.files.pipeline_sources import write_files
from tests.support.servers.etcd import Etcd


def env(count: int, value: str = "1") -> str:
    return "".join(f"k{number}={value}\n" for number in range(count))


def mode(path: str) -> int:
    return os.stat(path).st_mode & 0o777


@pytest.mark.smoke
def test_diff_import_and_undo(store: StoreUnderTest) -> None:
    before = {"/app": "x", "/app2/x": "x", "/app/gone": "1", "/app/password": "old-secret"}
    store.put(before)
    start = store.revision
    write_files(".", {"a.yml": "password: new-secret\nport: 80"})
    keys = "- /app/gone\n~ /app/password\n+ /app/port\n"
    origins = "- /app/gone\n~ /app/password  (a.yml:1)\n+ /app/port  (a.yml:2)\n"
    diff = (
        f"{origins}1 to add, 1 to change, 1 to delete, 0 unchanged; compared at revision {start}\n"
    )
    printed = store.run("diff a.yml --prefix /app --prune", 1)
    blame = r"  \(last changed by 127.0.0.1 \(unverified\), [-0-9:. ]+ UTC\)"
    assert re.subn(blame, "", without_overwritten(printed)) == (diff, 0 if store.is_etcd else 1)
    assert store.run("import a.yml --prefix /app --prune --dry-run") == printed
    printed = store.run("import a.yml --prefix /app --prune")
    assert without_overwritten(printed).startswith(
        f"{keys}1 added, 1 changed, 1 deleted, 0 unchanged; revision {start + 1}\n"
    )
    store.run("diff a.yml --prefix /app --prune")
    assert store.run("export --prefix /app").count('"key"') == 2
    store.put({"/app2/x": "newer"})
    store.undo(printed)
    assert store.contents() == before | {"/app2/x": "newer"}


def test_the_same_data_from_elsewhere_is_not_written(store: StoreUnderTest) -> None:
    write_files(".", {"one/a.yml": "b: 1", "two/a.toml": "b = 1"})
    store.run("import one --prefix /p/")
    revision = store.revision
    assert "1 unchanged" in store.run("import two --prefix /p/")
    assert "undo" not in store.run("import - --prefix /p/", stdin='{"key":"a/b","value":"1"}')
    assert store.revision == revision and store.contents() == {"/p/a/b": "1"}


@on_one_store
def test_an_invalid_source_writes_nothing_and_leaves_no_state(store: StoreUnderTest) -> None:
    write_files("c", {"a.env": env(3) + "typo", "b.jsonl": '{\n{"key":"x","value":"1"}\n}'})
    printed = store.refused("import c --prefix /p/", 3)
    assert [line.split(": ")[0] for line in printed.splitlines()[1:]] == [
        "c/a.env:4",
        "c/b.jsonl:1",
        "c/b.jsonl:3",
    ]
    store.run("import c --prefix /q/ --on-error skip --rejects rejects.jsonl", 3)
    assert list(store.contents()) == ["/q/a/k0", "/q/a/k1", "/q/a/k2", "/q/x"]
    rows = [json.loads(line) for line in Path("rejects.jsonl").read_text().splitlines()]
    assert [row["record"] for row in rows] == ["typo", "{", "}"] and mode("rejects.jsonl") == 0o600
    store.run("diff c --prefix /q/ --on-error skip", 2)


@on_one_store
@pytest.mark.parametrize(
    ("command", "status", "text"),
    [
        ("import 8.env --prune", 128, "needs a --prefix"),
        ("import 8.env --prefix /p/ --prune --on-error skip", 128, "skipped records"),
        ("import 4.env --prefix /p/ --prune", 1, "6 of 10 keys"),
        ("import 4.env --prefix /p/ --prune --dry-run", 1, "--max-deletes 6"),
        ("diff 4.env --prefix /p/ --prune", 2, "would refuse this: 6 of 10 keys"),
        ("diff 0.jsonl --prefix /p/ --prune --max-deletes 100%", 2, "the source is empty"),
        ("import 8.env --prefix /p/ --prune --max-deletes 1", 1, "--max-deletes is 1"),
        ("import 8.env --prefix /p/ --prune --max-deletes 19.9%", 1, "2 of 10 keys"),
        ("import 8.env --prefix /p/ --prune --max-deletes 0.2", 128, "such as 25%"),
        ("import 8.env --prefix /p/ --prune --yes", 128, "unknown flag"),
        ("import 0.jsonl --prefix /p/ --prune --max-deletes 100%", 1, "--allow-empty"),
        ("import 0.jsonl --prefix /p/ --prune --allow-empty --max-deletes 9", 1, "10 of 10"),
        ("import 4.env --prefix /p/ --prune --allow-empty", 1, "6 of 10"),
        ("import . --override --on-error skip --rejects r.jsonl", 128, "outside the source"),
        ("revert", 128, "expected a revision"),
        ("revert 9-5", 128, "expected a revision"),
        ("revert 5..9", 128, "such as 42-57"),
        ("revert 0", 128, "no revision 0"),
        ("revert 2-99999999999999", 1, "does not exist yet"),
        ("import 0.jsonl --prefix /p/ --prune", 1, "the source is empty"),
        ("import - --format env --prefix /p/ --prune", 1, "pipe"),
        ("import - --prefix /p/", 6, "--format"),
        ("import 8.env typo --prefix /p/ --prune", 6, "typo: no such file"),
        (
            "import --source-endpoints 127.0.0.1:1 --command-timeout 50ms --prefix /p/ --prune",
            1,
            "127.0.0.1:1",
        ),
        ("import 8.env --format xlsx", 128, "unknown format"),
        ("import 8.env --max-rate 5", 128, "--no-atomic"),
        ("diff 8.env --save typo/plan", 2, "typo"),
        ("import --plan typo", 6, "typo"),
        ("export --prefix /p/ --format files -o .", 128, "new or empty folder"),
        ("rollback --at 1", 128, "needs a --prefix"),
        ("rollback --prefix /p/", 128, "--at"),
        ("rollback --prefix /p/ --at 20270105", 1, "revision 20270105 does not exist yet"),
        ("diff typo", 2, "no such file"),
        ("diff 8.env --typo", 128, "unknown flag"),
        ("diff 8.env --endpoints 127.0.0.1:1 --command-timeout 50ms", 2, "is the node up"),
    ],
)
def test_refusals(store: StoreUnderTest, command: str, status: int, text: str) -> None:
    write_files(".", {f"{count}.env": env(count) for count in (4, 8, 10)} | {"0.jsonl": ""})
    store.run("import 10.env --prefix /p/")
    assert text in store.refused(command, status, stdin=env(9))
    assert "2 deleted" in store.run("import 8.env --prefix /p/ --prune")
    store.run("import 0.jsonl --prefix /p/ --prune --allow-empty --max-deletes 8")
    assert not store.contents()


@on_one_store
def test_a_crash_of_diff_is_not_a_difference(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.pipeline.plan", None)
    assert "Traceback" in store.run("diff -", 2)


@pytest.mark.smoke
def test_prune_and_undo_leave_the_keys_of_others(store: StoreUnderTest) -> None:
    lease = store.client.grant(600).id
    store.client.put("/app/worker", "1", lease=lease)
    store.put({"/app/team/a": "1", "/app/old": "1"})
    write_files(".", {"a.env": "new=1"})
    printed = store.run("import a.env --prefix /app/ --prune --exclude 'team/**' --max-deletes 1")
    assert list(store.contents()) == ["/app/new", "/app/team/a", "/app/worker"]
    store.put({"/app/team/a": "2", "/app/team/b": "2"})
    store.client.revoke(lease)
    store.undo(printed)
    assert store.contents() == {"/app/old": "1", "/app/team/a": "2", "/app/team/b": "2"}


@on_one_store
def test_a_forgotten_source_is_not_an_empty_one(store: StoreUnderTest) -> None:
    """In CI, `kvnode import $UNSET` has no path, and nothing on standard input."""
    store.run("import --prefix /p/ --format env", stdin="a=1")
    assert "no source" in store.refused("import --prefix /p/ --prune --allow-empty", 128)
    assert "is empty" in store.refused("import - --prefix /p/ --prune --max-deletes 100%")
    assert "1 deleted" in store.run("import - --prefix /p/ --prune --allow-empty --max-deletes 1")


def test_a_key_of_the_source_loses_its_lease(store: StoreUnderTest) -> None:
    lease = store.client.grant(600).id
    for key, value in {"k0": "1", "k1": "1", "k2": "other"}.items():
        store.client.put(key, value, lease=lease)
    kept = store.run("import - --format env --skip-existing", stdin=env(3))
    assert kept.startswith("! k0 and 2 more: ") and "expires" in kept
    assert "3 to change" in store.run("diff - --format env", 1, stdin=env(3))
    replaced = store.run("import - --format env", stdin=env(3))
    assert "! k0 and 2 more: " in replaced and "removes the lease" in replaced
    store.client.revoke(lease)
    assert store.contents() == {"k0": "1", "k1": "1", "k2": "1"}


@pytest.mark.parametrize(("stored", "allowed"), [(1, 0), (4, 2), (30, 10), (100, 20)])
@on_one_store
def test_the_default_limit_of_deletions(store: StoreUnderTest, stored: int, allowed: int) -> None:
    write_files(
        ".",
        {
            "all.env": env(stored),
            "ok.env": env(stored - allowed),
            "short.env": env(stored - allowed - 1) + "new=1",
        },
    )
    store.run("import all.env --prefix /p/")
    store.refused("import short.env --prefix /p/ --prune")
    assert f"{allowed} deleted" in store.run("import ok.env --prefix /p/ --prune")


@on_one_store
def test_skipped_records_leave_no_file_in_the_source(store: StoreUnderTest) -> None:
    write_files(".", {"a.env": "a=1\ntypo"})
    assert "Skipped: ./a.env:2" in store.run("import . --on-error skip", 3)
    assert os.listdir() == ["a.env"]


def test_skip_existing_keeps_an_operators_value(store: StoreUnderTest) -> None:
    store.put({"k0": "tuned"})
    store.run("import - --format env --skip-existing", stdin=env(2))
    assert store.contents() == {"k0": "tuned", "k1": "1"}


@pytest.mark.smoke
@on_one_store
def test_values_are_shown_only_on_request(store: StoreUnderTest) -> None:
    store.put({"port": "80"})
    write_files(".", {"a.yml": "port: '80 '"})
    assert '(a.yml:1)\n    - "80"\n    + "80 "\n' in store.run("diff a.yml --show-values", 1)
    [last] = json.loads(store.run("blame -w json"))["keys"]
    del last["key"]
    assert json.loads(store.run("diff a.yml -w json", 1)) == {
        "revision": store.revision,
        "added": 0,
        "changed": 1,
        "deleted": 0,
        "unchanged": 0,
        "overwritten": [last | {"first_key": "port", "keys": 1}],
        "origins": [{"key": "port", "file": "a.yml", "line": 1}],
        "changes": [{"action": "changed", "key": "port", "last_change": last}],
    }
    [change] = json.loads(store.run("diff a.yml -w json --show-values", 1))["changes"]
    assert (change["previous"], change["value"]) == ("80", "80 ")


@on_one_store
def test_a_terminal_gets_colour_and_a_bar(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setattr(type(sys.stdout), "isatty", lambda _: True)
    printed = store.run("diff - --format env", 1, stdin="a=1")
    assert "\x1b[32m+ a  (<stdin>:1)\x1b[0m\n" in printed and "comparing" in printed


@on_one_store
def test_only_a_terminal_gets_a_shortened_history(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.put({f"/many/{number}": "1" for number in range(22)})

    def count_and_note(flags: str = "") -> tuple[int, bool]:
        printed = store.run(f"history --prefix /many/ --no-progress {flags}")
        return printed.count("/many/"), "--limit 0 lists all" in printed

    assert count_and_note() == (22, False)
    monkeypatch.setattr(type(sys.stdout), "isatty", lambda _: True)
    assert count_and_note() == (20, True)
    assert count_and_note("--limit 21") == (21, False)
    assert count_and_note("--limit 0") == count_and_note("-w json") == (22, False)
    assert count_and_note(f"--since {store.revision}") == (1, False)


@pytest.mark.smoke
def test_history_rollback_and_compaction(store: StoreUnderTest) -> None:
    store.put({"/other": "1"})
    start = store.revision
    store.client.compact(start)
    write_files(".", {"1.env": env(5), "2.env": env(7, "2")})
    store.run("import 1.env --prefix /h/")
    first = store.contents()
    store.run("export --prefix /h/ -o copy.jsonl")
    store.run("import 2.env --prefix /h/")
    assert "2 of 7" in store.refused(f"rollback --prefix /h/ --at {start + 1} --max-deletes 1")
    store.client.delete("/h/k0")
    store.put({"/h2": "1"})
    listed = json.loads(store.run("history --prefix /h -w json"))["revisions"]
    assert [
        (entry["revision"] - start, entry["added"], entry["changed"], entry["deleted"])
        for entry in listed
    ] == [(3, 0, 0, 1), (2, 2, 5, 0), (1, 5, 0, 0)]
    assert re.fullmatch(
        f"Note: the history before revision {start} has been compacted\n"
        f"revision {start + 3}  .*\n  - /h/k0\n",
        store.run("history --prefix /h/ --limit 1"),
    )
    store.client.compact(store.revision)
    assert "has been compacted" in store.refused(f"rollback --prefix /h/ --at {start + 1}")
    store.run("import copy.jsonl --prefix /h/ --prune")
    assert store.contents() == first | {"/h2": "1"} and mode("copy.jsonl") == 0o600


@on_etcd
def test_a_change_beyond_etcds_limits_needs_no_atomic(store: StoreUnderTest) -> None:
    write_files(".", {"many.env": env(129), "large.env": env(3, "v" * 900_000)})
    for name in ("many.env", "large.env"):
        assert "--no-atomic" in store.refused(f"import {name} --prefix /p/")
        printed = store.run(f"import {name} --prefix /p/ --no-atomic")
        store.run(f"diff {name} --prefix /p/ --prune")
        store.undo(printed)
        assert store.contents() == {}


@pytest.mark.smoke
@pytest.mark.usefixtures("with_users")
def test_permission_on_the_imported_keys_is_enough(store: StoreUnderTest) -> None:
    for value in "12":
        write_files(".", {"a.yml": f"a: {{x: 1, y: {value}}}\nc: {{x: 1, y: 1}}\nd: {value}"})
        store.run("diff a.yml --prefix / --user reader:secret --save plan", 1)
        assert "permission denied" in store.run("import a.yml --prefix / --user reader:secret", 1)
        store.run("import --plan plan --user writer:secret")
        store.run("diff a.yml --prefix / --user reader:secret")
    printed = store.run("import a.yml --prefix /a/ --prune --max-deletes 2 --user writer:secret")
    assert "secret" not in printed
    store.undo(printed + " --password secret")
    assert "  + /c/x\n  + /c/y\n" in store.run("history --prefix /c/ --user reader:secret")
    assert "permission denied" in store.run("history --prefix /b/ --user reader:secret", 1)


@on_one_store
def test_copy_from_etcd(store: StoreUnderTest, etcd: Etcd) -> None:
    with kvnode.connect(f"http://{etcd.address}") as source:
        source.put("/old/a", b"\xff")
        source.put("/old/leased", "1", lease=source.grant(600).id)
    assert "1 left out" in store.run(f"import --source-endpoints {etcd.address} --prefix /old/")
    store.run(f"import --source-endpoints {etcd.address} --source-prefix /old --prefix /new/")
    assert store.raw() == {b"/old/a": b"\xff", b"/new/a": b"\xff"}
    write_files(".", {"dump.json": etcd.ctl("get", "--prefix", "/old/", "-w", "json")})
    store.run("diff dump.json --prefix /old/ --prune")


@pytest.mark.parametrize("format", ["jsonl", "yaml", "json", "files"])
def test_an_export_reads_back(store: StoreUnderTest, format: str) -> None:
    store.put({"/e/a/b": "0123", "/e/a.b": "", "/e/on": " ä\r\n\0\x85", "/e/<</.x": "{}"})
    if format == "jsonl":
        store.put({"/e/": "1", "/e//e/a": "2", "/e/a": "3"})
    if format in ("jsonl", "files"):
        store.put({b"/e/\xff": b"\xfe"})
    expected = store.raw()
    revision = store.client.put("/e/leased", "1", lease=store.client.grant(600).id).revision
    store.client.delete("/e/", prefix=True)
    assert "1 left out" in store.run(f"export --prefix /e/ --format {format} --at {revision} -o x")
    store.run(f"import x --prefix /e/ --format {format}")
    assert store.raw() == expected and not mode("x") & 0o077


@pytest.mark.smoke
@on_one_store
def test_export_into_the_current_folder(store: StoreUnderTest) -> None:
    store.put({"/e/a/b": "1"})
    store.run("export --prefix /e/ --format files -o .")
    assert os.listdir() == ["a"] and Path("a/b").read_text() == "1"


@on_one_store
@pytest.mark.parametrize(
    ("format", "name", "text"),
    [
        ("files", b"a/b", "/e/a has a value"),
        ("yaml", b"a/b", "/e/a has a value"),
        ("files", b"../x", "cannot be the name"),
        ("files", b".git/config", "cannot be the name"),
        ("files", b"d/", "cannot be the name"),
        ("files", b"/tmp/x", "is empty"),
        ("json", b"\xff", "not UTF-8"),
    ],
)
def test_an_impossible_export_writes_nothing(
    store: StoreUnderTest, format: str, name: bytes, text: str
) -> None:
    store.put({"/e/a": "1", "/e/a.b": "1", b"/e/" + name: "2"})
    assert text in store.run(f"export --prefix /e/ --format {format} -o out", 1)
    assert os.listdir() == []
