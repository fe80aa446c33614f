"""A full disk causes a controlled error in the map, and writes resume when space is available.

The writer runs in a subprocess, because the failure to guard against is SIGBUS.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.faults.cutdisk import CutDisk, available

ROOT = Path(__file__).resolve().parents[2]

WRITER = """
import os, sys
from pathlib import Path
from kvnode.base.errors import DiskError
from kvnode.storage.flushed import Policy
from kvnode.storage.store import open_for_write
from tests.support.store_reader import Reader

root, writemap = Path(sys.argv[1]), sys.argv[2] == "1"
filler = root.parent / "filler"
if not filler.exists():     # a disk may take a while to reclaim the space of a deleted file
    filler.write_bytes(bytes(16 << 20))
opened = open_for_write(root, writemap=writemap, policy=Policy(0.05))
reader = Reader(root)

def write(index):
    with opened.store.begin_write() as txn:
        for i in range(50):
            txn.put(2, b"%d-%d" % (index, i), os.urandom(700))
        txn.put(2, b"big%d" % index, os.urandom(60_000))
        txn.commit()
    opened.checkpointer.committed()
    opened.checkpointer.poll()

index = reader.entries(2) // 51
try:
    while index < 5000:
        write(index)
        index += 1
except DiskError as error:
    print("full:", error, flush=True)
assert reader.entries(2) == 51 * index
print("latched:", opened.store.latched, flush=True)
if opened.store.latched:
    os._exit(0)
filler.unlink()
for step in range(20):
    write(index + step)
opened.checkpointer.checkpoint_now()
assert reader.entries(2) == 51 * (index + 20)
reader.close()
opened.close_clean()
print("done", flush=True)
"""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[CutDisk]:
    reason = available(tmp_path)
    if reason:
        pytest.skip(reason)
    made = CutDisk(tmp_path / "small", 48)
    made.mount()
    yield made
    made.close()


def write(disk: CutDisk, writemap: bool) -> tuple[int, str]:
    words = [sys.executable, "-c", WRITER, str(disk.path / "state"), str(int(writemap))]
    done = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def test_writemap_refuses_before_it_writes(disk: CutDisk) -> None:
    code, out = write(disk, True)
    assert code == 0, out
    assert "full: lmdb: allocate: No space left" in out and "latched: False" in out
    assert out.rstrip().endswith("done")


def test_plain_latches_at_the_commit_and_rolls_back(disk: CutDisk) -> None:
    code, out = write(disk, False)
    assert code == 0, out
    # A full disk causes a short write, which LMDB reports as EIO.
    assert "full: lmdb: commit: " in out and "latched: True" in out
    code, out = write(disk, False)
    assert code == 0, out
    assert "full:" in out, "the writer should resume from its checkpoint and fill the disk again"
