"""Tests WAL recovery after torn writes, flipped bits, power cuts and missing files.

In every case, recovery must either reject the WAL or lose only unacknowledged entries.
"""

import io
import json
from random import Random

import pytest

from kvnode._core.wal.wal_records import CLOSED, ENTRY, SEGMENT_HEAD, SNAPSHOT, find_proof
from kvnode.base.errors import CorruptionError
from kvnode.storage.wal import tools
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.recover import close_segments, list_segments, log_owner, scan_log
from kvnode.storage.wal.state import LogState, encode_snapshot
from tests.support.in_memory.logs import all_entries, entries, make, reopen, save
from tests.support.in_memory.memory_disk import MemDisk, MemFile

BIG = 65536


def files(disk: MemDisk) -> list[str]:
    return sorted(n for n in disk.names if n.endswith(".wal"))


def last_index_of(disk: MemDisk, known: int = 0) -> int:
    """Returns the last index that recovery accepts, or raises CorruptionError."""
    scan = scan_log(disk, "/wal", known)
    close_segments(disk, [*scan.segments, *([scan.headless] if scan.headless else [])])
    return scan.table.last


def log_with_tail(mark: bool) -> tuple[MemDisk, str, int, int]:
    """Writes six entries, and syncs the last only if `mark` is set. Returns the disk, the segment
    path, and the start and end offsets of the last record."""
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 5, size=20))
    log.submit()
    disk.writers[-1].step()
    log.completed()
    start = log.encoder.offset
    log.append([(6, 1, 0, b"last record of all")])
    log.submit()
    end = log.encoder.offset
    disk.writers[-1].step(sync=mark)
    return disk.crash(), files(disk)[0], start, end


def test_torn_at_every_byte_of_the_last_record() -> None:
    """Recovery drops the unsynced record, keeps acknowledged entries and accepts new ones."""
    disk, path, start, end = log_with_tail(mark=False)
    whole = bytes(disk.names[path].data)
    assert last_index_of(disk) == 6
    for at in range(start, end):
        for torn in (
            whole[:at] + bytes(len(whole) - at),
            whole[:at] + bytes([whole[at] ^ 0x40]) + whole[at + 1 :],
            whole[:start] + bytes(at - start) + whole[at:],
        ):
            disk.names[path] = MemFile(bytearray(torn), bytearray(torn))
            if torn[:end] == whole[:end]:
                continue
            assert tools.dump(disk, "/wal", io.StringIO()) == 0
            zeros_after = at == end - 1 and whole[at] == 0
            log = reopen(disk.crash(), known_durable_index=5)
            assert log.last_index == 5 or zeros_after
            if at % 16 == 0:
                save(log, entries(6, 3, term=9))
                again = reopen(log._disk.crash(power=True), known_durable_index=8)
                assert all_entries(again) == entries(1, 5, size=20) + entries(6, 3, term=9)


def test_corrupt_last_acknowledged_record_is_not_treated_as_a_torn_tail() -> None:
    """The mark after the record proves that it was synced, even without a later record."""
    disk, path, start, end = log_with_tail(mark=True)
    whole = bytes(disk.names[path].data)
    for at in range(start, end):
        for bit in (1, 128):
            corrupted = bytearray(whole)
            corrupted[at] ^= bit
            disk.names[path] = MemFile(corrupted, corrupted)
            with pytest.raises(CorruptionError, match="synced") as e:
                last_index_of(disk)
            assert (e.value.path, e.value.offset) == (path, start)


def test_known_durable_index_bounds_the_cut() -> None:
    """If a power cut loses the mark, only the applied index reveals the corruption."""
    disk, path, start, _ = log_with_tail(mark=False)
    disk.names[path].data[start + 3] ^= 1
    assert last_index_of(disk, known=5) == 5
    with pytest.raises(CorruptionError, match="6 was known durable"):
        last_index_of(disk, known=6)


def test_a_torn_mark_loses_nothing() -> None:
    disk, path, _, end = log_with_tail(mark=True)
    whole = bytes(disk.names[path].data)
    for at in range(end, end + 48):
        corrupted = bytearray(whole)
        corrupted[at] ^= 4
        disk.names[path] = MemFile(corrupted, corrupted)
        assert last_index_of(disk) == 6


def full_log(segment_bytes: int) -> tuple[MemDisk, str]:
    """Creates a closed WAL of two segments. Returns the disk and the path of the full one."""
    rng = Random(7)
    disk = MemDisk(7)
    log = make(disk, segment_bytes=segment_bytes)
    index = 0
    while len(log.segments) < 2:
        index += 1
        log.append([(index, 1, 0, rng.randbytes(rng.randrange(segment_bytes // 40)))])
        if index % 9 == 0:
            log.save_hard_state(1, 1, index - 3)
        log.submit()
        log.completed()
    log.close()
    last = disk.names[files(disk)[-1]].data
    del last[segment_bytes // 10 :]  # scanning the empty remainder would only waste time
    return disk, files(disk)[0]


def flips(disk: MemDisk, path: str, locations: list[int], rng: Random) -> tuple[int, int]:
    """Flips a bit at each offset. Returns (flips detected, flips after the last record)."""
    file, disk.share = disk.names[path], True
    good = last_index_of(disk)
    scan = scan_log(disk, "/wal")
    is_last = scan.segments[-1].path == path
    end = scan.end
    close_segments(disk, scan.segments)
    if not is_last:
        after = next(s for s in scan.segments if s.path != path)
        head = disk.names[after.path].data
        end = int.from_bytes(head[48 + 72 : 48 + 80], "little")
    detected = past_end = 0
    for at in locations:
        bit = 1 << rng.randrange(8)
        file.data[at] ^= bit
        try:
            assert last_index_of(disk) == good, f"flip at {at} silently changed the log"
            assert at >= end, f"flip at {at}, before the end at {end}, was not detected"
            past_end += 1
        except CorruptionError as e:
            assert e.path and "data directory" in str(e)
            detected += 1
        file.data[at] ^= bit
    return detected, past_end


@pytest.mark.full
def test_every_byte_of_a_small_last_segment_flipped() -> None:
    disk = MemDisk(9)
    log = make(disk, segment_bytes=8192)
    for i in range(1, 25):
        save(log, entries(i, 1, size=i * 7))
    path, end = log.segments[-1].path, log.encoder.offset
    disk = disk.crash()
    detected, _ = flips(disk, path, list(range(8192)), Random(2))
    assert detected == end and len(files(disk)) == 1


@pytest.mark.slow(seconds=15)
def test_every_byte_of_a_64_kib_segment_flipped() -> None:
    disk, path = full_log(BIG)
    detected, past_end = flips(disk, path, list(range(BIG)), Random(3))
    print(f"flips: {detected} detected, {past_end} after the last record")
    assert detected + past_end == BIG and detected > BIG * 0.9


@pytest.mark.slow(seconds=200)
def test_2000_random_bytes_of_a_full_segment_flipped() -> None:
    size = 64 << 20
    disk, path = full_log(size)
    rng = Random(4)
    detected, past_end = flips(disk, path, [rng.randrange(size) for _ in range(2000)], rng)
    print(f"flips: {detected} detected, {past_end} after the last record")
    assert detected + past_end == 2000


def test_missing_files() -> None:
    disk = MemDisk(5)
    log = make(disk)
    save(log, entries(1, 60))
    log.close()
    names = files(disk)
    assert len(names) > 4
    for gone, what in ((2, "missing"), (0, "the store ends at"), (-1, "known durable")):
        other = disk.crash()
        del other.names[names[gone]]
        with pytest.raises(CorruptionError, match=what):
            reopen(other, known_durable_index=60 if gone == -1 else 0)
    other = disk.crash()
    other.names["/wal/mine.wal"] = MemFile()
    with pytest.raises(CorruptionError, match="not the name"):
        reopen(other)
    a, b = names[1], names[2]
    other = disk.crash()
    other.names[a], other.names[b] = other.names[b], other.names[a]
    with pytest.raises(CorruptionError, match="head"):
        reopen(other)


def test_segment_renamed_but_head_never_synced() -> None:
    """After a crash between rename and sync, the new segment is dropped without data loss."""
    disk = MemDisk(6, lazy=True)
    log = make(disk)
    log.append(entries(1, 10))
    log.submit()
    disk.writers[-1].step()
    log.completed()
    log.append(entries(11, 4))
    log.submit()
    writer = disk.writers[-1]
    while writer.queue[0][0] != "rename":
        _, handle, offset, data, tail, _ = writer.queue.pop(0)
        disk.pwrite(handle, offset, data[: len(data) - tail])
        disk.fdatasync(handle)
    _, src, dst, _, _ = writer.queue[0]
    disk.rename(src, dst)
    disk.names[dst].data[:100] = b"old bytes of a recycled segment".ljust(100, b"!")
    other = disk.crash()
    log = reopen(other, known_durable_index=10)
    kept = log.last_index
    assert kept >= 10 and len(files(other)) == len(list_segments(disk, "/wal")) - 1
    save(log, entries(kept + 1, 30))
    assert reopen(log._disk.crash(), known_durable_index=kept + 30).last_index == kept + 30

    lost = disk.crash()
    before = list_segments(lost, "/wal")[-2].path
    lost.names[before].data[-2000:] = bytes(2000)
    with pytest.raises(CorruptionError, match="11 was known durable"):
        reopen(lost)


def test_recovery_zeroes_everything_after_a_torn_record() -> None:
    """Intact records after the torn one must not reappear in a later recovery."""
    disk = MemDisk(11, lazy=True)
    log = make(disk)
    log.append(entries(1, 5))
    end = log.encoder.offset
    log.append(entries(6, 3))
    log.submit()
    disk.writers[-1].step(sync=False)
    path, seed = log.segments[0].path, log.segments[0].seed
    disk = disk.crash()
    disk.names[path].data[end + 4] ^= 1
    assert tools.verify(disk, "/wal").result.torn
    log = reopen(disk)
    assert log.last_index == 5
    after = disk.crash(power=True).names[path].data
    assert find_proof(after, end + 48, seed) == (-1, 0, end + 48)
    assert tools.verify(disk, "/wal").result.reason == CLOSED


def test_values_that_look_like_records_do_not_confuse_recovery() -> None:
    """The torn record's value contains another WAL's bytes, including its sync marks."""
    disk = MemDisk(8)
    log = make(disk)
    save(log, entries(1, 2, size=8))
    segment = log.segments[-1]
    raw = bytes(disk.names[segment.path].data[: log.encoder.offset + 48])
    other = make(MemDisk(88))
    save(other, entries(1, 3))
    other_path = other.segments[-1].path
    foreign = bytes(other._disk.names[other_path].data[: other.encoder.offset + 48])
    save(log, [(3, 1, 0, foreign)])
    start = log.encoder.offset
    assert raw
    disk = disk.crash()
    data = disk.names[segment.path].data
    data[start - 8 - len(foreign) + 5] ^= 1
    data[start:] = bytes(len(data) - start)
    assert last_index_of(disk) == 2


def run_until_crash(
    log: Log, rng: Random, model: list, known: int, lying: bool = False
) -> tuple[MemDisk, int, tuple[int, int]]:
    """Runs random operations up to a crash. Returns (disk, acknowledged index, (term, vote))."""
    disk: MemDisk = log._disk  # type: ignore[assignment]
    disk.lazy = True
    if lying:
        disk.fdatasync = lambda handle: None  # type: ignore[method-assign]
    acked, vote = known, (log.state.term, log.state.vote)
    votes: list[tuple[int, tuple[int, int]]] = []
    for _ in range(rng.randrange(1, 60)):
        new = entries(len(model) + 1, rng.randrange(1, 5), 1, rng.randrange(700))
        log.append(new)
        model += new
        if rng.random() < 0.3:
            log.save_hard_state(log.state.term + 1, rng.randrange(5), acked)
            votes.append((0, (log.state.term, log.state.vote)))
        ticket = log.submit()
        votes = [(t or ticket, v) for t, v in votes]
        if rng.random() < 0.6:
            disk.writers[-1].step()
        done = log.completed()
        acked = log.durable_index
        vote = next((v for t, v in reversed(votes) if t <= done), vote)
        if acked > 30 and rng.random() < 0.3:
            log.cut(acked - 20)
    writer = disk.writers[-1]
    if rng.random() < 0.7:
        writer.step(sync=False)
    if writer.queue and writer.queue[0][0] == "rename" and rng.random() < 0.5:
        disk.rename(writer.queue[0][1], writer.queue[0][2])
    return disk, acked, vote


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("first", range(0, 200, 50))
def test_power_cuts_lose_nothing_acknowledged(first: int) -> None:
    """Each seed has four kills or power cuts, which can occur at any point of a rotation."""
    for seed in range(first, first + 50):
        rng = Random(seed)
        log, model, acked = make(MemDisk(seed)), [], 0
        for _ in range(4):
            disk, acked, vote = run_until_crash(log, rng, model, acked)
            log = reopen(
                disk.crash(power=rng.random() < 0.6), known_durable_index=max(0, acked - 20)
            )
            assert log.last_index >= acked
            del model[log.last_index :]
            assert all_entries(log) == model[log.first_index - 1 :]
            assert (log.state.term, log.state.vote) >= vote
            acked = log.durable_index
            assert acked == log.last_index


def test_kill_during_creation_followed_by_a_power_cut() -> None:
    """The first run dies before syncing the directory. The second acknowledges entries."""
    for seed in range(20):
        disk = MemDisk(seed)
        disk.fail("fsync_dir")
        with pytest.raises(OSError):
            make(disk)
        log = reopen(disk.crash(), spares=0)
        save(log, entries(1, 3))
        assert last_index_of(log._disk.crash(power=True)) == 3


def test_power_cut_check_detects_a_disk_that_ignores_fsyncs() -> None:
    lost = 0
    for seed in range(30):
        log = make(MemDisk(seed))
        disk, acked, _ = run_until_crash(log, Random(seed), [], 0, lying=True)
        try:
            log = reopen(disk.crash(power=True))
            lost += log.last_index < acked
        except CorruptionError:
            lost += 1
    assert lost > 10


def test_dump_and_verify() -> None:
    disk = MemDisk(10)
    log = Log.create(disk, "/wal", LogState(1, 2, configuration=b"c"), segment_bytes=4096)
    save(log, entries(1, 20))
    log.save_hard_state(2, 3, 20)
    log.save_configuration(b"new", 5)
    log.save_snapshot(25, 2, b"newer", 24, "gen-2")
    log.close()
    report = tools.verify(disk, "/wal")
    scan = report.result
    assert report.ok and scan.reason == CLOSED and not scan.torn and "intact" in report.text()
    assert scan.state.generation == "gen-2" and scan.table.last == 25
    out = io.StringIO()
    assert tools.dump(disk, "/wal", out, as_json=True) == 0
    lines = [json.loads(line) for line in out.getvalue().splitlines()]
    assert [x["index"] for x in lines if x["kind"] == "entry"] == list(range(1, 21))
    assert lines[-1]["kind"] == "mark"
    out = io.StringIO()
    tools.dump(disk, "/wal", out)
    assert "hard_state" in out.getvalue() and "vote=3" in out.getvalue()
    disk.names[files(disk)[0]].data[600] ^= 1
    report = tools.verify(disk, "/wal")
    assert not report.ok and report.result.path == files(disk)[0] and report.result.offset
    assert "backup" in report.text() and not disk.handles
    assert tools.dump(disk, "/wal", io.StringIO()) >= 1


def assert_refused_and_unchanged(disk: MemDisk, text: str) -> None:
    before = {path: bytes(disk.names[path].data) for path in files(disk)}
    with pytest.raises(CorruptionError, match=text):
        reopen(disk)
    assert tools.dump(disk, "/wal", io.StringIO()) >= 1
    assert {path: bytes(disk.names[path].data) for path in files(disk)} == before


@pytest.mark.parametrize(
    ("kind", "body", "reason"),
    [
        (ENTRY, b"", "leaves a gap"),
        (SEGMENT_HEAD, b"", "a second segment head"),
        (SNAPSHOT, b"short", "too short"),
        (SNAPSHOT, encode_snapshot(9, b"", 1, "g")[:-1] + b"\xff", "not UTF-8"),
    ],
)
def test_a_wrong_record_with_a_right_checksum_is_not_a_torn_tail(
    kind: int, body: bytes, reason: str
) -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.encoder.record(kind, 9, 1, body)
    log.submit()
    disk.writers[-1].step(sync=False)
    assert_refused_and_unchanged(disk.crash(), reason)


def test_a_zeroed_wal_is_not_an_empty_wal() -> None:
    """A member that started with it would have forgotten its vote."""
    disk, path, _, _ = log_with_tail(mark=True)
    disk.names[path] = MemFile(bytearray(4096), bytearray(4096))
    assert_refused_and_unchanged(disk, "no readable head")
    with pytest.raises(CorruptionError, match="head is corrupt"):
        log_owner(disk, "/wal")


def test_a_renamed_segment_is_refused() -> None:
    disk, path, _, _ = log_with_tail(mark=True)
    disk.rename(path, path.replace(f"-{1:016x}-", f"-{2:016x}-"))
    assert_refused_and_unchanged(disk, "name does not match")


def test_a_head_that_forgets_a_vote_is_refused() -> None:
    disk = MemDisk()
    log = make(disk)
    log.encoder.hard_state(5, 2, 0)  # bypasses the state that the next head repeats
    save(log, entries(1, 15))
    assert_refused_and_unchanged(disk.crash(), "differs from the WAL before it")
