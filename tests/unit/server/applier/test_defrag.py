"""The applier's defragmenter and snapshot copier over a real database and a real event loop."""

import errno
import socket
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from kvnode.base.codes import Code
from kvnode.net.frames import SnapshotMade
from kvnode.raft.codec import entry_parts
from kvnode.server.applier.defrag import Defragmenter, DefragPhase
from kvnode.server.applier.snapshots import SnapshotCopier
from kvnode.server.applier.state_writer import FlushNeededError, StateWriter
from kvnode.server.loop import Loop
from kvnode.storage import generation
from kvnode.storage.disk.disk_space import DiskPressure, DiskSpace
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.layout import generations
from kvnode.storage.snapshot.send import SnapshotCopy
from kvnode.storage.store import WritableDatabase, open_for_write
from tests.support.files.copiers import copiers
from tests.support.files.writable_database import apply


@pytest.fixture
def database(tmp_path: Path) -> Iterator[WritableDatabase]:
    """A database whose only entry is still in the memtable."""
    with closing(open_for_write(tmp_path)) as made:
        apply(made, 1)
        yield made


def writer_of(database: WritableDatabase) -> StateWriter:
    return StateWriter(database, lambda _: Mock(used_bytes=int))


def run(loop: Loop, database: WritableDatabase) -> None:
    """Runs the loop and the flushes until the test stops it."""
    loop.add(database.flusher.fileno(), database.flusher.poll)
    database.flusher.poll()
    loop.after(30, loop.stop)
    loop.run()


def test_a_failed_copy_is_reported_and_the_applier_continues(
    database: WritableDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(generation, "seal", Mock(side_effect=OSError(errno.EIO, "I/O error")))
    loop = Loop()
    done = Mock(side_effect=lambda *_: loop.stop())
    builder = partial(generation.GenerationBuilder, copiers())
    Defragmenter(writer_of(database), loop, Mock(), builder, Mock(), bool, bool).request(done)
    run(loop, database)
    code, text = done.call_args.args
    assert code == Code.UNAVAILABLE and b"I/O error" in text
    assert generations(database.root) == [1]


def test_a_defragmentation_starts_after_its_own_flush(database: WritableDatabase) -> None:
    flushed, done = [], Mock()

    def builder(*_: object) -> generation.GenerationBuilder:
        flushed.append(database.flusher.index)
        raise DiskFullError("no space")

    defrag = Defragmenter(writer_of(database), Loop(), Mock(), builder, Mock(), bool, bool)
    defrag.request(done)
    database.flusher.flush_now()
    defrag.abandon("abandoned")
    done.assert_called_once_with(Code.UNAVAILABLE, b"abandoned")
    apply(database, 2)
    defrag.request(done)
    defrag.request(done)
    database.flusher.poll()  # calls back for the abandoned request
    database.flusher.flush_now()
    database.flusher.poll()
    assert flushed == [2] and done.call_count == 3


def test_a_defragmentation_does_not_wait_for_a_flush_that_has_no_space(
    database: WritableDatabase,
) -> None:
    database.flusher.disk_full, done = DiskFullError("full"), Mock()
    Defragmenter(writer_of(database), Loop(), Mock(), Mock(), Mock(), bool, bool).request(done)
    done.assert_called_once_with(Code.NO_SPACE, b"full")


def test_a_nearly_full_disk_still_accepts_writes_after_the_switch(
    database: WritableDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the old file's free pages leave room for writes, and it has not been deleted yet."""
    headroom = database.flusher.target.space.headroom
    monkeypatch.setattr(DiskSpace, "free", lambda _: headroom * 3 // 4)
    monkeypatch.setattr(database.flusher.target, "reusable_bytes", lambda: headroom)
    database.flusher.poll()
    assert database.flusher.decide_disk_pressure() == DiskPressure.NONE

    loop = Loop()
    done = Mock(side_effect=lambda *_: loop.stop())
    state = StateWriter(database, Mock(return_value=Mock(used_bytes=lambda: 0)))
    builder = partial(generation.GenerationBuilder, copiers())
    retire = Mock()
    monkeypatch.setattr("kvnode.server.applier.defrag.retire", retire)
    Defragmenter(state, loop, Mock(), builder, Mock(), bool, bool).request(done)
    run(loop, database)
    done.assert_called_once_with(Code.OK, b"")
    _, retired, _ = retire.call_args.args
    retired.old.close_database()
    assert database.flusher.decide_disk_pressure() == DiskPressure.NONE


def test_catching_up_waits_while_the_copys_memtables_are_full() -> None:
    loop, consensus, state, copy = Mock(), Mock(), MagicMock(), Mock()
    state.machine.applied_index, copy.machine.applied_index = 9, 5
    copy.database.flusher.disk_full, copy.gc_backlog.is_due = None, False
    copy.database.flusher.must_wait.side_effect = [True, False]
    Defragmenter(state, loop, consensus, Mock(), Mock(), bool, bool, copy=copy).catch_up()
    consensus.send.assert_not_called()
    loop.after.call_args.args[1]()
    consensus.send.assert_called_once()


@pytest.mark.parametrize("step", ["flush", "large entry", "switch"])
def test_a_full_disk_ends_the_build_but_not_the_applier(step: str) -> None:
    state, copy, builder, done, full = Mock(), Mock(), Mock(), Mock(), DiskFullError("full")
    state.machine.applied_index = 6
    state.machine.used_bytes = state.database.flusher.target.reusable_bytes = int
    copy.machine = state.machine if step == "switch" else Mock(applied_index=5)
    copy.database.flusher.disk_full = full if step == "flush" else None
    copy.apply.side_effect = builder.switch.side_effect = full
    defrag = Defragmenter(
        state,
        Mock(now=0.0),
        Mock(),
        Mock(),
        Mock(),
        bool,
        bool,
        [done],
        DefragPhase.CATCHING_UP,
        builder=builder,
        copy=copy,
    )
    if step == "large entry":
        defrag.copy.entries_max = None
        defrag.on_fetched(b"".join(entry_parts([(6, 1, 0, b"")])))
    else:
        defrag.catch_up()
    done.assert_called_once_with(Code.NO_SPACE, b"full")
    builder.abandon.assert_called_once()


def test_a_snapshot_includes_the_memtable_and_replaces_an_earlier_request(
    database: WritableDatabase,
) -> None:
    loop, reports = Loop(), []

    def send(_: int, payload: bytes) -> None:
        reports.append(SnapshotMade.decode(payload))
        if len(reports) == 2:
            loop.stop()

    scrub = Mock(after_priority_scrubs=lambda _, callback: callback())
    new_copy = partial(SnapshotCopy, copiers(), 1, 0)
    copier = SnapshotCopier(database, loop, Mock(send=send), new_copy, scrub)
    copier.start(7, 0)
    copier.start(8, 0)
    run(loop, database)
    assert [(made.file, made.index) for made in reports] == [(7, 0), (8, 1)]
    assert len(list((database.root / "outgoing").iterdir())) == 1


def test_the_copy_takes_only_the_entries_that_follow_it() -> None:
    state, copy, builder, done = MagicMock(), Mock(entries_max=None), Mock(), Mock()
    state.machine.applied_index, copy.machine.applied_index = 7, 5
    copy.database.flusher.disk_full, copy.apply.side_effect = None, FlushNeededError
    defrag = Defragmenter(
        state,
        Mock(now=0.0),
        Mock(),
        Mock(),
        Mock(),
        bool,
        bool,
        [done],
        DefragPhase.CATCHING_UP,
        builder=builder,
        copy=copy,
    )
    for index in (5, 7):
        defrag.on_fetched(b"".join(entry_parts([(index, 1, 0, b"")])))
    copy.apply.assert_not_called()
    defrag.on_fetched(b"".join(entry_parts([(6, 1, 0, b"")])))
    assert defrag.phase is DefragPhase.CATCHING_UP and not done.called, (
        "the entry has to be repeated"
    )
    defrag.on_fetched(b"")  # the log was cut
    defrag.on_fetched(b"".join(entry_parts([(6, 1, 0, b"")])))
    assert done.call_args.args[0] == Code.UNAVAILABLE
    assert copy.apply.call_count == 1 and builder.abandon.called and not builder.switch.called


@pytest.mark.parametrize("listens", [False, True])
def test_a_snapshot_without_a_copier_is_reported_and_leaves_no_file(
    database: WritableDatabase, monkeypatch: pytest.MonkeyPatch, listens: bool
) -> None:
    monkeypatch.chdir(database.root)  # a socket's path must be short

    def new_copy(database: WritableDatabase, file: int, send_rate: int) -> SnapshotCopy:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as supervisor:
            supervisor.bind("copiers")
            if listens:
                supervisor.listen()
            return SnapshotCopy("copiers", 1, 0, database, file, send_rate)

    loop = Loop()
    send = Mock(side_effect=lambda *_: loop.stop())
    SnapshotCopier(database, loop, Mock(send=send), new_copy, Mock()).start(7, 0)
    run(loop, database)
    made = SnapshotMade.decode(send.call_args.args[1])
    assert (made.file, made.index) == (7, 0) and made.failure
    assert not list((database.root / "outgoing").iterdir())
