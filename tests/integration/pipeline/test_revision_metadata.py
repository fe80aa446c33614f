"""Times, authors and messages in the client and in the commands, on kvnode and on etcd."""

import asyncio
import json
import re
import shlex
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import kvnode
from kvnode import Code, RequestError, Stamp, pipeline
from kvnode.base import limits
from kvnode.base.text.times import format_iso, format_time, from_ms
from kvnode.client.reads.watch import AsyncWatch
from kvnode.client.results import WatchResult
from kvnode.pipeline import stamp_text
from tests.integration.pipeline.store import StoreUnderTest, on_etcd, on_kvnode, on_one_store
from tests.support.checkers.pages import TIME
from tests.support.files.pipeline_sources import write_files
from tests.support.servers.node import Node

LOCAL = "127.0.0.1 (unverified)"
MILLISECOND = timedelta(milliseconds=1)


def stamp_of(client: kvnode.Client, key: str) -> Stamp:
    stored = client.get(key, stamps=True)
    assert stored and stored.stamp
    return stored.stamp


def write(client: kvnode.Client, key: str, value: str) -> datetime:
    """Puts a key, and returns its time. No other revision is within a millisecond of that."""
    time.sleep(0.003)
    client.put(key, value)
    time.sleep(0.003)
    return stamp_of(client, key).time


def listed(store: StoreUnderTest, flags: str) -> list[dict[str, Any]]:
    return json.loads(store.run(f"history -w json {flags}").splitlines()[-1])["revisions"]


# --- the client -----------------------------------------------------------------------------------


@on_kvnode
def test_reads_and_events_have_stamps_on_request(store: StoreUnderTest) -> None:
    client, before = store.client, datetime.now(UTC) - MILLISECOND
    revision = client.publish({"a": "1"}, message="Größe").revision
    stamp = stamp_of(client, "a")
    assert (stamp.author, stamp.kind, stamp.message) == ("127.0.0.1", "ADDRESS", "Größe")
    assert before <= stamp.time <= datetime.now(UTC)
    assert client.range("a").kvs[0].stamp is None
    assert client.range("a", keys_only=True, stamps=True).kvs[0].stamp == stamp
    assert next(client.range_stream("a", stamps=True)).kvs[0].stamp == stamp
    client.publish({}, ["a"], message="gone")
    with client.watch("a", start_revision=revision, prev_kv=True, stamps=True) as watch:
        put, deletion = next(watch), next(watch)
    assert put.kv.stamp == stamp == (deletion.prev_kv and deletion.prev_kv.stamp)
    assert deletion.kv.stamp and deletion.kv.stamp.message == "gone"


@on_kvnode
def test_a_time_works_wherever_a_revision_does(store: StoreUnderTest) -> None:
    client = store.client
    first, second, _ = (write(client, "a", value) for value in "123")
    revision = store.revision - 1
    assert client.revision_at(second) == client.revision_at(format_iso(second)) == revision
    assert client.revision_at(second - MILLISECOND) == revision - 1
    assert client.revision_at(timedelta(0)) == client.revision_at("2999-01-01T00Z") == revision + 1
    assert client.get("a", revision=second) == client.get("a", revision=revision)
    assert client.range("a", revision=second).revision_at == revision
    assert next(client.range_stream("a", revision=second)).kvs[0].value == b"2"
    assert not client.range("a", max_mod_revision=second).kvs
    assert client.range("a", min_create_revision=first, min_mod_revision=second).kvs
    assert client.hash_kv(second).hash_revision == revision
    assert next(client.past_events("a", start_revision=second))[0].kv.value == b"2"

    async def watch() -> bytes:
        async with (
            kvnode.AsyncClient(store.url, 60) as other,
            other.watch("a", start_revision=second) as events,
        ):
            return (await anext(events)).kv.value

    assert asyncio.run(watch()) == b"2"
    client.compact(second)
    for too_old in (first, datetime(1970, 1, 1, tzinfo=UTC), datetime(1, 1, 1, tzinfo=UTC)):
        for read in (
            client.revision_at,
            lambda time: client.get("a", revision=time),
            lambda time: client.watch("a", start_revision=time),
        ):
            with pytest.raises(RequestError) as raised:
                read(too_old)
            assert raised.value.code == Code.TIME_TOO_OLD


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        ("42", TypeError),
        (1799150400.0, TypeError),
        (True, TypeError),
        ("noon", ValueError),
        (datetime(2027, 1, 5), ValueError),
        (timedelta(hours=-2), ValueError),
    ],
)
def test_the_client_guesses_no_time(wrong: Any, error: type[Exception]) -> None:
    with kvnode.connect("http://127.0.0.1:1") as client, pytest.raises(error, match="'revision'"):
        client.get("a", revision=wrong)


# --- the commands ---------------------------------------------------------------------------------


def test_who_changed_it_when_and_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    with (
        Node(tmp_path / "data", "--bcrypt-cost=4") as node,
        kvnode.connect(f"http://{node.address}", 60, user="root", password="r") as root,
    ):
        store = StoreUnderTest(node.address, root, capfd, False)
        early = write(root, "/shop/db/pool", "10")
        write(root, "/shop/vat", "19")
        for name in ("root", "alice"):
            root.user_add(name, name[0])
        root.role_add("shop")
        root.role_grant_permission("shop", "READWRITE", "/shop/", prefix=True)
        root.user_grant_role("root", "root")
        root.user_grant_role("alice", "shop")
        root.auth_enable()
        monkeypatch.setenv("KVNODE_ENDPOINTS", node.address)
        monkeypatch.setenv("KVNODE_USER", "alice:a")
        write_files("config", {"db.yml": "pool: 20"})
        store.run('import config/ --prefix /shop/ -m "Raise the pool size"')
        pool, vat = (format_time(stamp_of(root, f"/shop/{key}").time) for key in ("db/pool", "vat"))
        change = f"revision 4  {pool}  alice  Raise the pool size\n  ~ /shop/db/pool\n"
        assert store.run("history --prefix /shop/").startswith(
            f"{change}revision 3  {vat}  {LOCAL}\n"
        )
        assert store.run("history --prefix /shop/ --author alice --since 7d") == change
        assert len(listed(store, "--prefix /shop/ --author 127.0.0.1")) == 2
        assert "no revision matches" in store.run("history --prefix /shop/ --author ali")
        assert store.run("blame --prefix /shop/") == (
            f"/shop/db/pool  revision 4  {pool}  alice  Raise the pool size\n"
            f"/shop/vat      revision 3  {vat}  {LOCAL}\n"
        )
        assert "permission denied" in store.run("blame", 1)
        assert "before the oldest history" in store.run("get /shop/db/pool --at 2h", 1)
        store.run(f"rollback --prefix /shop/ --at {format_iso(early)}")
        assert store.contents() == {"/shop/db/pool": "10"}
        root.compact(root.put("other").revision)
        assert re.fullmatch(
            "/shop/db/pool  revision 5  .* UTC  alice\n", store.run("blame /shop/db/pool")
        )


@pytest.mark.smoke
@on_kvnode
def test_status_shows_where_the_history_begins(store: StoreUnderTest) -> None:
    _, oldest, _ = (write(store.client, "/s/a", value) for value in "123")
    revision = store.revision - 1
    store.client.compact(revision, physical=True)
    assert from_ms(store.client.status(history=True).oldest_time_ms) == oldest
    assert store.client.status().oldest_revision == 0
    assert f"since revision {revision}, {format_time(oldest)}\n" in store.run("status")


@pytest.mark.smoke
@on_kvnode
def test_commands_take_a_time(store: StoreUnderTest) -> None:
    first, second, third = (
        format_iso(write(store.client, f"/t/{key}", value)) for key, value in ("a1", "a2", "b3")
    )
    last = store.revision
    assert (
        store.run(f"get /t/a --at {first}")
        == store.run(f"get /t/a --at {last - 2}")
        == ("/t/a\n1\n")
    )
    assert store.run(f"get /t/a --stream --rev {second}") == store.run("get /t/a --at 0s")
    assert store.run(f"export --prefix /t --at {first} --format yaml").endswith("a: 1\n")
    assert "~ /t/a\n+ /t/b\n1 to add" in store.run(f"diff --prefix /t --at {first}", 1)
    write_files(".", {"1.env": "a=1"})
    store.run(f"diff 1.env --prefix /t --prune --at {first}")
    store.run(
        f"diff --source-endpoints {store.url} --source-at {first} "
        f"--prefix /t --prune --at {last - 2}"
    )
    for flags, ages in {
        f"--since {second}": [0, 1],
        f"--since {second} --until {second}": [1],
        f"--until {second} --since {first} --limit 1": [1],
        f"--since {last}": [0],
    }.items():
        assert [last - entry["revision"] for entry in listed(store, f"--prefix /t {flags}")] == ages
    assert json.loads(store.run(f"blame --prefix /t --at {second} -w json")) == {
        "keys": [
            {
                "key": "/t/a",
                "revision": last - 1,
                "time": second,
                "author": "127.0.0.1",
                "author_kind": "address",
                "message": None,
            }
        ]
    }
    for flag in ("--source-at", "--source-prefix"):
        printed = store.run(f"diff --prefix /t --at {first} {flag} {second}", 128)
        assert "needs --source-endpoints" in printed
    assert "swap" in store.run(f"history --since {third} --until {first}", 128)

    store.client.compact(last - 1)
    for command in (
        "get /t/a --at",
        "export --at",
        "blame --at",
        "history --until",
        "rollback --prefix /t --at",
    ):
        assert "before the oldest history" in store.refused(f"{command} {first}")
    assert "before the oldest history" in store.run(f"diff --at {first}", 2)
    assert "nothing is left" in store.run(f"history --until {last - 2}", 1)
    printed = store.run(f"history --prefix /t --since {first}", 1)
    assert "incomplete" in printed and "+ /t/b" in printed
    for complete in (f"--since {third}", f"--since {first} --limit 1"):
        assert len(listed(store, f"--prefix /t {complete}")) == 1


@on_one_store
def test_a_rollback_to_a_time_names_its_revision(store: StoreUnderTest) -> None:
    good = format_iso(write(store.client, "/r/a", "good"))
    note = f"Note: {good} means revision {store.revision}\n"
    write(store.client, "/r/a", "bad")
    for flags in ("--dry-run", "-w json"):
        assert store.run(f"rollback --prefix /r --at {good} {flags}").startswith(note)
    assert "Note" not in store.run(f"rollback --prefix /r --at {store.revision}")


@on_one_store
def test_a_printed_time_means_that_change(store: StoreUnderTest) -> None:
    for value in ("before", "meant", "after"):  # usually within one second
        write(store.client, "/p/a", value)
    meant = store.revision - 1
    printed = store.run(f"history /p/a --since {meant} --until {meant}")
    [time] = TIME.findall(printed)
    assert time in store.run(f"blame /p/a --at '{time}'")
    assert "meant" in store.run(f"get /p/a --at '{time}'")
    assert "meant" in store.run(f"export --at '{time}'")
    assert store.run(f"history /p/a --since '{time}' --until '{time}'") == printed
    assert "in quotes" in store.refused(f"rollback --prefix /p --at {time}", 128)
    store.run(f"rollback --prefix /p --at '{time}'")
    assert store.contents() == {"/p/a": "meant"}


@on_one_store
def test_a_folder_is_an_argument_or_a_prefix(store: StoreUnderTest) -> None:
    before = store.revision
    store.put({"/f": "1", "/f/": "2", "/f/a": "3", "/f2/a": "4"})
    since = f"history --since {before + 1}"
    rollback = f"rollback --at {before} --allow-empty --dry-run"
    for command in since, f"{since} --show-values-of a", "blame", "export", "du", rollback, "ls":
        printed = store.run(f"{command} /f/")
        assert (
            printed == store.run(f"{command} --prefix /f/") == store.run(f"{command} --prefix /f")
        )
        assert re.search('/f/a|"a"', printed) and "/f2" not in printed
        assert "not both" in store.refused(f"{command} /f/ --prefix /f/", 128)
        store.refused(f"{command} /f/ /f2/", 128)
    assert re.findall(r"(?m)^/\S*", store.run("blame /f/")) == ["/f/", "/f/a"]
    for command in "export", "du", rollback:
        for wrong in "/f", "''", "/f/ 41":  # an unset variable must not mean the whole store
            assert "ends with a slash" in store.refused(f"{command} {wrong}", 128)


@on_one_store
def test_a_long_summary_lists_deletions_first(store: StoreUnderTest) -> None:
    gone = [f"/p/z{number:02}" for number in range(57)]
    store.client.publish(dict.fromkeys(gone, "1"))
    Path("a.env").write_text("".join(f"a{number:03}=1\n" for number in range(89)))
    added = [f"+ /p/a{number:03}" for number in range(43)]
    expected = [*(f"- {key}" for key in gone), *added]
    printed = store.run("import a.env --prefix /p/ --prune --max-deletes 57")
    assert printed.splitlines()[:101] == [*expected, "... and 46 more"]
    assert re.findall("(?m)^  ([-+] .*)", store.run("history --limit 1 --show-values")) == expected

    Path("a.env").write_text("".join(f"a{number:03}=2\n" for number in range(88)))
    printed = store.run("import a.env --prefix /p/ --prune")
    assert printed.splitlines()[87:89] == ["~ /p/a087", "- /p/a088"]  # a whole list stays sorted
    assert "  - /p/a088\n  ~ /p/a000" in store.run("history --limit 1")


@on_one_store
def test_a_key_is_not_taken_for_an_unchanged_folder(store: StoreUnderTest) -> None:
    before = store.client.put("/f/a", "1").revision
    store.client.put("/f/a", "2")
    store.client.compact(before)
    for command in ("history", "blame"):
        assert "for a folder, add a final slash" in store.run(f"{command} /f")
        assert "for one key, leave out --prefix" in store.run(f"{command} --prefix /f/a")
    assert "no key under /f/a/" in store.refused(f"rollback --prefix /f/a --at {before}")
    store.run(f"rollback --prefix /none/ --at {before} --allow-empty")
    assert "no key under" not in store.run(f"rollback --prefix /f --at {store.revision}")


@on_one_store
@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("rollback --prefix /t --at 2027-01-05T12:00", "must have a time zone"),
        ("rollback --prefix /t --at ''", "must be a revision, a time"),
        ("export --at -1", "revisions start at 1"),
        ("history --since -1", "revisions start at 1"),
    ],
    ids=range(4),
)
def test_mistakes(store: StoreUnderTest, command: str, text: str) -> None:
    assert text in store.refused(command, 128, stdin='{"key": "a", "value": "1"}')


@on_one_store
@pytest.mark.parametrize(
    ("message", "stored"),
    [("ä" * 512, "ä" * 512), ("ä" * 513, "ä" * 510 + "..."), ("a\udcff", "a\ufffd")],
    ids=range(3),
)
def test_no_commit_message_fails_a_job(store: StoreUnderTest, message: str, stored: str) -> None:
    printed = store.run(f"import - -m {message}", stdin='{"key": "a", "value": "1"}')
    assert stamp_of(store.client, "a").message == stored
    assert ("shortened" in printed) == stored.endswith("...")


@pytest.mark.smoke
def test_a_message_changes_nothing_else_about_put_and_del(store: StoreUnderTest) -> None:
    def run(flag: str) -> list[object]:
        return [
            (
                re.sub("Warning: the message .*\n", "", store.run(f"{command} {flag}", status)),
                [(kv.key, kv.value, kv.lease) for kv in store.client.range("", prefix=True).kvs],
            )
            for command, status in commands.items()
        ]

    lease = f"--lease {store.client.grant(600).id:x}"
    commands = {
        "put a --ignore-value": 1,
        "put a 1 --lease 1": 1,
        "put '' 1": 1,
        "del ''": 1,
        "del a": 0,
        "put a 1 --prev-kv": 0,
        f"put a --ignore-value {lease}": 0,
        "put ab ''": 0,
        "put b 1": 0,
        "put a 2 --ignore-lease --prev-kv": 0,
        f"put a 3 --ignore-lease {lease}": 1,
        "put c 1": 0,
        "del a --prefix": 0,
        "del b --prev-kv": 0,
        "del '' --from-key": 0,
    }
    plain, start = run(""), store.revision + 1
    assert run("-m why") == plain
    assert [entry["message"] for entry in listed(store, f"--since {start}")] == (
        [None if store.is_etcd else "why"] * 9
    )
    assert ("not stored" in store.run("put a 1 -m why")) == store.is_etcd
    assert "can't have -m" in store.refused("txn", 3, stdin="\nput a 1 -m why\n\n\n")
    assert "can't have --ttl" in store.refused("txn", 3, stdin="\nput a 1 --ttl 5\n\n\n")
    store.run("put a 1 -m why --ttl 700")
    assert store.client.time_to_live(store.client.get("a").lease).granted_ttl == 700


def test_history_shows_values_on_request(store: StoreUnderTest) -> None:
    store.put({"/v/a": "gone"})
    store.client.compact(store.client.put("/v/a", "one").revision)
    store.client.txn(then=[kvnode.put("/v/b", ""), kvnode.put("/v/a", "two\x1b")])
    store.client.delete("/v/a")
    assert "two" not in store.run("history /v/a") + store.run("history /v/a -w json")
    assert re.findall("^ +(.*)", store.run("history /v/a --show-values"), re.M) == [
        "- /v/a",
        r'- "two\x1b"',
        "~ /v/a",
        '- "one"',
        r'+ "two\x1b"',
        "~ /v/a",
        "- (the old value has been compacted)",
        '+ "one"',
    ]
    assert listed(store, "--prefix /v --show-values")[1]["first_keys"] == [
        {"action": "added", "key": "/v/b", "value": ""},
        {"action": "changed", "key": "/v/a", "previous": "one", "value": "two\x1b"},
    ]


@pytest.mark.smoke
@on_kvnode
def test_every_revision_of_a_change_gets_its_message(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = store.client.grant(600).id
    store.client.put("/m/a", "theirs", lease=lease)
    start = store.revision
    write_files(".", {"1.env": "a=1\nb=1\nc=1"})
    monkeypatch.setattr("kvnode.pipeline.planning.writer._PACED_BATCH_SECONDS", 0)
    printed = store.run("import 1.env --prefix /m --no-atomic --max-rate 1000 -m split")
    assert "not stored" not in printed
    store.run(f"revert {start + 1}-{start + 3} -m 'with a lease'")
    assert store.client.range("/m/a").kvs[0].lease == lease
    store.run(f"rollback --prefix /m --at {start + 3} --message back")
    assert [entry["message"] for entry in listed(store, f"--since {start}")] == [
        "back",
        "with a lease",
        "split",
        "split",
        "split",
        None,
    ]
    plan = pipeline.plan(store.client, {"new": "1"})
    with pytest.raises(RequestError, match="shorten it"):
        plan.apply(message="x" * (limits.MESSAGE_BYTES_MAX + 1))


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("native", [False, True])
def test_history_of_a_revision_above_the_clients_memory_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, native: bool
) -> None:
    """Each event repeats the message. The client's other requests wait until they are read."""
    monkeypatch.setattr("kvnode.client.reads.past_events._QUIET_SECONDS", 0.001)
    with (
        Node(tmp_path / "data", f"--max-client-bytes={4 << 20}") as node,
        kvnode.connect(node.endpoint if native else f"http://{node.address}", 60) as client,
    ):
        client.publish(dict.fromkeys(map(str, range(15_000)), ""), message="m" * 1000)
        client.put("last")
        assert [entry.added for entry in pipeline.history(client).revisions] == [1, 15_000]


def test_only_kvnode_is_asked_for_fragments(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd would need minutes to cut a large revision."""

    def note(watch: AsyncWatch, response: WatchResult, size: int) -> None:
        fragments.append(response.fragment)
        on_events(watch, response, size)

    fragments: list[bool] = []
    on_events = AsyncWatch._on_events
    monkeypatch.setattr(AsyncWatch, "_on_events", note)
    store.put({key: bytes(limits.MIB) for key in "abc"})
    with store.client.watch("", prefix=True, prev_kv=True) as watch:
        store.client.delete("", prefix=True)
        assert len(watch.take()) == 3
    assert any(fragments) != store.is_etcd


@on_etcd
def test_on_etcd_all_is_unknown(store: StoreUnderTest) -> None:
    write_files(".", {"1.env": "a=1"})
    assert "Warning: the message is not stored" in store.run("import 1.env --prefix /e -m why")
    heading = f"revision {store.revision}  unknown  unknown\n"
    assert store.run("history --prefix /e").endswith(f"{heading}  + /e/a\n")
    assert store.run("blame --prefix /e") == f"/e/a  {heading}"
    (entry,) = listed(store, "--prefix /e")
    assert (entry["time"], entry["author"], entry["author_kind"]) == (None, None, "unknown")
    assert "1 left out because the time" in store.run("history --prefix /e --author a")
    for command in (
        "get /e/a --at",
        "get /e/a --stream --at",
        "export --at",
        "history --since",
        "blame --at",
        "rollback --prefix /e --at",
    ):
        assert "times of revisions are unknown" in store.refused(f"{command} 0s")
    assert "Warning" not in store.run(f"revert {store.revision}")


@on_one_store
def test_a_hostile_message_is_printed_safely(store: StoreUnderTest) -> None:
    hostile = "a\nrevision 1\x1b[2J\r\x9b\u202e\u2028##[error]"
    store.run(f"import - -m {shlex.quote(hostile)}", stdin='{"key": "a", "value": "1"}')
    for command in ("blame", f"history --since {store.revision}"):
        assert r"a\nrevision 1\x1b[2J\r\x9b\u202e\u2028#\x23[error]" in store.run(command)
        printed = store.run(f"{command} -w json")
        assert printed.isascii() and "##" not in printed
        assert [*json.loads(printed).values()][-1][0]["message"] == hostile


@pytest.mark.parametrize(
    ("kind", "author", "shown"),
    [
        ("USER", "alice", "alice"),
        ("CERTIFICATE", "system:node:a", "system:node:a"),
        ("ADDRESS", "::1", "::1 (unverified)"),
        ("EXPIRY", "", "lease expiry"),
        ("UNKNOWN", "", "unknown"),
        ("USER", "unknown", '"unknown"'),
        ("USER", "lease expiry", '"lease expiry"'),
        ("USER", "bob  Approved", '"bob  Approved"'),
        ("CERTIFICATE", 'a"\n\x1b', r'"a\"\n\x1b"'),
        ("9", "a", "a (unverified)"),
    ],
)
def test_no_name_passes_for_something_else(kind: Any, author: str, shown: str) -> None:
    assert stamp_text.author_text(Stamp(time_ms=1, author=author, kind=kind, message="")) == shown


@pytest.mark.quick_cases(1)
def test_history_with_a_limit_reads_the_newest_revisions_first(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    def recording(*args: Any, start_revision: int, **options: Any) -> Any:
        starts.append(start_revision)
        return past_events(*args, start_revision=start_revision, **options)

    def newest(limit: int, **period: int) -> tuple[list[int], int]:
        found = pipeline.history(store.client, prefix="/n/", limit=limit, **period)
        return [entry.revision for entry in reversed(found.revisions)], found.compacted

    past_events, starts, ours = kvnode.Client.past_events, [], []
    monkeypatch.setattr(kvnode.Client, "past_events", recording)
    for number in range(30):
        ours.append(store.client.put("/n/a", "").revision)
        store.put({f"/other/{other}": "" for other in range(number % 3)})
    store.client.compact(ours[2])
    assert newest(2) == (ours[-2:], ours[2])
    assert not any(ours[2] <= start <= ours[15] for start in starts)
    for limit in (1, 3, 4, 5):
        assert newest(limit, until=ours[-1] + 10**9)[0] == ours[-limit:]
        assert newest(limit, since=ours[7], until=ours[10]) == (ours[7:11][-limit:], 0)
    assert newest(29) == (ours[2:], ours[2])
