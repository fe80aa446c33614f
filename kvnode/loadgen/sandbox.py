"""The part of a store that belongs to a run: a random prefix, and the leases of its keys.

Invariants:
  1. Nothing outside the prefix is written or deleted.
  2. The store is compacted only if `compact` is set, whatever a workload says.
  3. Leaving the `with` block removes the keys and leases, or raises an error that says how to.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from math import ceil
from typing import Self

from msgspec.structs import replace

from kvnode._core.loadgen.key_set import KeySet
from kvnode._core.loadgen.requests import overhead_bytes
from kvnode.base.codes import AGAIN, MAYBE, Code
from kvnode.base.errors import CallerError, KvnodeError, PeerError, RequestError
from kvnode.base.limits import MIB
from kvnode.loadgen.connections import reserve_descriptors
from kvnode.loadgen.quota import QUOTA_PART, Quota, QuotaError
from kvnode.loadgen.results import ALL, Turn
from kvnode.loadgen.target import Target
from kvnode.loadgen.turn import Load, Observer
from kvnode.loadgen.workload import Keys, Operation, Workload

PARENT_PREFIX = "/kvnode-bench/"
LEASE_SECONDS = 7 * 24 * 3600
PRELOAD_TXN_OPS = 100
PRELOAD_TXN_BYTES = MIB // 2
PRELOAD_CLIENTS = 16
DELETE_KEYS_MAX = 10_000
"""A larger delete would hold up the store's other clients."""
ATTEMPTS = 3
COMPACT_SECONDS = 300.0


class Sandbox:
    """Runs workloads on a target. Keys stay for the next workload if it has the same ones.

    parent: the run's own prefix starts with this.
    verify: check the responses and events.
    compact: allow compactions, and compact after removing keys.
    keep: leave the keys in the store at the end.
    """

    def __init__(
        self, target: Target, observer: Observer | None = None, *, parent: str = PARENT_PREFIX,
        verify: bool = False, compact: bool = False, keep: bool = False,
    ) -> None:
        self.target = target
        self.observer = observer or Observer()
        self.prefix = f"{parent}{os.urandom(4).hex()}/"
        self.about = ",".join(target.urls)
        self._verify = verify
        self._compact = compact
        self._keep = keep
        self._shapes: dict[str, Keys] = {}
        self._keys: dict[str, KeySet] = {}

    def __enter__(self) -> Self:
        """Checks that the target responds, and allows the prefix. Errors: CallerError."""
        needed = f"read and write {self.prefix}: choose another --prefix"
        with ExitStack() as stack:
            try:
                self._client = stack.enter_context(self.target.client())
                self._quota = stack.enter_context(closing(Quota(self.target)))
                if self._client.range(self.prefix, prefix=True, count_only=True).count:
                    raise CallerError(f"{self.prefix} is in use, so run the command again")
                self._client.delete(self.prefix, prefix=True)       # needs permission to write
                if self._compact:
                    needed = "compact: leave out --compact, or log in as root"
                    _insist(partial(self._client.compact, 1))       # this discards nothing
                with suppress(RequestError):
                    self.about += f" (version {self._client.status().version})"
            except KvnodeError as error:
                why = str(error)
                if isinstance(error, RequestError) and error.code == Code.PERMISSION_DENIED:
                    why = f"the user may not {needed}"
                raise CallerError(f"target {self.target.name} can't be used: {why}") from error
            self._opened = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._opened:
            if not self._keep:
                self._clear()

    def prepare(self, workload: Workload) -> None:
        """Creates a workload's keys and leases. Errors: QuotaError, those of `Client`."""
        reserve_descriptors(self.target, workload.all_conns)
        if workload.keys == self._shapes:
            return
        self._clear()
        self._keys = {
            name: KeySet(f"{self.prefix}{name}/".encode(), shape.count, shape.key_size,
                         shape.value_sizes, workload.seed, self._verify)
            for name, shape in workload.keys.items()}
        needed = sum(
            shape.count * (keys.key_bytes + 2 * overhead_bytes(keys) + sum(shape.value_sizes) / 2)
            for shape, keys in zip(workload.keys.values(), self._keys.values(), strict=True)
            if shape.preload)
        too_large = QuotaError(
            f"the keys of {workload.name} ({needed / MIB:,.1f} MiB) might take {self.target.name} "
            f"beyond {QUOTA_PART:.0%} of its quota: use fewer keys, or compact the store")
        if needed and needed > self._room_bytes():
            raise too_large
        for name, shape in workload.keys.items():
            leases = self._keys[name].leases
            while len(leases) < shape.leases and not self.observer.stopped:
                leases.append(self._client.grant(LEASE_SECONDS).id)
            if shape.preload and not self.observer.stopped:
                turn = self._load_keys(_preload(workload, name))
                if turn.reached_quota:
                    raise too_large
                for text in turn.operations[ALL].errors:
                    raise CallerError(f"loading the keys into {self.target.name} failed: {text}")
        self._shapes = workload.keys

    def _load_keys(self, preload: Workload) -> Turn:
        """Starts again if only some writes fail, as they do when a member dies."""
        for _ in range(ATTEMPTS):
            turn = self._send(preload, preloading=True)
            writes = turn.operations[ALL]
            if not (writes.failed and writes.count) or turn.reached_quota:
                break
        return turn

    def run(self, workload: Workload) -> Turn:
        """Prepares and runs one turn. Errors: those of `prepare`."""
        self.prepare(workload)
        allowed = {name: operation for name, operation in workload.operations.items()
                   if operation.kind != "compact" or self._compact}
        turn = self._send(replace(workload, operations=allowed), preloading=False)
        if allowed != workload.operations:
            turn.notes.append("Compactions were left out. --compact allows them.")
        return turn

    def _send(self, workload: Workload, preloading: bool) -> Turn:
        self.observer.on_start(self.target.name, workload, preloading)
        log_in = partial(self.target.log_in, self._client)
        log_in()
        load = Load(self.target, workload, self._keys, self.revision(), self._room_bytes, log_in)
        return load.run(self.observer)

    def revision(self) -> int:
        """Returns the store's current revision."""
        return self._client.range(self.prefix).revision

    def _room_bytes(self) -> int:
        """Deleting a key writes a record too, so that much room is kept for the end."""
        room = self._quota.room_bytes()
        return room - sum(keys.created * overhead_bytes(keys) for keys in self._keys.values())

    def _clear(self) -> None:
        if not self._keys:
            return
        delete = partial(self._client.delete, prefix=True)
        try:
            for keys in self._keys.values():
                for prefix in keys.parts(DELETE_KEYS_MAX):
                    _insist(partial(delete, prefix))
                while keys.leases:
                    _insist(partial(self._client.revoke, keys.leases.pop()))
            _insist(partial(delete, self.prefix))       # writes that timed out may have arrived
        except KvnodeError as error:
            raise CallerError(f"keys were left in {self.target.name} ({error}): remove them with "
                              f"`kvnode del --prefix {self.prefix}`") from error
        self._keys, self._shapes = {}, {}
        self.free_history()

    def free_history(self) -> None:
        """Compacts the store, if that is allowed."""
        if self._compact:
            _insist(partial(
                self._client.compact, self.revision(), physical=True, timeout=COMPACT_SECONDS))


def _insist(request: Callable[[], object]) -> None:
    """Repeats a request through a change of leader. It also succeeds if its work is done."""
    for attempts_left in reversed(range(ATTEMPTS)):
        try:
            request()
            return
        except (RequestError, PeerError) as error:
            code = getattr(error, "code", Code.UNAVAILABLE)
            if code in (Code.LEASE_NOT_FOUND, Code.COMPACTED):
                return
            if not attempts_left or code not in AGAIN | MAYBE:
                raise
        time.sleep(1)


def _preload(workload: Workload, name: str) -> Workload:
    """Returns the workload that writes each key of a set once."""
    shape = workload.keys[name]
    fitting = PRELOAD_TXN_BYTES // (shape.key_size + shape.value_sizes[1] + 1)
    txn_ops = max(min(PRELOAD_TXN_OPS, fitting), 1)
    return Workload(
        name=f"loading {name}", seed=workload.seed, clients=PRELOAD_CLIENTS, duration=0, warm_up=0,
        total=ceil(shape.count / txn_ops), keys=workload.keys,
        operations={"load": Operation("batch", name, distribution="sequential", txn_ops=txn_ops)})
