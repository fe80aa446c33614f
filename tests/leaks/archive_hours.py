"""Prints the archiver's private memory through twelve whole hours, without a cluster or any waits.

The event `merge` has thousands of hours with a few files each. Here an hour has all its 3,600.
"""

import os
import tempfile

from kvnode.backup import archiver
from kvnode.backup.capture import RevisionProbe
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import open_storage
from kvnode.base.system import malloc
from kvnode.cli.commands.backup import _SPARE_BYTES
from tests.leaks.probe import own_usage
from tests.soak.resource_usage import of_process
from tests.support.files.handmade_archives import TIMELINE, add_changes, add_snapshot

HOURS = 12
HOUR_SECONDS = 3600
SNAPSHOT_SECONDS = 900


def private_kib() -> int:
    return of_process(os.getpid())["private KiB"]


def main() -> None:
    malloc.limit_spare(_SPARE_BYTES)
    malloc.share_one_arena()
    print("KiB above the start, after each quarter's snapshot and after the hour's merge")
    with tempfile.TemporaryDirectory() as folder:
        archive = Archive(open_storage(folder))
        merging = archiver.Archiver(archive, connect_watch=None, connect=None, log=print)
        own_usage()  # Its first call takes memory too.
        start = private_kib()
        for revision in range(1, HOURS * HOUR_SECONDS + 1):
            time_ms = 1000 * revision
            add_changes(archive, revision, [time_ms])
            if revision % SNAPSHOT_SECONDS == 0:
                add_snapshot(archive, revision, time_ms)
                archiver._summarize(archive, TIMELINE)
                print(f"{private_kib() - start:8,}", end="")
            if revision % HOUR_SECONDS == 0:
                merging._tidy(RevisionProbe(0, "", revision, 0, time_ms, time_ms))
                print(
                    f"{private_kib() - start:8,}, {own_usage().levels['objects']:,} objects",
                    flush=True,
                )


if __name__ == "__main__":
    main()
