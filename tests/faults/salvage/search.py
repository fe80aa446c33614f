"""Corrupts a data directory in one place at a time, and checks each way of saving it.

    python -m tests.faults.salvage.search FOLDER SEED CASES [FIRST-CASE]

A backup of the database, and `snapshot save --data-dir`, must be right or fail. A salvage must be
right, or report each difference. Each runs in a process of its own, because LMDB may crash.

The known limit is a former version of a page that has as many entries as the current one.
"""

import os
import resource
import signal
import sys
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from enum import IntEnum
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from kvnode._core.state.fsck import CRASH_SIGNALS
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import DiskError
from kvnode.base.text.key_names import name_of
from kvnode.etcd_files.buckets import fill_store, small_buckets
from kvnode.etcd_files.exporter import Exporter
from kvnode.server.offline.snapshot import save_salvaged, save_stopped
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.recover import list_segments
from tests.faults.salvage.pages import is_other_version, page_of, used_spans
from tests.faults.salvage.sample import CHECKSUM_BYTES, Contents, Sample, random_sample
from tests.fuzz.fuzz_bolt_reader import opened, with_checksum
from tests.support.faults.flipped_bits import HANG_SECONDS, PAGE_BYTES

FAULTS = ("bit", "bit", "header bit", "zeros", "garbage", "stale", "misdirected", "truncation")
INDEXES = ("keys", "hist", "lease_keys", "blocks", "tails")
SMALL_BUCKETS = (b"auth", b"authUsers", b"authRoles", b"kvnode_users", b"alarm")


class Outcome(IntEnum):
    """The exit status of a check."""

    CRASHES_WITH_ERROR = 1
    RIGHT = 10
    FAILS = 11
    REPORTS_LOSS = 12
    CRASHES = 13
    WRONG = 14


def back_up(sample: Sample, path: Path) -> None:
    """Exports as a running node does, without the checks that it made at its start."""
    store = LmdbStore(sample.database.parent, 1 << 28, readonly=True)
    with closing(store), store.begin_read() as txn:
        exporter = Exporter(txn, small_buckets(txn, ()))
        path.write_bytes(with_checksum(exporter.read(exporter.plan())))


def in_child(check: Callable[[], Outcome]) -> Outcome:
    if not (pid := os.fork()):
        signal.alarm(HANG_SECONDS)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
        try:
            os._exit(check())
        except DiskError:
            os._exit(Outcome.FAILS)
        except BaseException:
            print(traceback.format_exc(limit=-1), end="", flush=True)
            os._exit(Outcome.WRONG)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return Outcome.CRASHES if -status in CRASH_SIGNALS else Outcome(status)


class Search:
    def __init__(self, folder: Path, seed: int) -> None:
        self.seed = seed
        self.sample = sample = random_sample(folder / "data", seed)
        self.snapshot = folder / "snapshot.db"
        back_up(sample, self.snapshot)
        self.flushed = Contents.of(self.snapshot)
        save_stopped(str(sample.data_dir), self.snapshot)
        self.latest = Contents.of(self.snapshot)
        assert self.flushed.has_auth and self.latest.live() != self.flushed.live()
        assert self.check_salvage() == Outcome.RIGHT and Contents.of(self.snapshot) == self.latest
        self.files = {path: path.read_bytes() for path in (sample.database, *sample.segments())}
        self.regions = {
            name: [(sample.database, span) for span in spans]
            for name, spans in used_spans(self.files[sample.database]).items()
            if spans
        }
        used = [(path, range(len(self.files[path].rstrip(b"\0")))) for path in sample.segments()]
        last, span = used[-1]
        following = list_segments(RealDisk(), sample.layout.wal)[1:]
        flushed = sum(segment.first <= sample.machine.applied_index for segment in following)
        self.regions |= {"flushed WAL": used[:flushed], "WAL": used[flushed:]}
        self.regions["end of WAL"] = [(last, span[-PAGE_BYTES:])]
        self.outcomes: Counter[str] = Counter()

    def check_backup(self) -> Outcome:
        back_up(self.sample, self.snapshot)
        assert Contents.of(self.snapshot) == self.flushed
        return Outcome.RIGHT

    def check_save(self) -> Outcome:
        save_stopped(str(self.sample.data_dir), self.snapshot)
        self.check_same_data(Contents.of(self.snapshot))
        return Outcome.RIGHT

    def check_same_data(self, found: Contents) -> None:
        assert found.history(found.compacted) == self.latest.history(found.compacted)
        assert found.live() == self.latest.live()
        assert found.buckets[b"lease"].keys() == self.latest.buckets[b"lease"].keys()
        assert all(found.buckets[name] == self.latest.buckets[name] for name in SMALL_BUCKETS)

    def check_salvage(self) -> Outcome:
        _, report = save_salvaged(str(self.sample.data_dir), self.snapshot)
        found = Contents.of(self.snapshot)
        self.check_restore()
        assert found.has_auth and b"root" in found.buckets[b"authUsers"]
        if not report.losses:
            self.check_same_data(found)
            assert report.notes or found.compacted == self.latest.compacted
            return Outcome.RIGHT
        text = "\n".join(report.losses)
        if not any(words in text for words in ("any key", "any data", "writes after revision")):
            for key, _ in found.live().items() ^ self.latest.live().items():
                assert f"the key {name_of(key)} is" in text, (key, text)
        return Outcome.REPORTS_LOSS

    def check_restore(self) -> None:
        with (
            TemporaryDirectory(dir=self.snapshot.parent) as folder,
            closing(LmdbStore(folder, 1 << 28)) as store,
            opened(self.snapshot.read_bytes()[:-CHECKSUM_BYTES]) as file,
        ):
            try:
                fill_store(store, file)
            except DiskError as error:
                raise AssertionError(f"a restore refuses the snapshot: {error}") from None

    def corrupted(self, rng: Random, path: Path, offset: int, fault: str) -> bytearray:
        data = bytearray(self.files[path])
        page = page_of(offset)
        if fault.endswith("bit"):
            at = offset if fault == "bit" else page.start + rng.randrange(8, 32)
            data[at] ^= 1 << rng.randrange(8)
        elif fault == "truncation":
            del data[offset:]
        elif fault == "stale":
            former = rng.choice(self.sample.former.get(path, [b""]))
            data[page] = former[page].ljust(PAGE_BYTES, b"\0")
        elif fault == "misdirected":
            other = rng.randrange(0, len(data), PAGE_BYTES)
            data[page] = data[other : other + PAGE_BYTES]
        else:
            data[page] = bytes(PAGE_BYTES) if fault == "zeros" else rng.randbytes(PAGE_BYTES)
        return data

    def run_case(self, case: int) -> bool:
        """Returns whether all checks have passed."""
        rng = Random(f"{self.seed} {case}")
        region, fault = rng.choice([*self.regions, *["revs"] * 6]), rng.choice(FAULTS)
        path, span = rng.choice(self.regions[region])
        offset = rng.choice(span)
        data = self.corrupted(rng, path, offset, fault)
        path.write_bytes(data)
        outcomes = {"salvage": in_child(self.check_salvage)}
        if path == self.sample.database:
            outcomes |= {"backup": in_child(self.check_backup), "save": in_child(self.check_save)}
        path.write_bytes(self.files[path])
        passed = Outcome.WRONG not in outcomes.values()
        if not passed and path == self.sample.database and fault in ("stale", "misdirected"):
            page = page_of(offset)
            passed = is_other_version(self.files[path][page], bytes(data[page]))
            self.outcomes[f"known limit in {region}"] += passed
        passed &= Outcome.CRASHES not in (outcomes["salvage"], outcomes.get("save"))
        if region == "flushed WAL" or (region in INDEXES and fault != "truncation"):
            passed &= outcomes["salvage"] == outcomes.get("backup", Outcome.RIGHT) == Outcome.RIGHT
        names = [f"{check} {outcome.name}" for check, outcome in outcomes.items()]
        self.outcomes.update(names)
        if not passed:
            print(f"case {case}: {fault} in {region}, offset {offset}: {names}", flush=True)
        return passed


def main(folder: Path, seed: int, cases: int, first: int = 0) -> int:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    search = Search(folder, seed)
    passed = [search.run_case(case) for case in range(first, first + cases)]
    print(f"seed {seed}: {cases} cases:", dict(sorted(search.outcomes.items())))
    return not all(passed)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), *map(int, sys.argv[2:])))
