"""Measures the archiver and its restore, with one member and an archive in a local folder.

`python -m bench.features.archive [CASE]` prints the figures, and fails if one is outside its bound.
Each case takes less than two minutes. bench/features/archive_history.py and archive_month.py
measure reading.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from bench.features.cleaning import Figure, print_figures
from bench.harness.rows import Options
from bench.harness.servers import Metered, Side, running
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.changes import ROOT, last_file, list_timelines
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.lineages import list_periods
from kvnode.loadgen.workload import build_workload
from tests.support.files.archives import ArchiverProcess, wait_archived
from tests.support.servers.node import CLI

KEYS = {"hot": {"count": 100_000, "value_size": 256, "preload": True}}
PUTS = {"kind": "put"}
TXNS = {"kind": "batch", "txn_ops": 100}


def _load(side: Side, operation: dict[str, Any], **fields: Any) -> Metered:
    return side.run(
        build_workload(
            {
                "keys": KEYS,
                "operations": {"load": operation},
                "clients": 200,
                "warm_up": 0,
                **fields,
            }
        )
    )


@contextmanager
def _archiving(side: Side) -> Iterator[tuple[ArchiverProcess, Archive]]:
    """Runs an archiver that has its first snapshot."""
    with TemporaryDirectory() as folder, ArchiverProcess(folder, side.target.urls[0]) as archiver:
        archive = Archive(Folder(folder))
        _catch_up(side, archive)
        yield archiver, archive


def _catch_up(side: Side, archive: Archive) -> None:
    with side.target.client() as client:
        wait_archived(archive, client)


def _worst_loss(archive: Archive, seconds: float) -> float:
    """Returns the most seconds of writes that a kill of everything would have lost meanwhile."""
    (timeline,), until, worst = list_timelines(archive.storage), time.time() + seconds, 0.0
    while (now := time.time()) < until:
        tail = last_file(archive.storage, timeline)
        assert tail
        worst = max(worst, now - tail.end_ms / 1000)
        time.sleep(0.05)
    return worst


def _timed(*words: object) -> float:
    started = time.monotonic()
    subprocess.run([*CLI, *map(str, words)], check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - started


def loss(options: Options, scale: float) -> Iterator[Figure]:
    """What the archive lacks at the worst moment, at 5,000 puts/s."""
    seconds = 30 * scale
    with running(options, "kvnode") as side, _archiving(side) as (_, archive):
        with ThreadPoolExecutor(1) as pool:
            load = pool.submit(_load, side, PUTS, rate=5000, duration=seconds + 6)
            time.sleep(5)
            yield Figure("seconds of writes that a kill loses", _worst_loss(archive, seconds), 2)
        yield Figure("puts/s", load.result().revisions / (seconds + 6))


def pace(options: Options, scale: float) -> Iterator[Figure]:
    """20,000 puts/s, and then the same while the archive's folder can't be written."""
    seconds = 20 * scale
    with running(options, "kvnode") as side, _archiving(side) as (archiver, archive):
        with archiver.watch_memory() as peak:
            cpu = archiver.cpu_seconds()
            puts = _load(side, PUTS, rate=20_000, duration=seconds).revisions
            yield Figure("puts/s", puts / seconds)
            yield Figure("the load is below 20,000 puts/s by, %", 100 - puts / seconds / 200, 2)
            yield Figure("lag at the end of the load, s", archiver.lag(), 3)
            yield Figure("its CPU per put, µs", (archiver.cpu_seconds() - cpu) / puts * 1e6)
            changes = Path(archive.storage.place, ROOT)
            aside = changes.rename(changes.with_name("aside"))
            changes.touch()
            _load(side, PUTS, rate=20_000, duration=seconds)
            yield Figure("lag at the end of the stall, s", archiver.lag())
            changes.unlink()
            aside.rename(changes)
            started = time.monotonic()
            _catch_up(side, archive)
            yield Figure("seconds to catch up", time.monotonic() - started)
        yield Figure("gaps", len(list_periods(archive)) - 1, 0)
        yield Figure("the archiver's memory, MB", peak.rss / 1e6, 200)


def cpu(options: Options, scale: float) -> Iterator[Figure]:
    """The node's CPU per put with one ordinary watch and with an archiver, measured alternately."""

    def cost(**fields: Any) -> float:
        measurement = _load(side, PUTS, rate=5000, duration=6 * scale, **fields)
        return measurement.cpu_seconds / measurement.revisions * 1e6

    watched, archived = [], []
    with running(options, "kvnode") as side:
        for _ in range(5):
            watched.append(cost(watchers=[{"keys": "hot"}]))
            with _archiving(side):
                archived.append(cost())
    yield Figure("with a watch, µs", median(watched))
    yield Figure("with an archiver, µs", median(archived))
    yield Figure(
        "with an archiver, % of that with a watch", 100 * median(archived) / median(watched), 105
    )


def restore(options: Options, scale: float) -> Iterator[Figure]:
    """The command that restores a million changes, against writing them to etcd in Txns of 100."""
    load = {"total": round(10_000 * scale), "clients": 16}
    with running(options, "baseline") as side:
        started = time.monotonic()
        _load(side, TXNS, **load)
        writing = time.monotonic() - started
    with running(options, "kvnode") as side, _archiving(side) as (_, archive):
        _load(side, TXNS, **load)
        _catch_up(side, archive)
        restoring = _timed(
            "backup",
            "restore",
            "--archive",
            archive.storage.place,
            "--data-dir",
            Path(archive.storage.place, "restored"),
        )
    yield Figure("writing to etcd, s", writing)
    yield Figure("restoring, s", restoring)
    yield Figure("restoring, % of writing", 100 * restoring / writing, 50)


def _restored_mib(place: str, folder: Path) -> tuple[float, float]:
    """Returns the size of the restored database, and the most disk space seen in use meanwhile.

    That includes the temporary files, which have no names. It leaves out the log, whose empty
    segments are the same in every restore, and would hide a difference.
    """

    def mib_of(paths: Iterable[Path]) -> float:
        return sum({(one := path.stat()).st_ino: one.st_blocks for path in paths}.values()) / 2048

    command, peak = [*CLI, "backup", "restore", f"--archive={place}", f"--data-dir={folder}"], 0.0
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            with suppress(OSError):
                opened = Path(f"/proc/{process.pid}/fd").iterdir()
                unnamed = [path for path in opened if not path.stat().st_nlink]
                peak = max(peak, mib_of([*folder.glob("**/state/*/*"), *unnamed]))
            time.sleep(0.01)
    assert process.returncode == 0
    return mib_of(folder.glob("**/state/*/*")), peak


def size(options: Options, scale: float) -> Iterator[Figure]:
    """A restore of 10 MiB after 600,000 changes, against one from a backup without history."""
    with (
        running(options, "kvnode") as side,
        _archiving(side) as (_, archive),
        TemporaryDirectory() as plain,
    ):
        _load(
            side,
            TXNS,
            total=round(6000 * scale),
            clients=16,
            keys={"hot": {"count": 36_000, "value_size": 256, "preload": True}},
        )
        _catch_up(side, archive)
        restored, peak = _restored_mib(archive.storage.place, Path(plain, "archived"))
        with side.target.client() as client:
            client.compact(client.range("any").revision, physical=True, timeout=120)
        _timed("backup", "--archive", plain, "--endpoints", side.target.urls[0])
        wanted, _ = _restored_mib(plain, Path(plain, "plain"))
    yield Figure("restored from a plain backup, MiB", wanted)
    yield Figure("restored from the archive, % of that", 100 * restored / wanted, 120)
    yield Figure("the peak with temporary files, MiB", peak)


CASES = {case.__name__: case for case in (loss, pace, cpu, restore, size)}


def main(argv: Sequence[str] | None = None) -> int:
    """Prints a table in Markdown. Returns 1 if a figure is outside its bound."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", nargs="?", choices=CASES, help="default: all")
    parser.add_argument("--scale", type=float, default=1, help="of durations and counts")
    args = parser.parse_args(argv)
    with TemporaryDirectory() as folder:
        options = Options(keys=0, seconds=0, rounds=1, folder=Path(folder) / "run")
        return print_figures(
            (case, figure)
            for case in ([args.case] if args.case else CASES)
            for figure in CASES[case](options, args.scale)
        )


if __name__ == "__main__":
    sys.exit(main())
