"""The `make-mirror` command: copies keys to another cluster, then copies every change."""

import os
import threading
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import NamedTuple

from kvnode.base.errors import (
    AppliedError,
    KvnodeError,
    RequestError,
    UncertainError,
    is_too_large,
    reason_of,
)
from kvnode.cli.fault import EXIT_ARGS, EXIT_INTERRUPTED, EXIT_PARTIAL, EXIT_UNKNOWN, Fault
from kvnode.cli.flags import Args, Flag, number, positional, refuse_both, switch
from kvnode.cli.global_flags import client_command, connect, with_endpoints
from kvnode.cli.output.stdio import report, write_line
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

    The keys' metadata is copied too. If the destination can't keep it, a warning says so.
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


class _Change(NamedTuple):
    """A put at the destination, or a delete if `value` is None."""

    key: bytes
    value: bytes | None
    metadata: bytes

    def operation(self) -> Operation:
        return delete(self.key) if self.value is None else put(self.key, self.value)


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
    _keeps_metadata: bool | None = None
    """Whether the destination does, once it has been asked."""
    _has_warned: bool = False

    def follow(self, source: Client, start: int) -> None:
        """Copies the changes from the revision `start` on. Without one, all keys come first."""
        if start <= 0:
            start = self._copy_all_keys(source) + 1
        self._next_revision = start
        with source.watch(
            self._old_prefix, prefix=True, start_revision=start, metadata=True
        ) as changes:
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
        for page in Pager(partial(source.range, revision=revision, metadata=True)).pages(key, end):
            part: list[_Change] = []
            size = 0
            for kv in page:
                change = _Change(self._renamed(kv.key), kv.value, kv.metadata)
                change_bytes = len(change.key) + len(kv.value) + len(kv.metadata)
                if size + change_bytes > _PART_BYTES:
                    self._write(part)
                    part = []
                    size = 0
                part.append(change)
                size += change_bytes
            self._write(part)
        return revision

    def _copy_events(self, events: list[Event]) -> None:
        """Copies events, with one transaction per revision."""
        for revision, group in groupby(events, lambda event: event.kv.mod_revision):
            self._write([self._change_of(event) for event in group])
            self._next_revision = revision + 1

    def _change_of(self, event: Event) -> _Change:
        kv = event.kv
        return _Change(
            self._renamed(kv.key), kv.value if event.type == "PUT" else None, kv.metadata
        )

    def _renamed(self, key: bytes) -> bytes:
        return self._new_prefix + key.removeprefix(self._old_prefix)

    def _write(self, changes: list[_Change]) -> None:
        for at in range(0, len(changes), self._operations_max):
            part = changes[at : at + self._operations_max]
            with suppress(AppliedError):  # it was executed, and the lost response is not needed
                if self._needs_publication(part):
                    self._publish(part)
                else:
                    self._target.txn(then=[change.operation() for change in part])
            self.count += len(part)

    def _needs_publication(self, part: list[_Change]) -> bool:
        """Only a publication can set metadata, or clear what the source's key has lost."""
        has_metadata = any(change.metadata for change in part)
        if self._keeps_metadata is None or (has_metadata and not self._keeps_metadata):
            self._keeps_metadata = self._target.supports_metadata()  # it may have been upgraded
        if has_metadata and not (self._keeps_metadata or self._has_warned):
            self._has_warned = True
            report(
                "Warning: the destination can't keep the keys' metadata, so an export from there "
                "may give values other types; it must be kvnode with data format 4"
            )
        return self._keeps_metadata and any(change.value is not None for change in part)

    def _publish(self, part: list[_Change]) -> None:
        puts = [change for change in part if change.value is not None]
        try:
            self._target.publish(
                {change.key: change.value for change in puts},
                [change.key for change in part if change.value is None],
                metadata={change.key: change.metadata for change in puts},
            )
        except RequestError as error:
            # The values that a publication replaces count toward its size.
            if not is_too_large(error) or len(part) == 1:
                raise
            for change in part:
                with suppress(AppliedError):
                    self._publish([change])
