"""Flips bits in a stopped node's database, one at a time, and asks `verify` and the scrubber.

    python -m tests.support.faults.flipped_bits STATE-FOLDER SEED CASES-PER-REGION

Both must find each flip, unless every tree still reads as before. It prints a line for each miss,
and then the counts. Each case runs in a process of its own, because LMDB may crash.
"""

import os
import random
import resource
import signal
import struct
import sys
from collections import Counter
from contextlib import closing
from enum import IntEnum
from pathlib import Path

from kvnode._core.state.fsck import CRASH_SIGNALS
from kvnode._core.storage.lmdb_store import TREE_NAMES
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.storage import layout
from kvnode.storage.scrub import Scrubber, verify
from kvnode.storage.store import open_database
from tests.support.faults.lmdb_layout import (
    OFFSET_BASE,
    PAGE_FLAGS_AT,
    PAGE_HEADER_BYTES,
    TREE_NAME_END,
    entry_pattern,
)

PAGE_BYTES = resource.getpagesize()
ENTRY_HEAD_BYTES, CRC_BYTES = 8, 4
HANG_SECONDS = 60

Trees = list[list[tuple[bytes, bytes | None]]]


class Outcome(IntEnum):
    """A case's exit status."""

    HARMLESS = 10
    FOUND = 11
    CRASHES = 12  # which `kvnode verify` and the supervisor take for corruption
    MISSED_BY_VERIFY = 13
    MISSED_BY_SCRUBBER = 14
    REFUSED = 15  # LMDB can't map the file, so the member stops and names the remedy
    OTHER_ERROR = 1
    HANGS = -signal.SIGALRM


def database_path(state: Path) -> Path:
    return layout.folder_of(state, layout.current_generation(state) or 0) / layout.DATA


def read_trees(state: Path) -> Trees:
    with closing(open_database(state)[0]) as store, store.begin_read() as txn:
        return [
            [(key, txn.get(tree, key)) for key, _ in txn.items(tree)]
            for tree in range(len(TREE_NAMES))
        ]


def regions(state: Path) -> dict[str, list[range]]:
    """Returns the offsets of each tree's entries, and of LMDB's own structures."""
    data = database_path(state).read_bytes()

    def around(key: bytes, value: bytes, after: int) -> list[range]:
        return [
            range(entry.start() - ENTRY_HEAD_BYTES, min(len(data), entry.end() + after))
            for entry in entry_pattern(key, value).finditer(data)  # free pages have former copies
        ]

    pages = range(0, len(data), PAGE_BYTES)
    found = {
        name.decode(): [
            span for key, value in entries for span in around(key, value or b"", CRC_BYTES)
        ]
        for name, entries in zip(TREE_NAMES, read_trees(state), strict=True)
    }
    return found | {
        "meta pages": [range(at, at + PAGE_HEADER_BYTES + 136) for at in pages[:2]],
        "list of trees": [
            span for name in TREE_NAMES for span in around(name + TREE_NAME_END, bytes(4), 44)
        ],
        "page headers": [range(at, at + PAGE_HEADER_BYTES + 8) for at in pages],
        "page ends": [range(at + PAGE_BYTES - 64, at + PAGE_BYTES) for at in pages],
        "anywhere": [range(len(data))],
    }


def flip(path: Path, offset: int, bit: int) -> None:
    with path.open("r+b") as file:
        (byte,) = os.pread(file.fileno(), 1, offset)
        os.pwrite(file.fileno(), bytes([byte ^ 1 << bit]), offset)


def break_page_headers(path: Path) -> None:
    """Turns every page into a branch without entries, on which LMDB aborts or reads wildly."""
    flags_and_end = struct.pack("<HH", 1, PAGE_HEADER_BYTES - OFFSET_BASE)
    with path.open("r+b") as file:
        for page in range(2 * PAGE_BYTES, path.stat().st_size, PAGE_BYTES):
            os.pwrite(file.fileno(), flags_and_end, page + PAGE_FLAGS_AT)


def scrubber_finds(state: Path) -> bool:
    with closing(open_database(state)[0]) as store:
        scrubber = Scrubber(store, period=1.0)
        while not scrubber.passes:
            if scrubber.run_step():
                return True
    return False


def judge(state: Path, intact: Trees) -> Outcome:
    try:
        is_accepted = verify(state).ok
    except DiskError as error:  # It can't be opened, by the applier either.
        return Outcome.FOUND if isinstance(error, CorruptionError) else Outcome.REFUSED
    if not is_accepted and scrubber_finds(state):
        return Outcome.FOUND
    if read_trees(state) == intact:
        return Outcome.HARMLESS
    return Outcome.MISSED_BY_VERIFY if is_accepted else Outcome.MISSED_BY_SCRUBBER


def judge_in_child(state: Path, intact: Trees) -> Outcome:
    if not (pid := os.fork()):
        signal.alarm(HANG_SECONDS)
        os._exit(judge(state, intact))
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return Outcome.CRASHES if -status in CRASH_SIGNALS else Outcome(status)


def search(state: Path, seed: int, count: int) -> bool:
    """Returns whether nothing was missed."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    rng, path, intact = random.Random(seed), database_path(state), read_trees(state)
    assert all(intact), "every tree needs entries"
    assert verify(state).ok and not scrubber_finds(state)
    good = {Outcome.HARMLESS, Outcome.FOUND, Outcome.CRASHES, Outcome.REFUSED}
    outcomes: Counter[Outcome] = Counter()
    for name, locations in regions(state).items():
        for _ in range(count):
            offset, bit = rng.choice(rng.choice(locations)), rng.randrange(8)
            flip(path, offset, bit)
            outcome = judge_in_child(state, intact)
            flip(path, offset, bit)
            outcomes[outcome] += 1
            if outcome not in good:
                print(f"{outcome.name}: {name}, offset {offset}, bit {bit}", flush=True)
    print(
        f"seed {seed}: {outcomes.total()} cases:",
        {outcome.name: n for outcome, n in outcomes.items()},
    )
    return outcomes.keys() <= good


if __name__ == "__main__":
    sys.exit(not search(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])))
