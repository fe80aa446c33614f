"""The `make-mirror` command: copies keys to another cluster, then copies every change."""

from __future__ import annotations

import os
import threading
import time
from dataclasses import dataclass
from itertools import groupby

from kvnode.cli.flags import Args, Flag, number, positional, refuse_both, switch
from kvnode.cli.printing import write_line
from kvnode.cli.session import client_command, connect
from kvnode.client.client import Client
from kvnode.client.conditions import delete, put
from kvnode.client.messages import Operation, prefix_range
from kvnode.client.results import Event

_PAGE = 1000
_PART_BYTES = 512 << 10
"""The maximum size of one transaction during the initial copy."""
_REPORT_SECONDS = 30.0


@client_command(
    "DESTINATION",
    Flag("prefix", "Copy only the keys with this prefix"),
    number("rev", "Skip the initial copy, and copy changes from this revision on"),
    number("max-txn-ops", "Maximum changes per transaction  [128]", 128, 1, 1 << 31),
    Flag("dest-prefix", "Replace --prefix with this at the destination"),
    switch("no-dest-prefix", "Remove --prefix at the destination"),
    Flag("dest-user", "NAME[:PASSWORD] for the destination"),
    Flag("dest-password", "Password for --dest-user"),
    Flag("dest-cacert", "CA certificates for verifying the destination"),
    Flag("dest-cert", "Client certificate for the destination"),
    Flag("dest-key", "Private key for --dest-cert"),
    switch("dest-insecure-transport", "Set to false to use TLS for the destination", True),
    switch("dest-insecure-skip-tls-verify", "Accept any certificate from the destination"),
)
def make_mirror(args: Args) -> None:
    """Copies keys to another cluster, then copies each change until Ctrl-C.

    Each revision is applied atomically if it fits into --max-txn-ops. The number of copied changes
    is printed every 30 seconds.

    kvnode make-mirror --prefix /config/ http://backup:2379
    """
    (destination,) = positional(args, 1, "make-mirror takes one destination argument")
    refuse_both(args, "dest-prefix", "no-dest-prefix")
    # Each --dest-NAME flag replaces --NAME for the destination.
    dest = {name[5:]: value for name, value in vars(args).items() if name.startswith("dest_")}
    there = Args(**vars(args) | dest | {"endpoints": destination, "auth_jwt_token": ""})
    old = os.fsencode(args.prefix)
    new = b"" if args.no_dest_prefix else os.fsencode(args.dest_prefix) or old
    with connect(args) as source, connect(there) as target:
        copy = _Copy(target, old, new, args.max_txn_ops)
        threading.Thread(target=copy.report, daemon=True).start()
        start = args.rev if args.rev > 0 else copy.all_keys(source) + 1
        with source.watch(old, prefix=True, start_revision=start) as changes:
            while events := changes.take():
                copy.changes(events)


@dataclass
class _Copy:
    """Writes keys to the destination, replacing the old prefix with the new one."""

    _target: Client
    _old: bytes
    _new: bytes
    _operations_max: int
    _count: int = 0

    def report(self) -> None:
        """Prints the number of copied changes at regular intervals. Never returns."""
        while True:
            time.sleep(_REPORT_SECONDS)
            write_line(str(self._count))

    def all_keys(self, source: Client) -> int:
        """Copies the existing keys, and returns the revision at which they were read."""
        key, end = prefix_range(self._old)
        revision = 0
        while True:
            page = source.range(key, end, limit=_PAGE, revision=revision)
            revision = revision or page.revision
            part: list[Operation] = []
            for kv in page.kvs:
                if part and sum(map(len, part)) + len(kv.value) > _PART_BYTES:
                    self._write(part)
                    part = []
                part.append(put(self._renamed(kv.key), kv.value))
            self._write(part)
            if not page.more:
                return revision
            key = page.kvs[-1].key + b"\0"

    def changes(self, events: list[Event]) -> None:
        """Copies events, with one transaction per revision."""
        for _, group in groupby(events, lambda event: event.kv.mod_revision):
            self._write([
                put(self._renamed(event.kv.key), event.kv.value) if event.type == "PUT"
                else delete(self._renamed(event.kv.key)) for event in group
            ])

    def _renamed(self, key: bytes) -> bytes:
        return self._new + key.removeprefix(self._old)

    def _write(self, operations: list[Operation]) -> None:
        for at in range(0, len(operations), self._operations_max):
            part = operations[at : at + self._operations_max]
            self._target.txn(then=part)
            self._count += len(part)
