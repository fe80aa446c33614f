"""What operators and programs do to a store.

Each operation finds the members stopped, and their page caches empty. So its traffic does not
depend on the one before it, and that one may have failed.
"""

from __future__ import annotations

import math
import shutil
import signal
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple, TextIO
from unittest.mock import patch

from bench.large_stores.outcomes import Outcome
from bench.large_stores.trial import START_SECONDS, Trial, set_flag
from bench.large_stores.workloads import FOLDERS, list_folders, put_new_keys
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import open_storage
from kvnode.base.errors import KvnodeError
from kvnode.base.limits import MIB
from kvnode.storage.layout import DATA
from kvnode.storage.verification import is_verified, set_verified
from tests.support.faults.cgroups import memory_cgroup
from tests.support.servers import etcd
from tests.support.waiting import wait_until

PIPELINE_PREFIX = FOLDERS[0] + "namespace-00/"
ARCHIVE = "archive"
BACKUP_MEMORY_BYTES = 512 * MIB
LEASE_SECONDS = 86_400
SHORT_PART = 0.1  # of a sample, for what precedes or follows a start
SCRUB_PHASES = ("structure", "records", "keys", "blocks")
"""The other phases read trees that are almost empty here."""
KILLED_LINES = ("did not stop in time", "a process died", "a copier died")


def fill(trial: Trial, outcome: Outcome) -> None:
    for disk in trial.disks:
        disk.unthrottle()
    with trial.measuring(outcome), trial.client() as client:
        store = trial.store
        leases = [client.grant(LEASE_SECONDS).id for _ in range(store.leases)]
        outcome.keys = put_new_keys(
            trial.urls[0], store.keys, store.value_sizes, seed=0, leases=leases
        )


def cold_start(trial: Trial, outcome: Outcome) -> None:
    with trial.timing(outcome):
        trial.start()
    _watch_after_start(trial, outcome)


def _watch_after_start(trial: Trial, outcome: Outcome) -> None:
    with trial.watching(outcome):
        time.sleep(SHORT_PART * trial.sample_seconds)


def lists(trial: Trial, outcome: Outcome) -> None:
    with trial.measuring(outcome):
        outcome.keys = list_folders(trial.urls[0], trial.sample_seconds)


def load(trial: Trial, outcome: Outcome) -> None:
    """etcd reads its whole file at its start. So kvnode gets a warm page cache too."""
    trial.boot()
    _warm_up(trial)
    with trial.watching(outcome), trial.timing(outcome):
        outcome.keys = _add_keys(trial, part=1, seed=1)


def _warm_up(trial: Trial) -> None:
    """Caches the database, or as much as fits of its end, where the latest flushes are."""
    for disk in trial.disks:
        disk.unthrottle()
        for file in disk.folder.rglob("data.mdb"):
            trial.run_tool(*disk.prefix, "tail", f"--bytes={trial.store.memory_bytes}", file)
        disk.throttle()


def _add_keys(trial: Trial, part: float, seed: int) -> int:
    store = trial.store
    count = round(part * store.loaded_part * store.keys)
    return put_new_keys(trial.urls[0], count, store.value_sizes, seed, part * trial.sample_seconds)


def cold_load(trial: Trial, outcome: Outcome) -> None:
    with trial.measuring(outcome):
        outcome.keys = _add_keys(trial, part=0.3, seed=2)


def restart(trial: Trial, outcome: Outcome) -> None:
    """kill -9 of all members, at the end of a load. The page cache survives that."""
    trial.boot()
    _warm_up(trial)
    _add_keys(trial, part=0.3, seed=3)
    trial.cluster.kill()
    cold_start(trial, outcome)


def scrub(phase: str, trial: Trial, outcome: Outcome) -> None:
    """The period is so short that the scrubber runs as fast as it may."""
    settings = {"KVNODE_SCRUB_PERIOD": "1s", "KVNODE_TEST_SCRUB_PHASE": phase}
    with ExitStack() as stack:
        for node in trial.nodes:
            stack.enter_context(patch.dict(node.env, settings))
        with trial.measuring(outcome):
            time.sleep(trial.sample_seconds)


def verification(trial: Trial, outcome: Outcome) -> None:
    """From a start with an unverified database, as after a restore, until it is verified."""
    (database,) = trial.disks[0].folder.rglob(f"state/0*/{DATA}")
    set_verified(database.parent, False)
    with trial.timing(outcome):
        trial.boot()
        with trial.watching(outcome):
            wait_until(lambda: is_verified(database.parent), "verification", math.inf, pause=0.1)


def delete(trial: Trial, outcome: Outcome) -> None:
    """One request deletes a fortieth of the keys."""
    with trial.measuring(outcome), trial.client() as client:
        outcome.keys = client.delete(FOLDERS[-1], prefix=True).deleted


def compaction(trial: Trial, outcome: Outcome) -> None:
    with trial.measuring(outcome):
        trial.command("compaction", "--physical", str(_revision(trial)))


def _revision(trial: Trial) -> int:
    with trial.client() as client:
        return client.status().header.revision


def pipeline(trial: Trial, outcome: Outcome) -> None:
    """The prefix has one key in 800."""
    prefix = f"--prefix={PIPELINE_PREFIX}"
    (trial.folder / "new.env").write_text("".join(f"NAME_{n}=value\n" for n in range(100)))
    with trial.measuring(outcome):
        revision = _revision(trial)
        trial.command("ls", FOLDERS[0])
        trial.command("du", prefix)
        trial.command("export", prefix, "--output=export.jsonl")
        trial.command("diff", "export.jsonl", prefix)
        trial.command("import", "new.env", prefix)
        trial.command("history", prefix)
        trial.command("blame", prefix)
        trial.command("rollback", prefix, f"--at={revision}", "--max-deletes=100")


def defrag(trial: Trial, outcome: Outcome) -> None:
    with trial.measuring(outcome):
        trial.command("defrag")


def hashes(trial: Trial, outcome: Outcome) -> None:
    with trial.measuring(outcome):
        trial.command("endpoint", "hashkv", "--cluster")


def replace(trial: Trial, outcome: Outcome) -> None:
    """The last member loses its disk, comes back as a learner, and is promoted."""
    node = trial.nodes[-1]
    retry = partial(wait_until, seconds=START_SECONDS, pause=0.5, retry_on=KvnodeError)
    with trial.measuring(outcome), trial.client() as client:
        lost = trial.cluster.status(node).header.member_id
        node.kill()
        shutil.rmtree(node.flag("--data-dir"))
        retry(lambda: client.member_remove(lost).members, "a removal")
        added = retry(lambda: client.member_add([node.peer_url], learner=True).member.id, "an add")
        set_flag(node, "--initial-cluster-state", "existing")
        node.begin()
        retry(lambda: client.member_promote(added).members, "a promotion")
        trial.wait_serving(-1)


def backup(trial: Trial, outcome: Outcome) -> None:
    with memory_cgroup(BACKUP_MEMORY_BYTES) as job, trial.measuring(outcome):
        trial.command("backup", f"--archive={ARCHIVE}", prefix=job.prefix)


def restore(trial: Trial, outcome: Outcome) -> None:
    """Deletes all members, and restores the first as a cluster of its own, up to its first read."""
    archive = Archive(open_storage(str(trial.folder / ARCHIVE), print))
    if not archive.backups():
        raise RuntimeError("there is no backup")
    for node, disk in zip(trial.nodes, trial.disks, strict=True):
        shutil.rmtree(node.flag("--data-dir"), ignore_errors=True)
        disk.trim()
    node, prefix, (saved,) = trial.nodes[0], trial.disks[0].prefix, archive.backups()
    set_flag(node, "--initial-cluster", f"{node.flag('--name')}={node.peer_url}")
    names = "--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"
    flags = [f"{name}={node.flag(name)}" for name in names]
    with trial.timing(outcome):
        if trial.is_etcd:
            with open(trial.folder / "snapshot.db", "wb") as file:
                file.writelines(archive.read(saved))
            etcdutl = str(etcd.find("etcdutl"))
            trial.run_tool(*prefix, etcdutl, "snapshot", "restore", file.name, *flags)
        else:
            trial.command("backup", "restore", f"--archive={ARCHIVE}", *flags, prefix=prefix)
        trial.start(count=1)
    _watch_after_start(trial, outcome)
    with trial.client() as client:
        count = client.range("/", prefix=True, count_only=True).count
    if count != saved.keys:
        raise RuntimeError(f"{count} keys were restored, but the backup has {saved.keys}")


class Operation(NamedTuple):
    run: Callable[[Trial, Outcome], None]
    is_whole: bool = False
    """Its work is set by the store's size, and not by the length of a sample."""
    held_up: tuple[str, ...] = ()
    """The probe client's calls that may wait for it."""
    suits: Callable[[Trial], bool] = lambda _: True


OPERATIONS = {
    "fill": Operation(fill),
    "cold_start": Operation(cold_start, is_whole=True),
    "lists": Operation(lists),
    "load": Operation(load),
    "cold_load": Operation(cold_load),
    "restart": Operation(restart),
    **{
        f"scrub_{phase}": Operation(partial(scrub, phase), suits=lambda trial: not trial.is_etcd)
        for phase in SCRUB_PHASES
    },
    "verification": Operation(verification, is_whole=True, suits=lambda trial: not trial.is_etcd),
    "delete": Operation(delete, is_whole=True, held_up=("put", "get")),
    "compaction": Operation(compaction, is_whole=True),
    "pipeline": Operation(pipeline, is_whole=True),
    "hashes": Operation(hashes, is_whole=True),
    "backup": Operation(backup, is_whole=True),
    "replace": Operation(replace, suits=lambda trial: len(trial.nodes) > 1),
    "defrag": Operation(defrag, is_whole=True),
    "restore": Operation(restore, is_whole=True),
}
"""In their order. The defragmentation is late, because it makes the others cheaper."""


class _NoEndError(BaseException):
    """No retry may catch this."""


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    def interrupt(*_: object) -> None:
        raise _NoEndError(f"it did not end within {seconds:g} s")

    handler = signal.signal(signal.SIGALRM, interrupt)
    timer = signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, *timer)


def run_operation(name: str, trial: Trial, seconds_max: float, log: TextIO) -> Outcome:
    """Runs an operation, and shuts the members down. A failure is part of the outcome."""
    outcome = Outcome()
    oom_kills = trial.oom_kills()
    print(f"--- {name}", file=log)
    for disk in trial.disks:
        disk.throttle()
    try:
        with time_limit(seconds_max):
            OPERATIONS[name].run(trial, outcome)
    except (Exception, _NoEndError) as error:
        outcome.error = " ".join(str(error).split()) or repr(error)
        traceback.print_exc(file=log)
    trial.shut_down()
    lines = trial.take_log()
    print(*lines, sep="\n", file=log, flush=True)
    logged_kills = sum(text in line for line in lines for text in KILLED_LINES)
    outcome.killed_processes = max(logged_kills, trial.oom_kills() - oom_kills)
    return outcome
