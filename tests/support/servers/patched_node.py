"""Runs the kvnode command with patches that environment variables select.

Tests use this to prove that a check can fail, or to trigger events that would otherwise take too
long. The node's processes are forked from this one, so they inherit the patches.

| variable | what it changes |
|---|---|
| KVNODE_TEST_APPLY_BUG=OLD:NEW | the first entry with OLD in it is applied with NEW instead |
| KVNODE_TEST_ARCHIVE_HOUR_MS | the period whose files the archiver merges |
| KVNODE_TEST_BLOCK_ENTRIES | how many index entries share one key count, even in a small index |
| KVNODE_TEST_BUSY_FILE=PATH | the applier computes within one turn while this file exists |
| KVNODE_TEST_CHECK_SUM=1 | after each turn, a gateway checks that its charges fit its budget |
| KVNODE_TEST_CONNECTION_BUG=TEXT | HTTP/1.1 input or a login name with TEXT in it raises |
| KVNODE_TEST_DEFERRALS_MAX | how often a gateway leaves a connection to a slow one |
| KVNODE_TEST_EXPORT_BYTES_PER_SECOND | the rate below which a snapshot's client gets a spool |
| KVNODE_TEST_EXPORT_STALL_SECONDS | when a snapshot's client counts as stalled |
| KVNODE_TEST_EARLY_CUT=1 | the log is cut below the applied index, not below the last flush |
| KVNODE_TEST_HEARTBEAT_SPEED=N | a process counts as stalled or hung N times sooner |
| KVNODE_TEST_JUMPING_CLOCK=SEED | the work clock jumps at random, so long operations pause often |
| KVNODE_TEST_LEASE_CHECKPOINT_SECONDS | how often remaining lease TTLs are written to the log |
| KVNODE_TEST_LOG_KEPT_BYTES | how much of the log is kept for members that are behind |
| KVNODE_TEST_MAP_BYTES | address space reserved for the database |
| KVNODE_TEST_MAP_BYTES_MAX | the same, also for readers |
| KVNODE_TEST_FORMAT=N | base/versions.FORMAT, to simulate a future version of kvnode |
| KVNODE_TEST_NO_WINDOW=1 | exactly-once execution is disabled |
| KVNODE_TEST_READ_INDEX=1 | a sole voter confirms its reads with consensus too |
| KVNODE_TEST_SCRUB_PAUSE_FILE=PATH | the scrubber makes no progress while this file exists |
| KVNODE_TEST_SCRUB_PHASE=NAME | the scrubber runs only this method of its StoreChecker |
| KVNODE_TEST_SCRUB_SLICE_BYTES | the size of the scrubber's steps |
| KVNODE_TEST_SCRUB_START_SECONDS | how long a start verifies before it serves |
| KVNODE_TEST_SHARE_TABLES=1 | the test can read the memtables (support/files/live_database) |
| KVNODE_TEST_SNAPSHOT_START=PATH | this file's bytes replace the start of each sent snapshot |
| KVNODE_TEST_START_SPEED=N | a start is checked, reported and given up N times sooner |
"""

import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode.cli.main import main
from tests.support import compiled
from tests.support.checkers import invariants

if TYPE_CHECKING:
    from kvnode.server.process import ProcessContext


def apply_bug(text: str) -> None:
    """Makes the state machine diverge once. OLD and NEW must have the same length."""
    from kvnode.server.applier.pending_entries import EncodedEntry, PendingEntries

    old, _, new = text.encode().partition(b":")
    assert len(old) == len(new)
    keep = PendingEntries.take
    left = [1]

    def take(pending: PendingEntries, *limits: int) -> tuple[list[EncodedEntry], int]:
        batch, size = keep(pending, *limits)
        for at, (index, term, entry) in enumerate(batch):
            if left and old in bytes(entry):
                left.clear()
                batch[at] = index, term, memoryview(bytes(entry).replace(old, new, 1))
        return batch, size

    PendingEntries.take = take  # type: ignore[method-assign]


def archive_hour_ms(text: str) -> None:
    from kvnode.backup import archiver
    from kvnode.backup.files import merged_files

    archiver.HOUR_MS = merged_files.HOUR_MS = int(text)  # type: ignore[attr-defined]


def block_entries(text: str) -> None:
    from kvnode.server.applier import applier_io

    applier_io.Machine = partial(applier_io.Machine, block_max=int(text))  # type: ignore[misc,assignment]


def busy_file(path: str) -> None:
    from kvnode.server.applier import applier
    from kvnode.server.loop import Loop

    def compute() -> None:
        while os.path.exists(path):
            pass

    def busy_loop() -> Loop:
        loop = Loop()
        loop.at_end(compute)
        return loop

    applier.Loop = busy_loop  # type: ignore[attr-defined,assignment]


def check_sum(_: str) -> None:
    from kvnode.server.gateway.gateway import GatewayProcess

    def checked(turn: Callable[[GatewayProcess], None]) -> Callable[[GatewayProcess], None]:
        def run(process: GatewayProcess) -> None:
            turn(process)
            if process.gateway.paths.accounts.excess_bytes:
                path = os.environ[invariants.FILE_VARIABLE]
                invariants.record(path, "a gateway has charged more than the sum of its budget")

        return run

    for name in "_turn", "_pump":
        setattr(GatewayProcess, name, checked(getattr(GatewayProcess, name)))


def connection_bug(text: str) -> None:
    from kvnode.server.gateway.auth.authenticator import Authenticator
    from kvnode.server.gateway.http.http1 import Http1Connection

    def broken(method: Callable[..., None]) -> Callable[..., None]:
        def run(self: object, *arguments: object) -> None:
            assert text not in repr(arguments[0]), "an injected bug"
            method(self, *arguments)

        return run

    Http1Connection.data_received = broken(Http1Connection.data_received)  # type: ignore[method-assign]
    Authenticator.log_in = broken(Authenticator.log_in)  # type: ignore[method-assign]


def deferrals_max(text: str) -> None:
    from kvnode.server.gateway.ports import balancer

    balancer.DEFERRALS_MAX = int(text)


def export_bytes_per_second(text: str) -> None:
    from kvnode.server.gateway.maintenance import snapshot_exports

    snapshot_exports.BYTES_PER_SECOND = int(text)


def export_stall_seconds(text: str) -> None:
    from kvnode.server.gateway.maintenance import snapshot_exports

    snapshot_exports.HTTP_STALL_SECONDS = float(text)


def early_cut(_: str) -> None:
    from kvnode.server.consensus.consensus import Consensus

    keep = Consensus.on_applied
    Consensus.on_applied = (  # type: ignore[method-assign]
        lambda self, applied: keep(self, replace(applied, flushed_index=applied.index))
    )


def format(text: str) -> None:
    from kvnode.base import versions
    from kvnode.server.applier import applier_io

    versions.FORMAT = int(text)
    applier_io.Machine = partial(applier_io.Machine, format=int(text))  # type: ignore[misc,assignment]


def heartbeat_speed(text: str) -> None:
    from kvnode.server.heartbeats import Heartbeats
    from kvnode.server.supervisor import service_manager

    keep = Heartbeats.silences
    service_manager.INTERVAL_SECONDS /= int(text)
    Heartbeats.silences = lambda self: {  # type: ignore[method-assign]
        title: seconds * int(text) for title, seconds in keep(self).items()
    }


def jumping_clock(seed: str) -> None:
    from kvnode._core.shared.work import replace_time
    from tests.support.faults.work_clocks import randomly_jumping

    replace_time(randomly_jumping(int(seed)))


def lease_checkpoint_seconds(text: str) -> None:
    from kvnode.server.consensus.leases import expiry

    expiry.CHECKPOINT_SECONDS = int(text)


def log_kept_bytes(text: str) -> None:
    from kvnode.server.consensus import log_retention

    log_retention.TAIL_BYTES = log_retention.LAGGING_BYTES = int(text)


def map_bytes_max(text: str) -> None:
    from kvnode.storage import store

    store.MAP_BYTES_MAX = int(text)


def map_bytes(text: str) -> None:
    from kvnode.storage import store

    store.map_bytes = lambda quota_bytes: int(text)


def no_window(_: str) -> None:
    from tests.support.faults.repeating import forget_sessions

    forget_sessions(setattr)


def read_index(_: str) -> None:
    from kvnode.server.gateway.reads import linearizable_reads

    linearizable_reads.SOLE = 0  # type: ignore[attr-defined]


def scrub_pause_file(path: str) -> None:
    from kvnode.storage.scrub import Scrubber

    keep = Scrubber.run_step
    Scrubber.run_step = lambda self: [] if os.path.exists(path) else keep(self)  # type: ignore[method-assign]


def scrub_phase(name: str) -> None:
    from kvnode.storage import scrub

    keep = scrub._steps

    def steps(store: Any, check: Any, *rest: Any) -> Any:
        return keep(store, check, *rest) if getattr(check, "func", check).__name__ == name else ()

    scrub._steps = steps  # type: ignore[assignment]


def scrub_slice_bytes(text: str) -> None:
    from kvnode.storage import scrub

    scrub.STEP_RANGE_BYTES = int(text)  # type: ignore[attr-defined]


def scrub_start_seconds(text: str) -> None:
    from kvnode.server.applier import scrub_job

    scrub_job.START_SECONDS = float(text)


def share_tables(_: str) -> None:
    from kvnode.server.applier import applier_io
    from tests.support.files.live_database import share

    keep = applier_io.ApplierIO.__init__

    def create(self: applier_io.ApplierIO, context: ProcessContext) -> None:
        keep(self, context)
        share(context.layout.memtables, context.layout.run)

    applier_io.ApplierIO.__init__ = create  # type: ignore[method-assign]


def snapshot_start(path: str) -> None:
    from kvnode.storage.snapshot.send import OutgoingFile

    keep = OutgoingFile.read

    def read(self: OutgoingFile, offset: int, size: int) -> bytes:
        with open(path, "rb") as file:
            start = os.pread(file.fileno(), size, offset)
        return start + keep(self, offset, size)[len(start) :]

    OutgoingFile.read = read  # type: ignore[method-assign]


def start_speed(text: str) -> None:
    from kvnode.server.gateway.member import readiness
    from kvnode.server.supervisor import service_manager, start_monitor

    service_manager.INTERVAL_SECONDS /= int(text)
    start_monitor.HUNG_SECONDS /= int(text)
    start_monitor.QUORUM_WAIT_SECONDS /= int(text)
    readiness.QUORUM_WAIT_SECONDS /= int(text)
    readiness.LOG_AGAIN_SECONDS /= int(text)


CHANGES: dict[str, Callable[[str], None]] = {
    f"KVNODE_TEST_{change.__name__.upper()}": change
    for change in (
        apply_bug,
        archive_hour_ms,
        block_entries,
        check_sum,
        connection_bug,
        deferrals_max,
        early_cut,
        export_bytes_per_second,
        export_stall_seconds,
        format,
        heartbeat_speed,
        jumping_clock,
        lease_checkpoint_seconds,
        log_kept_bytes,
        map_bytes,
        map_bytes_max,
        no_window,
        read_index,
        scrub_pause_file,
        scrub_phase,
        scrub_slice_bytes,
        scrub_start_seconds,
        share_tables,
        snapshot_start,
        busy_file,
        start_speed,
    )
}
# These seeded bugs replace methods of typed modules, so their nodes run the sources.
NEED_SOURCE = {"KVNODE_TEST_APPLY_BUG", "KVNODE_TEST_EARLY_CUT", "KVNODE_TEST_NO_WINDOW"}


def needs_source(env: Mapping[str, str]) -> bool:
    return any(env.get(name) for name in NEED_SOURCE)


def run() -> None:
    """Applies the patches that the environment selects and runs the command in sys.argv."""
    if needs_source(os.environ):
        compiled.use_source()
    for name, change in CHANGES.items():
        if value := os.environ.pop(name, ""):
            change(value)
    invariants.enable_under_pytest()
    if "serve" in sys.argv and (path := os.environ.get(invariants.FILE_VARIABLE)):
        from tests.support.checkers.wakeups import check_gateways

        check_gateways(partial(invariants.record, path))
    main()


if __name__ == "__main__":
    run()
