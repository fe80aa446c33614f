"""A write is done, not done, or unknown. What a command or `apply` reports must match the store."""

import json
import pickle
import random
import re
import signal
import subprocess
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import kvnode
from kvnode import AppliedError, Client, RequestError, UncertainError, pipeline
from kvnode.base.codes import Code
from kvnode.base.progress import no_progress
from kvnode.base.text.key_names import Key
from kvnode.cli.main import run
from kvnode.console.access import Access
from kvnode.console.history import HistoryRoutes
from kvnode.pipeline import spool
from kvnode.pipeline.planning.lost_writes import find_write
from kvnode.pipeline.planning.writer import ChangeWriter
from tests.integration.pipeline.losses import WAIT_SECONDS, Loss, losing
from tests.integration.pipeline.store import StoreUnderTest, on_one_store, without_overwritten
from tests.support.files.pipeline_sources import write_files
from tests.support.servers.node import CLI, Node

DONE, NOT_DONE, INTERRUPTED, UNKNOWN, PARTIAL = 0, 1, 5, 7, 8
STORED = {"/p/a": "old", "/p/b": "old", "/p/c": "old", "/p/same": "1"}
FILES = {
    "mixed.env": "a=new\nb=new\nd=new\nsame=1",
    "adds.env": "X=new\nY=new",
    "deletes.env": "same=1",
}
WRITES = {  # the command, its first key, and how many changes it makes
    "import": ("import mixed.env --prefix /p/ --prune --max-deletes 9", "/p/a", 4),
    "adds": ("import adds.env --prefix /p/", "/p/X", 2),
    "deletes": ("import deletes.env --prefix /p/ --prune --max-deletes 9", "/p/a", 3),
    "batches": ("import mixed.env --prefix /p/ --prune --max-deletes 9 --no-atomic", "/p/a", 4),
    "rollback": ("rollback --prefix /p/ --at {before} --max-deletes 9", "/p/a", 4),
    "revert": ("revert {before}-{now} --prefix /p/", "/p/a", 4),
}
OTHERS: dict[str, Callable[[Client, str], object]] = {
    "idle": lambda client, key: None,
    "edit": lambda client, key: client.put(key, "theirs"),
    "delete": lambda client, key: client.delete(key),
    "compact": lambda client, key: client.compact(client.put("/q", "").revision),
    "edit, compact": lambda client, key: client.compact(client.put(key, "theirs").revision),
}
CASES = list(product(WRITES, ["request", "response", "late", "nothing"], [False, True], OTHERS))


def check_report(store: StoreUnderTest, write: str, what: str, member: bool, other: str) -> None:
    """Runs a command with a loss. A watch that sees every revision verifies the outcome."""
    command, key, total = WRITES[write]
    client, theirs = store.client, set()
    client.delete("", prefix=True)
    before = client.put("/p/z", "new").revision
    client.delete("/p/z")
    store.put(STORED if write != "rollback" else {"/p/a": "old", "/p/b": "old", "/p/c": "old"})

    def meanwhile(client: Client) -> None:
        start = store.revision
        client.put("/q", "")
        while watch.revision <= start:  # or the compaction could overtake the verifying watch
            events.extend(watch.take(WAIT_SECONDS))
        OTHERS[other](client, key)
        theirs.update(range(start + 1, store.revision + 1))

    events: list[kvnode.Event] = []
    with client.watch("", prefix=True) as watch:
        with losing(store, Loss(what, member, meanwhile)) as url:
            status = run(
                [
                    *command.format(before=before, now=store.revision).split(),
                    "-wjson",
                    "--endpoints",
                    url,
                ]
            )
        out, err = store.capture.readouterr()
        end = client.put("/end", "").revision
        while watch.revision < end:
            events += watch.take(WAIT_SECONDS)
    ours = [
        event.kv.mod_revision for event in events if event.kv.mod_revision not in theirs | {end}
    ]
    told = json.loads(out or '{"added": 0, "changed": 0, "deleted": 0, "revisions": []}')
    written = told["added"] + told["changed"] + told["deleted"]
    context = f"{write}, {what}, {member=}, {other}: status {status}, wrote {ours}\n{out}{err}"
    assert written == sum(revision in told["revisions"] for revision in ours), context
    if status == UNKNOWN:
        assert len(ours) - written <= told["unknown"] > 0 and "may or may not" in err, context
        assert member or "compact" in other, context
    else:
        assert len(ours) == written, context
        assert status in ((DONE, PARTIAL) if ours else (DONE, NOT_DONE)), context
    if status == DONE and other == "idle":
        assert written == total, context
    if status != NOT_DONE:
        assert not re.search("nothing was", err, re.I), context
    if what in ("response", "nothing") and "edit" in other:
        assert store.contents()[key] == "theirs", context


def test_reports_match_the_store(store: StoreUnderTest) -> None:
    write_files(".", FILES)
    for case in random.Random(store.url[:3]).sample(CASES, 8):
        check_report(store, *case)


@pytest.mark.slow(seconds=90)
def test_reports_match_the_store_after_every_loss(store: StoreUnderTest) -> None:
    write_files(".", FILES)
    for case in CASES:
        check_report(store, *case)


@pytest.mark.parametrize("other", ["edit", "delete"])
def test_an_edit_after_a_lost_response_stays(store: StoreUnderTest, other: str) -> None:
    start = store.revision
    with losing(
        store, Loss("response", meanwhile=lambda rival: OTHERS[other](rival, "/p/k"))
    ) as url:
        printed = store.run(f"import - --format env --prefix /p/ --endpoints {url}", stdin="k=1")
    assert f"1 added, 0 changed, 0 deleted, 0 unchanged; revision {start + 1}\n" in printed
    assert store.contents() == ({"/p/k": "theirs"} if other == "edit" else {})


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("store", ["grpc", "native"], indirect=True)
def test_an_entry_that_stalls_is_unknown(store: StoreUnderTest, node: Node) -> None:
    def stall(stage: str, *_: object) -> None:
        if stage == "writing":
            node.signal_processes(signal.SIGSTOP, "applier")
            client.timeout = 1

    with kvnode.connect(store.url, timeout=WAIT_SECONDS) as client, store.client.watch("k") as seen:
        client.delete("none")  # opens the native session
        try:
            with pytest.raises(UncertainError, match="1 change may or may not") as raised:
                pipeline.plan(client, {"k": "1"}, progress=stall).apply()
        finally:
            node.signal_processes(signal.SIGCONT, "applier")
        assert seen.take(WAIT_SECONDS) and "nothing was" not in str(raised.value)


def fail_writes(monkeypatch: pytest.MonkeyPatch, *errors: BaseException | None) -> None:
    """Makes the next Publish calls raise these errors. None lets a call through."""

    def publish(*args: Any, **options: Any) -> Any:
        if error := next(remaining, None):
            raise error
        return real(*args, **options)

    real, remaining = Client.publish, iter(errors)
    monkeypatch.setattr(Client, "publish", publish)


@on_one_store
def test_a_write_without_a_response_is_done(
    store: StoreUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_writes(monkeypatch, AppliedError(77))
    assert pipeline.plan(store.client, {"a": "1"}).apply().revisions == [77]


@on_one_store
@pytest.mark.parametrize("code", [Code.NO_SPACE, Code.REQUEST_TOO_LARGE, Code.PERMISSION_DENIED])
def test_a_refusal_of_the_second_copy_says_nothing_about_the_first(
    store: StoreUnderTest, code: Code, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_writes(monkeypatch, UncertainError("lost"), RequestError(code))
    with pytest.raises(UncertainError):
        pipeline.plan(store.client, {"a": "1", "b": "1"}).apply()


@on_one_store
@pytest.mark.parametrize("code", [Code.CONFLICT, Code.NO_SPACE])
def test_the_error_of_one_batch_does_not_hide_the_doubt_about_another(
    store: StoreUnderTest, code: Code, monkeypatch: pytest.MonkeyPatch
) -> None:
    def publish(client: Client, puts: dict, *_: object, **__: object) -> None:
        raise RequestError(code) if b"a" in puts else UncertainError("lost")

    monkeypatch.setattr(spool, "PIPELINE_PAGE_BYTES", 1)
    monkeypatch.setattr(Client, "publish", publish)
    with pytest.raises(pipeline.UnknownOutcomeError) as raised:
        pipeline.plan(store.client, {"a": "1", "b": "1"}).apply(atomic=False)
    assert pickle.loads(pickle.dumps(raised.value)).result.unknown == 1  # noqa: S301


@on_one_store
@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (RequestError(Code.NO_SPACE), PARTIAL, "space exceeded"),
        (KeyboardInterrupt(), INTERRUPTED, "1 change may or may not"),
    ],
)
def test_an_import_that_stops_halfway_says_what_it_wrote(
    store: StoreUnderTest,
    error: BaseException,
    status: int,
    text: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store.put(STORED)
    write_files(".", FILES)
    fail_writes(monkeypatch, None, error)
    printed = store.run(WRITES["batches"][0], status)
    assert text in printed and "3 of 4 changes were written" in printed
    assert "~ /p/a\n~ /p/b\n+ /p/d\n1 added, 2 changed, 0 deleted" in without_overwritten(printed)
    store.undo(printed)
    assert store.contents() == STORED


@on_one_store
def test_a_conflict_after_a_write_is_not_a_refusal(store: StoreUnderTest) -> None:
    store.put(STORED)
    write_files(".", FILES)
    with losing(store, Loss("nothing", meanwhile=lambda rival: rival.put("/p/c", "theirs"))) as url:
        store.run("diff mixed.env --prefix /p/ --prune --save plan", 1)
        store.run(f"import --plan plan --no-atomic --endpoints {url}", PARTIAL)


@on_one_store
@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_an_import_with_a_report(store: StoreUnderTest, number: int) -> None:
    Path("a.env").write_text("".join(f"k{number}=1\n" for number in range(10_000)))
    words = [*CLI, "import", "a.env", "--no-atomic", "--max-rate=50", "-wjson"]
    with store.client.watch("k0") as first, subprocess.Popen(words, stdout=subprocess.PIPE) as tool:
        first.take(WAIT_SECONDS)
        tool.send_signal(number)
        told = json.loads(tool.communicate(timeout=WAIT_SECONDS)[0])
    status = -number if number == signal.SIGINT else INTERRUPTED
    assert (tool.returncode, told["added"], told["unknown"]) == (status, len(store.raw()), 0)


@on_one_store
def test_a_failure_to_print_is_not_a_failure_to_write(store: StoreUnderTest) -> None:
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [*CLI, "import", "-", "--format=env"],
            input="k=1",
            text=True,
            stdout=full,
            stderr=subprocess.PIPE,
            timeout=WAIT_SECONDS,
        )
    assert done.returncode == DONE and f"revision {store.revision}" in done.stderr


@pytest.mark.parametrize("member", [False, True])
def test_a_rollback_in_the_console(store: StoreUnderTest, member: bool) -> None:
    to = store.client.put("/p/a", "old").revision
    store.client.put("/p/a", "new")
    with (
        losing(store, Loss("response", member, lambda rival: rival.put("/p/a", "theirs"))) as url,
        kvnode.connect(url, timeout=WAIT_SECONDS) as client,
    ):
        history = HistoryRoutes(client, Access(client, ""))
        previewed = history.rollback_preview(Key(b"/p/"), to, no_progress)["digest"]
        if member:
            with pytest.raises(UncertainError):
                history.rollback(Key(b"/p/"), to, previewed)
        else:
            assert history.rollback(Key(b"/p/"), to, previewed) == {
                "done": True,
                "message_lost": False,
            }


@pytest.mark.parametrize(("what", "status"), [("response", UNKNOWN), ("nothing", PARTIAL)])
@pytest.mark.smoke
def test_make_mirror_says_where_it_stopped(store: StoreUnderTest, what: str, status: int) -> None:
    first, second, _ = (store.client.put(f"/m/{name}", "1").revision for name in "abc")
    words = f"make-mirror --prefix /m/ --dest-prefix /n/ --rev {first}"
    with losing(store, Loss(what, member=True, number=2)) as url:
        printed = store.run(f"{words} {url}", status)
    assert f"--rev {second + (status == PARTIAL)}" in printed and "nothing was" not in printed
    assert "/n/a" in store.contents() and "/n/c" not in store.contents()


@on_one_store
def test_another_write_is_not_taken_for_the_lost_one(store: StoreUnderTest) -> None:
    compared_at = store.revision
    written_at = store.client.put("a", "1").revision
    store.client.put("a", "2")
    for value, found in (b"1", written_at), (b"2", 0):
        assert find_write(store.client, [pipeline.Change(b"a", value)], compared_at) == found


@on_one_store
def test_after_a_compaction_only_the_keys_tell_of_a_lost_write(store: StoreUnderTest) -> None:
    def find(*fields: object) -> int:
        return find_write(store.client, [pipeline.Change(*fields)], compared_at)

    compared_at = store.client.put("untouched", "1").revision
    store.put({"written": "2", "edited": "3", "later": ""})
    store.client.compact(store.revision)
    assert find(b"untouched", b"2", b"1", compared_at) == 0
    assert find(b"written", b"2") == compared_at + 1
    for key in b"edited", b"absent":
        with pytest.raises(pipeline.PipelineError, match=r"the history after .* compacted"):
            find(key, b"2")


@on_one_store
def test_no_batch_is_written_after_the_report(store: StoreUnderTest) -> None:
    """A signal can interrupt the wait for the writer's threads."""
    comparison = pipeline.plan(store.client, {"a": "1"}, prefix="/p/")._comparison
    finished, running = (ChangeWriter(store.client, Mock(), Mock(), "") for _ in range(2))
    finished.finish(b"/p/", comparison, unchanged=0)
    for writer, stored in (finished, {}), (running, {"/p/a": "1"}):
        writer.write_in_batches(comparison, max_rate=None)
        assert store.contents() == stored
