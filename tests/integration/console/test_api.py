"""What the console's server answers, on kvnode and on etcd."""

import json
import random
from base64 import b64encode
from collections import Counter

import pytest

from kvnode import Client, Code, RequestError, __version__, delete, put
from kvnode.base.codes import Kind
from kvnode.base.fence import MANUAL_FENCE
from kvnode.base.limits import MIB
from kvnode.base.text.key_names import name_of
from kvnode.base.wire import protos
from tests.support.servers.console import Console
from tests.support.waiting import wait_until

pytestmark = pytest.mark.smoke


def encoded(value: bytes) -> str:
    return b64encode(value).decode()


def put_all(store: Client, keys: list[bytes]) -> None:
    for at in range(0, len(keys), 100):
        store.txn(then=[put(key, b"value of " + key) for key in keys[at : at + 100]])


def listing(console: Console, folder: bytes) -> list[tuple[str, int | None]]:
    """Returns all pages of a folder. A subfolder has its number of keys."""
    entries, start = [], ""
    while start is not None:
        page = console.get("folder", path=name_of(folder), start=start)
        entries += [(entry["path"], entry.get("count")) for entry in page["entries"]]
        start = page["next"]
    return entries


@pytest.mark.quick_cases(1)
def test_folders_against_a_model(console: Console, store: Client) -> None:
    rng = random.Random(1)
    parts = [b"/", b"/", b"a", b"0", b".", b"\0", b"\xff", b"\\", "é".encode()]
    keys = sorted({b"".join(rng.choices(parts, k=rng.randint(1, 6))) for _ in range(1500)})
    put_all(store, keys)
    for folder in (b"", b"/", b"//", b"a/", b"\xff/", b"\0/", b"nothing/"):
        inside = [key[len(folder) :].partition(b"/") for key in keys if key.startswith(folder)]
        counts = Counter((folder + name + slash, bool(slash)) for name, slash, _ in inside)
        assert listing(console, folder) == [
            (name_of(path), count if nested else None) for (path, nested), count in counts.items()
        ]
        assert console.get("folder", path=name_of(folder))["count"] == len(inside)


def test_previews_stop_at_large_values(console: Console, store: Client) -> None:
    for number in range(12):
        store.put(f"big/{number:02}", b"x" * (MIB // 4))
    entries = console.get("folder", path="big/", values=True)["entries"]
    assert (entries[0]["size"], entries[0]["preview"]) == (MIB // 4, encoded(b"x" * 200))
    assert ["size" in entry for entry in entries] == [True] * 10 + [False] * 2


@pytest.mark.parametrize(
    "request_fields",
    [
        {"name": "folder", "path": "a/"},
        {"name": "key", "path": "a/k"},
        {"name": "revisions", "path": "a/", "folder": True},
    ],
    ids=lambda fields: fields["name"],
)
def test_a_poll_notices_only_its_own_keys(
    console: Console, store: Client, request_fields: dict
) -> None:
    def poll(since: int) -> dict:
        return console.get(**request_fields, since=since, compacted=compacted)

    compacted = console.get(**request_fields).get("compacted", 0)
    first = store.put("a/k", "1").revision
    assert poll(first) == {"unchanged": True, "revision": first}
    other = store.put("a0", "1").revision
    assert poll(first) == {"unchanged": True, "revision": other}
    deleted = store.delete("a/k").revision
    assert "unchanged" not in poll(other)
    assert "unchanged" not in poll(deleted + 100)  # as after restoring a backup
    store.put("a0", "2")
    store.compact(store.put("a0", "3").revision)
    assert "unchanged" not in poll(other)


def test_search(console: Console, store: Client) -> None:
    def paths(**fields: object) -> list[str]:
        return [match["path"] for match in console.get("search", **fields)["matches"]]

    put_all(store, [b"s/%03d" % number for number in range(150)] + [b"t/Caf\xe9"])
    store.put("u", "The Needle")
    assert paths(prefix="s/14", text="") == [f"s/14{digit}" for digit in range(10)]
    assert paths(prefix="", text=r"cAF\xe9") == [r"t/Caf\xe9"]
    assert paths(prefix="", text="needle") == []
    assert paths(prefix="", text="needle", values=True) == ["u"]
    store.put("u", "Äpfel")
    assert paths(prefix="", text="äpfel", values=True) == ["u"]
    store.put("u", r"C:\\data")
    assert paths(prefix="", text=r"C:\\data", values=True) == ["u"]
    assert paths(prefix="", text=r"\x43", values=True) == [r"t/Caf\xe9"]
    first = console.get("search", prefix="", text="s/")
    rest = console.get("search", prefix="", text="s/", start=first["next"])
    assert (first["scanned"], first["remaining"], first["next"]) == (100, 152, "s/100")
    assert (len(rest["matches"]), rest["scanned"], rest["next"]) == (50, 52, None)


def test_a_value_is_checked_before_it_is_saved(console: Console) -> None:
    checked = console.post("check", path="key ", value=encoded(b"a: ["), format="yaml")
    assert checked["path"] == r"key\x20" and "not YAML" in checked["problems"][0]
    assert console.post("check", path="k", value=encoded(b"a: ["), format=None)["problems"] == []


@pytest.mark.parametrize("message", ["", "Why"])
def test_a_save_never_overwrites_what_was_not_seen(
    console: Console, store: Client, message: str
) -> None:
    def save(value: bytes | None, seen: int) -> dict:
        return console.post(
            "save", path=r"k\xff", value=value and encoded(value), seen=seen, message=message
        )

    assert save(b"\x9e\xe9\x65", 0)["done"]  # in base64, this is "null"
    seen = console.get("key", path=r"k\xff")["key"]
    assert seen["value"] == "null"
    lease = store.grant(600).id
    theirs = store.put(b"k\xff", "theirs", lease=lease).revision
    for value, revision in ((b"mine", seen["modified"]), (b"mine", 0), (None, seen["modified"])):
        refused = save(value, revision)
        assert not refused["done"] and refused["key"]["value"] == encoded(b"theirs")
    assert store.range("k").revision == theirs
    assert save(b"mine", theirs)["done"]
    repeated = save(b"mine", theirs)  # as after a lost response
    assert not repeated["done"] and repeated["key"]["value"] == encoded(b"mine")
    stored = store.get(b"k\xff")
    assert (stored.value, stored.lease, stored.mod_revision) == (b"mine", lease, theirs + 1)
    assert save(None, theirs + 1)["done"]
    assert save(b"mine", theirs + 1) == {"done": False, "key": None, "type": None}
    store.revoke(lease)


@pytest.mark.parametrize("message", ["", "Why"])
def test_deleting_a_folder_spares_uncounted_keys(
    console: Console, store: Client, message: str
) -> None:
    def deletes(counted_at: int) -> bool:
        return console.post("delete_folder", path="a/", counted_at=counted_at, message=message)[
            "done"
        ]

    put_all(store, [b"a", b"a/1", b"a/b/2", b"a0"])
    counted_at = console.get("folder", path="a/")["revision"]
    added = store.put("a/3").revision
    assert not deletes(counted_at)
    changed = store.put("a/1", "edited").revision
    assert not deletes(added)
    assert deletes(changed)
    assert not deletes(changed)  # nothing is left to delete
    assert [kv.key for kv in store.range("", prefix=True).kvs] == [b"a", b"a0"]


def test_history_diff_rollback_and_export(console: Console, store: Client) -> None:
    first = store.txn(then=[put("h/a", "1"), put("h/b", "1")]).revision
    store.put("h/a", "2")
    store.put("h/ab", "1")
    last = store.delete("h/b").revision
    of_key = console.get("revisions", path="h/a", folder=False)["revisions"]
    assert [(entry["revision"], entry["changed"]) for entry in of_key] == [
        (first + 1, 1),
        (first, 0),
    ]
    of_folder = console.get("revisions", path="h/", folder=True, limit=3)
    assert of_folder["more"]
    assert [entry["revision"] for entry in of_folder["revisions"]] == [last, last - 1, last - 2]
    for path in ("h/", ""):
        assert console.get("diff", path=path, old=first, new=last)["keys"] == [
            {"action": "changed", "path": "h/a"},
            {"action": "added", "path": "h/ab"},
            {"action": "deleted", "path": "h/b"},
        ]
    exported = console.try_get("export", path="h/", format="json", revision=first)
    assert json.loads(exported.body) == {"a": 1, "b": 1}

    preview = console.get("rollback_preview", path="h/", to=first)
    assert preview.items() >= {"added": 1, "changed": 1, "deleted": 1, "revision": last}.items()
    theirs = store.put("h/a", "3").revision
    assert not console.post("rollback", path="h/", to=first, previewed=preview["digest"])["done"]
    digest = console.get("rollback_preview", path="h/", to=first)["digest"]
    assert console.post("rollback", path="h/", to=first, previewed=digest)["done"]
    after = store.range("h/", prefix=True)
    assert {kv.key: kv.value for kv in after.kvs} == {b"h/a": b"1", b"h/b": b"1"}
    assert after.revision == theirs + 1
    assert not console.post("rollback", path="h/", to=first, previewed=digest)["done"]

    store.compact(theirs)
    assert console.get("revisions", path="h/", folder=True)["compacted"] == theirs
    assert b"compacted" in console.try_get("diff", path="h/", old=first, new=theirs).body


def test_a_revert_undoes_one_revision(console: Console, store: Client) -> None:
    def revert(preview: dict) -> bool:
        return console.post("revert", path="r/", revision=bad, previewed=preview["digest"])["done"]

    put_all(store, [b"r/changed", b"r/deleted"])
    bad = store.txn(
        then=[put("r/changed", "bad"), put("r/added"), delete("r/deleted"), put("outside")]
    ).revision
    later = store.put("r/later", "x").revision
    preview = console.get("revert_preview", path="r/", revision=bad)
    assert preview.items() >= {"added": 1, "changed": 1, "deleted": 1, "revision": later}.items()
    theirs = store.put("r/changed", "theirs").revision
    assert not revert(preview)
    assert console.get("revert_preview", path="r/", revision=bad) == {
        "conflicts": [f"the key r/changed: changed at revision {theirs}"]
    }
    store.put("r/changed", "bad")
    assert not revert(preview)
    assert revert(console.get("revert_preview", path="r/", revision=bad))
    assert {kv.key: kv.value for kv in store.range("", prefix=True).kvs} == {
        b"outside": b"",
        b"r/changed": b"value of r/changed",
        b"r/deleted": b"value of r/deleted",
        b"r/later": b"x",
    }


def test_a_revert_restores_all_previewed_keys_or_none(console: Console, store: Client) -> None:
    lease = store.grant(600).id
    store.txn(then=[put("l/leased", lease=lease), put("l/plain")])
    fields = {"path": "l/", "revision": store.delete("l/", prefix=True).revision}
    preview = console.get("revert_preview", **fields)
    assert preview["added"] == 2
    store.revoke(lease)
    assert not console.post("revert", **fields, previewed=preview["digest"])["done"]
    assert not store.range("l/", prefix=True).kvs


def test_every_write_carries_its_message(console: Console, store: Client, on_etcd: bool) -> None:
    first = store.put("m/other", "x").revision + 1
    writes: list[tuple[str, dict]] = [
        ("save", {"path": "m/k", "value": "", "seen": 0}),
        ("save", {"path": "m/k", "value": None, "seen": first}),
        ("revert", {"path": "m/", "revision": first + 1}),
        ("delete_folder", {"path": "m/", "counted_at": first + 2}),
        ("rollback", {"path": "m/", "to": first}),
    ]
    for number, (name, fields) in enumerate(writes):
        if name in ("revert", "rollback"):
            fields["previewed"] = console.get(f"{name}_preview", **fields)["digest"]
        result = console.post(name, **fields, message=f"Grund {number}")
        assert result["done"] and result.get("message_lost", False) == on_etcd
    revisions = console.get("revisions", path="m/", folder=True, limit=5)["revisions"]
    stamps = [entry["stamp"] for entry in revisions]
    for entry in (
        console.get("key", path="m/k")["key"],
        console.get("folder", path="m/")["entries"][0],
        console.get("search", prefix="m/", text="k")["matches"][0],
    ):
        assert entry["stamp"] == stamps[0]
    if on_etcd:
        assert stamps == [None] * 5
    else:
        assert [stamp["message"] for stamp in stamps] == [f"Grund {n}" for n in (4, 3, 2, 1, 0)]
        assert stamps[0]["author"] == "127.0.0.1 (unverified)" and "UTC" in stamps[0]["time"]
        refused = console.try_post("save", path="m/x", value="", seen=0, message="x" * 2000)
        assert refused.status == 400 and b"message" in refused.body


def test_usage(console: Console, store: Client) -> None:
    for key, value in (("du/a/k ", "123"), ("du/a/k ", "12345"), ("du/b/c/k", "1")):
        store.put(key, value)
    usage = console.get("usage", path="du/")
    assert [row["path"] for row in usage["folders"]] == ["du/a/", "du/b/"]
    assert usage["total"]["keys"] == 2 and usage["most_written"] == [
        {"path": r"du/a/k\x20", "keys": 1, "live_bytes": 12, "history_bytes": 10, "writes": 2}
    ]


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("url", ["native"], indirect=True)
def test_history_looks_back_past_the_writes_of_others(console: Console, store: Client) -> None:
    first = store.put("old", "1").revision
    store.put_batch([("busy", "x")] * 3000)
    last = store.put("old", "2").revision
    found = console.get("revisions", path="old", folder=False)["revisions"]
    assert [entry["revision"] for entry in found] == [last, first]


def test_leases_and_locks(console: Console, store: Client) -> None:
    holder, waiter, other = (store.grant(600, id).id for id in (0x7FFFFFFFFFFFFFF1, 2, 3))
    store.put(f"jobs/nightly/{holder:x}", "host-1", lease=holder)
    store.put(f"jobs/nightly/{waiter:x}", "host-2", lease=waiter)
    for number in range(7):
        store.put(f"services/web-{number}", lease=other)
    leases = console.get("leases")["leases"]
    assert [
        (lease["id"], lease["count"], len(lease["keys"]), lease["granted"]) for lease in leases
    ] == [
        ("0000000000000002", 1, 1, 600),
        ("0000000000000003", 7, 5, 600),
        ("7ffffffffffffff1", 1, 1, 600),
    ]
    assert len(console.get("leases", id="3")["leases"][0]["keys"]) == 7
    (lock,) = console.get("locks")["locks"]
    assert (lock["name"], [entry["value"] for entry in lock["queue"]]) == (
        "jobs/nightly",
        ["host-1", "host-2"],
    )
    for lease in (holder, waiter, other):
        store.revoke(lease)
    assert console.get("leases", id="3")["leases"] == console.get("locks")["locks"] == []


def test_corruption_and_a_migration_are_told_apart(console: Console, store: Client) -> None:
    for member, title in ((store.status().header.member_id, "corrupt"), (MANUAL_FENCE, "fenced")):
        store.alarms("ACTIVATE", "CORRUPT", member)
        try:
            (alarm,) = wait_until(lambda: console.get("cluster", scrape=False)["alarms"])
            assert title in alarm["title"]
        finally:
            store.alarms("DEACTIVATE", "CORRUPT", member)
        wait_until(lambda: not console.get("cluster", scrape=False)["alarms"])


def test_cluster(console: Console, store: Client, request: pytest.FixtureRequest) -> None:
    has_latency = "@" not in request.node.callspec.params["url"]  # etcd has it since 3.7

    def has_charted_requests() -> bool:
        store.put("k", "v")
        store.get("k")
        point = console.get("cluster")["points"][-1]
        return point["reads"] and point["writes"] and bool(point["p99"]) == has_latency

    def has_charted_only_errors() -> bool:
        with pytest.raises(RequestError, match="space exceeded"):
            store.put("k", "v")
        point = console.get("cluster")["points"][-1]
        return point["errors"] and not point["writes"]

    def alarms() -> list[dict[str, str]]:
        return console.get("cluster", scrape=False)["alarms"]

    wait_until(has_charted_requests)
    (member,) = console.get("cluster")["members"]
    assert member["leader"] and 0 < member["used"] <= member["quota"]
    store.alarms("ACTIVATE", "NOSPACE", int(member["id"], 16))
    (alarm,) = wait_until(alarms)
    assert "NOSPACE" in alarm["title"] and alarm["members"] == [member["name"]]
    wait_until(has_charted_only_errors)
    store.alarms("DEACTIVATE", "NOSPACE", int(member["id"], 16))
    wait_until(lambda: not alarms())
    assert console.get("cluster")["backup_age"] is None
    try:
        store.call(Kind.RECORD_BACKUP, protos.RecordBackupRequest.encode(age_seconds=7200))
    except RequestError as error:
        assert error.code == Code.UNKNOWN_KIND  # etcd
        assert member["version"].startswith("etcd 3.")
        assert console.get("clients") == {"supported": False}
    else:
        assert member["version"] == f"kvnode {__version__}"
        assert console.get("clients", by="address")["rows"][0]["address"] == "127.0.0.1"
        wait_until(lambda: (console.get("cluster")["backup_age"] or 0) >= 7200)
