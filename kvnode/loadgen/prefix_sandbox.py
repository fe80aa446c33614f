"""The part of a store that belongs to a run: a prefix of its own, and the leases of its keys.

A load test may run against a store that has real data. So it works below a random prefix such as
/kvnode-bench/1f2e3d4c/, stays within the store's quota, and cleans up. A compaction needs consent,
because it discards the history of everyone's keys.

Invariants:
  1. Nothing outside the prefix is written or deleted.
  2. The store is compacted only if `compact` is set, whatever a workload says.
  3. Leaving the `with` block removes the keys and leases, or raises an error that says how to.
     With `keep`, the keys without leases stay.
  4. No two runs use one prefix at the same time.
  5. Keys are written only through endpoints that were seen to belong to one cluster.
"""

import os
import secrets
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import count, islice
from math import ceil, inf
from typing import Self

from msgspec.structs import replace

from kvnode.base.codes import AMBIGUOUS, RETRYABLE, Code, Kind
from kvnode.base.errors import CallerError, KvnodeError, PeerError, RequestError, SettingError
from kvnode.base.limits import MIB
from kvnode.client.conditions import put, version
from kvnode.client.messages import range_request
from kvnode.loadgen.connections import reserve_descriptors
from kvnode.loadgen.measurement import LoadDriver, Observer
from kvnode.loadgen.quota import COMMIT_SECONDS, QUOTA_PART, QuotaError, QuotaShare
from kvnode.loadgen.results import ALL, Measurement
from kvnode.loadgen.sending.history import History
from kvnode.loadgen.sending.key_set import KeySet
from kvnode.loadgen.sending.requests import LEASE_SECONDS, overhead_bytes
from kvnode.loadgen.sending.send_loop import clock_ns
from kvnode.loadgen.sending.tally import WRONG
from kvnode.loadgen.sending.watch_stream import INCOMPLETE
from kvnode.loadgen.servers import ServerMetrics, describe_cluster, list_members
from kvnode.loadgen.target import Target, check_endpoints
from kvnode.loadgen.workload import KeyShape, Workload, WorkloadOperation

PARENT_PREFIX = "/kvnode-bench/"
PRELOAD_TXN_OPS = 100
PRELOAD_TXN_BYTES = MIB // 2
PRELOAD_CLIENTS = 16
LEASE_REQUESTS_MAX = 64
"""This many grants or revocations are in flight, so that they share round trips and fsyncs."""
LEASE_ID_MAX = 1 << 62
"""The leases with which runs share the quota have higher IDs."""
PUT_FRAME_BYTES = 32
DELETE_KEYS_MAX = 10_000
"""A larger delete would hold up the store's other clients."""
ATTEMPTS = 3
READ_BYTES_MAX = 2 * MIB
OWNER_SECONDS = 60
NEAR_QUOTA_PART = 0.6
"""A compaction discards the history of all keys, so it is advised only at this usage or more."""
RENEWALS_CHECKED = 20
RENEWAL_SLACK_SECONDS = 2
WINDOW_BYTES = 8 * MIB
"""Verification keeps this much of the latest responses, which is about 60,000 puts."""


class PrefixSandbox:
    """Runs workloads on a target. Keys stay for the next workload if it has the same ones.

    The constructor calls `check_endpoints`, and raises CallerError if that fails. Entering may
    write a key, so create the sandboxes of all targets before you enter the first.

    parent: the run's own prefix is a folder in this one.
    verify: check the responses and events.
    compact: allow compactions, and compact after removing keys.
    keep: leave the keys in the store, and use those that an earlier run has left.
    server_metrics: read the members' /metrics before and after each measurement.
    """

    about = ""
    """From the `with` block on: the endpoints in use, the product and the members."""
    leftover = ""
    """After the `with` block: the keys that stay, and near the quota the space that stays."""

    def __init__(
        self,
        target: Target,
        observer: Observer | None = None,
        *,
        parent: str = PARENT_PREFIX,
        verify: bool = False,
        compact: bool = False,
        keep: bool = False,
        server_metrics: bool = False,
    ) -> None:
        try:
            self.target, self._endpoint_notes = check_endpoints(target)
        except KvnodeError as error:
            raise _unusable(target, str(error)) from error
        self.observer = observer or Observer()
        self._parent = parent.removesuffix("/") + "/"
        self.prefix = f"{self._parent}{os.urandom(4).hex()}/"
        self._verify = verify
        self._compact = compact
        self._keep = keep
        self._wants_metrics = server_metrics
        self._has_sent = False
        self._shapes: dict[str, KeyShape] = {}
        self._repeated: Workload | None = None  # the last one, without its seed
        self._elapsed_ns = 0  # how long its rounds have measured
        self._keys: dict[str, KeySet] = {}
        self._history: History | None = None

    def __enter__(self) -> Self:
        """Checks that the target allows the prefix. Errors: CallerError."""
        needed = f"read and write {self.prefix}: choose another `prefix`"
        with ExitStack() as stack:
            try:
                self._client = stack.enter_context(self.target.client())
                self._quota = stack.enter_context(closing(QuotaShare(self.target, self._client)))
                if self._client.range(self.prefix, prefix=True, count_only=True).count:
                    raise CallerError(f"{self.prefix} is in use, so run the command again")
                self._require_write_permission()
                if self._compact:
                    needed = "compact: leave out `compact`, or log in as root"
                    self._require_compact_permission()
                self._size_before = self._quota.fullest()
                if self._keep:
                    owner = stack.enter_context(self._client.lease(OWNER_SECONDS))
                    self._own_kept_prefix(owner.id)
            except KvnodeError as error:
                why = str(error)
                if isinstance(error, RequestError) and error.code == Code.PERMISSION_DENIED:
                    why = f"the user may not {needed}"
                raise _unusable(self.target, why) from error
            members = list_members(self._client)
            self.about = f"{','.join(self.target.urls)} ({describe_cluster(self._client, members)})"
            self._servers = ServerMetrics(self.target, members) if self._wants_metrics else None
            self._cleanup = stack.pop_all()
        return self

    def _require_write_permission(self) -> None:
        """The prefix is still empty, so this delete changes nothing. But it can be refused."""
        self._client.delete(self.prefix, prefix=True)

    def _require_compact_permission(self) -> None:
        """No revision is older than 1, so this discards nothing. But it can be refused."""
        _retry_request(partial(self._client.compact, 1))

    def _own_kept_prefix(self, lease: int) -> None:
        """Takes the first of the prefixes for kept keys that no other run is using."""
        for number in count(1):
            self.prefix = f"{self._parent}kept-{number}/"
            is_free = version(self.prefix) == 0
            if self._client.txn(is_free, then=[put(self.prefix, "", lease=lease)]).succeeded:
                return

    def __exit__(self, *_: object) -> None:
        with self._cleanup:
            self._clear()
            if self._has_sent:
                time.sleep(COMMIT_SECONDS)
                with suppress(KvnodeError):
                    self.leftover = self._describe_leftover()

    def _describe_leftover(self) -> str:
        used, quota = self._quota.fullest()
        grown = max(used - self._size_before.used, 0)
        kvnode = f"kvnode --endpoints {','.join(self.target.urls)}"
        near_quota = NEAR_QUOTA_PART * quota if quota > 0 else inf
        space = ""
        if used + grown >= near_quota:  # now, or after one more such run
            space = (
                f"The run has left {grown / MIB:,.1f} MiB more in use in {self.target.name}, which "
                f"now uses {used / MIB:,.1f} MiB, or {used / quota:.0%} of its quota. "
            )
        if self._keep:
            compaction = ", and then compact the store" if used >= near_quota else ""
            return (
                f"{space}The next run with --keep-keys uses the keys again. To remove them, run "
                f"`{kvnode} del --prefix {self.prefix}`{compaction}."
            )
        if not space:
            return ""
        if self._compact:
            return f"{space}The history was compacted. `{kvnode} defrag` shrinks the file."
        text = f"{space}The keys are deleted, but their history stays."
        if used < near_quota:
            return text
        return (
            f"{text} `{kvnode} compaction "
            f"{self.revision()}` frees it, and discards the history of all other keys too."
        )

    def prepare(self, workload: Workload) -> None:
        """Creates a workload's keys and leases. Errors: QuotaError, those of `Client`."""
        reserve_descriptors(self.target, workload.all_conns)
        if workload.keys == self._shapes:
            return
        self._clear()
        self._history = History(self.revision(), WINDOW_BYTES) if self._verify else None
        self._keys = {name: self._key_set(name, shape) for name, shape in workload.keys.items()}
        needed = {}
        for name, shape in workload.keys.items():
            keys = self._keys[name]
            if self._keep and shape.leases:  # only a run that was killed leaves such keys
                self._client.delete(keys.prefix, prefix=True)
            complete = self._keep and keys.adopt(self._read(keys, shape))
            if shape.preload and not complete:
                needed[name] = ceil(shape.count * _put_bytes(keys, sum(shape.value_sizes) / 2))
        too_large = QuotaError(
            f"the keys of {workload.name} ({sum(needed.values()) / MIB:,.1f} MiB) might take "
            f"{self.target.name} beyond {QUOTA_PART:.0%} of its quota: use fewer keys, compact the "
            "store, or wait for other runs to end"
        )
        if needed and sum(needed.values()) > self._quota.fullest().room:
            raise too_large
        for name, shape in workload.keys.items():
            self._grant_leases(self._keys[name].leases, shape.leases)
            if name in needed and not self.observer.stopped:
                measurement = self._load_keys(workload, name, needed[name])
                if measurement.reached_quota:
                    raise too_large
                for text in measurement.operations[ALL].errors:
                    raise CallerError(f"loading the keys into {self.target.name} failed: {text}")
        self._shapes = workload.keys

    def _grant_leases(self, leases: list[int], total: int) -> None:
        """Adds new leases to `leases`, until it has `total` or the run is stopped."""
        with ThreadPoolExecutor(LEASE_REQUESTS_MAX) as pool:
            while len(leases) < total and not self.observer.stopped:
                self.observer.on_leases(self.target.name, "granting", len(leases), total)
                # The IDs are chosen here, so that a lease whose response is lost is revoked too.
                batch_size = min(total - len(leases), LEASE_REQUESTS_MAX)
                batch = [1 + secrets.randbelow(LEASE_ID_MAX) for _ in range(batch_size)]
                leases += batch
                list(pool.map(partial(self._client.grant, LEASE_SECONDS), batch))

    def _revoke_leases(self, leases: list[int]) -> None:
        """Revokes all leases and empties the list, even if the run is stopped."""
        total = len(leases)
        with ThreadPoolExecutor(LEASE_REQUESTS_MAX) as pool:
            while leases:
                self.observer.on_leases(self.target.name, "revoking", total - len(leases), total)
                batch = leases[-LEASE_REQUESTS_MAX:]
                requests = [partial(self._client.revoke, lease) for lease in batch]
                list(pool.map(_retry_request, requests))
                del leases[-LEASE_REQUESTS_MAX:]

    def with_actual_key_sizes(self, workload: Workload) -> Workload:
        """Returns a workload with the sizes that its keys have here, including the prefix."""
        keys = {
            name: replace(shape, key_size=self._key_bytes(name, shape))
            for name, shape in workload.keys.items()
        }
        return replace(workload, keys=keys)

    def _key_bytes(self, name: str, shape: KeyShape) -> int:
        prefix = self._key_prefix(name, shape)
        sample = KeySet(prefix, count=1, key_size=shape.key_size, value_sizes=(0, 0), history=None)
        return sample.key_bytes

    def _key_prefix(self, name: str, shape: KeyShape) -> bytes:
        if self._keep:  # keys of another shape stay beside these
            sizes = shape.count, shape.key_size, shape.value_sizes, shape.leases
            name += f"-{zlib.crc32(repr(sizes).encode()):08x}"
        return f"{self.prefix}{name}/".encode()

    def _key_set(self, name: str, shape: KeyShape) -> KeySet:
        return KeySet(
            self._key_prefix(name, shape),
            shape.count,
            shape.key_size,
            shape.value_sizes,
            self._history,
        )

    def _read(self, keys: KeySet, shape: KeyShape) -> Iterator[bytes]:
        """Yields RangeResponses with all keys of a set. Only verification needs their values."""
        stored = self._client.range(keys.prefix, prefix=True, count_only=True).count
        _, value_bytes_max = shape.value_sizes
        record_bytes = keys.key_bytes + (value_bytes_max if self._verify else 0)
        for prefix in keys.parts(stored, READ_BYTES_MAX // record_bytes):
            body = range_request(prefix, prefix + b"\xff", keys_only=not self._verify)
            yield self._client.call(Kind.RANGE, body)

    def _load_keys(self, workload: Workload, name: str, needed_bytes: int) -> Measurement:
        """Writes each key of a set. Returns the last measurement, which says why it ended.

        Runs share the quota by announcing what they will write (loadgen/quota). A user who may not
        read those reservations must not take all the free space at once. Its run loads the keys in
        many small measurements, each going on where the last one stopped. A measurement is repeated
        if only some writes fail, as they do when a member crashes.
        """
        preload = _preload(workload, name)
        shape = workload.keys[name]
        self.observer.on_start(self.target.name, preload, preloading=True)
        _, value_bytes_max = shape.value_sizes
        puts_per_request = min(preload.operations["load"].txn_ops, shape.count)
        request_bytes = puts_per_request * _put_bytes(self._keys[name], value_bytes_max)
        done = 0
        attempts = 1
        while True:
            least = request_bytes
            if self._quota.sees_others():
                least = needed_bytes * (1 - done / preload.total)
            load = self._new_driver(replace(preload, total=preload.total - done), skipped=done)
            measurement = load.run(self.observer, needed_bytes=ceil(least))
            writes = measurement.operations[ALL]
            if not writes.count or measurement.is_wrong or self.observer.stopped:
                return measurement
            if writes.failed and attempts < ATTEMPTS:
                attempts += 1
            elif measurement.reached_quota and not writes.failed:
                done += writes.count
            else:
                return measurement

    def run(self, workload: Workload) -> Measurement:
        """Prepares and runs one measurement. Errors: those of `prepare`.

        If only the seed differs from the last one's workload, this is its next round.
        """
        self.prepare(workload)
        if (unseeded := replace(workload, seed=0)) != self._repeated:
            self._repeated = unseeded
            self._elapsed_ns = 0
        allowed = {
            name: operation
            for name, operation in workload.operations.items()
            if operation.kind != "compact" or self._compact
        }
        sent = replace(workload, operations=allowed)
        self.observer.on_start(self.target.name, sent, preloading=False)
        load = self._new_driver(sent, elapsed_ns=self._elapsed_ns)
        measurement = load.run(self.observer, servers=self._servers)
        seconds = min(measurement.operations[ALL].seconds, workload.duration or inf)
        self._elapsed_ns += round(seconds * 1e9)
        measurement.notes += self._endpoint_notes
        if allowed != workload.operations:
            measurement.notes.append("Compactions were left out. --compact allows them.")
        if any(
            0 < shape.key_size < self._keys[name].key_bytes for name, shape in sent.keys.items()
        ):
            measurement.notes.append(
                "The keys are longer than --key-size, because each has the run's prefix and an ID."
            )
        if self._verify and not self.observer.stopped:
            if any(INCOMPLETE in figures.errors for figures in measurement.operations.values()):
                measurement.findings.append(
                    "some events did not arrive, so they could not be checked"
                )
            try:
                measurement.findings += [WRONG + text for text in self._check_store(load) if text]
            except KvnodeError as error:
                measurement.findings.append(f"the keys could not be read back: {error}")
        return measurement

    def _check_store(self, load: LoadDriver) -> Iterator[str | None]:
        """Finds acknowledged writes and renewals that were not executed, and incomplete events."""
        # Only a compaction explains these two. If the revision before can be read, there was none.
        if load.lacks_previous and self._refusal_at(load.lacks_previous - 1) != Code.COMPACTED:
            yield "an event lacks its previous value"
        if load.compacted and self._refusal_at(load.compacted - 1) != Code.COMPACTED:
            yield "a watch was canceled for a compaction that did not happen"
        if self._history and self._refusal_at(self._history.revision) == Code.FUTURE_REV:
            yield "a response had a revision that the store has not reached"
        for name, keys in self._keys.items():
            yield keys.check_all(self._read(keys, self._shapes[name]))
            for lease, planned_ns in islice(keys.renewed.items(), RENEWALS_CHECKED):
                used = LEASE_SECONDS - self._client.time_to_live(lease).ttl
                if used > (clock_ns() - planned_ns) / 1e9 + RENEWAL_SLACK_SECONDS:
                    yield "a renewal did not extend its lease"
                    break

    def _refusal_at(self, revision: int) -> int | None:
        """Returns why the store can't be read at a revision, or None."""
        try:
            self._client.range(self.prefix, revision=revision)
        except RequestError as error:
            if error.code not in (Code.COMPACTED, Code.FUTURE_REV):
                raise
            return error.code
        return None

    def _new_driver(self, workload: Workload, skipped: int = 0, elapsed_ns: int = 0) -> LoadDriver:
        log_in = partial(self.target.log_in, self._client)
        log_in()
        self._has_sent = True
        return LoadDriver(
            self.target,
            workload,
            self._keys,
            self.revision(),
            self._quota,
            log_in,
            self._history,
            skipped,
            elapsed_ns,
        )

    def revision(self) -> int:
        """Returns the store's current revision."""
        return self._client.range(self.prefix).revision

    def _clear(self) -> None:
        if not self._keys:
            return
        delete = partial(self._client.delete, prefix=True)
        try:
            for keys in self._keys.values():
                stays = self._keep and not keys.leases
                if not stays:
                    for prefix in keys.parts(keys.created, DELETE_KEYS_MAX):
                        _retry_request(partial(delete, prefix))
                self._revoke_leases(keys.leases)
            if not self._keep:
                # Writes that timed out may have arrived.
                _retry_request(partial(delete, self.prefix))
        except KvnodeError as error:
            raise CallerError(
                f"keys were left in {self.target.name} ({error}): remove them with "
                f"`kvnode del --prefix {self.prefix}`"
            ) from error
        self._keys = {}
        self._shapes = {}
        if not self._keep:
            self.free_history()

    def free_history(self) -> None:
        """Compacts the store, if that is allowed."""
        if self._compact:
            _retry_request(partial(self._client.compact, self.revision(), physical=True))


def _unusable(target: Target, why: str) -> SettingError:
    return SettingError(f"target {target.name} can't be used: {why}")


def _retry_request(request: Callable[[], object]) -> None:
    """Retries a request during a leader election.

    An attempt without a response may have been executed. So "lease not found" after a revoke, and
    "compacted" after a compaction, count as success.
    """
    for attempts_left in reversed(range(ATTEMPTS)):
        try:
            request()
            return
        except (RequestError, PeerError) as error:
            code = getattr(error, "code", Code.UNAVAILABLE)
            if code in (Code.LEASE_NOT_FOUND, Code.COMPACTED):
                return
            if not attempts_left or code not in RETRYABLE | AMBIGUOUS:
                raise
        time.sleep(1)


def _put_bytes(keys: KeySet, value_size: float) -> float:
    """Returns the space needed to write a new key, and to delete it."""
    return keys.key_bytes + 2 * overhead_bytes(keys) + value_size + PUT_FRAME_BYTES


def _preload(workload: Workload, name: str) -> Workload:
    """Returns the workload that writes each key of a set once."""
    shape = workload.keys[name]
    _, value_bytes_max = shape.value_sizes
    fitting = PRELOAD_TXN_BYTES // (shape.key_size + value_bytes_max + 1)
    txn_ops = max(min(PRELOAD_TXN_OPS, fitting), 1)
    return Workload(
        name=f"loading {name}",
        seed=workload.seed,
        clients=PRELOAD_CLIENTS,
        duration=0,
        warm_up=0,
        total=ceil(shape.count / txn_ops),
        keys=workload.keys,
        operations={
            "load": WorkloadOperation("batch", name, distribution="sequential", txn_ops=txn_ops)
        },
    )
