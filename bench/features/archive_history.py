"""Times the history of one key in an archive: `python -m bench.features.archive_history`.

The archive is encrypted, and has a file for each second of an hour. The hot key is in every file,
so none can be skipped. A time includes the start of the command.
"""

from __future__ import annotations

import argparse
import json
import random
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from pyrage import x25519

from kvnode import Client
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.encryption import AgeKeys
from kvnode.backup.files.storage import Folder
from kvnode.proto import kv_pb2
from tests.support.files.recordings import Recording
from tests.support.servers.node import CLI, Node

SECONDS_MAX = 10
KEYS = 100_000
VALUE_BYTES = 256


def record(folder: Path, files: int, changes: int) -> None:
    """Writes `folder`/archive and `folder`/key. Each change is a revision."""
    identity, rng = x25519.Identity.generate(), random.Random(1)
    (folder / "key").write_text(str(identity))
    archive = Archive(Folder(str(folder / "archive")), AgeKeys([str(identity.to_public())]))
    start_ms = (int(time.time()) - files) * 1000
    with Node(folder / "data") as node, Client(node.endpoint) as client:
        recording = Recording(archive, "0001-1", client, start_ms)
    for second in range(1, files + 1):
        keys = [b"/shop/%06d" % rng.randrange(KEYS) for _ in range(-(-changes // files))]
        keys[:2] = b"/shop/hot", b"/shop/rare" if second == files else keys[1]
        recording.write(
            [
                kv_pb2.Event(
                    kv=kv_pb2.KeyValue(
                        key=key,
                        create_revision=2,
                        mod_revision=revision,
                        version=2,
                        value=rng.randbytes(VALUE_BYTES),
                    )
                )
                for revision, key in enumerate(keys, recording.last + 1)
            ],
            start_ms + second * 1000,
        )


def main(argv: Sequence[str] | None = None) -> int:
    """Prints a table in Markdown. Returns 1 if a figure is outside its bound."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=3600)
    parser.add_argument("--changes", type=int, default=1_000_000)
    args = parser.parse_args(argv)
    missed = False
    print("| key | revisions listed | seconds | at most | |\n|---|---|---|---|---|")
    with TemporaryDirectory() as folder:
        record(Path(folder), args.files, args.changes)
        for key, count in (("/shop/rare", 1), ("/shop/hot", args.files)):
            started = time.monotonic()
            done = subprocess.run(
                [
                    *CLI,
                    "history",
                    key,
                    f"--archive={folder}/archive",
                    f"--identity={folder}/key",
                    "--progress",
                    "-wjson",
                ],
                capture_output=True,
                text=True,
                check=True,
            )
            seconds = time.monotonic() - started
            assert len(json.loads(done.stdout)["revisions"]) == count and "100%" in done.stderr
            missed |= seconds > SECONDS_MAX
            verdict = "**missed**" if seconds > SECONDS_MAX else ""
            print(f"| {key} | {count:,} | {seconds:.1f} | {SECONDS_MAX} | {verdict} |", flush=True)
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
