"""The `make-mirror` command: copies keys to another cluster, then copies every change."""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import groupby

from kvnode.base.errors import AppliedError, KvnodeError, UncertainError, reason_of
from kvnode.cli.fault import EXIT_ARGS, EXIT_INTERRUPTED, EXIT_PARTIAL, EXIT_UNKNOWN, Fault
from kvnode.cli.flags import Args, Flag, number, positional, refuse_both, switch
from kvnode.cli.global_flags import client_command, connect, with_endpoints
from kvnode.cli.output.stdio import write_line
from kvnode.client.client import Client
from kvnode.client.conditions import delete, put
from kvnode.client.messages import Operation, prefix_range
from kvnode.client.reads.pages import Pager
from kvnode.client.results import Event
from kvnode.client.same_cluster import is_same_cluster

_PART_BYTES = 512 << 10
"""The maximum size of one transaction during the initial copy."""
_REPORT_SECONDS = 30.0


@client_command(
    "DESTINATION",
    Flag("prefix", "Copy only the keys with this prefix"),
    number("rev", "Skip the initial copy, and copy changes from this revision on"),
    number("max-txn-ops", "Maximum changes per transaction", default=128, least=1, most=1 << 31),
    Flag("dest-prefix", "Replace --prefix with this at the destination"),
    switch("no-dest-prefix", "Remove --prefix at the destination"),
    Flag("dest-user", "NAME[:PASSWORD] for the destination"),
    Flag("dest-password", "Password for --dest-user"),
    Flag("dest-cacert", "CA certificates for verifying the destination"),
    Flag("dest-cert", "Client certificate for the destination"),
    Flag("dest-key", "Private key for --dest-cert"),
    switch("dest-insecure-transport", "Set to false to use TLS for the destination", default=True),
    switch("dest-insecure-skip-tls-verify", "Accept any certificate from the destination"),
)
def make_mirror(args: Args) -> None:
    """Copies keys to another cluster, then copies each change until Ctrl-C.

    # Keep a copy of /shop/ in a second cluster
    kvnode make-mirror --prefix /shop/ http://standby:2379

    Each revision is applied atomically if it fits into --max-txn-ops. The number of copied changes
    is printed every 30 seconds. When it stops, it says where to continue. It exits with 7 if the
    outcome of its last write is unknown, and with 8 if it fails after it has copied something.
    """
    (destination,) = positional(args, 1, "make-mirror takes one destination argument")
    refuse_both(args, "dest-prefix", "no-dest-prefix")
    old = os.fsencode(args.prefix)
    new = b"" if args.no_dest_prefix else os.fsencode(args.dest_prefix or args.prefix)
    with connect(args) as source, connect(_destination_args(args, destination)) as target:
        if new.startswith(old) and is_same_cluster(source, target):
            raise Fault(
                "the destination is the same cluster, so each copy would be copied again",
                EXIT_ARGS,
                "give a --prefix, and a --dest-prefix outside it",
            )
        copier = _KeyCopier(target, old, new, args.max_txn_ops)
        ended = threading.Event()
        threading.Thread(target=copier.report, args=[ended], name="report", daemon=True).start()
        try:
            copier.follow(source, args.rev)
        except KeyboardInterrupt:
            raise copier.failure("interrupted", EXIT_INTERRUPTED) from None
        except UncertainError as error:
            raise copier.failure(str(error), EXIT_UNKNOWN) from None
        except KvnodeError as error:
            if not copier.count:
                raise
            raise copier.failure(reason_of(error), EXIT_PARTIAL) from None
        finally:
            ended.set()


def _destination_args(args: Args, destination: str) -> Args:
    """Returns the flags for connecting to the destination. Each --dest-NAME replaces --NAME."""
    dest = {
        name.removeprefix("dest_"): value
        for name, value in vars(args).items()
        if name.startswith("dest_")
    }
    dest.update(auth_jwt_token="")
    if not destination.startswith("tcp://"):  # otherwise it gets the CURVE keys of the flags
        dest.update(curve_key="", curve_server_key="")
    return with_endpoints(Args(**vars(args) | dest), destination)


@dataclass
class _KeyCopier:
    """Writes keys to the destination, replacing the old prefix with the new one."""

    _target: Client
    _old_prefix: bytes
    _new_prefix: bytes
    _operations_max: int
    count: int = 0
    """The number of changes that were certainly copied."""
    _next_revision: int = 0
    """The first revision that is not completely copied, or 0 during the initial copy."""

    def follow(self, source: Client, start: int) -> None:
        """Copies the changes from the revision `start` on. Without one, all keys come first."""
        if start <= 0:
            start = self._copy_all_keys(source) + 1
        self._next_revision = start
        with source.watch(self._old_prefix, prefix=True, start_revision=start) as changes:
            while events := changes.take():
                self._copy_events(events)

    def failure(self, reason: str, status: int) -> Fault:
        """Returns an error that says how far the copy has come."""
        hint = (
            f"earlier revisions are copied; continue with --rev {self._next_revision}"
            if self._next_revision
            else "the initial copy is incomplete; run the command again"
        )
        return Fault(f"{reason} (changes copied so far: {self.count:,})", status, hint)

    def report(self, ended: threading.Event) -> None:
        """Prints the number of copied changes at regular intervals, until `ended` is set."""
        while not ended.wait(_REPORT_SECONDS):
            write_line(str(self.count))

    def _copy_all_keys(self, source: Client) -> int:
        """Copies the existing keys, and returns the revision at which they were read."""
        key, end = prefix_range(self._old_prefix)
        revision = source.range(key, end, limit=1, keys_only=True).revision
        for page in Pager(partial(source.range, revision=revision)).pages(key, end):
            part: list[Operation] = []
            size = 0
            for kv in page:
                operation = put(self._renamed(kv.key), kv.value)
                if size + len(operation) > _PART_BYTES:
                    self._write(part)
                    part = []
                    size = 0
                part.append(operation)
                size += len(operation)
            self._write(part)
        return revision

    def _copy_events(self, events: list[Event]) -> None:
        """Copies events, with one transaction per revision."""
        for revision, group in groupby(events, lambda event: event.kv.mod_revision):
            self._write([self._operation_for(event) for event in group])
            self._next_revision = revision + 1

    def _operation_for(self, event: Event) -> Operation:
        key = self._renamed(event.kv.key)
        return put(key, event.kv.value) if event.type == "PUT" else delete(key)

    def _renamed(self, key: bytes) -> bytes:
        return self._new_prefix + key.removeprefix(self._old_prefix)

    def _write(self, operations: list[Operation]) -> None:
        for at in range(0, len(operations), self._operations_max):
            part = operations[at : at + self._operations_max]
            with suppress(AppliedError):  # it was executed, and the lost response is not needed
                self._target.txn(then=part)
            self.count += len(part)
