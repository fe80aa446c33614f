"""Runs a migrator turn by turn, as member 1 of three, on a WAL that the test writes."""

import os
import shutil
from collections.abc import Callable
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvnode._core.codec.messages import encode_put, encode_txn
from kvnode.base.errors import ArgumentError, CallerError, ConfigError, UncertainError
from kvnode.base.files.safe_paths import closing_fd
from kvnode.base.limits import TXN_DEPTH_MAX, VALIDATION_STEPS_MAX
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.cli.main import run
from kvnode.etcd_files import wal_tail
from kvnode.etcd_files.membership import V2_REQUEST
from kvnode.etcd_files.wal import ENTRY_CONF_CHANGE, ENTRY_NORMAL, EtcdEntry
from kvnode.live_migration import finisher, migrator, replica
from kvnode.live_migration.comparison import Comparison
from kvnode.live_migration.directory import (
    MigrationProgress,
    StageRecord,
)
from kvnode.live_migration.messages import RollCall
from kvnode.live_migration.protocol import Abort, Fence, Go, Lift, MemberStage, Stage, Vote
from kvnode.live_migration.shadow_phase import ShadowPhase, warnings
from kvnode.live_migration.status import add_evidence, describe_node, read_status
from kvnode.server.bootstrap.data_directory import open_data_dir
from kvnode.storage.disk.disk_space import DiskSpace
from kvnode.storage.disk.files import DiskFullError
from tests.unit.live_migration.rig import ALARM, SNAPSHOT_INDEX, SNAPSHOT_REVISION, Rig

PUT = encode_fields([(4, encode_put(b"key", b"value"))])
ROLE_ADD = encode_fields([(1200, protos.AuthRoleAddRequest.encode(name="role"))])
NO_SPACE = encode_fields([(10, protos.AlarmRequest.encode(action=1, memberID=1, alarm=1))])
V2_PUT = V2_REQUEST.encode(method="PUT", path="/1/key")


def test_a_node_can_start_only_after_a_committed_go(rig: Rig, tmp_path: Path) -> None:
    owner = os.geteuid() or 1234
    os.chown(rig.wal.with_name("snap"), owner, -1)
    rig.log(Go(rig.vote().fence), commits=False)
    assert rig.run() == ("ready", "undecided")
    with pytest.raises(ConfigError, match="has not finished"):
        open_data_dir(rig.options.data_dir)
    assert rig.node.reason_to_wait()
    rig.log()
    assert rig.run() == ("switched", "kvnode")
    assert rig.node.reason_to_wait()
    migrator.follow(rig.options, Mock(), print)
    assert not rig.node.reason_to_wait()
    files = [rig.directory.path, *tmp_path.glob("new/member/**/*"), *tmp_path.glob("log/*")]
    assert {path.lstat().st_uid for path in files} == {owner}
    with closing_fd(open_data_dir(rig.options.data_dir)):
        assert "the other node" in rig.node.reason_to_wait()


def test_there_is_no_vote_without_a_waiting_node(rig: Rig) -> None:
    rig.directory.waiting.rmdir()
    rig.log(Fence(ALARM))
    assert rig.run() == ("following", "etcd")
    assert "no node waits" in rig.sent.why


@pytest.mark.parametrize(
    ("text", "mode"),
    [
        ("", 0),
        ("#!/bin/sh\n", 0o600),
        ("true\n", 0o700),
        ("#!/no\n", 0o700),
        ("#!sh\n", 0o700),
        ("#!/usr/bin/env sh\r\n", 0o700),
        ("#!/usr/bin/env no-such-shell\n", 0o700),
        ("#!/bin/sh\r\n", 0o700),
    ],
)
def test_a_stop_program_that_cannot_run_blocks_the_migration(
    rig: Rig, text: str, mode: int
) -> None:
    rig.stop_program.write_text(text)
    rig.stop_program.chmod(mode)
    if not text:
        rig.stop_program.unlink()
    rig.log(RollCall(1, 1))
    rig.run()
    assert "--stop-command" in rig.sent.obstacle
    with pytest.raises(CallerError, match="--stop-command"):
        migrator.follow(rig.options, Mock(), print)


@pytest.mark.parametrize(
    "line", ["#! /bin/sh -e", "#!/bin/sh\t-e", "#!/usr/bin/env sh", "#!/usr/bin/env -S sh -e"]
)
def test_a_stop_program_may_name_its_interpreter_in_any_way(rig: Rig, line: str) -> None:
    rig.stop_program.write_text(f"{line}\n{rig.stop_program.read_text()}")
    rig.log(Go(rig.vote().fence))
    assert rig.run() == ("switched", "kvnode")


@pytest.mark.parametrize("event", ["lifted", "deleted"])
def test_a_released_member_notices_that_etcd_may_be_newer(
    rig: Rig, tmp_path: Path, event: str
) -> None:
    fence = rig.vote().fence
    rig.log(Go(fence))
    rig.run()
    migrator.follow(rig.options, Mock(), print)
    assert not rig.node.reason_to_wait()
    (tmp_path / "stopped").unlink()
    assert "etcd runs again" in rig.node.reason_to_wait()

    rig.log(Lift(ALARM) if event == "lifted" else b"", PUT)
    if event == "deleted":
        shutil.rmtree(rig.wal)
    assert "newer data" in rig.node.reason_to_wait()
    (tmp_path / "stopped").touch()
    with pytest.raises(CallerError, match="newer data"):
        rig.node.reason_to_wait()
    status = read_status(rig.directory)
    assert status.verdict == "undecided" and "unfence" not in status.advice
    assert rig.setup.decode_evidence(status.evidence).stage is Stage.READY
    assert "at any moment" in describe_node(rig.directory)


def test_a_member_may_have_writes_although_its_release_was_not_synced(rig: Rig) -> None:
    rig.log(Go(rig.vote().fence))
    rig.run()
    migrator.follow(rig.options, Mock(), print)
    rig.directory.unfinished.mkdir()  # as after a power cut
    assert "may have taken writes" not in describe_node(rig.directory)
    for segment in Path(rig.directory.node.wal).glob("*.wal"):
        segment.unlink()  # as a node does with old entries
    assert "may have taken writes" in describe_node(rig.directory)


def test_a_node_does_not_wait_for_a_member_that_was_deleted(rig: Rig) -> None:
    rig.log(Go(rig.vote().fence))
    rig.run()
    migrator.follow(rig.options, Mock(), print)
    shutil.rmtree(rig.directory.node.member)
    with pytest.raises(CallerError, match="member is missing"):
        rig.node.reason_to_wait()


def test_a_go_no_longer_counts_once_etcds_wal_has_a_gap(rig: Rig) -> None:
    rig.directory.write(StageRecord(Stage.GO, rig.vote().fence))
    assert read_status(rig.directory).verdict == "kvnode"
    rig.index += 1
    rig.log(PUT)
    assert read_status(rig.directory).verdict == "undecided"
    assert "newer data" in rig.node.reason_to_wait()


def test_an_unknown_stage_is_refused_before_anything_changes(rig: Rig) -> None:
    """Release 0.2 ended in this stage. Its directories have no folder that makes a node wait."""
    rig.directory.write(StageRecord("started", rig.vote().fence))
    shutil.rmtree(rig.directory.waiting)
    with pytest.raises(CallerError, match="unknown stage 'started'"):
        migrator.follow(rig.options, Mock(), print)
    with pytest.raises(CallerError, match="unknown stage 'started'"):
        read_status(rig.directory)
    assert not rig.directory.waiting.exists()


@pytest.mark.parametrize("is_lifted", [False, True])
def test_etcd_comes_back_before_kvnode_starts(rig: Rig, tmp_path: Path, is_lifted: bool) -> None:
    rig.log(Go(rig.vote().fence))
    assert rig.run() == ("switched", "kvnode")
    (tmp_path / "stopped").unlink()
    rig.log(Lift(ALARM) if is_lifted else b"", PUT)
    with pytest.raises(CallerError, match="newer data") if is_lifted else nullcontext():
        migrator.follow(rig.options, Mock(), print)
    assert (tmp_path / "stopped").exists() != is_lifted
    assert read_status(rig.directory).verdict == ("undecided" if is_lifted else "kvnode")


def test_after_a_vote_no_error_says_to_delete_the_directories(rig: Rig, tmp_path: Path) -> None:
    rig.vote()
    rig.options = replace(rig.options, source_wal_dir=str(tmp_path))
    with pytest.raises(CallerError, match=r"another etcd member\. Check"):
        rig.run()


def test_the_report_says_that_comparisons_fail(rig: Rig) -> None:
    with closing(replica.Replica(rig.directory, rig.setup)) as copy:
        shadow_phase = ShadowPhase(rig.directory, copy, 0, print)
        for error in ("", "wrong password", ""):
            shadow_phase.on_comparison(Comparison(1, error=error))
            shadow_phase.save()
            assert bool(warnings(rig.directory.read(MigrationProgress))) == bool(error)


def test_writes_under_an_aborted_fence_stay_refused(rig: Rig) -> None:
    rig.log(PUT)
    fence = rig.vote().fence
    rig.log(PUT, Abort(fence, "test"), Go(fence), PUT)
    assert rig.run() == ("following", "etcd")
    assert rig.sent == Lift(ALARM)
    rig.log(Lift(ALARM), PUT)
    second = rig.vote(ALARM + 1)
    assert second.revision == SNAPSHOT_REVISION + 2
    rig.log(Lift(ALARM), Abort(fence, "late"), Go(second.fence))
    assert rig.run() == ("switched", "kvnode")


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize(
    ("violation", "kind"),
    [(Lift(ALARM), 0), (ROLE_ADD, 0), (NO_SPACE, 0), (V2_PUT, 0), (b"", ENTRY_CONF_CHANGE)],
)
def test_after_a_violation_no_evidence_allows_the_cutover(
    rig: Rig, tmp_path: Path, violation: bytes | Lift, kind: int, commits: bool
) -> None:
    fence = rig.vote().fence
    rig.log(Go(fence))
    rig.log(violation, commits=commits, kind=kind)
    assert rig.run() == ("refused", "undecided")
    assert (tmp_path / "stopped").exists() != commits
    rig.hear(2, Stage.SWITCHED, fence)
    rig.hear(3, Stage.GO, fence)
    with pytest.raises(CallerError, match="kvnode does not serve"):
        rig.run()
    rig.hear(3, Stage.SWITCHED, fence)
    # Their etcd may have come back since, and committed the entry without telling this one.
    with pytest.raises(CallerError, match="kvnode does not serve"):
        rig.run()
    assert (tmp_path / "stopped").exists() != commits
    status = read_status(rig.directory)
    assert status.verdict == "undecided" and "replace this member" in status.advice


@pytest.mark.parametrize("stage", [Stage.READY, Stage.GO, Stage.REFUSED])
@pytest.mark.parametrize("is_purged", [False, True])
def test_old_evidence_does_not_stop_an_etcd_that_serves_again(
    rig: Rig, tmp_path: Path, stage: Stage, is_purged: bool
) -> None:
    fence = rig.vote().fence
    rig.directory.write(StageRecord(stage, fence))
    rig.hear(2, Stage.SWITCHED, fence)
    rig.hear(3, Stage.SWITCHED, fence)
    if is_purged:
        rig.index += 2
    else:
        rig.log(Go(fence), Lift(ALARM))
    rig.log(PUT)
    assert read_status(rig.directory).verdict == "undecided"
    with pytest.raises(CallerError, match="kvnode does not serve"):
        rig.run()
        rig.run()
    assert not (tmp_path / "stopped").exists()


def test_a_lift_during_the_stop_outweighs_the_evidence(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    fence = rig.vote().fence
    rig.log(Go(fence))
    rig.directory.write(StageRecord(Stage.GO, fence))
    rig.hear(2, Stage.SWITCHED, fence)
    rig.hear(3, Stage.SWITCHED, fence)
    monkeypatch.setattr(migrator, "_stop_etcd", lambda *_: rig.log(Lift(ALARM), PUT))
    monkeypatch.setattr(migrator, "is_running", lambda *_: False)
    with pytest.raises(CallerError, match="kvnode does not serve"):
        rig.run()


def test_after_a_failed_go_the_advice_is_to_check_every_machine(rig: Rig) -> None:
    fence = rig.vote().fence
    rig.directory.write(StageRecord(Stage.REFUSED, fence))
    rig.hear(2, Stage.REFUSED, fence)
    status = read_status(rig.directory)
    assert status.verdict == "etcd" and "unfence" not in status.advice
    assert "#if-kvnode-cant-be-made-to-serve" in status.advice


def test_evidence_replaces_a_missed_decision(rig: Rig) -> None:
    fence = rig.vote().fence
    foreign = replace(rig.setup, origin="other").encode_evidence(MemberStage(2, Stage.GO, fence))
    with pytest.raises(ArgumentError, match="another migration"):
        add_evidence(rig.directory, [foreign])
    rig.hear(2, Stage.GO, fence + 1)
    assert rig.run() == ("ready", "undecided")
    rig.hear(2, Stage.GO, fence)
    assert rig.run() == ("switched", "kvnode")


@pytest.mark.parametrize(("phase", "status"), [("open", 1), ("voted", 7), ("aborted", 1)])
def test_finish_without_etcd_claims_no_refusal_after_a_vote(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, phase: str, status: int
) -> None:
    monkeypatch.setattr(finisher, "checked_status", Mock(side_effect=CallerError("no etcd")))
    if phase != "open":
        fence = rig.vote().fence
    if phase == "aborted":
        rig.log(Abort(fence, "test"), Lift(ALARM))
    assert run(["migrate", "--finish", "--yes", "--data-dir", rig.options.data_dir]) == status


def test_a_second_finish_does_not_know_how_the_first_ends(rig: Rig) -> None:
    with closing(finisher.Finisher(rig.directory, Mock())) as second:
        rig.log(Fence(ALARM))
        with pytest.raises(UncertainError, match="another attempt"):
            second.wait_until_ready(1)


def test_a_directory_that_has_not_voted_never_cuts_over(rig: Rig) -> None:
    fence = rig.index + 1
    rig.log(Fence(ALARM), *(Vote(fence, member, 1, "") for member in (1, 2, 3)), Go(fence))
    with pytest.raises(CallerError, match="another directory"):
        rig.run()


def test_a_purged_wal_says_how_to_start_again(rig: Rig) -> None:
    rig.index += 1
    rig.log(PUT)
    with pytest.raises(CallerError, match=r"no longer has entry 6\. To start again"):
        rig.run()
    assert "To start again" in read_status(rig.directory).advice


def test_it_stops_before_the_disk_is_full(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DiskSpace, "free", lambda _: replica.RESERVE_BYTES)
    rig.run()
    monkeypatch.setattr(DiskSpace, "free", lambda _: replica.RESERVE_BYTES - 1)
    with pytest.raises(DiskFullError, match="etcd keeps enough room"):
        rig.run()


@pytest.mark.parametrize("field", [(12, b""), (1300, encode_fields([(1, "3.8.0")]))])
def test_a_newer_etcd_is_refused(rig: Rig, field: tuple[int, bytes]) -> None:
    rig.log(encode_fields([(1300, encode_fields([(1, "3.7.0")]))]))
    rig.run()
    rig.log(encode_fields([field]))
    with pytest.raises(CallerError, match="use a newer kvnode"):
        rig.run()


@pytest.mark.full
def test_a_migrator_that_catches_up_does_not_vote_on_an_old_fence(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wal_tail, "READ_BYTES", 1)  # one record in each turn
    rig.log(Fence(ALARM))
    rig.log(Abort(rig.index, "test"), Lift(ALARM))
    rig.log(Fence(ALARM + 1))
    with closing(migrator.Migrator(rig.options, rig.directory, Mock(), print)) as running:
        for _ in range(2 * len(rig.records)):
            running.turn()
    sent = [call.args[0] for call in rig.sender.send.call_args_list]
    assert {note.fence for note in sent if isinstance(note, Vote)} == {rig.index}


def test_malformed_notes_are_ignored(rig: Rig) -> None:
    rig.vote()
    for note in (b"\xff", b"1", b'[2,"Go",{"fence":6}]', b'[1,"Go",{"fence":6.0}]', b"[1,[],1]"):
        rig.log(encode_fields([(10, encode_fields([(1, 2), (1000, note)]))]))
    assert rig.run() == ("ready", "undecided")


def nested(levels: int, key: bytes = b"deep") -> bytes:
    operation = protos.RequestOp.encode(request_put=encode_put(key, b""))
    for _ in range(levels - 1):
        operation = protos.RequestOp.encode(request_txn=encode_txn(success=[operation]))
    return encode_txn(success=[operation])


@pytest.mark.full
def test_the_report_names_requests_that_are_too_large(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The validation takes a step for every 128 bytes of a key, at each level.
    key = b"k" * (128 * VALIDATION_STEPS_MAX // TXN_DEPTH_MAX)
    txns = nested(TXN_DEPTH_MAX, key), nested(TXN_DEPTH_MAX, key + b"k")
    monkeypatch.setattr(replica, "REQUEST_BYTES_CEILING", len(txns[0]))
    with closing(replica.Replica(rig.directory, rig.setup)) as copy:
        steps, size = (
            copy.apply(EtcdEntry(index, 2, ENTRY_NORMAL, encode_fields([(6, txn)])))
            for index, txn in enumerate(txns, SNAPSHOT_INDEX + 1)
        )
    assert "so many operations" in steps
    assert "a request of more than" in size


def test_the_report_names_limits_and_a_small_quota(rig: Rig) -> None:
    def scans(count: int) -> bytes:
        scan = protos.RequestOp.encode(
            request_range=protos.RangeRequest.encode(key="x", range_end="y")
        )
        return encode_txn(success=[scan] * count + [protos.RequestOp.encode(request_txn=nested(1))])

    txns = nested(TXN_DEPTH_MAX), nested(TXN_DEPTH_MAX + 1), scans(8000), scans(8400)
    rig.options = replace(rig.options, quota_backend_bytes=1000)
    rig.log(*(encode_fields([(6, txn)]) for txn in txns), RollCall(1, 1))
    rig.run()
    depth, work, quota = warnings(rig.directory.read(MigrationProgress))
    assert "entry 7" in depth and "b'deep'" in depth
    assert "entry 9" in work and "b'x'" in work
    assert "too small" in quota and rig.sent.obstacle == quota


@pytest.mark.full
def test_a_change_of_members_ends_the_migration(rig: Rig) -> None:
    rig.log(b"", kind=ENTRY_CONF_CHANGE)
    with pytest.raises(CallerError, match="members changed in entry 6"):
        rig.run()


@pytest.mark.full
@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        (lambda rig: rig.log(NO_SPACE), "etcd has an alarm"),
        (lambda rig: vars(rig.options).update(stop_command=""), "has no --stop-command"),
        (lambda rig: rig.log(V2_PUT), "differs from etcd"),
        (
            lambda rig: rig.stop_program.with_name("stopped").touch(),
            "does not see etcd's file locks",
        ),
    ],
)
def test_a_blocker_prevents_the_vote(rig: Rig, cause: Callable[[Rig], None], reason: str) -> None:
    cause(rig)
    rig.log(Fence(ALARM))
    assert rig.run() == ("following", "etcd") and reason in rig.sent.why


@pytest.mark.full
def test_a_failed_comparison_is_a_blocker(rig: Rig) -> None:
    with closing(migrator.Migrator(rig.options, rig.directory, Mock(), print)) as running:
        for error, blocker in ("", ""), ("timeout", "it could not compare with etcd: timeout"):
            running._comparer.comparisons.put(Comparison(since=1, error=error))
            rig.log(RollCall(1, 1))
            running.turn()
            assert rig.sent.obstacle == blocker


@pytest.mark.full
def test_a_go_for_the_vote_of_another_directory_is_refused(rig: Rig) -> None:
    rig.log(Fence(ALARM))
    assert rig.run() == ("ready", "undecided")
    fence = rig.sent.fence
    rig.log(*(Vote(fence, member, SNAPSHOT_REVISION, "other") for member in (1, 2, 3)), Go(fence))
    with pytest.raises(CallerError, match="another directory"):
        rig.run()


@pytest.mark.full
@pytest.mark.parametrize(
    ("text", "reason"),
    [("true", "is decided, but --stop-command"), ("#!/bin/sh\nexit 3", "status 3")],
)
def test_there_is_no_cutover_until_the_stop_program_works(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, text: str, reason: str
) -> None:
    monkeypatch.setattr(migrator, "SLOW_STOP_SECONDS", 0)
    rig.log(Go(rig.vote().fence))
    working = rig.stop_program.read_text()
    rig.stop_program.write_text(text)
    with pytest.raises(CallerError, match=reason):
        rig.run()
    rig.stop_program.write_text(working)
    assert rig.run() == ("switched", "kvnode")


@pytest.mark.full
def test_there_is_no_cutover_if_etcd_restarts_at_once(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.log(Go(rig.vote().fence))
    monkeypatch.setattr(migrator, "is_running", Mock(side_effect=[False, True]))
    assert rig.run() == ("go", "kvnode")


@pytest.mark.full
def test_a_node_does_not_start_after_a_refusal_or_without_its_directory(rig: Rig) -> None:
    rig.directory.write(StageRecord(Stage.REFUSED, why_refused="test"))
    assert "refused to cut over: test" in rig.node.reason_to_wait()
    shutil.rmtree(rig.directory.path)
    with pytest.raises(CallerError, match="was removed while this node waited"):
        rig.node.reason_to_wait()


@pytest.mark.full
def test_a_deleted_member_may_have_had_writes(rig: Rig) -> None:
    rig.log(Go(rig.vote().fence))
    rig.run()
    assert "may have taken writes" not in describe_node(rig.directory)
    migrator.follow(rig.options, Mock(), print)
    shutil.rmtree(rig.directory.node.member)
    assert "may have taken writes" in describe_node(rig.directory)
