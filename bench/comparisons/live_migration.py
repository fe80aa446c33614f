"""Measures a live migration from etcd, and the rollback.

It runs the shell blocks of docs/guides/migrate-from-etcd.md on three members with mutual TLS and
users. A script stands in for systemd. Four Go clients write, watch, and hold sessions of 10 s. Two
log in with a certificate, and two with a password.

With a million keys, a migration takes about five minutes, and needs 12 GB on the disk. With
`--against`, each round migrates to both builds.
"""

from __future__ import annotations

import random
import time
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event, Thread
from typing import Self

from msgspec import UNSET, structs

from bench.harness.other_build import python_of
from bench.harness.rows import Options, Row, kvnode_row
from bench.harness.servers import alternate
from kvnode import put
from kvnode.client.client import Client
from kvnode.live_migration.directory import MigrationDirectory, MigrationProgress
from tests.support.migration.guide import FOLDER, KVNODE_BIN, THIS_KVNODE, Machine
from tests.support.migration.installation import USER, Installation, running_etcd
from tests.support.migration.witness import Witness

VALUE_BYTES = 800  # a million keys then take 1 GB in etcd
TXN_PUTS = 1000
RATE = 1000
SESSION_SECONDS = 10
CLIENT_FLAGS = ("--clients=4", f"--rate={RATE}", f"--ttl={SESSION_SECONDS}", f"--user={USER}")
SAMPLE_SECONDS = 0.05
GAP_SECONDS_MAX = {"certificates": 3, "passwords": 5}
LAG_SECONDS_MAX = 1
MEMORY_MIB_MAX = 512
GROWTH_MIB_MAX = 16
GAP = "Longest gap between acknowledged writes"
FAULTS = (
    "writes lost",
    "refused writes executed",
    "events missed",
    "events repeated",
    "sessions lost",
)


def fill(site: Installation, keys: int) -> None:
    """Writes through all members in rounds, so that none of them falls behind.

    An etcd that had fallen 500 of these entries behind took more than six minutes to catch up.
    """

    def send(client: Client, first: int) -> None:
        numbers = range(first, min(first + TXN_PUTS, keys))
        client.txn(then=[put(f"fill/{n:09}", random.randbytes(VALUE_BYTES)) for n in numbers])

    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        clients = [stack.enter_context(site.client(name)) for name in site.names]
        for first in range(0, keys, len(clients) * TXN_PUTS):
            list(pool.map(send, clients, range(first, keys, TXN_PUTS)))


class MemorySampler:
    """Within `with`, it samples the largest migrator's anonymous and shared memory, in MiB."""

    def __init__(self, machines: Sequence[Machine]) -> None:
        self.samples: list[float] = []
        self._pid_files = [machine.path("/run/kvnode-migrator.pid") for machine in machines]
        self._done = Event()
        self._thread = Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._done.wait(SAMPLE_SECONDS):
            self.samples.append(max(map(self._read, self._pid_files)))

    @staticmethod
    def _read(pid_file: Path) -> float:
        # Unlike smaps_rollup, this file costs no walk through the map of the database.
        try:
            lines = Path(f"/proc/{pid_file.read_text().strip()}/status").read_text().splitlines()
        except OSError:
            return 0  # the migrator does not run
        private = (line for line in lines if line.startswith(("RssAnon", "RssShmem")))
        return sum(int(line.split()[1]) for line in private) / 1024


def longest_lag(client: Client, machines: Sequence[Machine], seconds: float) -> float:
    """Returns the migrators' longest lag within the next `seconds`.

    It does not rely on their own figure. Each notes its revision once a second, and the lag is
    how long etcd has had a later one by then.
    """
    folders = [MigrationDirectory(machine.adapt("/var/lib/kvnode")) for machine in machines]
    revisions, times, notes = [], [], set()
    until = time.time() + seconds
    while time.time() < until:
        revisions.append(client.range("any").header.revision)
        times.append(time.time())
        for folder in folders:
            progress = folder.read(MigrationProgress)
            notes.add((progress.revision, progress.written_at))
        time.sleep(SAMPLE_SECONDS)
    # The sample before the later revision gives an upper bound.
    return max(at - times[max(0, bisect_right(revisions, known) - 1)] for known, at in notes)


def rows(options: Options, rolls_back: bool = False) -> Iterator[Row]:
    """Migrates a new cluster in each round, and another one to the other build, if there is one."""

    def migrate(kvnode: Mapping[str, str]) -> dict[str, Row]:
        with TemporaryDirectory(dir=options.folder.parent) as folder:
            found = _migrate(replace(options, folder=Path(folder)), kvnode, rolls_back)
            return {row.name: row for row in found}

    builds = [THIS_KVNODE]
    if options.other_build:
        builds.append({KVNODE_BIN: str(python_of(options.other_build).parent)})
    own, *other = alternate(options.rounds, builds, migrate)
    for name, row in own[0].items():
        yield structs.replace(
            row,
            baseline=[found[name].kvnode[0] for found in chain(*other)],
            kvnode=[found[name].kvnode[0] for found in own],
        )


def _migrate(options: Options, kvnode: Mapping[str, str], rolls_back: bool) -> Iterator[Row]:
    settings = {"max-txn-ops": str(TXN_PUTS)}
    with (
        running_etcd(options.folder, "3.7", settings=settings, kvnode=kvnode) as (site, operator),
        site.client("n1") as client,
        MemorySampler(operator.machines) as memory,
    ):
        fill(site, options.keys)
        operator.run_shadow_phase()
        snapshot = operator.machines[0].path(f"{FOLDER}/etcd.db")
        yield kvnode_row("etcd's database", "MB", snapshot.stat().st_size / 1e6)
        with Witness(*site.client_flags, *CLIENT_FLAGS) as witness:
            earlier_writes = witness.wait_for_writes()
            first_sample, begun = len(memory.samples), time.monotonic()
            lag = longest_lag(client, operator.machines, 4 * options.seconds)
            rate = (witness.wait_for_writes() - earlier_writes) / (time.monotonic() - begun)
            steady = memory.samples[first_sample:]
            finish_begun = time.monotonic()
            operator.finish()
            witness.wait_for_writes()
            moved_at = time.monotonic()
            operator.clean_up()
            # A session that is not renewed would end.
            time.sleep(max(0, moved_at + SESSION_SECONDS - time.monotonic()))
            report = witness.report()
        growth = max(steady) - max(steady[: len(steady) // 2])
        yield kvnode_row("Writes during the move", "/s", rate, 0.95 * RATE, higher=True)
        yield kvnode_row("A migrator's longest lag", "s", lag, LAG_SECONDS_MAX)
        yield kvnode_row("Its peak of private memory", "MiB", max(memory.samples), MEMORY_MIB_MAX)
        yield kvnode_row("Its growth in the second half of the load", "MiB", growth, GROWTH_MIB_MAX)
        yield kvnode_row("From `--finish` to kvnode's first writes", "s", moved_at - finish_begun)
        yield kvnode_row(GAP, "s", max(report.gap_seconds.values()))
        for logins, limit in GAP_SECONDS_MAX.items():
            yield kvnode_row(f"That gap, with {logins}", "s", report.gap_seconds[logins], limit)
        yield kvnode_row("Writes refused with DATA_LOSS", "", report.refused)
        yield kvnode_row("Watches reopened after `invalid auth token`", "", report.reopened)
        for fault in FAULTS:
            yield kvnode_row(fault.capitalize(), "", report.faults.get(fault, 0), limit=0)
        if rolls_back:
            with Witness(*site.client_flags, *CLIENT_FLAGS) as witness:
                operator.restore_etcd()
                operator.lift_fence()
                report = witness.report()
            yield kvnode_row("Rollback: longest gap", "s", max(report.gap_seconds.values()))
            yield kvnode_row("Rollback: watches reopened", "", report.reopened)
            for fault in FAULTS:
                limit = UNSET if fault == "sessions lost" else 0  # etcd's start may take longer
                yield kvnode_row(f"Rollback: {fault}", "", report.faults.get(fault, 0), limit)
