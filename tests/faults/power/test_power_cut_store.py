"""After a power cut, the database opens with exactly the state of a flush, and none is lost.

Each round starts the writer, and compares its state with the model. The writer then runs with early
writeback of random and meta pages until the power is cut, which tears what was not synced. Some
rounds first stop the writer cleanly, or crash it and let another take over its tables. Others cut
before the first flush.
"""

import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from copy import deepcopy
from pathlib import Path

import pytest

from tests.faults.power.cached_device import SECTOR
from tests.faults.power.cut_disk import CutDisk, available, run, without_sync
from tests.faults.power.cut_writer import Model
from tests.support.paths import ROOT

SEED = 20


class Wrong(Exception):
    """The store did not open, or its state differs from the model."""


class Bench:
    """A disk, the model, and one writer at a time."""

    def __init__(self, disk: CutDisk, seed: int, env: Mapping[str, str] | None = None) -> None:
        self.disk = disk
        self.rng = random.Random(seed)
        self.model = Model(seed)
        self.seed = seed
        self.env = {**os.environ, **(env or {})}
        self.saved = 0
        self.writer: subprocess.Popen[str] | None = None

    def start(self, stop: int = 0) -> None:
        """Starts a writer and compares its initial state with the model."""
        state = str(self.disk.path / "state")
        words = ["-m", "tests.faults.power.cut_writer", state, str(self.seed), str(stop)]
        self.writer = subprocess.Popen(
            [sys.executable, *words],
            cwd=ROOT,
            env=self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        line = self.line()
        if not line.startswith("open "):
            writer, self.writer = self.writer, None
            _, err = writer.communicate()
            raise Wrong(f"did not open ({writer.returncode}): {err[-300:]}")
        _, index, digest = line.split()
        if int(index) < self.saved:
            raise Wrong(f"opened at {index}, but {self.saved} was durable")
        if int(index) < self.model.index:
            raise Wrong(f"opened at {index}, but was at {self.model.index} before")
        self.saved = int(index)
        self.model.forward(int(index))
        if self.model.digest() != digest:
            raise Wrong(f"the contents differ at index {index}")

    def check_successor(self, index: int) -> None:
        """Checks that the writer after a crash has all `index` transactions, flushed or not."""
        while (line := self.line()) and not line.startswith("open "):
            pass
        model = deepcopy(self.model)  # the next cut may lose what is not flushed
        model.forward(index)
        if line.split() != ["open", str(index), model.digest()]:
            raise Wrong(f"the writer crashed at {index}, and the next one said {line!r}")

    def line(self) -> str:
        assert self.writer is not None and self.writer.stdout is not None
        line = self.writer.stdout.readline()
        if line.startswith("saved "):
            self.saved = int(line.split()[1])
        return line

    def lines(self, count: int) -> None:
        for _ in range(count):
            if not self.line():
                return

    def cut(self) -> None:
        self.disk.tear(self.rng)
        self.kill()
        self.disk.unmount()
        self.disk.mount()

    def kill(self) -> None:
        """Kills the writer and reads its remaining output."""
        if self.writer is None:
            return
        self.writer.kill()
        while self.line():
            pass
        self.writer.communicate()
        self.writer = None

    def drain(self) -> int:
        """Waits for the writer to exit on its own and returns its exit status."""
        assert self.writer is not None
        while self.line():
            pass
        _, err = self.writer.communicate()
        code = self.writer.returncode
        self.writer = None
        assert code == 0, err
        return code

    def round(self, kind: str) -> None:
        """Continues writing in one of four scenarios, then cuts the power."""
        rng = self.rng
        if kind == "clean":
            self.start(stop=rng.randint(1, 40))
            self.drain()
            self.start()
        elif kind == "restart":
            count = rng.randint(1, 60)
            self.start(stop=-count)
            self.check_successor(self.model.index + count)
        else:
            self.start()
        if kind != "early":
            self.lines(rng.randint(3, 60))
        time.sleep(rng.random() * 0.02)
        self.cut()


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[CutDisk]:
    reason = available(tmp_path)
    if reason:
        pytest.skip(reason)
    made = CutDisk(tmp_path / "cut", 256)
    made.mount()
    yield made
    made.close()


def rounds(bench: Bench, count: int) -> int:
    """Cuts the power `count` times; returns the number of durable transactions."""
    kinds = ["plain", "clean", "plain", "restart", "early"]
    try:
        for number in range(count):
            bench.round(kinds[number % len(kinds)])
        bench.start()
    finally:
        bench.kill()
    return bench.saved


def caught(bench: Bench, count: int) -> int:
    """Returns the number of the cut that exposed a broken writer, or 0 if none did."""
    for number in range(1, count + 1):
        try:
            rounds(bench, 1)
        except Wrong as wrong:
            print(f"caught at cut {number}: {wrong}")
            return number
    return 0


@pytest.mark.slow(seconds=20)
def test_a_few_cuts(disk: CutDisk) -> None:
    assert rounds(Bench(disk, SEED), 5) > 0


@pytest.mark.slow(seconds=120)
def test_forty_cuts(disk: CutDisk) -> None:
    saved = rounds(Bench(disk, SEED + 1), 40)
    print(f"40 power cuts, {saved} durable transactions, lost 0, wrong 0, unopenable 0")
    assert saved > 400 and disk.torn > 0


@pytest.mark.slow
@pytest.mark.parametrize("written", [False, True], ids=["no sync", "no flush of the device"])
def test_the_harness_catches_a_missing_fsync(disk: CutDisk, tmp_path: Path, written: bool) -> None:
    assert caught(Bench(disk, SEED + 2, without_sync(tmp_path, "/data.mdb", written)), 40) > 0


def test_the_disk_tears_and_reorders_only_what_was_not_synced(disk: CutDisk) -> None:
    path, size = disk.path / "file", 256 * SECTOR
    path.write_bytes(b"o" * 2 * size)
    run("sync", "-f", str(path))
    with path.open("r+b", buffering=0) as file:
        file.write(b"s" * size)
        os.fdatasync(file.fileno())
        file.write(b"n" * size)
    disk.tear(random.Random(SEED))
    disk.unmount()
    disk.mount()
    data = path.read_bytes()
    assert data[:size] == b"s" * size
    assert {data[at : at + SECTOR] for at in range(size, 2 * size, SECTOR)} == {
        b"o" * SECTOR,
        b"n" * SECTOR,
    }
    pages = [data[at : at + 4096] for at in range(size, 2 * size, 4096)]
    assert any(b"on" in page for page in pages), "a later sector survives without an earlier one"
